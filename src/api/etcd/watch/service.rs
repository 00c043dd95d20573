//! A stream of watches as a call of gRPC.

use std::sync::Arc;

use futures_util::TryStreamExt as _;
use futures_util::stream::{self, BoxStream};
use http::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use http_body::Frame;
use http_body_util::{BodyStream, StreamBody};
use tonic::body::Body;
use tonic::codec::Codec as _;
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

use super::Watching;
use crate::api::answer::Answer;
use crate::proto::etcdserverpb::watch_server::Watch;
use crate::proto::etcdserverpb::{WatchRequest, WatchResponse};
use crate::server::Server;

/// The service.
pub struct WatchService {
    server: Arc<Server>,
    events_max: usize,
}

impl WatchService {
    /// The service of a member that reads so many changes at once.
    pub fn new(server: Arc<Server>, events_max: usize) -> Self {
        Self { server, events_max }
    }

    /// Answers an admitted call. The generated server would keep each message in a buffer outside of the budget.
    pub(in crate::api) fn call(self, request: http::Request<Body>) -> Result<http::Response<Body>, Status> {
        let decoder = ProstCodec::<WatchResponse, WatchRequest>::default().decoder();
        let request = Request::from_http(request.map(|body| Streaming::new_request(decoder, body, None, None)));
        let next = async |mut watching: Watching| {
            let (answers, room) = watching.next().await?;
            let body = Answer { room, ..Answer::of_all(&answers)? }.into_events(&watching.server);
            Ok::<_, Status>(Some((BodyStream::new(body), watching)))
        };
        let frames =
            Box::pin(stream::try_unfold(Watching::open(self.server, self.events_max, request)?, next).try_flatten());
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
        let mut response = http::Response::new(Body::new(StreamBody::new(futures_util::StreamExt::fuse(frames))));
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        Ok(response)
    }
}

/// For programs that put the service behind a generated server.
#[tonic::async_trait]
impl Watch for WatchService {
    type WatchStream = BoxStream<'static, Result<WatchResponse, Status>>;

    async fn watch(&self, request: Request<Streaming<WatchRequest>>) -> Result<Response<Self::WatchStream>, Status> {
        let watching = Watching::open(self.server.clone(), self.events_max, request)?;
        let batches = stream::try_unfold(watching, |mut watching| async move {
            let (answers, _) = watching.next().await?;
            Ok::<_, Status>(Some((stream::iter(answers.into_iter().map(Ok)), watching)))
        });
        Ok(Response::new(Box::pin(batches.try_flatten())))
    }
}
