//! Authenticates and authorizes calls, with one table for all services. A method that is not listed requires root.
//!
//! ```text
//!   a user's token ──(signed by this cluster, and still good)──► that user
//!   a credential ────(signed by this cluster, and still good)──► its holder: a role's token, an attempt, a worker, a joining node
//!   a client's certificate ────────────────────────────────────► the user of its common name; everything while there are no users
//!   the cluster's token, or a call within this process ────────► root
//!   neither ──────────────────────────────────────────────────► nobody; a member, where the cluster has no token
//! ```
//!
//! Key permissions are checked later: for a command during apply, for a read against the view that serves it.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::header::{AUTHORIZATION, HeaderValue};
use axum::http::request::Parts;
use axum::middleware::Next;
use axum::response::Response;
use cairn_model::error::AuthReject;
use cairn_model::error_text::NO_MAJORITY;
use cairn_model::headers::{self, CLUSTER, REQUIRES_LEADER};
use cairn_model::ids::ClusterId;
use cairn_model::io::FORWARDED;
use cairn_model::io::{
    CREDENTIAL_INVALID, ClientName, HEALTH, LIVEZ, LOG_IN, READYZ, STATUS, Shown, TOKEN_NEEDED, USER_TOKEN, VERSION,
    credential, refused, user_token,
};
use cairn_model::limits::USER_TOKEN_TTL;
use cairn_model::proto::v1::{NamespacePermission as Permission, UserToken};
use cairn_model::rules::auth::{Principal, ROOT};
use cairn_model::time::ClusterTime;
use cairn_server::forward::not_done;
use cairn_server::{Caller, Server, asked_timeout, internal};
use cairn_state::auth::{Auth, principal, read_token};
use cairn_state::{calendar, credential};
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use super::WorkerService;
use super::etcd::{no_leader, rejected, too_late};
use super::http::metrics::METRICS;
use super::origin::{check_host, refuse_pages};

/// Timeout of the read barrier that a member runs before it rejects an unknown token.
const PATIENCE: Duration = Duration::from_secs(3);

/// Path prefixes of the etcd API.
const ETCDS: [&str; 3] = ["/etcdserverpb.", "/v3lockpb.", "/v3electionpb."];

/// Path prefix of Raft's own calls.
const PEER: &str = "/cairn.v1.Peer/";

/// Path of etcd's watch call.
const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// Calls that stay open for as long as the client likes.
const STREAMS: [&str; 3] = [WATCH, "/etcdserverpb.Lease/LeaseKeepAlive", "/v3electionpb.Election/Observe"];

/// Diagnostic calls that do not wait for this member to catch up, so that they work without a quorum.
const ANSWERED_AT_ONCE: [&str; 7] = [
    METRICS,
    "/v1/problems",
    "/cairn.v1.Operator/Overview",
    "/cairn.v1.Operator/Debug",
    "/cairn.v1.Cluster/Status",
    "/cairn.v1.Enrolment/Probe",
    "/etcdserverpb.Maintenance/Status",
];

/// The access level that a call requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Need {
    Nothing,
    /// The caller is only identified here; the handler checks its permissions.
    Caller,
    /// Any authenticated user.
    User,
    /// This permission in some namespace; the service checks the one that the call is about.
    Namespace(Permission),
    Metrics,
    Root,
    /// Another member, or a joining node.
    Member,
}

