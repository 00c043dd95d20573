//! Coalesces the writes of one poll of a connection into one system call and one TLS record. Without this, h2 flushes
//! after each data frame above 1 KiB, or above 256 bytes over TLS.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The buffer's capacity, in bytes.
const GATHERED_MAX: usize = 64 * 1024;

/// A buffered stream that ignores flushes. The writer holds one handle; the owner holds the other, and flushes in
/// [`Gathered::drive`]. Both are in one task, so the lock is never contended.
pub(super) struct Gathered<S>(Arc<Mutex<Buffered<S>>>);

struct Buffered<S> {
    stream: S,
    bytes: BytesMut,
}

impl<S: AsyncWrite + Unpin> Gathered<S> {
    /// Returns two handles to the stream: the owner's and the writer's.
    pub(super) fn pair(stream: S) -> (Self, Self) {
        let shared = Arc::new(Mutex::new(Buffered { stream, bytes: BytesMut::new() }));
        (Self(shared.clone()), Self(shared))
    }

    /// Runs the writer to its end, or until the stream fails, and sends what it has written after each poll.
    pub(super) async fn drive(&self, mut writer: Pin<&mut impl Future>) {
        std::future::poll_fn(|context| match (writer.as_mut().poll(context), self.poll_send(context)) {
            (Poll::Ready(_), _) | (_, Poll::Ready(Err(_))) => Poll::Ready(()),
            _ => Poll::Pending,
        })
        .await;
    }

    fn poll_send(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Buffered { stream, bytes } = &mut *self.lock();
        while !bytes.is_empty() {
            match ready!(Pin::new(&mut *stream).poll_write(context, bytes))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => bytes.advance(written),
            }
        }
        Pin::new(stream).poll_flush(context)
    }

    fn is_full(&self) -> bool {
        self.lock().bytes.len() >= GATHERED_MAX
    }

    fn lock(&self) -> MutexGuard<'_, Buffered<S>> {
        self.0.lock().expect("a panic ends the only task that has the stream")
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Gathered<S> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.lock().stream).poll_read(context, into)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Gathered<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.is_full() {
            ready!(self.poll_send(context))?;
        }
        let gathered = &mut self.lock().bytes;
        let taken = bytes.len().min(GATHERED_MAX - gathered.len());
        gathered.extend_from_slice(&bytes[..taken]);
        Poll::Ready(Ok(taken))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.lock().stream).poll_shutdown(context)
    }
}
