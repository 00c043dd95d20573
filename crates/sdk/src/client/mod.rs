//! The client: finds a reachable member, retries, and makes each command take effect exactly once.
//!
//! Each command carries a session id and a sequence number, so a retry gets the cached reply from any member, even
//! after a failover. If an attempt is interrupted and no retry succeeds before the deadline, the client does not guess
//! the outcome: it returns [`ClientError::Unknown`].

mod access;
mod actors;
mod attempts;
mod auth;
mod backup;
mod batch;
mod deploys;
mod enrolment;
pub(crate) mod executor_events;
#[doc(hidden)]
pub mod executors;
mod hedging;
mod jobs;
mod kv;
mod leases;
mod lock;
mod maintenance;
mod networks;
mod objects;
mod outage;
mod overview;
mod projects;
mod routes;
mod runs;
mod secrets;
mod tasks;
mod tuples;
mod volumes;
#[doc(hidden)]
pub mod wasm;
mod watch;
mod webhook;
mod workflows;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use cairn_model::error::Reject;
use cairn_model::error_text::Cause;
use cairn_model::headers;
use cairn_model::ids::{Address, ClusterId, NodeId, Revision, Seq, SessionId};
use cairn_model::io::ChannelError;
use cairn_model::io::{Channel, Io, presenting};
use cairn_model::limits;
use cairn_model::limits::{ANSWER_BYTES_MAX, SESSION_TTL};
use cairn_model::problems::members;
use cairn_model::proto::health::HealthCheckRequest;
use cairn_model::proto::health::health_check_response::ServingStatus;
use cairn_model::proto::health::health_client::HealthClient;
use cairn_model::proto::v1::cluster_client::ClusterClient;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::store_client::StoreClient;
use cairn_model::proto::v1::{self, query_reply, query_request, reply};
use cairn_model::rules::command;
use cairn_model::time::Monotonic;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use tonic::{Request, Status};

use self::attempts::{Attempt, Failure, failure};
use self::batch::Batches;
use self::hedging::Hedging;
pub use self::kv::{is_at, is_created_at, revision, with_prefix};
pub use self::leases::HeldLease;
pub use self::lock::{Entered, Line, Turn};
pub use self::objects::{HandlerCall, HandlerFailure};
use self::outage::Outage;
pub use self::runs::{RunError, RunHandle, WorkflowClient};
pub use self::tasks::EndedTask;
pub use self::tuples::{Receipt, Subscription, Tuple, TupleSpace};
pub use self::watch::{Changes, KeyWatch};

/// The default timeout of one attempt, after which the client tries the next member.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for probing one member's health and status.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);
/// Members that are probed at once.
const ASKED_AT_ONCE: usize = 512;
/// Pause between attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Why a call did not succeed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    /// The cluster rejected the request. Repeating it against the same state gives the same result.
    #[error("{0}")]
    Rejected(Reject),
    /// A precondition on a key's revision does not hold.
    #[error("the key's revision is {actual}, not {expected} (0 means that the key does not exist)")]
    RevisionMismatch {
        /// The revision that the caller expected.
        expected: Revision,
        /// The key's modification revision.
        actual: Revision,
    },
    /// The request is invalid, or the member does not support it.
    #[error("{0}")]
    Invalid(String),
    /// The request had no effect: no member accepted it before the deadline. It is safe to retry.
    #[error("not done: {0}")]
    Unavailable(String),
    /// The outcome is unknown: the request may have taken effect, or may still do so.
    #[error("the outcome is unknown: {0}")]
    Unknown(String),
}

impl ClientError {
    /// The cause of an `Invalid`, which holds a member's message. The released enum cannot get further variants.
    #[doc(hidden)]
    pub fn cause(&self) -> Option<Cause> {
        if let Self::Invalid(message) = self { Cause::of_message(message) } else { None }
    }

    /// Whether the cluster wants a token, or does not accept the one that was sent.
    #[doc(hidden)]
    pub fn is_token_refused(&self) -> bool {
        matches!(self.cause(), Some(Cause::TokenNeeded | Cause::TokenRefused))
    }