fn need(path: &str) -> Need {
    if [LOG_IN, HEALTH, LIVEZ, READYZ, VERSION].contains(&path) {
        return Need::Nothing;
    }
    if path == "/v1/runs" || path.starts_with("/v1/runs/") {
        return Need::Caller;
    }
    let Some((service, method)) = path.strip_prefix('/').and_then(|path| path.split_once('/')) else {
        // Not a gRPC call: the metrics endpoint.
        return Need::Member;
    };
    match (service, method) {
        ("grpc.health.v1.Health", _) => Need::Nothing,
        ("v1", path) if path.starts_with("workflows/") => Need::Caller,
        ("v1", _) => Need::User,
        ("cairn.v1.Store", "Execute" | "Query") => Need::Caller,
        ("cairn.v1.Actors" | "cairn.v1.Applications" | "cairn.v1.Systems" | "cairn.v1.Tuples", _) => Need::User,
        ("cairn.v1.Deployments", "Key") | ("cairn.v1.Enrolment", "Authorities" | "Probe") => Need::User,
        // A host's id is random, so only that host knows it.
        ("cairn.v1.Runs", "Follow") => Need::User,
        ("etcdserverpb.KV" | "etcdserverpb.Watch" | "v3lockpb.Lock" | "v3electionpb.Election", _) => Need::Caller,
        ("etcdserverpb.Lease", "LeaseGrant" | "LeaseRevoke" | "LeaseKeepAlive" | "LeaseTimeToLive") => Need::Caller,
        ("etcdserverpb.Auth", "UserGet" | "RoleGet") => Need::Caller,
        // Monitoring may call this without a user.
        ("etcdserverpb.Maintenance", "Status") => Need::Caller,
        ("etcdserverpb.Auth", "AuthStatus") | ("etcdserverpb.Lease", "LeaseLeases") => Need::User,
        // Matches etcd 3.6 and later.
        ("etcdserverpb.Cluster", "MemberList") => Need::User,
        // Any user may list alarms. Raising or disarming one is a command, for which apply requires root.
        ("etcdserverpb.Maintenance", "Alarm") => Need::User,
        ("cairn.v1.Cluster", "Status") | ("cairn.v1.Operator", "Overview") => Need::User,
        ("cairn.v1.Tasks", "Output" | "Snapshots") | ("cairn.v1.Operator", "Logs") => Need::Namespace(Permission::View),
        ("cairn.v1.Meters", "Read") | ("cairn.v1.Files", "Find") => Need::Namespace(Permission::View),
        ("cairn.v1.Tasks", "Type") | ("cairn.v1.Exec", "Run") => Need::Namespace(Permission::Exec),
        ("cairn.v1.Files", "Send") | ("cairn.v1.Volumes", "Describe" | "Read") => Need::Namespace(Permission::Deploy),
        ("cairn.v1.Operator", "Report") => Need::Member,
        ("cairn.v1.Founding" | "cairn.v1.Peer" | "cairn.v1.Work", _) | ("cairn.v1.Store", "PassOn") => Need::Member,
        ("cairn.v1.Cluster", "Join" | "Heard" | "Time" | "Move") => Need::Member,
        _ => Need::Root,
    }
}

/// Whether a worker or a joining node may make this call. The service checks that the call concerns that worker.
fn is_open_to(principal: Principal<'_>, path: &str) -> bool {
    let call = path.strip_prefix("/cairn.v1.").unwrap_or_default();
    match principal {
        Principal::Joining { .. } => matches!(call, "Cluster/Join" | "Cluster/Heard"),
        Principal::Worker { .. } => matches!(
            call,
            "Store/Execute"
                | "Work/Watch"
                | "Cluster/Move"
                | "Cluster/Heard"
                | "Enrolment/Authorities"
                | "Enrolment/Certify"
                | "Files/Fetch"
                | "Volumes/Describe"
                | "Volumes/Read"
        ),
        Principal::Token { .. } | Principal::Attempt { .. } | Principal::Deployment { .. } => false,
    }
}

/// Authenticates and authorizes a call to a member, and returns the caller.
pub(super) async fn admit(server: &Server, parts: &Parts) -> Result<Caller, Status> {
    // The routes below /v1 make these checks themselves, with their own error format.
    if !parts.uri.path().starts_with("/v1/") {
        refuse_pages(parts)?;
        if need(parts.uri.path()) != Need::Nothing {
            check_host(parts, || server.address_of(server.identity.id))?;
        }
    }
    let caller = admitted(server, parts).await?;
    check_cluster(server.identity.cluster, parts)?;
    if requires_leader(parts) && is_etcds(parts.uri.path()) && server.raft.status().leader.is_none() {
        return Err(no_leader());
    }
    Ok(caller)
}

/// Refuses the calls of another cluster's nodes, except those by which they find that out. Raft has its own answer.
fn check_cluster(own: ClusterId, parts: &Parts) -> Result<(), Status> {
    let path = parts.uri.path();
    if path == STATUS || path.starts_with(PEER) || need(path) == Need::Nothing {
        return Ok(());
    }
    headers::check_cluster(own, parts.headers.get(CLUSTER).map(HeaderValue::as_bytes))
}

