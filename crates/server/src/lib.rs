//! What all services of a member share: caller identity, the write path and the read path.
//!
//! | file | owns |
//! |---|---|
//! | [`caller`] | a caller's identity and permissions |
//! | `access` | checks and audit records of calls other than commands; the channel to a worker |
//! | `prepare` | what the member fills into a command before it is proposed: random ids, secrets, password hashes |
//! | `propose` | proposing a checked command, locally or through the leader |
//! | [`admission`] | which command enters the log next, by its cost and its caller |
//! | `space` | the leader's checks of free disk space and of the keys' quota |
//! | `calendar` | the leader's corrections of calendar time, and wrong clocks |
//! | `records` | the leader's checks of the writes that workflow hosts record |
//! | [`forward`] | batched forwarding of commands from a follower to the leader |
//! | [`read`] | the read barrier, views of the state, and long reads on the pool |
//! | `budget` | the memory budget for large answers |
//! | [`query`] | the queries, and the permissions that they require |
//! | `listing` | the queries about namespaces, their contents, tokens and the audit log |
//! | `service_state` | the state of a service, in the answers about jobs |
//! | `actors` | the queries about the directory of actors and about tuples |
//! | `objects` | the queries about deployments, durable objects and invocations |
//! | `executors` | queries of executors, and enabling their versions |
//! | `leases` | renewals that need no write, and the time that a lease has left |
//! | `startup` | delaying calls until a restarted member has caught up |
//! | [`freshness`] | whether this member keeps up with the cluster |
//! | [`secrets`] | sealing secrets, and opening them for workers |
//! | `healing` | refusing calls and pausing loops while the state is corrupt |
//! | `browse` | the dashboard's searches |
//! | [`pool`] | threads for long work |
//! | [`invoker`] | the host that calls deployments by Restate's protocol |
//! | [`desired`] | the desired state of this member's own worker |
//! | [`suspicion`] | finding and reporting the peers that may be gone |
//! | [`worker_renewals`] | gathering the renewals of worker-only nodes into shared commands |
//!
//! A [`Server`] decides nothing about commands by itself: [`rules::kind`](cairn_model::rules::kind) has the table.
//!
//! This crate is internal to Cairn, and its interface may change in any release. Programs use `cairn` or `cairn-sdk`.

#[macro_use(limit, sometimes)]
extern crate cairn_model;

pub(crate) mod access;
mod actors;
pub mod admission;
mod agreement;
mod browse;
pub mod budget;
mod calendar;
pub mod caller;
mod deploys;
pub mod desired;
mod executors;
pub mod forward;
pub mod freshness;
mod healing;
pub mod invoker;
mod leases;
mod listing;
mod objects;
pub mod pool;
mod prepare;
mod problems;
mod propose;
pub mod query;
pub mod read;
mod records;
mod redaction;
mod routes;
pub mod secrets;
mod service_state;
mod space;
mod startup;
pub mod suspicion;
pub mod worker_renewals;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use cairn_control::controller::Renewals;
use cairn_control::controller::clocks::Timekeeper;
use cairn_metrics::Metrics;
use cairn_model::consensus::Role;
use cairn_model::error_text::NO_LEADER;
pub use cairn_model::error_text::SHORT_OF_SPACE;
use cairn_model::headers::parse_timeout;
pub use cairn_model::headers::{CONFIRMED, OWN, REQUIRES_LEADER, VIEW};
use cairn_model::ids::{Address, NodeId};
pub use cairn_model::io::FORWARDED;
use cairn_model::io::{Channel, Io, RngStream};
use cairn_model::limits::{
    ANSWER_MARGIN, PASSWORDS_WAITING_MAX, QUERIES_WAITING_MAX, READERS, REQUEST_TIMEOUT, REQUEST_TIMEOUT_MAX, TICK,
};
use cairn_model::time::Monotonic;
use cairn_raft::handle::{ProposeError, RaftHandle};
use cairn_raft::log::Identity;
use cairn_state::machine::StateReader;
use cairn_state::member;
use cairn_worker::Outputs;
use cairn_worker::blobs::BlobStore;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Status};

use self::budget::Budget;
pub use self::caller::Caller;
use self::forward::{Forwarder, not_done};
pub use self::read::{Answered, ReadOptions, internal};
use self::startup::Startup;
use crate::pool::Pool;

/// The bounds that a member was started with.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// Bytes of free space below which commands that grow the state are refused.
    pub free_space_floor: u64,
    /// Bytes that keys and their history may take while this member leads.
    pub keys_quota: u64,
    /// The maximum number of operations in a client's transaction.
    pub txn_operations: usize,
    /// The iteration count of password hashing.
    pub password_rounds: NonZeroU32,
    /// The newest state format that this member supports.
    pub newest_format: u32,
    /// Time between progress notifications of an idle watch.
    pub progress_interval: Duration,
    /// Bytes that large answers may hold together.
    pub answer_budget: u64,
}

