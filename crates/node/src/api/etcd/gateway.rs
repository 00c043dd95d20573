//! etcd's JSON gateway over plain HTTP, for clients without gRPC such as Patroni, APISIX and curl.
//!
//! ```text
//!   POST /v3/kv/range {"key": …} ──► a call of gRPC ──► the same services, behind the same authorization
//!                        {"kvs": …} ◄── its answer
//! ```
//!
//! The gateway only translates. Messages use protobuf's JSON mapping (bytes in base64, 64-bit integers as strings) with
//! the field names from `proto/`. Streams follow grpc-gateway, which etcd uses: requests are concatenated, each
//! response is one line `{"result": …}`, and an error ends the stream with a line `{"error": …}`.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap};
use axum::http::uri::PathAndQuery;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use cairn_model::headers::REQUIRES_LEADER;
use cairn_model::io::{
    AS_JSON, AS_JSON_OLDER, BEARER, ClientName, LOG_IN, LOG_IN_JSON, Shown, USER_TOKEN, USER_TOKEN_JSON, hear_out,
    user_token,
};
use cairn_model::limits::REQUEST_TIMEOUT;
use cairn_model::proto::descriptors;
use cairn_model::proto::etcdserverpb::WatchResponse;
use cairn_model::spans;
use cairn_server::budget::Room;
use cairn_server::{Server, asked_timeout};
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use http::StatusCode;
use prost::Message as _;
use prost_reflect::{DynamicMessage, MessageDescriptor};
use serde_json::json;
use tokio::sync::oneshot;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::metadata::MetadataMap;
use tonic::{Code, Status, Streaming};

pub use super::json::{Objects, of_json, to_json};
use super::json::{write_encoded, write_json};
use super::watch::{Batches, Unsent};
use crate::api::answer::{Answer, Large, PREFIX_BYTES};
use crate::api::{authorization, origin};