    /// Maps `Unknown` to `Unavailable`, for calls without side effects.
    pub(crate) fn of_read(self) -> Self {
        match self {
            Self::Unknown(why) => Self::Unavailable(why),
            other => other,
        }
    }
}

/// A connection to a cluster. Clones share the connection and its session.
#[derive(Clone)]
pub struct Client {
    #[doc(hidden)]
    pub io: Io,
    #[doc(hidden)]
    pub endpoints: Arc<Vec<(Address, Channel)>>,
    #[doc(hidden)]
    pub state: Arc<Mutex<State>>,
    /// The user's credentials, if any.
    #[doc(hidden)]
    pub login: Option<Arc<auth::Login>>,
    /// See [`Client::in_namespace`]; empty without one.
    #[doc(hidden)]
    pub namespace: Arc<str>,
    /// The batchers for key-value commands.
    #[doc(hidden)]
    pub batches: Arc<Batches>,
    #[doc(hidden)]
    pub timeout: Duration,
    #[doc(hidden)]
    pub attempt_timeout: Duration,
    /// See [`Client::with_notice`].
    #[doc(hidden)]
    pub notice: Option<Notice>,
}

/// Called once per outage, with the last error of each endpoint.
type Notice = fn(&str);

#[derive(Default)]
#[doc(hidden)]
pub struct State {
    session: Option<SessionId>,
    next: u64,
    acknowledged: u64,
    /// Finished sequence numbers above `acknowledged`.
    ended: BTreeSet<u64>,
    /// When the session last finished a request.
    used: Monotonic,
    /// The endpoint that answered last.
    preferred: usize,
    /// Whether the notice callback has run for the current outage.
    is_silent: bool,
    /// The most telling failure since the last answer.
    outage: Option<Outage>,
    hedges: hedging::Budget,
    /// A format that the cluster is known to have reached.
    format: u32,
}

/// Finishes a request even if its future is dropped. A gap in the sequence numbers would stall the session's window.
struct EndOnDrop<'a> {
    client: &'a Client,
    session: SessionId,
    seq: Seq,
}

impl Drop for EndOnDrop<'_> {
    fn drop(&mut self) {
        self.client.end(self.session, self.seq);
    }
}

fn store(channel: Channel) -> StoreClient<Channel> {
    StoreClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX)
}

impl Client {
    /// Creates a client for the members at `endpoints`. Calls time out after `timeout`, retries included. Outside
    /// simulation, `io` is [`os::client_io`](cairn_sys::client_io).
    ///
    /// # Panics
    /// If `endpoints` is empty.
    ///
    /// # Examples
    /// ```no_run
    /// use std::time::Duration;
    /// use cairn_sdk::{client::Client, os};
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let members = ["10.0.0.1:7400".parse()?, "10.0.0.2:7400".parse()?, "10.0.0.3:7400".parse()?];
    /// let client = Client::new(os::client_io(None)?, &members, Duration::from_secs(10));
    /// println!("{} members", client.status().await?.members.len());
    /// # Ok(())
    /// # }
    /// ```
    pub fn new(io: Io, endpoints: &[Address], timeout: Duration) -> Self {
        let channels = endpoints.iter().map(|address| (address.clone(), io.network.connect(address))).collect();
        Self::over(io, channels, timeout)
    }

    /// Creates a client over existing channels; see [`Client::new`].
    ///
    /// # Panics
    /// If `channels` is empty.
    pub fn over(io: Io, channels: Vec<(Address, Channel)>, timeout: Duration) -> Self {
        assert!(!channels.is_empty(), "a client needs an endpoint");
        let endpoints = Arc::new(channels);
        let (state, batches, namespace) = Default::default();
        Self {
            io,
            endpoints,
            state,
            login: None,
            namespace,
            batches,
            timeout,
            attempt_timeout: ATTEMPT_TIMEOUT,
            notice: None,
        }
    }

    /// Returns a clone whose calls time out after `timeout`.
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Sets how long one member may take to answer before the client gives it up. The default is 3 seconds. Reads and most
    /// commands also go to a second member after 300 ms.
    pub fn with_attempt_timeout(self, attempt_timeout: Duration) -> Self {
        Self { attempt_timeout, batches: Arc::default(), ..self }
    }

