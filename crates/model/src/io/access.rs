//! Authentication by the cluster token. Every call must carry it, except health checks, the dashboard's files, logins,
//! and calls with a user's token or client certificate. The node authorizes users' calls later.
//!
//! The check wraps a [`Network`], so members, joining nodes and clients use the same code, over sockets and in
//! simulation. The token only authenticates the caller; the transport must keep it confidential. It is a bearer token
//! (RFC 6750), so other programs can send it too.

use std::str::FromStr;
use std::sync::{Arc, RwLock};
use std::time::Duration;
use std::{fmt, io};

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue, WWW_AUTHENTICATE};
use http_body::Body;
use http_body_util::BodyExt as _;
use subtle::ConstantTimeEq;
use tonic::Status;
use tonic::service::Routes;
use tower::ServiceExt;

use super::certificates::{Certificates, without_pins};
use super::clock::Clock;
use super::network::{BoxError, Channel, Handler, Listener, Network, handler_of};
use crate::error::Repeats;
use crate::ids::Address;
use crate::limits::{TOKEN_CHARS_MAX, TOKEN_CHARS_MIN};
use crate::proto::v1::IssuedCredential;

/// The metadata of a call that a member makes in its own name, or passes on.
pub const FORWARDED: &str = "cairn-forwarded";

/// A request with [`FORWARDED`].
pub fn as_member<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert(FORWARDED, tonic::metadata::MetadataValue::from_static("1"));
    request
}

/// The prefix of the token in the `authorization` header.
pub const BEARER: &str = "Bearer ";
/// The largest body of a rejected request that is drained.
const DRAIN_BYTES_MAX: u64 = 64 * 1024;
/// How long draining may take.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(1);
/// The gRPC health service needs no token: probes have none, and learn only whether the node is serving.
const OPEN_TO_ALL: &str = "/grpc.health.v1.Health/";

/// The path of the etcd-compatible HTTP health check.
pub const HEALTH: &str = "/health";
/// The path of the liveness probe.
pub const LIVEZ: &str = "/livez";
/// The path of the readiness probe.
pub const READYZ: &str = "/readyz";
/// The path of the version endpoint.
pub const VERSION: &str = "/version";

/// The path of the dashboard. Its static files need no token.
pub const DASHBOARD: &str = "/ui";

/// The gRPC metadata key in which etcd clients send a user's token.
pub const USER_TOKEN: &str = "token";
/// The header in which JSON clients send a user's token. They may also use `authorization`, without a prefix.
pub const USER_TOKEN_JSON: &str = "grpc-metadata-token";
/// The gRPC path at which a user logs in.
pub const LOG_IN: &str = "/etcdserverpb.Auth/Authenticate";
/// The JSON path at which a user logs in.
pub const LOG_IN_JSON: &str = "/v3/auth/authenticate";
/// The path prefix of the JSON gateway.
pub const AS_JSON: &str = "/v3/";

/// The JSON gateway's path prefix in older clients.
pub const AS_JSON_OLDER: &str = "/v3beta/";

/// How the credentials begin that a cluster signs; see `state::credential`.
pub const CREDENTIAL_PREFIX: &str = "cairn-";
/// How a join token begins.
pub const JOIN_TOKEN_PREFIX: &str = "cairn-join-";
/// A worker with a credential answers this call for everybody, so that no client need show it a token.
pub const STATUS: &str = "/cairn.v1.Cluster/Status";

/// The error message for a call without a token.
pub const TOKEN_NEEDED: &str =
    "this cluster answers only to those who have its token; name the file that holds it with --token-file";

/// The error message for another token than the cluster's.
pub const TOKEN_WRONG: &str = "the token is not one of this cluster's";

/// The error message for a credential that is refused.
pub const CREDENTIAL_INVALID: &str =
    "the token is not valid: it has expired or was revoked, its attempt has ended, or it is of another cluster";

