//! The body of an answer. A large one holds its room in the budget, leaves in pieces, and is given up if its client takes none.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::task::{Context, Poll};

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use http_body::{Frame, SizeHint};
use prost::Message;
use tonic::Status;
use tonic::body::Body;

use crate::io::{Clock, TaskHandle};
use crate::limits::{ANSWER_BYTES_MAX, ANSWER_PATIENCE};
use crate::server::Server;
use crate::server::budget::Room;
use crate::time::Monotonic;

/// Bytes before a message of gRPC: whether it is compressed, and its length.
pub(super) const PREFIX_BYTES: usize = 5;

/// An answer that is encoded.
pub(super) struct Answer {
    pub(super) bytes: Vec<u8>,
    pub(super) room: Room,
}

impl Answer {
    /// A message of gRPC, encoded here.
    pub(super) fn of(message: &impl Message) -> Result<Self, Status> {
        let len = message.encoded_len();
        if len > ANSWER_BYTES_MAX {
            return Err(Status::resource_exhausted(format!(
                "the response is too large: {len} bytes (limit {ANSWER_BYTES_MAX}); set a limit"
            )));
        }
        let mut bytes = Vec::with_capacity(PREFIX_BYTES + len);
        bytes.push(0);
        bytes.extend_from_slice(&(len as u32).to_be_bytes());
        message.encode(&mut bytes).expect("a vector has room");
        Ok(Self { bytes, room: Room::default() })
    }

    /// The result of a read: unless it is modest, it is encoded and freed on the pool.
    pub(super) async fn of_read(server: &Server, message: impl Message + 'static, room: Room) -> Result<Self, Status> {
        match room.bytes() {
            bytes if server.budget.is_modest(bytes as u64) => Ok(Self { room, ..Self::of(&message)? }),
            _ => Box::pin(server.readers.run(move |_| Ok(Self { room, ..Self::of(&message)? }))).await?,
        }
    }

    /// The response to a call of gRPC.
    pub(super) fn into_grpc(self, server: &Server) -> Result<http::Response<Body>, Status> {
        self.into_response(server, const { HeaderValue::from_static("application/grpc") }, true)
    }

    /// The response with a JSON document.
    pub(super) fn into_json(self, server: &Server) -> Result<http::Response<Body>, Status> {
        self.into_response(server, const { HeaderValue::from_static("application/json") }, false)
    }

    fn into_response(
        mut self,
        server: &Server,
        kind: HeaderValue,
        has_status: bool,
    ) -> Result<http::Response<Body>, Status> {
        let mut response = http::Response::new(());
        response.headers_mut().insert(CONTENT_TYPE, kind);
        let left = self.bytes.len();
        let source = if left <= server.budget.small_bytes() {
            Source::Whole(self.bytes.into())
        } else {
            server.budget.settle(&mut self.room, left)?;
            let clock = server.io.clock.clone();
            let held = Arc::new(Mutex::new(Held { answer: Some(self), taken_at: clock.now() }));
            response.extensions_mut().insert(Large(Arc::downgrade(&held)));
            let watchdog = server.io.spawn.spawn("answer", Box::pin(give_up(clock.clone(), Arc::downgrade(&held))));
            Source::Pieces { held, clock, piece_bytes: server.budget.piece_bytes(), _watchdog: watchdog }
        };
        Ok(response.map(|()| Body::new(Sending { source, left, has_status })))
    }
}

/// The extension of a response whose answer is large: a caller within the member takes it whole, with its room.
#[derive(Clone)]
pub(super) struct Large(Weak<Mutex<Held>>);

impl Large {
    pub(super) fn take(&self) -> Option<Answer> {
        lock(&*self.0.upgrade()?).answer.take()
    }
}

struct Held {
    /// `None` once it is given up.
    answer: Option<Answer>,
    /// When the last piece was taken.
    taken_at: Monotonic,
}

fn lock(held: &Mutex<Held>) -> MutexGuard<'_, Held> {
    held.lock().expect("no code panics while it holds the answer")
}

/// Frees an answer that stalls. The body cannot: a transport without room does not poll it.
async fn give_up(clock: Arc<dyn Clock>, held: Weak<Mutex<Held>>) {
    while let Some(due) = held.upgrade().map(|held| lock(&held).taken_at + ANSWER_PATIENCE) {
        if clock.now() >= due {
            return drop(Large(held).take());
        }
        clock.sleep_until(due).await;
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
    /// Whether gRPC's status is yet to follow them.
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
                        "the response was dropped: the client read none of it for {ANSWER_PATIENCE:?}"
                    ))
                };
                let bytes = &held.answer.as_ref().ok_or_else(stalled)?.bytes;
                // A copy: a slice in the transport's queue would keep all of the answer.
                Bytes::copy_from_slice(&bytes[bytes.len() - self.left..][..self.left.min(*piece_bytes)])
            }
        };
        self.left -= piece.len();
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