    /// Sets a callback that receives the endpoints' errors when a call is still retrying after one second. It is not
    /// called again until a member has answered.
    pub fn with_notice(self, notice: fn(&str)) -> Self {
        Self { notice: Some(notice), batches: Arc::default(), ..self }
    }

    /// Sleeps for `span` on the client's clock.
    pub async fn pause(&self, span: Duration) {
        self.io.clock.sleep(span).await;
    }

    /// How long a call may take, retries included.
    #[doc(hidden)]
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Awaits `future` for at most `span`. Returns `None` on timeout.
    pub async fn within<T>(&self, span: Duration, future: impl Future<Output = T> + Send) -> Option<T> {
        self.io.clock.timeout(span, future).await.ok()
    }

    /// The channel to try first: that of the member that answered last, or of the next in rotation.
    fn preferred(&self) -> Channel {
        self.endpoints[self.lock().preferred % self.endpoints.len()].1.clone()
    }

    /// Makes the next member the preferred one.
    fn turn_away(&self) {
        let mut state = self.lock();
        state.preferred = (state.preferred + 1) % self.endpoints.len();
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, State> {
        self.state.lock().expect("no code panics while it holds the client's state")
    }

    /// Returns the cluster's status as seen by the first member that answers.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn status(&self) -> Result<v1::StatusReply, ClientError> {
        self.status_of(v1::StatusRequest::default()).await
    }

    async fn status_of(&self, request: v1::StatusRequest) -> Result<v1::StatusReply, ClientError> {
        let ask = |channel, _| Box::pin(async move { ClusterClient::new(channel).status(request).await }) as _;
        self.hedged_attempts(Some(Hedging::after(Duration::ZERO)), &mut false, ask).await.map_err(ClientError::of_read)
    }

    /// Asks each member directly and concurrently whether it is serving, and for its status. A member that does not
    /// answer within one second maps to `None`.
    pub async fn ask_each(&self, members: &[v1::Member]) -> BTreeMap<NodeId, Option<(bool, v1::StatusReply)>> {
        let answers = self.ask_addresses(members).await.into_iter();
        // Another member may have its address now.
        answers.map(|(id, answer)| (id, answer.ok().filter(|(_, status)| status.id == id.0))).collect()
    }

    /// Fetches a member's diagnostic files for a bug report.
    #[doc(hidden)]
    pub async fn debug_files(&self, member: &v1::Member) -> Result<Vec<v1::DebugFile>, String> {
        let address = member.address.parse::<Address>().map_err(|error| error.to_string())?;
        let client = v1::operator_client::OperatorClient::new(self.signed(self.io.network.connect(&address)));
        let mut client = client.max_decoding_message_size(cairn_model::limits::MESSAGE_BYTES_MAX);
        let answer = self.io.clock.timeout(self.timeout, client.debug(v1::DebugRequest {})).await;
        let answer = answer.map_err(|_| format!("no answer within {:?}", self.timeout))?;
        answer.map(|reply| reply.into_inner().files).map_err(|status| ChannelError::explain(&status))
    }

    /// Health and status of whichever node answers at each member's address, or why none does.
    #[doc(hidden)]
    pub async fn ask_addresses(
        &self,
        members: &[v1::Member],
    ) -> BTreeMap<NodeId, Result<(bool, v1::StatusReply), String>> {
        let ask = |member: &v1::Member| {
            let channel = member.address.parse().ok().map(|address| self.io.network.connect(&address));
            // A worker with a credential of its own is not trusted with the client's.
            let channel = channel.map(|it| if member.credential > 0 { presenting(it, None) } else { self.signed(it) });
            let v1::Member { id, is_certified, .. } = *member;
            let is_worker = member.role() == v1::MemberRole::Worker;
            async move {
                if is_certified {
                    return self.probe_through_server(id).await.map_err(Status::unavailable);
                }
                let answer = Self::probe(channel.ok_or_else(|| Status::invalid_argument("invalid address"))?).await;
                // A worker-only node knows no users, so it refuses their tokens.
                if is_worker
                    && answer.as_ref().is_err_and(|status| status.code() == tonic::Code::Unauthenticated)
                    && let Ok(relayed) = self.probe_through_server(id).await
                {
                    return Ok(relayed);
                }
                answer
            }
        };
        let answers = members.iter().map(|member| {
            let answer = self.io.clock.timeout(ASK_TIMEOUT, ask(member));
            async move { (NodeId(member.id), members::explained(answer.await)) }
        });
        // Bound the concurrency: each probe takes a socket, and a cluster may have thousands of workers.
        futures_util::stream::iter(answers.collect::<Vec<_>>()).buffer_unordered(ASKED_AT_ONCE).collect().await
    }

