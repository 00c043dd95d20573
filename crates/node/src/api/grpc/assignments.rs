//! Streams the desired state to worker-only nodes, and to servers whose own state is late. A *look* is one read of a
//! worker's desired state, sent as a delta; a *question* is the worker's request for one.
//!
//! ```text
//!   question ──► one confirmed read ──► look ──► what has changed since the look before, and its end
//!   one with a renewal ──► its commit ─► look ──► the same, and that the lease is renewed
//!   a change of this worker's rows ───► look ──► the same, if anything differs
//! ```
//!
//! A look reads only the tasks that the state's feed names, and those that depend on keys.
//!
//! The first look also follows a question, and thus a read barrier. So a worker that switches servers never sees an
//! older state than before.
//!
//! A worker whose stream closes, or whose question is overdue, is reported as a [suspect](cairn_server::suspicion). Its
//! next question ends that, on whichever server.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use bytes::Bytes;
use cairn_model::ids::{ClusterId, Index, NodeId, TaskId};
use cairn_model::io::CREDENTIAL_INVALID;
use cairn_model::limits::{
    SUSPICION_SILENCE, TICK, WATCH_PATIENCE, WATCH_PERIOD, WATCH_PERIOD_MAX, WATCH_SILENCE, WATCHES_MAX,
};
use cairn_model::proto::v1::suspicion::Peer;
use cairn_model::proto::v1::watch_reply::Kind;
use cairn_model::proto::v1::{self, LookEnd, MemberRole, RenewWorker, WatchReply, WatchRequest};
use cairn_model::rules::format::{RELAYED_WORKERS, SHARED_RENEWALS};
use cairn_model::rules::member::is_server;
use cairn_model::time::{ClusterTime, Monotonic};
use cairn_model::wire::Wire as _;
use cairn_raft::transport::REMOVED;
use cairn_server::worker_renewals::WorkerRenewals;
use cairn_server::{Caller, Server, desired, internal};
use cairn_state::feed::Subscription;
use cairn_state::{credential, member, network, service, task, volume, worker};
use futures_util::stream::{self, BoxStream};
use tonic::{Request, Response, Status, Streaming};
use xxhash_rust::xxh3::xxh3_64;

use crate::api::Entered;

const QUESTIONS_A_SECOND: u64 = 200;
const GATHER_WORKERS_A_MILLISECOND: u64 = 4;
const GATHER_MAX: Duration = Duration::from_millis(100);

/// The gRPC service that worker-only nodes call.
pub struct WorkService {
    server: Arc<Server>,
    watches: Arc<AtomicUsize>,
    renewals: WorkerRenewals,
}

impl WorkService {
    /// Creates the service for a member.
    pub fn new(server: Arc<Server>) -> Self {
        Self { watches: server.metrics.streams.worker.clone(), renewals: WorkerRenewals::new(server.clone()), server }
    }

    /// Takes a slot for one more stream, or fails at the limit.
    fn enter(&self) -> Result<Entered, Status> {
        Entered::among(&self.watches, WATCHES_MAX).ok_or_else(|| {
            Status::resource_exhausted(format!(
                "too many worker streams on this server (limit {WATCHES_MAX}); try another server"
            ))
        })
    }
}

#[tonic::async_trait]
impl v1::work_server::Work for WorkService {
    type WatchStream = BoxStream<'static, Result<WatchReply, Status>>;

    async fn watch(&self, request: Request<Streaming<WatchRequest>>) -> Result<Response<Self::WatchStream>, Status> {
        let entered = self.enter()?;
        let (server, now) = (self.server.clone(), self.server.io.clock.now());
        let watching = Watching {
            server,
            renewals: self.renewals.clone(),
            caller: Caller::of(&request),
            asks: request.into_inner(),
            worker: None,
            is_server: false,
            seen: Index(0),
            sent: BTreeMap::new(),
            changes: None,
            volatile: BTreeSet::new(),
            networked: BTreeSet::new(),
            has_orders: false,
            row: None,
            end: LookEnd::default(),
            parts: VecDeque::new(),
            heard: now,
            overdue_at: None,
            _entered: entered,
        };
        let parts = stream::try_unfold(Box::new(watching), |mut watching| async move {
            while watching.parts.is_empty() {
                if !watching.go_on().await? {
                    return Ok(None);
                }
            }
            Ok(watching.parts.pop_front().map(|part| (part, watching)))
        });
        Ok(Response::new(Box::pin(parts)))
    }
}