/// The user's token in an `authorization` header, with or without [`BEARER`]. It is recognised by its form: its
/// claims, a dot, and an HMAC-SHA256, both in base64url.
pub fn user_token(authorization: &HeaderValue) -> Option<HeaderValue> {
    const SIGNATURE_CHARS: usize = 43;
    let text = authorization.to_str().ok()?;
    let token = text.strip_prefix(BEARER).unwrap_or(text);
    let is_base64 = |part: &str| part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_=".contains(&byte));
    let (claims, signature) = token.split_once('.')?;
    let is_users =
        signature.trim_end_matches('=').len() == SIGNATURE_CHARS && is_base64(claims) && is_base64(signature);
    HeaderValue::from_str(token).ok().filter(|_| is_users)
}

/// The signed credential in an `authorization` header, or in that of a user's token.
pub fn credential(header: &HeaderValue) -> Option<&str> {
    let text = header.to_str().ok()?;
    let text = text.strip_prefix(BEARER).unwrap_or(text);
    (text.starts_with(CREDENTIAL_PREFIX) && user_token(header).is_some()).then_some(text)
}

/// The `authorization` header for a token; `None` if it is not plain text.
pub fn bearer(token: &str) -> Option<HeaderValue> {
    let mut value = HeaderValue::from_str(&format!("{BEARER}{token}")).ok()?;
    value.set_sensitive(true);
    Some(value)
}

/// A request extension: the caller has chosen the `authorization` header, or none.
#[derive(Clone)]
struct Presented;

/// A channel whose calls carry this header, or none, instead of the node's or the client's own token.
pub fn presenting(channel: Channel, authorization: Option<HeaderValue>) -> Channel {
    Channel::new(channel.map_request(move |mut request: http::Request<_>| {
        request.extensions_mut().insert(Presented);
        request.headers_mut().extend(authorization.clone().map(|value| (AUTHORIZATION, value)));
        request
    }))
}

/// A request extension with the credential that the caller presented. Absent if the cluster has no token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shown {
    /// The cluster's token.
    Token,
    /// Nothing, or the token of a user.
    Nothing,
}

/// A request extension with the common name of the client's certificate, verified against the configured client CA.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientName(pub Arc<str>);

/// A cluster's tokens. The first is sent, and any is accepted. During a rotation, members list both old and new.
///
/// A token from `cairn token create` is sent, and never accepted.
#[derive(Clone)]
pub struct Tokens(Arc<RwLock<Arc<Held>>>);

#[derive(Clone, Default)]
struct Held {
    listed: Vec<HeaderValue>,
    /// A worker's credential: what it sends, and what it accepts.
    issued: Option<(HeaderValue, HeaderValue)>,
}

impl PartialEq for Tokens {
    fn eq(&self, other: &Self) -> bool {
        self.held().listed == other.held().listed
    }
}

impl Eq for Tokens {}

/// Why a token file is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line} of the tokens: {why}")]
pub struct TokenError {
    line: usize,
    why: String,
}

impl FromStr for Tokens {
    type Err = TokenError;

    /// Parses one token per line, skipping blank lines.
    fn from_str(text: &str) -> Result<Self, TokenError> {
        let mut tokens = Vec::new();
        for (i, token) in
            text.lines().map(str::trim).map(without_pins).enumerate().filter(|(_, token)| !token.is_empty())
        {
            let bad = |why| TokenError { line: i + 1, why };
            if !(TOKEN_CHARS_MIN..=TOKEN_CHARS_MAX).contains(&token.len()) {
                return Err(bad(format!(
                    "{} characters; a token has from {TOKEN_CHARS_MIN} to {TOKEN_CHARS_MAX}",
                    token.len()
                )));
            }
            if !token.bytes().all(|byte| byte.is_ascii_graphic()) {
                return Err(bad("a token may contain only ASCII letters, digits and punctuation".into()));
            }
            tokens.push(bearer(token).expect("checked to be plain ASCII"));
        }
        if tokens.is_empty() {
            return Err(TokenError { line: 1, why: "there is none".into() });
        }
        Ok(Self(Arc::new(RwLock::new(Held { listed: tokens, issued: None }.into()))))
    }
}