/// Whether a call is a client's, and neither a member's nor a health check.
pub(super) fn is_of_client(parts: &Parts) -> bool {
    let path = parts.uri.path();
    let is_internal = parts.headers.contains_key(FORWARDED) || parts.headers.contains_key(CLUSTER);
    path == LOG_IN || !is_internal && !matches!(need(path), Need::Nothing | Need::Member)
}

/// The error for an oversized message, in etcd's wording.
pub(super) fn larger_than_max(found: usize, limit: usize) -> Status {
    Status::resource_exhausted(format!("grpc: received message larger than max ({found} vs. {limit})"))
}

/// Rewrites the transport's error for an oversized message into etcd's. The transport uses `OUT_OF_RANGE`, which etcd
/// clients take to mean that a revision is unavailable.
pub(super) fn too_long<B: Default>(response: Response<B>) -> Response<B> {
    let Some(status) = Status::from_header_map(response.headers()).filter(|status| status.code() == Code::OutOfRange)
    else {
        return response;
    };
    let number = |after: &str| status.message().split_once(after)?.1.split(' ').next()?.parse::<usize>().ok();
    match (number("message length too large: found "), number("the limit is: ")) {
        (Some(found), Some(limit)) => larger_than_max(found, limit).into_http(),
        _ => response,
    }
}

/// Authorization on a worker-only node. It has no user table, so most calls are open only to members.
pub(crate) async fn admit_members(State(worker): State<WorkerService>, request: Request, next: Next) -> Response {
    let (parts, body) = request.into_parts();
    let admitted = match need(parts.uri.path()) {
        Need::Nothing => Ok(()),
        _ if parts.uri.path() == STATUS && worker.remote.has_credential() => Ok(()),
        _ if parts.uri.path() == METRICS && !is_member(&parts) => may_scrape(&worker, &parts).await,
        _ if !is_member(&parts) => Err(Status::unauthenticated(TOKEN_NEEDED)),
        _ => refuse_pages(&parts).and_then(|()| check_host(&parts, || Ok(Some(worker.remote.address().clone())))),
    };
    match admitted.and_then(|()| check_cluster(worker.remote.identity.cluster, &parts)) {
        Ok(()) => next.run(Request::from_parts(parts, body)).await,
        Err(status) => refused(&*worker.clock, &parts.headers, body, status).await,
    }
}

async fn may_scrape(worker: &WorkerService, parts: &Parts) -> Result<(), Status> {
    let (remote, token) = (&worker.remote, token(parts));
    let answer = remote.identify(token.clone()).await.map(|caller| caller.reads_metrics);
    match remote.scrapers.admit(token.as_ref(), answer, remote.io.clock.now()) {
        true => Ok(()),
        false => Err(Status::unauthenticated(TOKEN_NEEDED)),
    }
}

/// Any holder of the cluster token counts as a member. If the cluster has no token, every caller does.
fn is_member(parts: &Parts) -> bool {
    parts.extensions.get() != Some(&Shown::Nothing)
}

/// Checks in advance that a gRPC call would be admitted. The call itself is checked again.
///
/// # Errors
/// The status with which authorization would refuse the call.
pub(crate) async fn check(server: &Server, path: &'static str, call: &tonic::Request<()>) -> Result<(), Status> {
    let (mut parts, ()) = axum::http::Request::new(()).into_parts();
    parts.uri = axum::http::Uri::from_static(path);
    parts.headers = call.metadata().clone().into_headers();
    if let Some(shown) = call.extensions().get::<Shown>() {
        parts.extensions.insert(*shown);
    }
    if let Some(name) = call.extensions().get::<ClientName>() {
        parts.extensions.insert(name.clone());
    }
    admitted(server, &parts).await.map(|_| ())
}

/// Admits a request to the ingress. Its own path names a handler, so it requires the access level of the path `like`.
pub(super) async fn caller_of(server: &Server, parts: &Parts, like: &str) -> Result<Caller, Status> {
    admitted_as(server, parts, like).await
}