    /// Whether the node behind a channel is serving, and its status.
    #[doc(hidden)]
    pub async fn probe(channel: Channel) -> Result<(bool, v1::StatusReply), Status> {
        let health = HealthClient::new(channel.clone()).check(HealthCheckRequest::default()).await?.into_inner();
        let status = ClusterClient::new(channel).status(v1::StatusRequest::default()).await?.into_inner();
        Ok((health.status() == ServingStatus::Serving, status))
    }

    /// Reserves a member id for a node that will join from `address`. A `standby` does not vote until it is promoted.
    /// Repeating the call returns the same id.
    ///
    /// # Errors
    /// See [`ClientError`]. `Invalid` if a member has the address, or the member limit is reached.
    pub async fn expect_member(&self, address: &Address, standby: bool) -> Result<NodeId, ClientError> {
        self.attempts(|channel, _| {
            let request = v1::ExpectRequest { address: address.to_string(), standby };
            Box::pin(async move { ClusterClient::new(channel).expect(request).await })
        })
        .await
        .map(|reply| NodeId(reply.id))
    }

    /// Promotes a learner to voter. Idempotent.
    ///
    /// # Errors
    /// See [`ClientError`]. `Invalid` if there is no such learner, or it has not caught up.
    pub async fn promote_member(&self, id: NodeId) -> Result<(), ClientError> {
        self.attempts(|channel, _| {
            let request = v1::PromoteRequest { id: id.0 };
            Box::pin(async move { ClusterClient::new(channel).promote(request).await })
        })
        .await
        .map(|_| ())
    }

    /// Removes a member permanently. Idempotent.
    ///
    /// # Errors
    /// See [`ClientError`]. `Invalid` if the member does not exist, or the remaining voters have no reachable quorum.
    pub async fn remove_member(&self, id: NodeId) -> Result<(), ClientError> {
        self.attempts(|channel, _| {
            let request = v1::RemoveRequest { id: id.0 };
            Box::pin(async move { ClusterClient::new(channel).remove(request).await })
        })
        .await
        .map(|_| ())
    }

