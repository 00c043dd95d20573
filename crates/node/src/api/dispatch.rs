//! Dispatches every call to a member: first authorization, then the method's handler.
//!
//! The unary calls of `KV` and `Store` are nearly all of a member's traffic. They are decoded here, bypassing the
//! router and the generated servers' stream buffers, and their responses count against the memory budget. All other
//! calls go to the router.

use std::sync::Arc;

use bytes::{Buf as _, Bytes, BytesMut};
use cairn_model::io::{Handler, refused};
use cairn_model::limits::{COMMAND_BYTES_MAX, MESSAGE_BYTES_MAX};
use cairn_model::proto::etcdserverpb::RANGE_STREAM;
use cairn_model::time::Monotonic;
use cairn_model::wire::Wire;
use cairn_server::{Caller, Server, asked_timeout};
use futures_util::future::BoxFuture;
use http::request::Parts;
use http::{Method, Request, Response};
use http_body_util::BodyExt as _;
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::MetadataMap;

use super::answer::{Answer, PREFIX_BYTES};
use super::authorization;
use super::etcd::range_stream::range_stream;
use super::etcd::{WatchService, kv};
use super::grpc::store;
use super::observe::{CallSpan, Observed};
use super::revocation::Guard;

/// A call that was admitted.
pub(super) struct Call {
    pub(super) server: Arc<Server>,
    pub(super) caller: Caller,
    pub(super) deadline: Monotonic,
    pub(super) metadata: MetadataMap,
    /// Its span, if this member sends traces.
    pub(super) span: Option<Arc<CallSpan>>,
    uri: axum::http::Uri,
    body: Body,
}

/// The handler of all calls; `routed` answers those that are not named here.
pub(super) fn handler(server: Arc<Server>, events_max: usize, routed: Handler) -> Handler {
    Arc::new(move |request| {
        let server = server.clone();
        match request.uri().path() {
            // Like etcd, answer `OPTIONS` on every path: HAProxy's default HTTP check sends only that.
            _ if request.method() == Method::OPTIONS => Box::pin(async { Response::default() }),
            "/etcdserverpb.KV/Range" => unary(server, request, kv::range),
            "/etcdserverpb.KV/Put" => unary(server, request, kv::put),
            "/etcdserverpb.KV/Txn" => unary(server, request, kv::txn),
            "/etcdserverpb.KV/DeleteRange" => unary(server, request, kv::delete_range),
            "/etcdserverpb.KV/Compact" => unary(server, request, kv::compact),
            RANGE_STREAM => admitted(server, request, |server, caller, parts, body| async {
                range_stream(Call::new(server, caller, parts, body)).await.unwrap_or_else(Status::into_http)
            }),
            "/etcdserverpb.Watch/Watch" => admitted(server, request, move |server, caller, mut parts, body| {
                parts.extensions.insert(caller);
                let answer = WatchService::new(server, events_max).call(Request::from_parts(parts, body));
                std::future::ready(answer.unwrap_or_else(Status::into_http))
            }),
            "/cairn.v1.Store/Execute" => unary(server, request, store::execute),
            "/cairn.v1.Store/PassOn" => unary(server, request, store::pass_on),
            "/cairn.v1.Store/Query" => unary(server, request, store::query),
            _ => {
                let routed = routed.clone();
                admitted(server, request, |server, caller, mut parts, body| async move {
                    let guard = Guard::new(server, &caller, parts.uri.path());
                    let is_etcds = authorization::is_etcds(parts.uri.path());
                    parts.extensions.insert(caller);
                    let response = match guard {
                        Some(guard) => routed(Request::from_parts(parts, guard.clone().wrap(body)))
                            .await
                            .map(|body| guard.wrap(body)),
                        None => routed(Request::from_parts(parts, body)).await,
                    };
                    if is_etcds { authorization::too_long(response) } else { response }
                })
            }
        }
    })
}

/// Runs `answer` if the request passes authorization.
fn admitted<F: Future<Output = Response<Body>> + Send>(
    server: Arc<Server>,
    request: Request<Body>,
    answer: impl FnOnce(Arc<Server>, Caller, Parts, Body) -> F + Send + 'static,
) -> BoxFuture<'static, Response<Body>> {
    let (mut parts, body) = request.into_parts();
    let observed = Observed::begin(&server, &mut parts);
    Box::pin(async move {
        let response = match authorization::admit(&server, &parts).await {
            Ok(caller) => answer(server, caller, parts, body).await,
            Err(status) => Box::pin(refused(&*server.io.clock, &parts.headers, body, status)).await,
        };
        if let Some(observed) = observed {
            observed.end(&response);
        }
        response
    })
}

