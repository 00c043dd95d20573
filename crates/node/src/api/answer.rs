//! Response bodies. A large one holds a reservation in the memory budget, is sent in chunks, and is dropped if the
//! client stops reading.

use std::future::ready;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use cairn_model::io::{Clock, TaskHandle};
use cairn_model::limits::{ANSWER_BYTES_MAX, ANSWER_PATIENCE, CONTROL_PERIOD, EVENTS_PATIENCE};
use cairn_model::time::Monotonic;
use cairn_model::wire::Wire;
use cairn_server::Server;
use cairn_server::budget::Room;
use futures_util::future::Either;
use http::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use http_body::{Frame, SizeHint};
use tonic::Status;
use tonic::body::Body;

/// Length of a gRPC message's prefix: the compression flag and the message length.
pub(super) const PREFIX_BYTES: usize = 5;

/// An encoded response.
pub(super) struct Answer {
    pub(super) bytes: Vec<u8>,
    pub(super) room: Room,
}

impl Answer {
    /// Encodes one gRPC message on the calling thread.
    pub(super) fn of(message: &impl Wire) -> Result<Self, Status> {
        Self::of_all(std::slice::from_ref(message))
    }

    /// Encodes consecutive messages of a gRPC stream.
    pub(super) fn of_all(messages: &[impl Wire]) -> Result<Self, Status> {
        let mut bytes = Vec::new();
        for message in messages {
            let len = message.encoded_len();
            if len > ANSWER_BYTES_MAX {
                return Err(Status::resource_exhausted(format!(
                    "the response is too large: {len} bytes (limit {ANSWER_BYTES_MAX}); set a limit"
                )));
            }
            bytes.reserve(PREFIX_BYTES + len);
            bytes.push(0);
            bytes.extend_from_slice(&(len as u32).to_be_bytes());
            message.append_to(&mut bytes);
        }
        Ok(Self { bytes, room: Room::default() })
    }

    /// Encodes the result of a read. A large result is encoded and freed on the reader pool.
    pub(super) fn of_read(
        server: &Server,
        message: impl Wire + 'static,
        room: Room,
    ) -> impl Future<Output = Result<Self, Status>> {
        if server.budget.is_modest(room.bytes() as u64) {
            return Either::Left(ready(Self::of(&message).map(|answer| Self { room, ..answer })));
        }
        // Boxed, so that the caller's future needs no room for the message.
        Either::Right(Box::pin(
            async move { server.readers.run(move |_| Ok(Self { room, ..Self::of(&message)? })).await? },
        ))
    }

    /// Builds a gRPC response.
    pub(super) fn into_grpc(self, server: &Server) -> Result<http::Response<Body>, Status> {
        self.into_response(server, const { HeaderValue::from_static("application/grpc") }, true)
    }

    /// Builds a JSON response.
    pub(super) fn into_json(self, server: &Server) -> Result<http::Response<Body>, Status> {
        self.into_response(server, const { HeaderValue::from_static("application/json") }, false)
    }

    /// Builds part of a watch stream, whose memory is already reserved. The watcher may stall as long as no other
    /// request needs that memory.
    pub(super) fn into_events(self, server: &Server) -> Body {
        Body::new(self.into_sending(server, false, EVENTS_PATIENCE, Room::is_contended))
    }

    fn into_response(
        mut self,
        server: &Server,
        kind: HeaderValue,
        has_status: bool,
    ) -> Result<http::Response<Body>, Status> {
        if self.bytes.len() > server.budget.small_bytes() {
            server.budget.settle(&mut self.room, self.bytes.len())?;
        }
        let sending = self.into_sending(server, has_status, ANSWER_PATIENCE, |_| true);
        let mut response = http::Response::new(());
        response.headers_mut().insert(CONTENT_TYPE, kind);
        if let Source::Pieces { held, .. } = &sending.source {
            response.extensions_mut().insert(Large(Arc::downgrade(held)));
        }
        Ok(response.map(|()| Body::new(sending)))
    }