    /// Updates a member's address. The member itself calls this. Idempotent.
    ///
    /// # Errors
    /// See [`ClientError`]. `Invalid` if there is no member of this id and uuid.
    pub async fn move_member(&self, id: NodeId, uuid: Bytes, address: &Address) -> Result<(), ClientError> {
        self.attempts(|channel, _| {
            let request = v1::MoveRequest { id: id.0, uuid: uuid.clone(), address: address.to_string() };
            Box::pin(async move { ClusterClient::new(channel).r#move(request).await })
        })
        .await
        .map(|_| ())
    }

    /// Transfers leadership to `to`, or by default to the voter with the most up-to-date log. Returns the new leader.
    ///
    /// # Errors
    /// See [`ClientError`]. `Invalid` if `to` is not a voter.
    pub async fn transfer_leader(&self, to: Option<NodeId>) -> Result<NodeId, ClientError> {
        self.attempts(|channel, _| {
            let request = v1::TransferLeaderRequest { to: to.map_or(0, |id| id.0) };
            Box::pin(async move { ClusterClient::new(channel).transfer_leader(request).await })
        })
        .await
        .map(|reply| NodeId(reply.leader))
    }

    /// Executes a command without a session, and only on the cluster with the id `cluster`. The command must carry
    /// preconditions that make it idempotent.
    ///
    /// # Errors
    /// See [`ClientError`]. A rejection by the state machine is returned in the reply, not as an error.
    pub async fn execute_again(&self, cluster: ClusterId, kind: Kind) -> Result<v1::Reply, ClientError> {
        let more = transfer_time(&kind);
        let client =
            Self { timeout: self.timeout + more, attempt_timeout: self.attempt_timeout + more, ..self.clone() };
        client
            .hedged_attempts(Hedging::of_idempotent(&kind), &mut false, |channel, deadline| {
                let mut request = Request::new(command::plain("", kind.clone()));
                headers::name(cluster, None, request.metadata_mut());
                request.set_timeout(deadline.since(self.io.clock.now()));
                Box::pin(async move { store(channel).execute(request).await })
            })
            .await
    }

    /// Executes a command exactly once. Concurrent key-value commands are batched into shared calls, so many can be in
    /// flight at once.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn execute(&self, kind: Kind) -> Result<reply::Kind, ClientError> {
        if batch::may_share(&kind) {
            return self.execute_batched(kind).await;
        }
        self.execute_alone(kind).await
    }

    /// Executes a command exactly once, without batching.
    fn execute_alone(&self, mut kind: Kind) -> BoxFuture<'_, Result<reply::Kind, ClientError>> {
        Box::pin(async move {
            self.qualify_command(&mut kind);
            let deadline = self.io.clock.now() + self.timeout;
            loop {
                let (session, seq) = self.begin().await?;
                let _ended = EndOnDrop { client: self, session, seq };
                match self.execute_once(session, seq, &kind).await {
                    // An older request still holds the window. This one was not applied, and fits once that one ends.
                    Err(ClientError::Rejected(Reject::WindowFull { .. })) if self.io.clock.now() < deadline => {
                        self.io.clock.sleep(RETRY_PAUSE).await;
                    }
                    // The session expired before the first attempt, so a retry in a new session is safe.
                    Err(ClientError::Rejected(Reject::SessionExpired(expired))) if expired == session => {
                        self.forget(session)
                    }
                    result => return result,
                }
            }
        })
    }

    async fn execute_once(&self, session: SessionId, seq: Seq, kind: &Kind) -> Result<reply::Kind, ClientError> {
        let mut unsure = false;
        let client = Self { attempt_timeout: self.attempt_timeout + transfer_time(kind), ..self.clone() };
        let result = client
            .hedged_attempts(Hedging::of_session(kind), &mut unsure, |channel, deadline| {
                let acknowledged = self.acknowledged(session);
                let header = v1::SessionHeader { session: session.0, seq: seq.0, acknowledged };
                let command = v1::Command { session: Some(header), ..command::plain("", kind.clone()) };
                let mut request = Request::new(command);
                request.set_timeout(deadline.since(self.io.clock.now()));
                Box::pin(async move { store(channel).execute(request).await })
            })
            .await?;
        match answer(result) {
            // An earlier attempt may have taken effect before the session expired.
            Err(ClientError::Rejected(reject @ Reject::SessionExpired(_))) if unsure => {
                self.forget(session);
                Err(ClientError::Unknown(reject.to_string()))
            }
            // An earlier attempt that is still in flight may take effect.
            Err(ClientError::Rejected(reject)) if unsure && command::is_uncached(&reject) => {
                Err(ClientError::Unknown(reject.to_string()))
            }
            answer => answer,
        }
    }

    /// Returns the session, opened on first use, and its next sequence number. Both are read under one lock, because a
    /// sequence number is valid only in its own session.
    async fn begin(&self) -> Result<(SessionId, Seq), ClientError> {
        loop {
            {
                let mut state = self.lock();
                // In an expired session, one lost reply would leave the command's outcome unknown.
                let is_idle = state.next > 0 && state.acknowledged == state.next;
                if is_idle && self.io.clock.now() >= state.used + SESSION_TTL {
                    (state.session, state.next, state.acknowledged) = (None, 0, 0);
                }
                if let Some(session) = state.session {
                    state.next += 1;
                    return Ok((session, Seq(state.next)));
                }
            }
            // The command itself was not sent, whatever became of this.
            self.open_session().await.map_err(ClientError::of_read)?;
        }
    }

    /// The highest sequence number to acknowledge, or 0 if the session was abandoned.
    fn acknowledged(&self, session: SessionId) -> u64 {
        let state = self.lock();
        if state.session == Some(session) { state.acknowledged } else { 0 }
    }