impl fmt::Debug for Tokens {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} tokens", self.held().listed.len())
    }
}

impl Tokens {
    /// Replaces the tokens in every clone. Later calls send and accept the new ones.
    pub fn replace(&self, others: &Self) {
        let listed = others.held().listed.clone();
        self.change(|held| held.listed = listed);
    }

    /// No tokens, for a worker that is about to get its credential.
    #[doc(hidden)]
    pub fn empty() -> Self {
        Self(Arc::default())
    }

    /// Gives a worker its credential, which takes the place of a join token.
    #[doc(hidden)]
    pub fn set_credential(&self, issued: &IssuedCredential) {
        self.change(|held| held.issued = bearer(&issued.outgoing).zip(bearer(&issued.incoming)));
    }

    #[doc(hidden)]
    pub fn has_credential(&self) -> bool {
        self.held().issued.is_some()
    }

    /// The first token, if it is one that the cluster has signed.
    #[doc(hidden)]
    pub fn signed(&self) -> Option<String> {
        credential(self.held().listed.first()?).map(String::from)
    }

    /// The `authorization` header of outgoing calls.
    #[doc(hidden)]
    pub fn outgoing(&self) -> Option<HeaderValue> {
        let Held { listed, issued } = &*self.held();
        let own = issued.as_ref().filter(|_| listed.first().is_none_or(|first| credential(first).is_some()));
        own.map(|(outgoing, _)| outgoing).or(listed.first()).cloned()
    }

    fn held(&self) -> Arc<Held> {
        self.0.read().expect("no code panics while it holds the tokens").clone()
    }

    fn change(&self, change: impl FnOnce(&mut Held)) {
        change(Arc::make_mut(&mut self.0.write().expect("no code panics while it holds the tokens")));
    }

    /// Compares with every token in constant time, to avoid a timing side channel.
    fn take(&self, presented: &HeaderValue) -> bool {
        let Held { listed, issued } = &*self.held();
        let shared = listed.iter().filter(|token| credential(token).is_none());
        let accepted = shared.chain(issued.iter().map(|(_, incoming)| incoming));
        let matches = accepted.map(|token| token.as_bytes().ct_eq(presented.as_bytes()));
        matches.fold(0.into(), |any: subtle::Choice, one| any | one).into()
    }
}

/// Wraps a network so that outgoing calls carry the first token, and incoming calls are authenticated.
pub(super) fn guarded(network: Arc<dyn Network>, clock: Arc<dyn Clock>, tokens: Tokens) -> Arc<dyn Network> {
    Arc::new(Guarded { network, clock, tokens })
}

struct Guarded {
    network: Arc<dyn Network>,
    clock: Arc<dyn Clock>,
    tokens: Tokens,
}

#[async_trait]
impl Network for Guarded {
    async fn bind(&self, address: &Address) -> io::Result<Box<dyn Listener>> {
        let inner = self.network.bind(address).await?;
        Ok(Box::new(GuardedListener {
            inner,
            guard: Guard { clock: self.clock.clone(), tokens: self.tokens.clone(), refusals: Repeats::new() },
        }))
    }

    fn connect(&self, address: &Address) -> Channel {
        let tokens = self.tokens.clone();
        Channel::new(self.network.connect(address).map_request(move |mut request: http::Request<_>| {
            if let Some(token) = tokens.outgoing().filter(|_| request.extensions().get::<Presented>().is_none()) {
                request.headers_mut().insert(AUTHORIZATION, token);
            }
            request
        }))
    }

    async fn bind_pinned(&self, address: &Address) -> io::Result<(Box<dyn Listener>, String)> {
        self.network.bind_pinned(address).await
    }

    fn connect_pinned(&self, address: &Address, certificate: &str) -> Channel {
        self.network.connect_pinned(address, certificate)
    }