/// A stream to one worker.
struct Watching {
    server: Arc<Server>,
    renewals: WorkerRenewals,
    caller: Caller,
    asks: Streaming<WatchRequest>,
    /// The worker's id and uuid; `None` before its first request.
    worker: Option<(NodeId, Bytes)>,
    /// The worker belongs to a server whose own state is late.
    is_server: bool,
    /// The applied index of the last look.
    seen: Index,
    /// The hash of each task as it was sent.
    sent: BTreeMap<TaskId, u64>,
    /// The worker's subscription to the change feed; `None` before its first request.
    changes: Option<Subscription>,
    /// The tasks that every look reads again.
    volatile: BTreeSet<TaskId>,
    /// The tasks that are in a private network.
    networked: BTreeSet<TaskId>,
    /// Its volumes have orders, which other workers' reports advance.
    has_orders: bool,
    /// The worker's row in the last look.
    row: Option<v1::Worker>,
    /// The end marker of the last look that was sent.
    end: LookEnd,
    /// The unsent messages of the current look.
    parts: VecDeque<WatchReply>,
    /// When the worker's last request arrived.
    heard: Monotonic,
    /// When its silence makes it a suspect; `None` while it waits for this server, and once it is reported.
    overdue_at: Option<Monotonic>,
    _entered: Entered,
}

impl Drop for Watching {
    fn drop(&mut self) {
        if self.overdue_at.is_some() {
            self.report(true);
        }
    }
}

impl Watching {
    /// Waits for a request or a state change, then queues updates. Returns false if the worker has closed the stream.
    async fn go_on(&mut self) -> Result<bool, Status> {
        let clock = self.server.io.clock.clone();
        let asked = {
            let Self { server, asks, changes, seen, volatile, has_orders, heard, overdue_at, .. } = self;
            let changed = async {
                let Some(changes) = changes else { return std::future::pending().await };
                desired::changed(server, changes, (!volatile.is_empty() || *has_orders).then_some(*seen)).await;
            };
            tokio::select! {
                biased;
                asked = asks.message() => match asked? {
                    Some(asked) => Some(asked),
                    None => return Ok(false),
                },
                () = changed => None,
                () = clock.sleep_until(overdue_at.unwrap_or(*heard + WATCH_SILENCE)) => return self.on_silence(),
            }
        };
        match asked {
            Some(mut asked) => {
                self.heard = clock.now();
                self.overdue_at = None;
                let (number, renewal) = (asked.asked, asked.renewal.take());
                self.gather().await?;
                self.greet(asked)?;
                match renewal.filter(|renewal| self.can_share(renewal)) {
                    Some(renewal) => self.renew(&renewal, number).await?,
                    None => self.confirm().await?,
                }
                self.look(Some(number))?;
                let next = clock.now().max(self.heard + Duration::from_millis(self.end.period_ms.into()));
                self.overdue_at = Some(next + SUSPICION_SILENCE);
                // The leader suspects a worker that asks and does not renew its lease.
                let now = ClusterTime(self.server.reader.shared_view().map_err(internal)?.0.cluster_time_ms);
                if self.row.as_ref().is_some_and(|row| row.is_suspect && !service::is_overdue(row, now)) {
                    self.report(false);
                }
            }
            None => self.look(None).inspect_err(|_| self.overdue_at = None)?,
        }
        Ok(true)
    }

    /// Reports a worker whose question is overdue, and later closes its stream.
    fn on_silence(&mut self) -> Result<bool, Status> {
        let now = self.server.io.clock.now();
        match self.overdue_at.take() {
            None => return Err(Status::deadline_exceeded(format!("the worker sent no request for {WATCH_SILENCE:?}"))),
            // This server is late itself, and may not have read the question yet.
            Some(at) if now > at + TICK => self.overdue_at = Some(now + SUSPICION_SILENCE),
            Some(_) => self.report(true),
        }
        Ok(true)
    }