async fn admitted(server: &Server, parts: &Parts) -> Result<Caller, Status> {
    admitted_as(server, parts, parts.uri.path()).await
}

async fn admitted_as(server: &Server, parts: &Parts, path: &str) -> Result<Caller, Status> {
    let is_member = is_member(parts);
    let token = token(parts);
    // A credential limits its holder even where the cluster has no token.
    let credential = token.as_ref().and_then(credential);
    let is_member = is_member && credential.is_none();
    let need = if path == METRICS && !is_member { Need::Metrics } else { need(path) };
    if need != Need::Nothing && !path.starts_with(PEER) || path == LOG_IN {
        server.check_state()?;
    }
    // The forwarding member has already authenticated the original caller.
    let by_member = need == Need::Member || parts.headers.contains_key(FORWARDED);
    match need {
        Need::Nothing => return Ok(Caller::default()),
        _ if by_member && is_member => return Ok(Caller::root()),
        Need::Member if credential.is_none() => return Err(Status::unauthenticated(TOKEN_NEEDED)),
        _ => {}
    }
    if !server.has_caught_up() && !ANSWERED_AT_ONCE.contains(&path) {
        Box::pin(await_caught_up(server, parts)).await?;
    }
    let (caller, auth) = match credential {
        Some(credential) => (Box::pin(holder(server, credential)).await?, server.reader.auth()),
        None => caller(server, parts, token, is_member).await?,
    };
    let rights = auth.rights(&caller.user);
    let allow_if = |is_allowed: bool| if is_allowed { Ok(()) } else { Err(AuthReject::Denied) };
    let enough = match (need, caller.principal()) {
        (_, Some(principal)) if principal.role().is_none() => allow_if(is_open_to(principal, path)),
        // A certificate is for the client API alone.
        (Need::Metrics, None) if caller.since.is_none() => return Err(Status::unauthenticated(TOKEN_NEEDED)),
        (Need::Metrics, _) => rights.and_then(|rights| allow_if(rights.reads_metrics())),
        (Need::Member, _) => Err(AuthReject::Denied),
        (Need::Root, _) => rights.and_then(|rights| rights.all()),
        (Need::Namespace(permission), _) => rights.and_then(|rights| rights.in_namespace(None, permission)),
        (Need::User, _) => rights.map(drop),
        (Need::Caller | Need::Nothing, _) => Ok(()),
    };
    enough.map_err(|reject| rejected(&reject.into()))?;
    Ok(caller)
}

/// The user's token or the credential that a call carries.
fn token(parts: &Parts) -> Option<HeaderValue> {
    let is_clusters = parts.extensions.get() == Some(&Shown::Token);
    let in_authorization = || parts.headers.get(AUTHORIZATION).filter(|_| !is_clusters).and_then(user_token);
    parts.headers.get(USER_TOKEN).cloned().or_else(in_authorization)
}

/// The holder of a credential.
async fn holder(server: &Server, text: &str) -> Result<Caller, Status> {
    let invalid = || Status::unauthenticated(CREDENTIAL_INVALID);
    let find = || {
        let (head, rows) = &*server.reader.shared_view().map_err(internal)?;
        let now = calendar::at(head, server.raft.cluster_time()).unwrap_or_default();
        match credential::verify(head, text) {
            Some(claims) => credential::holder(head, rows, claims, now).map_err(internal),
            None if head.credential_key.is_empty() => Ok(None),
            None => Err(invalid()),
        }
    };
    let user = match find()? {
        Some(user) => user,
        None => {
            // This member may not have applied the entry that issued it.
            server.read_barrier(server.io.clock.now() + PATIENCE).await?;
            find()?.ok_or_else(invalid)?
        }
    };
    Ok(Caller { user: user.into(), ..Caller::default() })
}