    fn connect_url(&self, url: &http::Uri, is_http1: bool) -> Channel {
        self.network.connect_url(url, is_http1)
    }

    fn tokens(&self) -> Option<Tokens> {
        Some(self.tokens.clone())
    }

    fn scheme(&self) -> &'static str {
        self.network.scheme()
    }

    fn certificates(&self) -> Option<Arc<dyn Certificates>> {
        self.network.certificates()
    }

    fn certificate_expiry(&self) -> Option<crate::time::WallTime> {
        self.network.certificate_expiry()
    }

    fn expiring_certificate(&self) -> String {
        self.network.expiring_certificate()
    }
}

struct GuardedListener {
    inner: Box<dyn Listener>,
    guard: Guard,
}

#[async_trait]
impl Listener for GuardedListener {
    fn address(&self) -> Address {
        self.inner.address()
    }

    async fn serve(self: Box<Self>, routes: Routes, stop: BoxFuture<'static, ()>) -> Result<(), BoxError> {
        self.serve_on(0, handler_of(routes), stop).await
    }

    async fn serve_on(
        self: Box<Self>,
        threads: usize,
        handler: Handler,
        stop: BoxFuture<'static, ()>,
    ) -> Result<(), BoxError> {
        let guard = self.guard;
        self.inner.serve_on(threads, Arc::new(move |request| guard.call(&handler, request)), stop).await
    }
}

struct Guard {
    refusals: Repeats,
    clock: Arc<dyn Clock>,
    tokens: Tokens,
}

impl Guard {
    fn call(
        &self,
        inner: &Handler,
        mut request: http::Request<tonic::body::Body>,
    ) -> BoxFuture<'static, http::Response<tonic::body::Body>> {
        let path = request.uri().path();
        let is_json = path.starts_with(AS_JSON) || path.starts_with(AS_JSON_OLDER);
        let has_users = |name: &str| request.headers().contains_key(name);
        let is_login = path == LOG_IN || is_json && path.ends_with(LOG_IN_JSON.trim_start_matches(AS_JSON));
        let by_user = is_login || has_users(USER_TOKEN) || has_users(USER_TOKEN_JSON);
        let is_users = |presented: &HeaderValue| {
            is_json && !presented.as_bytes().starts_with(BEARER.as_bytes()) || user_token(presented).is_some()
        };
        let (refusal, shown) = match request.headers().get(AUTHORIZATION) {
            _ if path.starts_with(OPEN_TO_ALL)
                || [HEALTH, LIVEZ, READYZ, VERSION, "/restate/health"].contains(&path)
                || path.starts_with(DASHBOARD) && request.method().is_safe()
                || is_browser_at_root(&request)
                || request.method() == http::Method::OPTIONS =>
            {
                (None, Shown::Nothing)
            }
            Some(presented) if self.tokens.take(presented) => (None, Shown::Token),
            Some(presented) if is_users(presented) => (None, Shown::Nothing),
            Some(_) if self.tokens.has_credential() => (Some("this worker answers only to servers"), Shown::Nothing),
            Some(_) => (Some(TOKEN_WRONG), Shown::Nothing),
            None if by_user || request.extensions().get::<ClientName>().is_some() => (None, Shown::Nothing),
            None if path == STATUS && self.tokens.has_credential() => (None, Shown::Nothing),
            None => (Some(TOKEN_NEEDED), Shown::Nothing),
        };
        let Some(refusal) = refusal else {
            request.extensions_mut().insert(shown);
            return inner(request);
        };
        let (parts, body) = request.into_parts();
        let is_node = ["/cairn.v1.Peer/", "/cairn.v1.Work/", "/cairn.v1.Cluster/Join"]
            .iter()
            .any(|start| parts.uri.path().starts_with(start));
        if is_node && self.refusals.is_news(refusal, self.clock.now()) {
            let from = parts.headers.get("cairn-address").and_then(|address| address.to_str().ok());
            tracing::warn!(from, why = refusal, "rejected an unauthenticated peer");
        }
        let clock = self.clock.clone();
        let status = Status::unauthenticated(refusal);
        Box::pin(async move { refused(&*clock, &parts.headers, body, status).await })
    }
}