/// A running member as its services see it.
pub struct Server {
    /// The I/O traits.
    pub io: Io,
    /// This member's cluster and id.
    pub identity: Identity,
    /// The handle to the Raft manager.
    pub raft: RaftHandle,
    /// Read access to the local state.
    pub reader: StateReader,
    /// The output of attempts that ran here; `None` if this member runs no tasks.
    pub outputs: Option<Outputs>,
    /// The blob store, which holds files such as VM images and kernels.
    pub files: Option<BlobStore>,
    /// This member's metrics.
    pub metrics: Arc<Metrics>,
    /// The bounds that it was started with.
    pub bounds: Bounds,
    startup: Startup,
    freshness: freshness::Gauge,
    timekeeper: Mutex<Timekeeper>,
    issuer: OnceLock<Arc<dyn cairn_model::io::issuer::Issuer>>,
    forwards: Mutex<routes::Forwards>,
    proxy_inputs: Arc<routes::ProxyInputs>,
    sealing_keys: OnceLock<Arc<dyn cairn_model::io::SealingKeys>>,
    channels: Mutex<BTreeMap<Address, Channel>>,
    forwarder: Forwarder,
    urgent_forwarder: Forwarder,
    /// While the disk is short of space: its free bytes, and the floor.
    short_of_space: Mutex<Option<(u64, u64)>>,
    unmeasured: space::Unmeasured,
    /// The random stream for ids.
    ids: Mutex<RngStream>,
    /// The random stream for secrets.
    secrets: Mutex<RngStream>,
    /// Runs long reads.
    pub readers: Pool,
    /// Parses job files, so that a slow one delays no query.
    pub parser: Pool,
    /// Bounds the memory that large answers take on this member.
    pub budget: Budget,
    /// Orders the commands that wait for the log.
    pub admission: Arc<admission::Admission>,
    /// The lease renewals that this member has acknowledged as leader without a write to the log.
    pub renewals: Renewals,
    /// The voters whose state differed from this one at the last comparison.
    pub differs_from: Mutex<BTreeSet<NodeId>>,
    /// Some voters' states differ, and no majority is known to share this member's.
    pub is_state_disputed: std::sync::atomic::AtomicBool,
    /// The jobs and tasks that need a blob which the last repair has found on no server.
    pub lacking_blobs: Mutex<BTreeSet<String>>,
    /// Whether the data directory has a damaged state file that was set aside.
    pub has_set_aside: AtomicBool,
    /// Whether it has a damaged log that was set aside.
    #[doc(hidden)]
    pub has_damaged_log: AtomicBool,
    /// Set if this member writes backups on a schedule.
    pub backups: Mutex<Option<cairn_model::proto::v1::BackupSchedule>>,
    /// Starts a repair of blobs before its time.
    pub blobs_wanted: tokio::sync::Notify,
    /// Notified when this member has added a deployment.
    pub deployed: tokio::sync::Notify,
    /// What this member's streams have seen of their peers.
    #[doc(hidden)]
    pub suspicions: suspicion::Suspicions,
    logins: prepare::Logins,
    executor_survey: executors::Survey,
    recorded: access::Recorded,
    /// Hashes passwords.
    hashers: Pool,
}

const _: () = {
    const fn assert_shareable<T: Send + Sync>() {}
    assert_shareable::<Server>();
};

impl Server {
    /// Bundles the parts of a running member.
    pub fn new(
        io: Io,
        identity: Identity,
        raft: RaftHandle,
        reader: StateReader,
        outputs: Option<Outputs>,
        metrics: Arc<Metrics>,
        bounds: Bounds,
    ) -> Arc<Self> {
        let ids = Mutex::new(io.rng.stream("ids"));
        let secrets = Mutex::new(io.rng.stream("secrets"));
        let parser = Pool::new(&*io.spawn, "job files", 1, QUERIES_WAITING_MAX);
        let readers = Pool::new(&*io.spawn, "questions", READERS, QUERIES_WAITING_MAX);
        let hashers = Pool::new(&*io.spawn, "passwords", 1, PASSWORDS_WAITING_MAX);
        let forwarder = Forwarder::new(io.clone(), identity.cluster);
        let startup = Startup::new(io.clock.now(), raft.status().commit);
        let files = BlobStore::open(&io);
        let admission = admission::Admission::new(io.clock.clone());
        reader.set_meter(admission.costs.clone());
        let server = Arc::new(Self {
            files,
            admission,
            startup,
            freshness: Default::default(),
            forwarder,
            urgent_forwarder: Forwarder::new(io.clone(), identity.cluster),
            io,
            identity,
            raft,
            reader,
            outputs,
            metrics,
            bounds,
            channels: Mutex::default(),
            short_of_space: Mutex::default(),
            lacking_blobs: Mutex::default(),
            has_set_aside: AtomicBool::default(),
            has_damaged_log: AtomicBool::default(),
            backups: Mutex::default(),
            blobs_wanted: tokio::sync::Notify::new(),
            unmeasured: space::Unmeasured::default(),
            ids,
            secrets,
            readers,
            parser,
            budget: Budget::new(bounds.answer_budget),
            renewals: Renewals::default(),
            differs_from: Mutex::default(),
            is_state_disputed: false.into(),
            deployed: Default::default(),
            suspicions: Default::default(),
            logins: Mutex::default(),
            executor_survey: Mutex::default(),
            recorded: Mutex::default(),
            hashers,
            timekeeper: Mutex::default(),
            issuer: OnceLock::new(),
            forwards: Mutex::default(),
            proxy_inputs: Arc::default(),
            sealing_keys: OnceLock::new(),
        });
        server.keep_calendar();
        server
    }