/// Maps each HTTP path to its gRPC method.
const METHODS: [(&str, &str); 51] = [
    ("/v3/kv/range", "/etcdserverpb.KV/Range"),
    ("/v3/kv/put", "/etcdserverpb.KV/Put"),
    ("/v3/kv/deleterange", "/etcdserverpb.KV/DeleteRange"),
    ("/v3/kv/txn", "/etcdserverpb.KV/Txn"),
    ("/v3/kv/compaction", "/etcdserverpb.KV/Compact"),
    ("/v3/watch", "/etcdserverpb.Watch/Watch"),
    ("/v3/lease/grant", "/etcdserverpb.Lease/LeaseGrant"),
    ("/v3/lease/revoke", "/etcdserverpb.Lease/LeaseRevoke"),
    ("/v3/kv/lease/revoke", "/etcdserverpb.Lease/LeaseRevoke"),
    ("/v3/lease/keepalive", "/etcdserverpb.Lease/LeaseKeepAlive"),
    ("/v3/lease/timetolive", "/etcdserverpb.Lease/LeaseTimeToLive"),
    ("/v3/kv/lease/timetolive", "/etcdserverpb.Lease/LeaseTimeToLive"),
    ("/v3/lease/leases", "/etcdserverpb.Lease/LeaseLeases"),
    ("/v3/kv/lease/leases", "/etcdserverpb.Lease/LeaseLeases"),
    ("/v3/lock/lock", "/v3lockpb.Lock/Lock"),
    ("/v3/lock/unlock", "/v3lockpb.Lock/Unlock"),
    ("/v3/election/campaign", "/v3electionpb.Election/Campaign"),
    ("/v3/election/proclaim", "/v3electionpb.Election/Proclaim"),
    ("/v3/election/leader", "/v3electionpb.Election/Leader"),
    ("/v3/election/observe", "/v3electionpb.Election/Observe"),
    ("/v3/election/resign", "/v3electionpb.Election/Resign"),
    ("/v3/cluster/member/add", "/etcdserverpb.Cluster/MemberAdd"),
    ("/v3/cluster/member/remove", "/etcdserverpb.Cluster/MemberRemove"),
    ("/v3/cluster/member/update", "/etcdserverpb.Cluster/MemberUpdate"),
    ("/v3/cluster/member/list", "/etcdserverpb.Cluster/MemberList"),
    ("/v3/cluster/member/promote", "/etcdserverpb.Cluster/MemberPromote"),
    ("/v3/maintenance/alarm", "/etcdserverpb.Maintenance/Alarm"),
    ("/v3/maintenance/status", "/etcdserverpb.Maintenance/Status"),
    ("/v3/maintenance/defragment", "/etcdserverpb.Maintenance/Defragment"),
    ("/v3/maintenance/hash", "/etcdserverpb.Maintenance/Hash"),
    ("/v3/maintenance/hashkv", "/etcdserverpb.Maintenance/HashKV"),
    ("/v3/maintenance/snapshot", "/etcdserverpb.Maintenance/Snapshot"),
    ("/v3/maintenance/transfer-leadership", "/etcdserverpb.Maintenance/MoveLeader"),
    ("/v3/maintenance/downgrade", "/etcdserverpb.Maintenance/Downgrade"),
    ("/v3/auth/enable", "/etcdserverpb.Auth/AuthEnable"),
    ("/v3/auth/disable", "/etcdserverpb.Auth/AuthDisable"),
    ("/v3/auth/status", "/etcdserverpb.Auth/AuthStatus"),
    (LOG_IN_JSON, LOG_IN),
    ("/v3/auth/user/add", "/etcdserverpb.Auth/UserAdd"),
    ("/v3/auth/user/get", "/etcdserverpb.Auth/UserGet"),
    ("/v3/auth/user/list", "/etcdserverpb.Auth/UserList"),
    ("/v3/auth/user/delete", "/etcdserverpb.Auth/UserDelete"),
    ("/v3/auth/user/changepw", "/etcdserverpb.Auth/UserChangePassword"),
    ("/v3/auth/user/grant", "/etcdserverpb.Auth/UserGrantRole"),
    ("/v3/auth/user/revoke", "/etcdserverpb.Auth/UserRevokeRole"),
    ("/v3/auth/role/add", "/etcdserverpb.Auth/RoleAdd"),
    ("/v3/auth/role/get", "/etcdserverpb.Auth/RoleGet"),
    ("/v3/auth/role/list", "/etcdserverpb.Auth/RoleList"),
    ("/v3/auth/role/delete", "/etcdserverpb.Auth/RoleDelete"),
    ("/v3/auth/role/grant", "/etcdserverpb.Auth/RoleGrantPermission"),
    ("/v3/auth/role/revoke", "/etcdserverpb.Auth/RoleRevokePermission"),
];

/// Additional methods for the dashboard. These paths are private to its files, and change with them.
const DASHBOARD_METHODS: [(&str, &str); 8] = [
    ("/ui/api/query", "/cairn.v1.Store/Query"),
    ("/ui/api/execute", "/cairn.v1.Store/Execute"),
    ("/ui/api/overview", "/cairn.v1.Operator/Overview"),
    ("/ui/api/logs", "/cairn.v1.Operator/Logs"),
    ("/ui/api/meters", "/cairn.v1.Meters/Read"),
    ("/ui/api/actor-nodes", "/cairn.v1.Systems/Statistics"),
    ("/ui/api/actors", "/cairn.v1.Actors/List"),
    ("/ui/api/find-file", "/cairn.v1.Files/Find"),
];

/// The part of a client's timeout that is reserved for sending the timeout error.
const MARGIN: Duration = Duration::from_millis(100);

/// The HTTP headers that are passed on, each with its gRPC metadata key.
pub const METADATA: [(&str, &str); 3] =
    [(USER_TOKEN_JSON, USER_TOKEN), ("grpc-metadata-hasleader", REQUIRES_LEADER), ("grpc-timeout", "grpc-timeout")];

/// A gRPC method that the gateway exposes.
#[derive(Clone, Debug)]
pub struct Method {
    /// The gateway's HTTP path.
    pub path: &'static str,
    /// The gRPC path.
    pub call: &'static str,
    /// The request type.
    pub takes: MessageDescriptor,
    takes_many: bool,
    /// The response type.
    pub gives: MessageDescriptor,
    /// Whether the response is a stream.
    pub gives_many: bool,
}