    /// Marks a request as finished: it will not be retried.
    fn end(&self, session: SessionId, seq: Seq) {
        let mut state = self.lock();
        if state.session != Some(session) {
            return;
        }
        state.used = self.io.clock.now();
        state.ended.insert(seq.0);
        while let Some(next) = state.ended.first().copied().filter(|first| *first == state.acknowledged + 1) {
            state.ended.remove(&next);
            state.acknowledged = next;
        }
    }

    fn forget(&self, session: SessionId) {
        let mut state = self.lock();
        if state.session == Some(session) {
            let preferred = state.preferred;
            *state = State { preferred, ..State::default() };
        }
    }

    async fn open_session(&self) -> Result<(), ClientError> {
        // A retry may open a second session, which only costs a row until it expires.
        match self.execute_plain(Kind::OpenSession(v1::OpenSession::default())).await? {
            reply::Kind::OpenSession(reply) => {
                // Another clone may have opened a session first; this one then idles until it expires.
                self.lock().session.get_or_insert(SessionId(reply.session));
                Ok(())
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Executes a command without a session, so it may take effect more than once.
    fn execute_plain(&self, kind: Kind) -> BoxFuture<'_, Result<reply::Kind, ClientError>> {
        Box::pin(async move {
            let hedging = Hedging::of_idempotent(&kind);
            let command = command::plain("", kind);
            let reply = self
                .hedged_attempts(hedging, &mut false, |channel, deadline| {
                    let mut request = Request::new(command.clone());
                    request.set_timeout(deadline.since(self.io.clock.now()));
                    Box::pin(async move { store(channel).execute(request).await })
                })
                .await?;
            answer(reply)
        })
    }

    async fn query(&self, kind: query_request::Kind) -> Result<query_reply::Kind, ClientError> {
        self.query_any(kind, false).await
    }

    /// Queries the state machine. With `serializable`, any member answers from its local, possibly stale state.
    fn query_any(
        &self,
        mut kind: query_request::Kind,
        serializable: bool,
    ) -> BoxFuture<'_, Result<query_reply::Kind, ClientError>> {
        Box::pin(async move {
            self.qualify_query(&mut kind);
            let hedging = Some(Hedging::of_query(&kind));
            let query = v1::QueryRequest { serializable, namespace: self.namespace.to_string(), kind: Some(kind) };
            let reply = self
                .hedged_attempts(hedging, &mut false, |channel, deadline| {
                    let mut request = Request::new(query.clone());
                    request.set_timeout(deadline.since(self.io.clock.now()));
                    Box::pin(async move { store(channel).query(request).await })
                })
                .await
                .map_err(ClientError::of_read)?;
            match reply.kind {
                Some(query_reply::Kind::Rejection(rejection)) => Err(rejected(&rejection)),
                kind => kind.ok_or_else(|| ClientError::Unavailable("an answer from a newer version".into())),
            }
        })
    }
}

/// The further time that an attempt at a large command gets. A second copy would only queue behind the first.
fn transfer_time(kind: &Kind) -> Duration {
    let bytes = kind.encoded_len();
    if bytes <= limits::SMALL_BYTES_MAX {
        return Duration::ZERO;
    }
    Duration::from_millis(bytes as u64 * 1_000 / limits::LARGE_COMMAND_RATE_MIN)
}

fn answer(reply: v1::Reply) -> Result<reply::Kind, ClientError> {
    match reply.kind {
        Some(reply::Kind::Rejection(rejection)) => Err(rejected(&rejection)),
        Some(kind) => Ok(kind),
        None => Err(ClientError::Unknown("an answer from a newer version".into())),
    }
}

fn rejected(rejection: &v1::Rejection) -> ClientError {
    match command::reject(rejection) {
        // The command was applied, so it must not be reported as rejected.
        Some(reject @ Reject::AnswerNotKept(_)) => {
            sometimes!("a client was told that an answer was not kept");
            ClientError::Unknown(reject.to_string())
        }
        Some(reject) => ClientError::Rejected(reject),
        None => ClientError::Invalid("refused for a reason that only a newer version knows".into()),
    }
}

fn unexpected(answer: &impl std::fmt::Debug) -> ClientError {
    ClientError::Unknown(format!("unexpected reply type: {answer:?}"))
}
