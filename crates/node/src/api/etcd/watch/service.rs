//! Serves a watch stream over gRPC.

use std::future::ready;
use std::sync::{Arc, Mutex};

use cairn_model::proto::etcdserverpb::watch_server::Watch;
use cairn_model::proto::etcdserverpb::{WatchRequest, WatchResponse};
use cairn_model::wire::Coder;
use cairn_server::Server;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use http::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use http_body::Frame;
use http_body_util::{BodyStream, StreamBody};
use tonic::body::Body;
use tonic::{Request, Response, Status, Streaming};

use super::{Batches, Watching};
use crate::api::answer::Answer;

/// Implements etcd's `Watch` service.
pub struct WatchService {
    server: Arc<Server>,
    events_max: usize,
}

impl WatchService {
    /// Creates the service for a member. It reads up to `events_max` changes per batch.
    pub fn new(server: Arc<Server>, events_max: usize) -> Self {
        Self { server, events_max }
    }

    /// Answers an admitted call. The generated server would keep each message in a buffer outside of the budget.
    pub(in crate::api) fn call(self, request: http::Request<Body>) -> Result<http::Response<Body>, Status> {
        let decoder = Coder::<WatchRequest>::default();
        let request = Request::from_http(request.map(|body| Streaming::new_request(decoder, body, None, None)));
        let batches = Watching::open(self.server.clone(), self.events_max, request)?.batches();
        let unsent = Unsent(Arc::new(Mutex::new(Some(batches))));
        let encode = move |(answers, room): (Vec<_>, _)| {
            ready(
                Answer::of_all(&answers)
                    .map(|answer| BodyStream::new(Answer { room, ..answer }.into_events(&self.server))),
            )
        };
        let batches = stream::iter([unsent.clone()]).filter_map(|unsent| ready(unsent.take())).flatten();
        let frames = batches.and_then(encode).try_flatten().boxed();
        // Only an error ends the stream. It becomes the call's status.
        let frames = stream::unfold(Some(frames), |frames| async {
            let mut frames = frames?;
            Some(match frames.try_next().await {
                Ok(frame) => (Ok(frame?), Some(frames)),
                Err(status) => {
                    let mut trailers = HeaderMap::new();
                    (status.add_header(&mut trailers).map(|()| Frame::trailers(trailers)), None)
                }
            })
        });
        let mut response = http::Response::new(Body::new(StreamBody::new(frames.fuse())));
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        response.extensions_mut().insert(unsent);
        Ok(response)
    }
}

/// Response extension from which the JSON gateway takes a watch's responses and their reservations. It then drops the
/// body.
#[derive(Clone)]
pub(in crate::api) struct Unsent(Arc<Mutex<Option<Batches>>>);

impl Unsent {
    pub(in crate::api) fn take(&self) -> Option<Batches> {
        self.0.lock().expect("no code panics while it holds the stream").take()
    }
}

/// For programs that put the service behind a generated server.
#[tonic::async_trait]
impl Watch for WatchService {
    type WatchStream = BoxStream<'static, Result<WatchResponse, Status>>;

    async fn watch(&self, request: Request<Streaming<WatchRequest>>) -> Result<Response<Self::WatchStream>, Status> {
        let watching = Watching::open(self.server.clone(), self.events_max, request)?;
        let batches = watching.batches().map_ok(|(answers, _)| stream::iter(answers).map(Ok));
        Ok(Response::new(Box::pin(batches.try_flatten())))
    }
}
