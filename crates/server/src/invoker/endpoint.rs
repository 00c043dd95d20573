//! Requests to a deployment: its URL, its connections, and the signature by which it knows this cluster.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use cairn_model::io::{Channel, ChannelError, Io};
use cairn_model::limits::URL_BYTES_MAX;
use cairn_model::proto::v1::Head;
use cairn_model::time::WallTime;
use http::{Method, Request, Response, Uri};
use ring::hmac;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::json;
use tokio::sync::Notify;
use tonic::body::Body;
use tower::ServiceExt as _;

use super::probe::{Probe, Reach};

/// Streams on one channel, which share a flow-control window. The channel itself respects a server's lower limit.
const STREAMS_MAX: usize = 64;
/// How far a deployment's clock may differ, in seconds.
const SKEW: u64 = 60;
const TOKENS_MAX: usize = 1_000;

/// The cluster's Ed25519 key, which follows from the key that signs its tokens.
pub struct Signer {
    pair: Ed25519KeyPair,
    /// As the SDKs take it.
    pub public: String,
    /// A second, and the tokens that were signed in it, by path. A signature costs as much as the rest of a request.
    signed: Mutex<(u64, BTreeMap<String, String>)>,
}

impl Signer {
    /// `None` while the state has no key.
    pub fn of(head: &Head) -> Option<Self> {
        let key = Some(&head.credential_key).filter(|key| !key.is_empty())?;
        let seed = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), b"deployments");
        let pair = Ed25519KeyPair::from_seed_unchecked(seed.as_ref()).expect("any 32 bytes are a seed");
        let public = format!("publickeyv1_{}", bs58::encode(pair.public_key()).into_string());
        Some(Self { pair, public, signed: Mutex::default() })
    }

    fn token(&self, path: &str, now: u64) -> String {
        let signed = &mut *self.signed.lock().expect("no code panics while it holds the tokens");
        if signed.0 != now || signed.1.len() >= TOKENS_MAX {
            *signed = (now, BTreeMap::new());
        }
        signed.1.entry(path.into()).or_insert_with(|| self.sign(path, now)).clone()
    }

    /// A JSON Web Token (RFC 7519, RFC 8037) for one path.
    fn sign(&self, path: &str, now: u64) -> String {
        let header = json!({ "typ": "JWT", "alg": "EdDSA", "kid": self.public });
        let claims = json!({ "aud": path, "iat": now, "nbf": now.saturating_sub(SKEW), "exp": now + SKEW });
        let signed = format!("{}.{}", BASE64.encode(header.to_string()), BASE64.encode(claims.to_string()));
        format!("{signed}.{}", BASE64.encode(self.pair.sign(signed.as_bytes())))
    }
}

/// Checks a deployment's URL, and returns it without a final slash.
pub fn check_url(text: &str) -> Result<String, String> {
    if text.len() > URL_BYTES_MAX {
        return Err(format!("the URL has {} bytes; at most {URL_BYTES_MAX}", text.len()));
    }
    let url: Uri = text.parse().unwrap_or_default();
    match (url.scheme_str(), url.authority()) {
        (_, Some(authority)) if authority.as_str().contains('@') => {
            Err("the URL has a user; a deployment knows the cluster by its signature: cairn deployment key".into())
        }
        (Some("http" | "https"), Some(_)) if url.query().is_none() && !text.contains('#') => {
            Ok(url.to_string().trim_end_matches('/').into())
        }
        _ => Err(format!("{text:?} is not a URL without a query, such as http://127.0.0.1:9080")),
    }
}

pub(super) struct Endpoint {
    pub(super) url: String,
    pub(super) is_http1: bool,
    io: Io,
    connections: Mutex<Vec<Arc<Shared>>>,
    pub(super) probe: Probe,
}

/// A connection, and what its requests know of each other.
struct Shared {
    channel: Channel,
    /// The requests whose responses have begun.
    answered: AtomicUsize,
    is_abandoned: AtomicBool,
    abandoned: Notify,
}

/// One request's use of a connection.
pub(super) struct Connection<'a> {
    endpoint: &'a Endpoint,
    shared: Arc<Shared>,
    is_answered: bool,
    /// Otherwise later requests take another connection. Node.js counts what a reset stream has not sent against its
    /// connection's memory for good, and at 10 MB refuses all new streams.
    pub(super) is_reusable: bool,
}

impl Connection<'_> {
    pub(super) fn note_response(&mut self) {
        self.is_answered = true;
        self.shared.answered.fetch_add(1, Relaxed);
    }

    /// Has all requests give the connection up, unless a response has begun on it. The kernel would go on sending a
    /// request that is merely dropped, and its handler would run when the network returns. Only a reset discards it.
    pub(super) fn abandon(&self) -> bool {
        if self.shared.answered.load(Relaxed) > 0 {
            return false;
        }
        self.retire();
        self.shared.is_abandoned.store(true, Relaxed);
        self.shared.abandoned.notify_waiters();
        true
    }

    pub(super) fn is_abandoned(&self) -> bool {
        self.shared.is_abandoned.load(Relaxed)
    }

    /// Resolves when another request abandons the connection.
    pub(super) async fn abandoned(&self) {
        self.shared.abandoned.notified().await;
    }

    fn retire(&self) {
        self.endpoint.channels().retain(|other| !Arc::ptr_eq(other, &self.shared));
    }
}