    fn into_sending(
        self,
        server: &Server,
        has_status: bool,
        patience: Duration,
        is_needed: fn(&Room) -> bool,
    ) -> Sending {
        let left = self.bytes.len();
        let source = if left <= server.budget.small_bytes() {
            Source::Whole(self.bytes.into())
        } else {
            let clock = server.io.clock.clone();
            let held = Arc::new(Mutex::new(Held { answer: Some(self), taken_at: clock.now(), patience }));
            let watchdog = give_up(clock.clone(), Arc::downgrade(&held), is_needed);
            let watchdog = server.io.spawn.spawn("answer", Box::pin(watchdog));
            Source::Pieces { held, clock, piece_bytes: server.budget.piece_bytes(), _watchdog: watchdog }
        };
        Sending { source, left, has_status }
    }
}

/// Response extension through which an in-process caller takes a large answer whole, with its reservation.
#[derive(Clone)]
pub(super) struct Large(Weak<Mutex<Held>>);

impl Large {
    pub(super) fn take(&self) -> Option<Answer> {
        lock(&*self.0.upgrade()?).answer.take()
    }
}

struct Held {
    /// `None` once the answer was dropped or taken.
    answer: Option<Answer>,
    /// When the transport took the last chunk.
    taken_at: Monotonic,
    /// How long the next may take.
    patience: Duration,
}

fn lock(held: &Mutex<Held>) -> MutexGuard<'_, Held> {
    held.lock().expect("no code panics while it holds the answer")
}

/// Frees a stalled answer once its reservation `is_needed`. The body cannot do so itself, because a transport under
/// backpressure does not poll it.
async fn give_up(clock: Arc<dyn Clock>, held: Weak<Mutex<Held>>, is_needed: fn(&Room) -> bool) {
    let next_check = |held: Arc<Mutex<Held>>| {
        let mut held = lock(&held);
        let due = held.taken_at + held.patience;
        held.answer.take_if(|answer| clock.now() >= due && is_needed(&answer.room));
        held.answer.is_some().then(|| due.max(clock.now() + CONTROL_PERIOD))
    };
    while let Some(at) = held.upgrade().and_then(next_check) {
        clock.sleep_until(at).await;
    }
}

enum Source {
    Whole(Bytes),
    Pieces { held: Arc<Mutex<Held>>, clock: Arc<dyn Clock>, piece_bytes: usize, _watchdog: TaskHandle },
}

struct Sending {
    source: Source,
    /// Bytes that are yet to be sent.
    left: usize,
    /// Whether the gRPC status trailer is still to be sent.
    has_status: bool,
}

impl Sending {
    fn next_piece(&mut self) -> Result<Bytes, Status> {
        let piece = match &mut self.source {
            Source::Whole(bytes) => std::mem::take(bytes),
            Source::Pieces { held, clock, piece_bytes, .. } => {
                let mut held = lock(held);
                held.taken_at = clock.now();
                let stalled = || {
                    Status::unavailable(format!(
                        "the response was dropped: the client read none of it for {:?}",
                        held.patience
                    ))
                };
                let bytes = &held.answer.as_ref().ok_or_else(stalled)?.bytes;
                // Copy, because a slice in the transport's queue would keep the whole answer allocated.
                Bytes::copy_from_slice(&bytes[bytes.len() - self.left..][..self.left.min(*piece_bytes)])
            }
        };
        self.left -= piece.len();
        if self.left == 0 {
            // A stalled transport may not poll again, so the reservation is released here.
            self.source = Source::Whole(Bytes::new());
        }
        Ok(piece)
    }
}

impl http_body::Body for Sending {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.left > 0 {
            let frame = self.next_piece().map(Frame::data).or_else(|status| {
                self.left = 0;
                let mut trailers = HeaderMap::new();
                status.add_header(&mut trailers)?;
                if std::mem::take(&mut self.has_status) { Ok(Frame::trailers(trailers)) } else { Err(status) }
            });
            return Poll::Ready(Some(frame));
        }
        Poll::Ready(std::mem::take(&mut self.has_status).then(|| {
            let mut trailers = HeaderMap::with_capacity(1);
            trailers.insert(Status::GRPC_STATUS, const { HeaderValue::from_static("0") });
            Ok(Frame::trailers(trailers))
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.left == 0 && !self.has_status
    }

    fn size_hint(&self) -> SizeHint {
        if self.has_status { SizeHint::default() } else { SizeHint::with_exact(self.left as u64) }
    }
}