impl Method {
    /// All of the gateway's etcd methods.
    pub fn all() -> impl Iterator<Item = Self> {
        Self::of(&METHODS)
    }

    fn of(methods: &'static [(&str, &str)]) -> impl Iterator<Item = Self> {
        methods.iter().map(|&(path, call)| {
            let (service, name) = call[1..].split_once('/').expect("a call is of a service");
            let service = descriptors().get_service_by_name(service).expect("a service that is called is in proto/");
            let method = service.methods().find(|method| method.name() == name).expect("and so is its method");
            Self {
                path,
                call,
                takes: method.input(),
                takes_many: method.is_client_streaming(),
                gives: method.output(),
                gives_many: method.is_server_streaming(),
            }
        })
    }
}

/// A codec for dynamic messages. The descriptor is the type of the incoming ones.
#[derive(Clone)]
pub struct Dynamic(pub MessageDescriptor);

impl Codec for Dynamic {
    type Encode = DynamicMessage;
    type Decode = DynamicMessage;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        self.clone()
    }

    fn decoder(&mut self) -> Self {
        self.clone()
    }
}

impl Encoder for Dynamic {
    type Item = DynamicMessage;
    type Error = Status;

    fn encode(&mut self, message: DynamicMessage, into: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.encode(into).map_err(|error| Status::internal(error.to_string()))
    }
}

impl Decoder for Dynamic {
    type Item = DynamicMessage;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<DynamicMessage>, Status> {
        let decoded = DynamicMessage::decode(self.0.clone(), from);
        decoded.map(Some).map_err(|error| Status::internal(error.to_string()))
    }
}

/// State shared by the gateway's routes.
struct Gateway {
    server: Arc<Server>,
    services: Router,
    /// Counts the large requests being read: one counter for admitted callers, one for logins, which are still
    /// anonymous.
    reading: [Arc<AtomicUsize>; 2],
}

/// Builds the gateway's routes on top of a member's gRPC `services`.
pub fn routes(server: &Arc<Server>, services: &Router) -> Router {
    let (server, services, reading) = (server.clone(), services.clone(), Default::default());
    let gateway = Arc::new(Gateway { server, services, reading });
    Method::all().chain(Method::of(&DASHBOARD_METHODS)).fold(Router::new(), |routes, method| {
        let (path, answer) = (method.path, post(call).with_state((gateway.clone(), Arc::new(method))));
        // Like etcd, also serve the legacy path prefix.
        let older = path.replacen(AS_JSON, AS_JSON_OLDER, 1);
        if older == path { routes } else { routes.route(&older, answer.clone()) }.route(path, answer)
    })
}

async fn call(State((gateway, method)): State<(Arc<Gateway>, Arc<Method>)>, request: Request) -> Response {
    gateway.answer(&method, request).await.unwrap_or_else(|status| refusal(&status))
}

impl Gateway {
    async fn answer(&self, method: &Method, request: Request) -> Result<Response, Status> {
        let (parts, body) = request.into_parts();
        origin::check_origin(&self.server, &parts)?;
        sometimes!("a call came as JSON");
        let mut call = tonic::Request::new(());
        *call.metadata_mut() = metadata(&parts.headers);
        if let Some(shown) = parts.extensions.get::<Shown>() {
            call.extensions_mut().insert(*shown);
        }
        if let Some(name) = parts.extensions.get::<ClientName>() {
            call.extensions_mut().insert(name.clone());
        }
        let clock = &self.server.io.clock;
        if let Err(status) = authorization::check(&self.server, method.call, &call).await {
            hear_out(&**clock, body).await;
            return Err(status);
        }
        let reading = self.reading[usize::from(method.call == LOG_IN)].clone();
        let mut objects = Objects::among(tonic::body::Body::new(body), reading);
        let late = |_| Status::deadline_exceeded(format!("the request did not arrive within {REQUEST_TIMEOUT:?}"));
        let first = clock.timeout(REQUEST_TIMEOUT, objects.next()).await.map_err(late)??;
        let first = match first {
            Some(object) => Some(of_json(&method.takes, &object)?),
            None if method.takes_many => None,
            None => Some(DynamicMessage::new(method.takes.clone())),
        };
        let (spoilt, bad) = oneshot::channel();
        let rest = further(objects, method.takes.clone(), spoilt).take(if method.takes_many { usize::MAX } else { 0 });
        let asked = asked_timeout(call.metadata());
        let call = call.map(|()| stream::iter(first).chain(rest));
        let answered = self.pass_on(method, call, bad);
        match asked {
            // Time out just before the transport does, because it would answer with a gRPC error.
            Some(asked) => {
                let patience = asked.saturating_sub(MARGIN.min(asked / 10));
                let late = |_| Status::deadline_exceeded("context deadline exceeded");
                clock.timeout(patience, answered).await.map_err(late)?
            }
            None => answered.await,
        }
    }