fn unary<F: Future<Output = Result<Answer, Status>> + Send + 'static>(
    server: Arc<Server>,
    request: Request<Body>,
    method: fn(Call) -> F,
) -> BoxFuture<'static, Response<Body>> {
    admitted(server, request, move |server, caller, parts, body| {
        let call = Call::new(server.clone(), caller, parts, body);
        async move { method(call).await.and_then(|answer| answer.into_grpc(&server)).unwrap_or_else(Status::into_http) }
    })
}

impl Call {
    fn new(server: Arc<Server>, caller: Caller, parts: Parts, body: Body) -> Self {
        let metadata = MetadataMap::from_headers(parts.headers);
        let deadline = server.deadline_in(asked_timeout(&metadata));
        Self { server, caller, deadline, metadata, span: parts.extensions.get().cloned(), uri: parts.uri, body }
    }

    /// Reads the request message of an etcd call.
    pub(super) fn etcd_message<T: Wire>(&mut self) -> impl Future<Output = Result<T, Status>> {
        read(self.uri.path(), &mut self.body, COMMAND_BYTES_MAX, authorization::larger_than_max)
    }

    /// Reads the request message of a Cairn call.
    pub(super) fn message<T: Wire>(&mut self) -> impl Future<Output = Result<T, Status>> {
        read(self.uri.path(), &mut self.body, MESSAGE_BYTES_MAX, |found, most| {
            Status::out_of_range(format!("the message has {found} bytes; at most {most}"))
        })
    }
}

/// Reads a whole body, which must be one message of at most `most` bytes.
async fn read<T: Wire>(
    path: &str,
    body: &mut Body,
    most: usize,
    too_long: fn(usize, usize) -> Status,
) -> Result<T, Status> {
    // Copy, because a slice would keep the connection's whole buffer allocated.
    let mut bytes = BytesMut::new();
    let mut whole = None;
    while let Some(frame) = body.frame().await {
        bytes.extend_from_slice(&frame?.into_data().unwrap_or_default());
        let Some(mut prefix) = bytes.get(..PREFIX_BYTES) else { continue };
        if prefix.get_u8() != 0 {
            return Err(Status::unimplemented("the message is compressed; send it without compression"));
        }
        let len = prefix.get_u32() as usize;
        if len > most {
            return Err(too_long(len, most));
        }
        if bytes.len() > PREFIX_BYTES + len {
            return Err(Status::internal("a unary call received more than one message"));
        }
        whole = Some(PREFIX_BYTES + len);
    }
    if whole != Some(bytes.len()) {
        return Err(Status::internal("the request body ends within a message"));
    }
    bytes.advance(PREFIX_BYTES);
    super::expansion::check(path, &bytes)?;
    T::decode(Bytes::from(bytes)).map_err(|error| Status::internal(error.to_string()))
}

#[cfg(test)]
mod tests {
    use cairn_model::proto::etcdserverpb::RangeRequest;
    use futures_util::{FutureExt as _, stream};
    use http_body::Frame;
    use http_body_util::StreamBody;
    use tonic::Code;

    use super::*;

    fn message(bytes: &'static [u8], piece: usize) -> Result<Bytes, Code> {
        let frames = bytes.chunks(piece).map(|piece| Ok::<_, Status>(Frame::data(Bytes::from_static(piece))));
        let mut body = Body::new(StreamBody::new(stream::iter(frames)));
        let request = read::<RangeRequest>("", &mut body, 8, authorization::larger_than_max).now_or_never().unwrap();
        request.map(|request| request.key).map_err(|status| status.code())
    }

    /// A call's future is copied several times before it runs.
    #[test]
    fn the_futures_of_frequent_calls_are_small() {
        fn size<F>(_: fn(Call) -> F) -> usize {
            size_of::<F>()
        }
        let of_etcd = [size(kv::range), size(kv::put), size(kv::txn), size(kv::delete_range)];
        let of_store = [size(store::execute), size(store::pass_on), size(store::query)];
        assert!(of_etcd.iter().chain(&of_store).all(|bytes| *bytes <= 2_048), "{of_etcd:?}, {of_store:?}");
    }

    #[test]
    fn a_body_is_one_message_in_any_pieces() {
        for piece in 1..12 {
            assert_eq!(message(b"\0\0\0\0\x04\x0a\x02hi", piece), Ok("hi".into()));
            assert_eq!(message(b"\0\0\0\0\0", piece), Ok(Bytes::new()));
            assert_eq!(message(b"\0\0\0\0\x09", piece), Err(Code::ResourceExhausted));
            assert_eq!(message(b"\x01\0\0\0\0", piece), Err(Code::Unimplemented));
            for broken in [&b""[..], b"\0\0", b"\0\0\0\0\x04\x0a", b"\0\0\0\0\0\0", b"\0\0\0\0\x01\xff"] {
                assert_eq!(message(broken, piece), Err(Code::Internal), "{broken:?}");
            }
        }
    }
}