    fn report(&self, is_suspect: bool) {
        // A server closes its stream when it has caught up. The leader sees by itself whether it is gone.
        if is_suspect && self.is_server {
            return;
        }
        if let Some(v1::Worker { id, renewed_ms, .. }) = self.row {
            let peer = Some(Peer::Worker(id));
            self.server.suspicions.report(v1::Suspicion { peer, is_suspect, renewed_ms, last_index: 0 });
        }
    }

    /// Identifies the worker from its first request, and subscribes to its changes.
    fn greet(&mut self, asked: WatchRequest) -> Result<(), Status> {
        if self.worker.is_some() {
            return Ok(());
        }
        let cluster = self.server.identity.cluster;
        if asked.cluster_id != cluster.0 {
            return Err(Status::failed_precondition(format!(
                "this member belongs to cluster {}, not {}; to join it, stop the worker, run `cairn reset`, which keeps \
                 its volumes, and start it with --join or --peers",
                cluster.hex(),
                ClusterId(asked.cluster_id).hex()
            )));
        }
        if self.caller.worker().is_some_and(|id| id != asked.worker) {
            return Err(Status::permission_denied(format!("this credential is not that of worker {}", asked.worker)));
        }
        self.worker = Some((NodeId(asked.worker), asked.uuid));
        self.changes = Some(self.server.reader.feed().subscribe(NodeId(asked.worker)));
        Ok(())
    }

    /// Delays a request until the next multiple of a period that grows with the cluster. Requests then share read
    /// barriers, and their renewals share commands.
    async fn gather(&mut self) -> Result<(), Status> {
        let workers = self.server.reader.shared_view().map_err(internal)?.0.workers_live;
        let period = Duration::from_millis(workers / GATHER_WORKERS_A_MILLISECOND).min(GATHER_MAX);
        let Some(past) = u128::from(self.heard.as_nanos()).checked_rem(period.as_nanos()) else { return Ok(()) };
        let (clock, until) = (self.server.io.clock.clone(), self.heard + (period - Duration::from_nanos(past as u64)));
        // A new assignment does not wait for this delay.
        let Some(changes) = &self.changes else { return Ok(()) };
        let _ = clock.deadline(until, desired::changed(&self.server, changes, None)).await;
        Ok(())
    }

    /// An earlier look has checked the worker's identity, so this is false for a stream's first request.
    fn can_share(&self, renewal: &RenewWorker) -> bool {
        let (Some(row), Ok(view)) = (&self.row, self.server.reader.shared_view()) else { return false };
        self.end.takes_renewals && worker::is_plain_renewal(row, renewal, view.0.format)
    }

    /// Commits the renewal of request `number`, which also serves as its read barrier.
    async fn renew(&mut self, renewal: &RenewWorker, number: u64) -> Result<(), Status> {
        match self.renewals.renew(renewal).await {
            Some(true) => self.end.renewed = number,
            Some(false) => {}
            None => self.confirm().await?,
        }
        Ok(())
    }