    async fn pass_on(
        &self,
        method: &Method,
        call: tonic::Request<impl Stream<Item = DynamicMessage> + Send + 'static>,
        bad: oneshot::Receiver<Status>,
    ) -> Result<Response, Status> {
        let (path, codec) = (PathAndQuery::from_static(method.call), Dynamic(method.gives.clone()));
        // Any limit on the response size is enforced by the service.
        let mut client = Grpc::new(self.services.clone()).max_decoding_message_size(usize::MAX);
        let (_, mut given, extensions) = client.streaming(call, path, codec).await?.into_parts();
        if let Some(answer) = extensions.get().and_then(Large::take) {
            return self.translate(method.gives.clone(), answer).await;
        }
        if let Some(batches) = extensions.get().and_then(Unsent::take) {
            return self.translate_watch(method.gives.clone(), batches).await;
        }
        if !method.gives_many {
            let given = given.message().await?.ok_or_else(|| Status::internal("the call gave no answer"))?;
            return Ok(json_of(StatusCode::OK, to_json(&given)));
        }
        // The HTTP status depends on the first message, so wait for it.
        let first = given.message().await?.map(|first| Ok(line_of(&first)));
        Ok(json_of(StatusCode::OK, Body::from_stream(stream::iter(first).chain(lines(given, bad)))))
    }

    async fn translate_watch(&self, kind: MessageDescriptor, batches: Batches) -> Result<Response, Status> {
        let server = self.server.clone();
        let mut bodies = batches.and_then(move |batch| event_lines(server.clone(), kind.clone(), batch)).boxed();
        let first = bodies.try_next().await?;
        let rest = stream::unfold(Some(bodies), |bodies| async {
            let mut bodies = bodies?;
            Some(match bodies.next().await? {
                Ok(body) => (body, Some(bodies)),
                Err(status) => (error_line(&status).into(), None),
            })
        });
        Ok(json_of(StatusCode::OK, Body::from_stream(stream::iter(first).chain(rest).flat_map(Body::into_data_stream))))
    }

    /// Converts a large answer to JSON on the reader pool. It keeps its reservation in the budget.
    async fn translate(&self, kind: MessageDescriptor, answer: Answer) -> Result<Response, Status> {
        let translate = move |_| {
            let mut bytes = Vec::with_capacity(answer.bytes.len() * 3 / 2);
            write_encoded(&kind, &answer.bytes[PREFIX_BYTES..], &mut bytes).map(|()| Answer { bytes, ..answer })
        };
        // This may answer a committed write, so the error must not claim that it was refused.
        let translated = self.server.readers.run(translate).await.map_err(|_| super::too_late())?;
        let answer = translated.map_err(|error| Status::internal(error.to_string()))?;
        Ok(answer.into_json(&self.server)?.into_response())
    }
}

/// Streams the requests after the first. An invalid one ends the stream, and its error is sent to `spoilt`.
fn further(
    objects: Objects,
    takes: MessageDescriptor,
    spoilt: oneshot::Sender<Status>,
) -> impl Stream<Item = DynamicMessage> + Send {
    stream::unfold((objects, Some(spoilt)), move |(mut objects, mut spoilt)| {
        let takes = takes.clone();
        async move {
            let next = match objects.next().await {
                Ok(object) => object.map(|object| of_json(&takes, &object)).transpose(),
                Err(status) => Err(status),
            };
            match next {
                Ok(message) => message.map(|message| (message, (objects, spoilt))),
                Err(status) => {
                    // The send fails only if the response was dropped.
                    spoilt.take().map(|spoilt| spoilt.send(status));
                    None
                }
            }
        }
    })
}