impl Drop for Connection<'_> {
    fn drop(&mut self) {
        self.shared.answered.fetch_sub(self.is_answered.into(), Relaxed);
        if !self.is_reusable {
            self.retire();
        }
    }
}

impl Endpoint {
    pub(super) fn new(io: &Io, url: &str, is_http1: bool) -> Self {
        let probe = Probe::new(io, url, is_http1);
        Self { url: url.into(), is_http1, io: io.clone(), connections: Mutex::default(), probe }
    }

    /// A connection with a free stream, which is taken until the result is dropped.
    pub(super) fn connection(&self) -> Connection<'_> {
        Connection { endpoint: self, shared: self.free_channel(), is_answered: false, is_reusable: self.is_http1 }
    }

    fn channels(&self) -> MutexGuard<'_, Vec<Arc<Shared>>> {
        self.connections.lock().expect("no code panics while it holds the connections")
    }

    fn free_channel(&self) -> Arc<Shared> {
        let mut all = self.channels();
        if let Some(free) = all.iter().find(|it| self.is_http1 || Arc::strong_count(it) <= STREAMS_MAX) {
            return free.clone();
        }
        let channel = self.io.network.connect_url(&self.url.parse().unwrap_or_default(), self.is_http1);
        let new =
            Arc::new(Shared { channel, answered: 0.into(), is_abandoned: false.into(), abandoned: Notify::new() });
        all.push(new.clone());
        new
    }

    /// Sends a request that is signed at `now`: a POST if it has a body. `kind` is that body's content type, and what is accepted.
    pub(super) async fn request(
        &self,
        (connection, signer): (&Connection<'_>, &Signer),
        now: WallTime,
        (path, kind): (&str, &str),
        headers: http::HeaderMap,
        body: Option<Body>,
    ) -> Result<Response<Body>, ChannelError> {
        let request = Request::builder().uri(format!("{}{path}", self.url)).header(http::header::ACCEPT, kind);
        let request = request.header("x-restate-signature-scheme", "v1");
        let request = request.header("x-restate-jwt-v1", signer.token(path, now.0 / 1_000));
        let request = match body {
            Some(body) => request.method(Method::POST).header(http::header::CONTENT_TYPE, kind).body(body),
            None => request.body(Body::empty()),
        };
        let mut request = request.map_err(|error| ChannelError::Connect(error.into()))?;
        request.headers_mut().extend(headers);
        let response = connection.shared.channel.clone().oneshot(request).await;
        match response {
            Ok(_) => self.probe.on_response(),
            Err(_) => self.probe.doubt(Reach::Unreachable),
        }
        response
    }
}

/// What a deployment's clock shows as its response is `received`. SDKs give the ends of sleeps by that clock. It is taken
/// to be the cluster's unless the response's `Date`, which may be two seconds old, contradicts that. The clock shows
/// at least that date, so a slow response can make a sleep longer, and never shorter.
pub(super) fn their_time(headers: &http::HeaderMap, received: WallTime) -> WallTime {
    let parse = |text| jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(text).ok();
    let date = headers.get(http::header::DATE).and_then(|date| parse(date.as_bytes()));
    WallTime(match date.and_then(|date| u64::try_from(date.as_millisecond()).ok()) {
        Some(date) if date > received.0 || date + 2_000 < received.0 => date,
        _ => received.0,
    })
}

/// The transport's own messages are vague.
pub(super) fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    std::iter::successors(Some(error), |error| error.source()).last().map(ToString::to_string).unwrap_or_default()
}

/// What a response other than 200 means.
pub(super) fn refusal(status: http::StatusCode) -> String {
    let hint = match status.as_u16() {
        401 => "; it may expect another key than that of `cairn deployment key`",
        404 => "; it does not serve this",
        415 => "; it does not speak this version of the protocol",
        _ => "",
    };
    format!("it answers {status}{hint}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deployments_clock_is_taken_to_be_at_most_two_seconds_after_its_date() {
        let date = http::HeaderValue::from_static("Thu, 01 Jan 1970 00:00:10 GMT");
        let headers = http::HeaderMap::from_iter([(http::header::DATE, date)]);
        let assumed = |received| their_time(&headers, WallTime(received)).0;
        assert_eq!([3_000, 10_500, 12_000, 12_001, 60_000].map(assumed), [10_000, 10_500, 12_000, 10_000, 10_000]);
    }
}