    /// Read barrier: waits until this member has applied everything that was committed before the call.
    async fn confirm(&self) -> Result<(), Status> {
        let barrier = self.server.raft.read_barrier();
        match self.server.io.clock.timeout(WATCH_PATIENCE, barrier).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(Status::unavailable(format!("{error}; ask another server"))),
            Err(_) => {
                sometimes!("a worker was sent away by a server that was not up to date");
                Err(Status::unavailable("no majority confirms that this member is up to date; ask another server"))
            }
        }
    }

    /// Reads the worker's desired state and queues the changes. A request always gets the end marker, even if nothing
    /// changed.
    fn look(&mut self, asked: Option<u64>) -> Result<(), Status> {
        let Some((id, uuid)) = &self.worker else { return Ok(()) };
        let view = self.server.reader.shared_view().map_err(internal)?;
        let (head, rows) = &*view;
        if !credential::is_valid(head, rows, &self.caller.user).map_err(internal)? {
            sometimes!("a revoked worker lost its assignments");
            return Err(Status::unauthenticated(CREDENTIAL_INVALID));
        }
        let found = member::find(rows, *id).map_err(internal)?.filter(|member| member.uuid == *uuid);
        self.is_server = found.as_ref().is_some_and(is_server);
        let address = match found {
            Some(member) if member.role() == MemberRole::Worker => member.address,
            Some(member) if self.is_server && head.format >= RELAYED_WORKERS => member.address,
            Some(member) if member.role() == MemberRole::Removed => {
                sometimes!("a worker without state was told that it was removed");
                let mut status = Status::failed_precondition(format!("worker {id} was removed"));
                status.metadata_mut().insert(REMOVED, "1".parse().expect("plain text"));
                return Err(status);
            }
            _ => {
                let text = format!("this cluster has no stateless worker {id} with this uuid");
                return Err(Status::failed_precondition(text));
            }
        };
        let (id, index) = (*id, Index(head.applied_index));
        self.seen = index;
        let changed = self.changes.as_ref().and_then(|changes| changes.take(index));
        let mut ids = BTreeSet::from_iter(match changed {
            Some(changed) => changed,
            None => {
                task::ids_of_worker(rows, id).map_err(internal)?.into_iter().chain(self.sent.keys().copied()).collect()
            }
        });
        ids.append(&mut self.volatile);
        for task in ids {
            let Some(mut row) = task::for_worker(rows, id, task).map_err(internal)? else {
                self.networked.remove(&task);
                self.parts.extend(self.sent.remove(&task).map(|_| WatchReply { kind: Some(Kind::Gone(task.0)) }));
                continue;
            };
            desired::supply(head, rows, &self.server.keyring(), &mut row).map_err(internal)?;
            self.volatile.extend(desired::is_volatile(&row).then_some(task));
            self.networked.extend(network::interface(&row).map(|_| task));
            let inputs = row.inputs.take();
            let hash = xxh3_64(&row.encode_to_vec()) ^ inputs.as_ref().map_or(0, cairn_model::rules::template::hash_of);
            row.inputs = inputs;
            if self.sent.insert(task, hash) != Some(hash) {
                self.parts.push_back(WatchReply { kind: Some(Kind::Task(row)) });
            }
        }
        let work = volume::work(head, rows, id).map_err(internal)?;
        self.has_orders = work.as_ref().is_some_and(|work| !work.volumes.is_empty());
        let peers = (!self.networked.is_empty()).then(|| network::peers(rows, id)).transpose().map_err(internal)?;
        self.row = worker::find(rows, id).map_err(internal)?;
        let forwards = self.server.forwards_of(head, rows, id).map_err(internal)?;
        let paths = v1::WorkerPaths { address: address.clone(), forwards };
        let servers = member::servers(rows).map_err(internal)?;
        let end = LookEnd {
            applied_index: index.0,
            epoch: self.row.as_ref().map_or(0, |worker| worker.epoch),
            answered: asked.unwrap_or(self.end.answered),
            tasks: self.sent.len() as u64,
            address,
            servers: servers.into_iter().filter(|member| member.id != id.0).map(|member| member.address).collect(),
            volumes: work.map(|work| work.encode_to_vec().into()),
            peers: peers.unwrap_or_default().encode_to_vec().into(),
            paths: paths.encode_to_vec().into(),
            period_ms: period(head.workers_live).as_millis() as u32,
            takes_renewals: head.format >= SHARED_RENEWALS,
            renewed: self.end.renewed,
            wall_ms: self.server.agreed_wall().0,
            lacks_sealing_key: !self.server.keyring().lacking(head).is_empty(),
        };
        let elsewhere =
            (&end.epoch, &end.address, &end.servers) != (&self.end.epoch, &self.end.address, &self.end.servers);
        let has_news =
            elsewhere || end.volumes != self.end.volumes || end.peers != self.end.peers || end.paths != self.end.paths;
        if asked.is_some() || !self.parts.is_empty() || has_news {
            self.parts.push_back(WatchReply { kind: Some(Kind::End(end.clone())) });
            self.end = end;
        }
        Ok(())
    }
}

/// How often each worker is to ask, so that all together ask about [`QUESTIONS_A_SECOND`] times besides their renewals.
fn period(workers: u64) -> Duration {
    Duration::from_millis(workers * 1_000 / QUESTIONS_A_SECOND).clamp(WATCH_PERIOD, WATCH_PERIOD_MAX)
}