    /// The deadline of a new call: the caller's timeout, capped, minus a margin so that the error arrives before the
    /// caller gives up.
    pub fn deadline<T>(&self, request: &Request<T>) -> Monotonic {
        self.deadline_in(asked_timeout(request.metadata()))
    }

    /// Like `deadline`, for the timeout `asked`.
    pub fn deadline_in(&self, asked: Option<Duration>) -> Monotonic {
        let asked = asked.unwrap_or(REQUEST_TIMEOUT).min(REQUEST_TIMEOUT_MAX);
        self.io.clock.now() + asked.saturating_sub(ANSWER_MARGIN.min(asked / 10))
    }

    /// Whether this member leads.
    pub fn leads(&self) -> bool {
        self.raft.status().role == Role::Leader
    }

    /// Waits until a leader is known.
    async fn await_leader(&self, deadline: Monotonic) -> Result<NodeId, Status> {
        let leader = self.raft.wait(|status| status.leader);
        let nobody = |_| {
            let voters = self.raft.status().voters.len().max(1);
            let text = format!(
                "not done: {NO_LEADER}; is a majority of the members up? {} of {voters} voters are needed",
                voters / 2 + 1
            );
            not_done(Code::Unavailable, text)
        };
        self.io.clock.deadline(deadline, leader).await.map_err(nobody)
    }

    /// A channel to another member; all calls to one address share it.
    pub fn channel(&self, address: &Address) -> Channel {
        let mut channels = self.channels.lock().expect("no code panics while it holds the channels");
        channels.entry(address.clone()).or_insert_with(|| self.connect(address)).clone()
    }

    /// A new channel to another member of this cluster.
    pub fn connect(&self, address: &Address) -> Channel {
        cairn_model::headers::within(self.identity.cluster, self.io.network.connect(address))
    }

    /// A member's address in this member's state.
    ///
    /// # Errors
    /// The database failed.
    pub fn address_of(&self, id: NodeId) -> Result<Option<Address>, Status> {
        let (_, rows) = self.reader.view().map_err(internal)?;
        Ok(member::find(&rows, id).map_err(internal)?.and_then(|member| member.address.parse().ok()))
    }

    /// The newest state format that a member supports; `None` if it has not reported one.
    pub fn newest_format_of(&self, id: NodeId) -> Option<u32> {
        match id == self.identity.id {
            true => Some(self.bounds.newest_format),
            false => self.raft.newest_format_of(id),
        }
    }

    /// Notes that the disk is short of space, or that it has enough again.
    pub fn set_short_of_space(&self, short: Option<(u64, u64)>) {
        *self.short_of_space.lock().expect("no code panics while it holds the mark") = short;
    }

    /// Whether commands that grow the state are refused because the disk is short of space.
    pub fn is_short_of_space(&self) -> bool {
        self.short_of_space().is_some()
    }

    /// The free bytes and the floor, while disk space is low.
    pub fn short_of_space(&self) -> Option<(u64, u64)> {
        *self.short_of_space.lock().expect("no code panics while it holds the mark")
    }

    /// Waits one tick before a retry. Returns `false` if the deadline would pass meanwhile, or this member stops.
    pub async fn pause(&self, deadline: Monotonic) -> bool {
        if self.io.clock.now() + TICK >= deadline {
            return false;
        }
        tokio::select! {
            biased;
            () = self.raft.ended() => false,
            () = self.io.clock.sleep(TICK) => true,
        }
    }
}

/// The gRPC code for a request that Raft refused.
fn code_of(error: ProposeError) -> Code {
    match error {
        ProposeError::TooLarge(_) => Code::InvalidArgument,
        ProposeError::Stopping => Code::Unavailable,
        _ => Code::ResourceExhausted,
    }
}

/// The timeout that a client asks for.
pub fn asked_timeout(metadata: &MetadataMap) -> Option<Duration> {
    metadata.get("grpc-timeout").and_then(|value| parse_timeout(value.to_str().ok()?))
}