/// Writes one line per response. An error, from the service or else from an invalid request, becomes the last line.
fn lines(
    given: Streaming<DynamicMessage>,
    bad: oneshot::Receiver<Status>,
) -> impl Stream<Item = Result<Vec<u8>, Infallible>> {
    stream::unfold(Some((given, bad)), |state| async {
        let (mut given, mut bad) = state?;
        let status = match given.message().await {
            Ok(Some(message)) => return Some((Ok(line_of(&message)), Some((given, bad)))),
            Ok(None) => bad.try_recv().ok()?,
            Err(status) => status,
        };
        Some((Ok(error_line(&status)), None))
    })
}

/// The last line of a stream that fails.
fn error_line(status: &Status) -> Vec<u8> {
    sometimes!("answers as JSON ended early");
    let http = http_code(status.code());
    let error = json!({ "error": {
            "code": status.code() as i32,
            "details": [],
            "grpc_code": status.code() as i32,
            "http_code": http.as_u16(),
            "message": status.message(),
            "http_status": http.canonical_reason(),
        } });
    format!("{error}\n").into_bytes()
}

/// Encodes a watch batch as lines, which keep its reservation. A large batch is encoded on the reader pool.
async fn event_lines(
    server: Arc<Server>,
    kind: MessageDescriptor,
    (answers, room): (Vec<WatchResponse>, Room),
) -> Result<Body, Status> {
    let is_large = !server.budget.is_modest(room.bytes() as u64);
    let translate = move || {
        let mut bytes = Vec::new();
        for answer in answers {
            bytes.extend_from_slice(LINE_START);
            write_encoded(&kind, &answer.encode_to_vec(), &mut bytes)
                .map_err(|error| Status::internal(error.to_string()))?;
            bytes.extend_from_slice(LINE_END);
        }
        Ok::<_, Status>(Answer { bytes, room })
    };
    let answer =
        if is_large { server.readers.run(|_| translate()).await.map_err(|_| super::too_late())? } else { translate() };
    Ok(Body::new(answer?.into_events(&server)))
}

/// The envelope of each streamed response.
const LINE_START: &[u8] = br#"{"result":"#;
const LINE_END: &[u8] = b"}\n";

/// Encodes one streamed response as a line.
fn line_of(message: &DynamicMessage) -> Vec<u8> {
    let mut line = LINE_START.to_vec();
    write_json(message, &mut line);
    line.extend_from_slice(LINE_END);
    line
}

/// Extracts the gRPC metadata from the HTTP headers.
fn metadata(headers: &HeaderMap) -> MetadataMap {
    let mut kept = HeaderMap::new();
    for (header, name) in METADATA.into_iter().chain([(spans::HEADER, spans::HEADER)]) {
        if let Some(value) = headers.get(header) {
            kept.insert(name, value.clone());
        }
    }
    // Pass on only a user token; the listener has already checked the cluster token.
    let token = headers.get(AUTHORIZATION).filter(|value| !value.as_bytes().starts_with(BEARER.as_bytes()));
    let token = token.cloned().or_else(|| headers.get(AUTHORIZATION).and_then(user_token));
    if let Some(token) = token.filter(|_| !kept.contains_key(USER_TOKEN)) {
        kept.insert(USER_TOKEN, token);
    }
    MetadataMap::from_headers(kept)
}

fn json_of(code: StatusCode, body: impl Into<Body>) -> Response {
    (code, [(CONTENT_TYPE, "application/json")], body.into()).into_response()
}

fn refusal(status: &Status) -> Response {
    // Clients of etcd 3.4 read `error`, those of later versions `message`.
    let text = json!({
        "error": status.message(), "message": status.message(), "code": status.code() as i32, "details": [],
    });
    json_of(http_code(status.code()), text.to_string())
}

