//! A stream that acknowledges what it has read at once.
//!
//! A server that leaves Nagle's algorithm on, as Restate's Rust SDK does, holds a small message back until its previous one
//! is acknowledged. Linux delays that acknowledgement by 40 ms, in the hope of sending it with a reply. If the reply needs the
//! held message, both sides wait.

use std::io::{self, IoSlice};
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use hyper::rt::{Read, ReadBufCursor, Write};

pub(super) struct QuickAck<T> {
    stream: T,
    /// The TCP socket below `stream`.
    socket: Arc<OwnedFd>,
    has_read: bool,
}

impl<T> QuickAck<T> {
    pub(super) fn new(stream: T, socket: Arc<OwnedFd>) -> Self {
        Self { stream, socket, has_read: false }
    }
}

impl<T: Read + Unpin> Read for QuickAck<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: ReadBufCursor<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_read(cx, buffer);
        if result.is_pending() && self.has_read {
            // The option sends a pending acknowledgement, and does not last (tcp(7)). So each burst of reads ends with it.
            let _ = socket2::SockRef::from(&*self.socket).set_tcp_quickack(true);
        }
        self.has_read = result.is_ready();
        result
    }
}

impl<T: Write + Unpin> Write for QuickAck<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd as _;

    use futures_util::FutureExt as _;
    use hyper_util::rt::TokioIo;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn acknowledgements_are_not_delayed_once_all_is_read() {
        crate::runtime().unwrap().block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let socket = Arc::new(client.as_fd().try_clone_to_owned().unwrap());
            let mut client = TokioIo::new(QuickAck::new(TokioIo::new(client), socket.clone()));
            let (mut server, _) = listener.accept().await.unwrap();
            server.write_u8(7).await.unwrap();
            assert_eq!(client.read_u8().await.unwrap(), 7);

            // The kernel enters this mode by itself on a connection with requests and replies.
            let socket = socket2::SockRef::from(&*socket);
            socket.set_tcp_quickack(false).unwrap();
            assert!(client.read_u8().now_or_never().is_none());
            assert!(socket.tcp_quickack().unwrap());
        });
    }
}