/// Whether a browser opens `/`. Other clients get no redirect, so that a probe of `/` keeps its meaning.
pub fn is_browser_at_root<B>(request: &http::Request<B>) -> bool {
    let accepts = || request.headers().get(http::header::ACCEPT)?.to_str().ok();
    request.uri().path() == "/" && request.method().is_safe() && accepts().is_some_and(|it| it.contains("text/html"))
}

/// Drains the body of a rejected request, if it has at most 64 KiB, for up to one second. HTTP/2 clients may lose a
/// response that arrives while they are still sending (curl 7.88 does), although RFC 9113, section 8.1, forbids that.
pub async fn hear_out(clock: &dyn Clock, body: impl Body) {
    if body.size_hint().upper().is_some_and(|bytes| bytes <= DRAIN_BYTES_MAX) {
        let mut body = std::pin::pin!(body);
        let rest = async { while let Some(Ok(_)) = body.frame().await {} };
        let _ = clock.timeout(DRAIN_TIME_MAX, rest).await;
    }
}

/// Builds the response to a refused request: `status` for gRPC, otherwise HTTP 401.
pub async fn refused<B: Body, R: Default>(
    clock: &dyn Clock,
    headers: &http::HeaderMap,
    body: B,
    status: Status,
) -> http::Response<R> {
    if is_grpc(headers) {
        return status.into_http();
    }
    hear_out(clock, body).await;
    let mut plain = http::Response::new(R::default());
    if status.code() == tonic::Code::Unavailable {
        *plain.status_mut() = http::StatusCode::SERVICE_UNAVAILABLE;
        return plain;
    }
    *plain.status_mut() = http::StatusCode::UNAUTHORIZED;
    plain.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    plain
}

/// Whether the request has a gRPC content type.
pub fn is_grpc(headers: &http::HeaderMap) -> bool {
    let grpc = |value: &HeaderValue| value.as_bytes().starts_with(b"application/grpc");
    headers.get(CONTENT_TYPE).is_some_and(grpc)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_accepts_neither_its_join_token_nor_its_own_credential() {
        let signed = |text: &str| format!("{text}.{}", "s".repeat(43));
        let [join, outgoing, incoming] = ["cairn-join-1", "cairn-worker-4-1", "cairn-server-4-1"].map(signed);
        let tokens: Tokens = join.parse().unwrap();
        assert_eq!(tokens.outgoing(), bearer(&join));
        tokens.set_credential(&IssuedCredential {
            token: 1,
            outgoing: outgoing.clone(),
            incoming: incoming.clone(),
            is_certified: false,
        });
        // A reload of the file keeps the credential.
        tokens.replace(&join.parse().unwrap());
        assert_eq!(tokens.outgoing(), bearer(&outgoing));
        assert_eq!([join, outgoing, incoming].map(|text| tokens.take(&bearer(&text).unwrap())), [false, false, true]);
    }

    #[test]
    fn tokens_are_read_line_by_line() {
        let (one, other) = ("0123456789abcdef", "fedcba9876543210");
        let tokens: Tokens = format!("{one}\n\n  {other}\n").parse().unwrap();
        let takes = |text: &str| tokens.take(&HeaderValue::from_str(&format!("{BEARER}{text}")).unwrap());
        assert!(takes(one) && takes(other));
        assert!(!takes("0123456789abcdeg") && !takes("") && !takes(&format!("{one}0")));
        assert_eq!(format!("{tokens:?}"), "2 tokens", "tokens must not be printed");
        let why = |text: &str| text.parse::<Tokens>().unwrap_err().to_string();
        assert!(why("").contains("there is none"));
        assert!(why(&format!("{one}\nshort")).contains("line 2 of the tokens: 5 characters"));
        assert!(why("0123456789abcdé0").contains("ASCII"));
    }
}