/// Holds a call back until this member has caught up after its start.
async fn await_caught_up(server: &Server, parts: &Parts) -> Result<(), Status> {
    let path = parts.uri.path();
    let caught_up = server.caught_up(requires_leader(parts));
    if STREAMS.contains(&path) {
        // A stream has no deadline: its client expects to wait.
        caught_up.await;
        return Ok(());
    }
    let asked = asked_timeout(&MetadataMap::from_headers(parts.headers.clone()));
    match server.io.clock.deadline(server.deadline_in(asked), caught_up).await {
        Ok(()) => Ok(()),
        Err(_) if is_etcds(path) => Err(too_late()),
        Err(_) => {
            let text = format!(
                "not done: this member has just started, and {NO_MAJORITY} of the members has confirmed that it is up to date"
            );
            Err(not_done(Code::Unavailable, text))
        }
    }
}

pub(super) fn is_etcds(path: &str) -> bool {
    ETCDS.iter().any(|services| path.starts_with(services))
}

fn requires_leader(parts: &Parts) -> bool {
    parts.headers.get(REQUIRES_LEADER).is_some_and(|value| value == "true")
}

/// Authenticates the caller, and returns it with the current users and roles.
async fn caller(
    server: &Server,
    parts: &Parts,
    token: Option<HeaderValue>,
    is_member: bool,
) -> Result<(Caller, Arc<Auth>), Status> {
    let mut auth = server.reader.auth();
    let invalid = |auth| match parts.uri.path() {
        // The stream stays open, and each watch request on it is refused.
        WATCH => Ok((Caller { is_member, ..Caller::outdated() }, auth)),
        _ => Err(rejected(&AuthReject::TokenInvalid.into())),
    };
    let by_token = |UserToken { user, since, .. }: UserToken| Caller {
        user: user.into(),
        since: Some(since),
        is_member,
        has_certificate: false,
    };
    if let Some(token) = &token {
        if let Some(token) = known(&auth, token, server.raft.cluster_time()) {
            return Ok((by_token(token), auth));
        }
        let is_signed = token.to_str().is_ok_and(|token| read_token(auth.key(), token).is_some());
        if auth.is_enabled() && !is_signed {
            return invalid(auth);
        }
        // This member may not have applied the entry that created the user.
        server.read_barrier(server.io.clock.now() + PATIENCE).await?;
        auth = server.reader.auth();
        match known(&auth, token, server.raft.cluster_time()) {
            Some(token) => return Ok((by_token(token), auth)),
            None if auth.is_enabled() => return invalid(auth),
            None => {}
        }
    }
    match parts.extensions.get() {
        Some(Shown::Token) => Ok((Caller { user: ROOT.into(), is_member, ..Caller::default() }, auth)),
        _ if let Some(ClientName(name)) = parts.extensions.get() => {
            if principal::is_reserved(name) {
                return Err(rejected(&AuthReject::Denied.into()));
            }
            let user = if auth.is_enabled() { name.clone() } else { "".into() };
            Ok((Caller { user, has_certificate: true, ..Caller::default() }, auth))
        }
        Some(Shown::Nothing) | None if is_member || auth.is_enabled() => {
            Ok((Caller { is_member, ..Caller::default() }, auth))
        }
        Some(Shown::Nothing) | None => Err(Status::unauthenticated(TOKEN_NEEDED)),
    }
}

/// Decodes a user token, if it is valid.
fn known(auth: &Auth, token: &HeaderValue, now: ClusterTime) -> Option<UserToken> {
    let token = token.to_str().ok().filter(|_| auth.is_enabled())?;
    let token = read_token(auth.key(), token)?;
    // No token is issued for longer than the TTL; the margin covers members' differences in cluster time.
    let is_now = (now.0..=(now + 2 * USER_TOKEN_TTL).0).contains(&token.end_ms);
    let is_good = is_now && auth.user(&token.user).is_some_and(|row| row.since == token.since);
    is_good.then_some(token)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_named_is_for_root() {
        assert_eq!(need("/etcdserverpb.KV/Put"), Need::Caller);
        assert_eq!(need("/etcdserverpb.Auth/Authenticate"), Need::Nothing);
        assert_eq!(need("/cairn.v1.Store/PassOn"), Need::Member);
        assert_eq!(need("/metrics"), Need::Member);
        for path in [
            "/etcdserverpb.Auth/UserAdd",
            "/etcdserverpb.Maintenance/Snapshot",
            "/cairn.v1.Cluster/Remove",
            "/new/Call",
        ] {
            assert_eq!(need(path), Need::Root, "{path}");
        }
    }
}