/// Maps a gRPC code to an HTTP status.
fn http_code(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::InvalidArgument | Code::OutOfRange | Code::FailedPrecondition => StatusCode::BAD_REQUEST,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use cairn_model::limits::JSON_BYTES_MAX;
    use futures_util::FutureExt as _;
    use http_body::Frame;
    use http_body_util::StreamBody;

    use super::*;

    /// Parses a body that arrives in these chunks. Returns its objects, and the error code if there is one.
    fn objects(pieces: &[&str]) -> (Vec<String>, Option<Code>) {
        let pieces: Vec<_> = pieces.iter().map(|piece| Bytes::copy_from_slice(piece.as_bytes())).collect();
        let frames = pieces.into_iter().map(|piece| Ok::<_, Status>(Frame::data(piece)));
        let mut objects = Objects::of(tonic::body::Body::new(StreamBody::new(stream::iter(frames))));
        let mut found = Vec::new();
        loop {
            match objects.next().now_or_never().expect("all of it is here") {
                Ok(Some(object)) => found.push(String::from_utf8(object.to_vec()).unwrap()),
                Ok(None) => return (found, None),
                Err(status) => return (found, Some(status.code())),
            }
        }
    }

    fn read(method: &str, text: &str) -> Result<String, String> {
        let method = Method::all().find(|any| any.path == method).unwrap();
        let message = of_json(&method.takes, text.as_bytes()).map_err(|status| status.message().to_owned())?;
        Ok(String::from_utf8(to_json(&message)).unwrap())
    }

    #[test]
    fn objects_end_where_they_end() {
        let all = |texts: &[&str]| (texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>(), None);
        assert_eq!(objects(&[]), all(&[]));
        assert_eq!(objects(&[" \n"]), all(&[]));
        let braces = r#"{"a":"}{\"}","b":{"c":[{}]}}"#;
        assert_eq!(objects(&[braces, "\n", braces]), all(&[braces, braces]));
        let bytes: Vec<&str> = (0..braces.len()).map(|at| &braces[at..=at]).collect();
        assert_eq!(objects(&bytes), all(&[braces]));
        assert_eq!(objects(&["{}", "[]"]), (vec!["{}".into()], Some(Code::InvalidArgument)));
        assert_eq!(objects(&["{}{"]), (vec!["{}".into()], Some(Code::InvalidArgument)));
        let large = format!("{{\"key\":\"{}", "A".repeat(JSON_BYTES_MAX));
        assert_eq!(objects(&[&large]), (vec![], Some(Code::ResourceExhausted)));
    }

    #[test]
    fn json_is_read_as_etcd_reads_it() {
        let range = r#"{"key":"Zm9v","limit":"7","sort_order":"DESCEND"}"#;
        assert_eq!(read("/v3/kv/range", range).unwrap(), range);
        let other = r#"{"limit":7, "key":"Zm9v", "sortOrder":2, "revision":null, "whatever":{"x":[1]}}"#;
        assert_eq!(read("/v3/kv/range", other).unwrap(), range);
        assert!(read("/v3/kv/range", r#"{"sort_order":"UP"}"#).unwrap_err().contains("UP"));
        assert!(read("/v3/kv/range", r#"{"key":5}"#).unwrap_err().contains("base64"));
        assert!(read("/v3/kv/range", r#"{"key":"Zm9v"#).unwrap_err().contains("EOF"));
        let txn = r#"{"success":[{"request_put":{"key":"YQ==","x":1},"x":1}],"x":1}"#;
        assert_eq!(read("/v3/kv/txn", txn).unwrap(), r#"{"success":[{"request_put":{"key":"YQ=="}}]}"#);
    }

    #[test]
    fn all_that_etcds_clients_call_can_be_called() {
        let called: Vec<&str> = Method::all().map(|method| method.call).collect();
        for service in descriptors().services().filter(|service| !service.full_name().starts_with("cairn.")) {
            let methods = service.methods().map(|method| format!("/{}/{}", service.full_name(), method.name()));
            let missing: Vec<String> = methods.filter(|method| !called.contains(&&**method)).collect();
            assert!(missing.is_empty() || service.full_name() == "grpc.health.v1.Health", "{missing:?}");
        }
    }
}
