//! The request and the response of one attempt, as frames.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt as _;
use hyper::body::{self, Body, Incoming};
use tokio::sync::{mpsc, watch};
use wasmtime::{Error, Result};

use super::frame::{self, Decoder, Frame};

const BUFFER_BYTES_MAX: usize = 64 << 10;
/// How long the end of the request is awaited. A reset of its stream could cost the member the last frames.
const INPUT_END_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Stream {
    input: Incoming,
    decoder: Decoder,
    buffer: BytesMut,
    output: mpsc::Sender<Bytes>,
    is_waiting: watch::Sender<bool>,
}

/// The member has ended the attempt, and will begin another. The handler is not at fault.
#[derive(Debug)]
pub(super) enum Interrupted {
    /// The request has ended, which asks the handler to suspend.
    Closed,
    Disconnected,
}

impl std::fmt::Display for Interrupted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the member has ended the attempt")
    }
}

impl std::error::Error for Interrupted {}

impl Stream {
    pub(super) fn new(input: Incoming) -> (Self, ResponseBody) {
        let (output, frames) = mpsc::channel(1);
        let is_waiting = watch::Sender::new(false);
        (Self { input, decoder: Decoder::default(), buffer: BytesMut::new(), output, is_waiting }, ResponseBody(frames))
    }

    /// Shows whether the handler waits for the member.
    pub(super) fn waits(&self) -> watch::Receiver<bool> {
        self.is_waiting.subscribe()
    }

    /// Buffers a frame until the next read, so that commands without an answer share a commit.
    pub(super) async fn write(&mut self, kind: u16, message: &impl prost::Message) -> Result<()> {
        frame::put(&mut self.buffer, kind, message);
        if self.buffer.len() > BUFFER_BYTES_MAX { self.flush().await } else { Ok(()) }
    }

    pub(super) async fn flush(&mut self) -> Result<()> {
        if !self.buffer.is_empty() {
            // The timeout may drop this future, and must not drop frames with it.
            let permit = self.output.reserve().await.map_err(|_| Interrupted::Disconnected)?;
            permit.send(self.buffer.split().freeze());
        }
        Ok(())
    }

    pub(super) async fn read(&mut self) -> Result<Frame> {
        loop {
            if let Some(frame) = self.decoder.pop().map_err(Error::msg)? {
                return Ok(frame);
            }
            self.flush().await?;
            self.is_waiting.send_replace(true);
            let chunk = self.input.frame().await;
            self.is_waiting.send_replace(false);
            let chunk = chunk.ok_or(Interrupted::Closed)?.map_err(|_| Interrupted::Disconnected)?;
            self.decoder.push(&chunk.into_data().unwrap_or_default());
        }
    }

    /// A frame that has arrived already. The next [`Self::read`] reports the end of the request.
    pub(super) fn try_read(&mut self) -> Result<Option<Frame>> {
        loop {
            if let Some(frame) = self.decoder.pop().map_err(Error::msg)? {
                return Ok(Some(frame));
            }
            let polled = Pin::new(&mut self.input).poll_frame(&mut Context::from_waker(Waker::noop()));
            let Poll::Ready(Some(chunk)) = polled else { return Ok(None) };
            self.decoder.push(&chunk.map_err(|_| Interrupted::Disconnected)?.into_data().unwrap_or_default());
        }
    }

    /// Ends the response with this frame.
    pub(super) async fn close(mut self, kind: u16, message: &impl prost::Message) {
        frame::put(&mut self.buffer, kind, message);
        let _ = self.flush().await;
        drop(self.output);
        let drain = async { while let Some(Ok(_)) = self.input.frame().await {} };
        let _ = tokio::time::timeout(INPUT_END_TIMEOUT, drain).await;
    }
}

pub(super) struct ResponseBody(mpsc::Receiver<Bytes>);

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = wasmtime_wasi_http::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<body::Frame<Bytes>, Self::Error>>> {
        self.0.poll_recv(context).map(|bytes| bytes.map(body::Frame::data).map(Ok))
    }
}
