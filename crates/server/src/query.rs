//! The queries of the state, shared by all services, and the permissions that they require.

use std::time::Duration;

use cairn_control::{controller, scheduler};
use cairn_model::error::Reject;
use cairn_model::ids::{Index, TaskId};
use cairn_model::limits::{TICK, TXN_OPERATIONS_CEILING};
use cairn_model::proto::etcdserverpb::request_op::Request;
use cairn_model::proto::etcdserverpb::{
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, RangeRequest,
    RangeResponse, RequestOp, TxnRequest, TxnResponse,
};
use cairn_model::proto::v1;
use cairn_model::proto::v1::NamespacePermission as Permission;
use cairn_model::proto::v1::get_task::By;
use cairn_model::rules::auth::{DASHBOARD_ROLE, Rights};
use cairn_model::rules::kv::{NoAnswer, check_txn_within};
use cairn_model::time::{ClusterTime, Monotonic};
use cairn_state::kv::Store;
use cairn_state::namespace::permit::Deployer;
use cairn_state::table::View;
use cairn_state::{command, job, lease, namespace, network, restore, route, task, worker, workflow};
use futures_util::future::BoxFuture;
use tonic::Status;

use crate::budget::Room;
use crate::deploys::{DeployList, OwnReceipt};
use crate::listing::{Identify, Tokens, Within};
use crate::secrets::Comparison;
use crate::{Answered, Caller, ReadOptions, Server, redaction};

/// A read-only transaction with at most this many single-key comparisons and operations runs inline, not on the pool.
const BRIEF_OPERATIONS: usize = 16;

/// Shorter pauses are skipped.
const PAUSE_MIN: Duration = Duration::from_millis(1);

/// A read-only query of the state.
pub trait Query: Send + 'static {
    /// The answer.
    type Answer: Send + 'static;

    /// Whether it takes a bounded, short time whatever the state holds. Other queries run on the pool.
    fn is_brief(&self) -> bool {
        false
    }

    /// Bytes of memory that the answer will take; 0 for a query whose answers come in bounded pages.
    ///
    /// # Errors
    /// Those of [`Self::answer`].
    fn bytes(&self, _: &v1::Head, _: &View, _: Rights<'_>) -> Result<u64, NoAnswer> {
        Ok(0)
    }

    /// Runs the query against a view, with the caller's permissions.
    ///
    /// # Errors
    /// See [`NoAnswer`].
    fn answer(&self, head: &v1::Head, rows: &View, rights: Rights<'_>) -> Result<Self::Answer, NoAnswer>;
}

impl Server {
    /// Answers a query of our own protocol.
    ///
    /// # Errors
    /// See [`Self::read`]; `INVALID_ARGUMENT` if the query has no kind.
    pub async fn query(
        &self,
        query: v1::QueryRequest,
        caller: &Caller,
        deadline: Monotonic,
    ) -> Result<v1::QueryReply, Status> {
        self.query_within(&mut Room::default(), query, caller, deadline).await
    }

    /// Like `query`, but leaves a large answer's memory reservation in `room`.
    pub fn query_within<'a>(
        &'a self,
        room: &'a mut Room,
        query: v1::QueryRequest,
        caller: &'a Caller,
        deadline: Monotonic,
    ) -> BoxFuture<'a, Result<v1::QueryReply, Status>> {
        Box::pin(async move {
            use v1::query_reply::Kind as Answer;
            use v1::query_request::Kind;
            fn told<T>((applied_index, answer): Answered<T>, kind: fn(T) -> Answer) -> v1::QueryReply {
                let rejected = |reject: Reject| Answer::Rejection(command::rejection(&reject));
                v1::QueryReply { applied_index, kind: Some(answer.map_or_else(rejected, kind)) }
            }
            let kind = query.kind.ok_or_else(|| Status::invalid_argument("kind: missing, or from a newer version"))?;
            let options = ReadOptions { serializable: query.serializable, deadline };
            Ok(match kind {
                Kind::Range(range) => told(self.read_within(room, options, caller, range).await?, Answer::Range),
                Kind::Txn(txn) => told(self.read_within(room, options, caller, txn).await?, Answer::Txn),
                Kind::LeaseTimeToLive(asked) => {
                    told(self.time_to_live(options, caller, asked).await?, Answer::LeaseTimeToLive)
                }
                Kind::LeaseLeases(leases) => told(self.read(options, caller, leases).await?, Answer::LeaseLeases),
                Kind::GetTask(get) => told(self.read(options, caller, get).await?, Answer::GetTask),
                Kind::ListTasks(list) => {
                    told(self.read(options, caller, Within(query.namespace, list)).await?, Answer::ListTasks)
                }
                Kind::ListWorkers(list) => told(self.read(options, caller, list).await?, Answer::ListWorkers),
                Kind::GetVolume(get) => told(self.read(options, caller, get).await?, Answer::GetVolume),
                Kind::GetJob(get) => told(self.read(options, caller, get).await?, Answer::GetJob),
                Kind::PlanJob(plan) => told(self.read(options, caller, plan).await?, Answer::PlanJob),
                Kind::ListJobs(list) => {
                    told(self.read(options, caller, Within(query.namespace, list)).await?, Answer::ListJobs)
                }
                Kind::ListEvents(list) => {
                    told(self.read(options, caller, Within(query.namespace, list)).await?, Answer::ListEvents)
                }
                Kind::ListNetworks(list) => {
                    told(self.read(options, caller, Within(query.namespace, list)).await?, Answer::ListNetworks)
                }
                Kind::ListVolumes(list) => {
                    told(self.read(options, caller, Within(query.namespace, list)).await?, Answer::ListVolumes)
                }
                Kind::GetRun(get) => told(self.await_run(options, caller, get).await?, Answer::GetRun),
                Kind::ListRuns(list) => told(self.read(options, caller, list).await?, Answer::ListRuns),
                Kind::ListNamespaces(list) => told(self.read(options, caller, list).await?, Answer::ListNamespaces),
                Kind::ListTokens(_) => {
                    told(self.read(options, caller, Tokens(self.raft.cluster_time())).await?, Answer::ListTokens)
                }
                Kind::ListSecrets(list) => told(self.read(options, caller, list).await?, Answer::ListSecrets),
                Kind::ListDeploys(list) => {
                    told(self.read(options, caller, DeployList(query.namespace, list)).await?, Answer::ListDeploys)
                }
                Kind::ListDependents(list) => told(self.read(options, caller, list).await?, Answer::ListDependents),
                Kind::GetReceipt(get) => told(
                    self.read(options, caller, OwnReceipt(caller.user.to_string(), get)).await?,
                    Answer::GetReceipt,
                ),
                Kind::GetProject(get) => told(self.read(options, caller, get).await?, Answer::GetProject),
                Kind::ListRoutes(_) => told(
                    self.read(options, caller, crate::routes::RouteList(query.namespace)).await?,
                    Answer::ListRoutes,
                ),
                Kind::CompareSecret(asked) => {
                    told(self.read(options, caller, Comparison(self.keyring(), asked)).await?, Answer::CompareSecret)
                }
                Kind::GetRestore(_) => told(
                    self.read(
                        options,
                        caller,
                        RestoreStatus { lacks_sealing_key: cairn_worker::Desired::lacks_sealing_key(self) },
                    )
                    .await?,
                    Answer::GetRestore,
                ),
                Kind::ListAudit(list) => told(self.read(options, caller, list).await?, Answer::ListAudit),
                Kind::LocateActor(locate) => told(self.read(options, caller, locate).await?, Answer::LocateActor),
                Kind::GetActorTicket(get) => told(self.read(options, caller, get).await?, Answer::GetActorTicket),
                Kind::FindTuples(find) => {
                    told(Box::pin(self.find_tuples(options, caller, find)).await?, Answer::FindTuples)
                }
                Kind::ListTupleSpaces(list) => told(self.read(options, caller, list).await?, Answer::ListTupleSpaces),
                Kind::ListDeployments(list) => told(self.read(options, caller, list).await?, Answer::ListDeployments),
                Kind::GetInvocation(get) => {
                    told(Box::pin(self.await_invocation(options, caller, get)).await?, Answer::GetInvocation)
                }
                Kind::GetObject(get) => told(self.read(options, caller, get).await?, Answer::GetObject),
                Kind::AskExecutor(request) => {
                    told(Box::pin(self.ask_executor(options, caller, request)).await?, Answer::AskExecutor)
                }
                Kind::ReadExecutorEvents(read) => {
                    told(Box::pin(self.read_executor_events(options, caller, read)).await?, Answer::ReadExecutorEvents)
                }
                Kind::GetWebhook(get) => told(self.read(options, caller, get).await?, Answer::GetWebhook),
                Kind::ListProblemChanges(list) => {
                    told(self.read(options, caller, list).await?, Answer::ListProblemChanges)
                }
                Kind::Browse(browse) => told(self.read(options, caller, browse).await?, Answer::Browse),
                Kind::WhoAmI(_) => told(self.read(options, caller, Identify(caller.label())).await?, Answer::WhoAmI),
            })
        })
    }
}

impl Server {
    /// Reads a run, waiting up to `wait_ms` for it to end.
    async fn await_run(
        &self,
        options: ReadOptions,
        caller: &Caller,
        get: v1::GetRun,
    ) -> Result<Answered<v1::GetRunReply>, Status> {
        let goes_on =
            |reply: &v1::GetRunReply| reply.run.as_ref().is_some_and(|run| run.state() == v1::RunState::Running);
        self.read_while(options, caller, (get.wait_ms, get), goes_on).await
    }

    /// Long poll: repeats a query on each state change while `goes_on` holds for its answer, for up to `wait_ms`
    /// milliseconds.
    pub(crate) async fn read_while<Q: Query + Clone>(
        &self,
        options: ReadOptions,
        caller: &Caller,
        (wait_ms, query): (u64, Q),
        goes_on: impl Fn(&Q::Answer) -> bool,
    ) -> Result<Answered<Q::Answer>, Status> {
        let clock = &self.io.clock;
        let began = clock.now();
        let until = (began + Duration::from_millis(wait_ms)).min(options.deadline);
        // The local state only moves forward, so later reads need no barrier.
        let later = ReadOptions { serializable: true, ..options };
        let mut answered = self.read(options, caller, query.clone()).await?;
        loop {
            if !answered.1.as_ref().is_ok_and(&goes_on) || clock.now() >= until {
                return Ok(answered);
            }
            let seen = Index(answered.0);
            let changed = self.raft.wait(|status| (status.applied > seen).then_some(()));
            let _ = clock.deadline(until, changed).await;
            // Back off, so that many waiters do not each repeat their query on every change.
            let pause = (clock.now().since(began) / 16).min(TICK);
            if pause >= PAUSE_MIN {
                clock.sleep(pause).await;
            }
            answered = self.read(later, caller, query.clone()).await?;
        }
    }
}

impl Query for RangeRequest {
    type Answer = RangeResponse;

    fn is_brief(&self) -> bool {
        self.range_end.is_empty()
    }

    fn bytes(&self, head: &v1::Head, rows: &View, rights: Rights<'_>) -> Result<u64, NoAnswer> {
        rights.read(&self.key, &self.range_end)?;
        Store::of(head, rows).range_bytes(self)
    }

    fn answer(&self, head: &v1::Head, rows: &View, rights: Rights<'_>) -> Result<RangeResponse, NoAnswer> {
        rights.read(&self.key, &self.range_end)?;
        Store::of(head, rows).range(self)
    }
}

/// A transaction that only reads.
impl Query for TxnRequest {
    type Answer = TxnResponse;

    fn is_brief(&self) -> bool {
        let all = self.compare.len() + self.success.len() + self.failure.len();
        let is_of_one = |operation: &RequestOp| match &operation.request {
            Some(Request::RequestRange(range)) => range.is_brief(),
            _ => false,
        };
        all <= BRIEF_OPERATIONS
            && self.compare.iter().all(|compare| compare.range_end.is_empty())
            && self.success.iter().chain(&self.failure).all(is_of_one)
    }

    fn bytes(&self, head: &v1::Head, rows: &View, rights: Rights<'_>) -> Result<u64, NoAnswer> {
        rights.read_txn(self)?;
        check_txn_within(self, TXN_OPERATIONS_CEILING)?;
        Store::of(head, rows).txn_bytes(self)
    }

    fn answer(&self, head: &v1::Head, rows: &View, rights: Rights<'_>) -> Result<TxnResponse, NoAnswer> {
        rights.read_txn(self)?;
        Store::of(head, rows).read_txn(self)
    }
}

struct RestoreStatus {
    lacks_sealing_key: bool,
}

impl Query for RestoreStatus {
    type Answer = v1::GetRestoreReply;

    fn answer(&self, head: &v1::Head, rows: &View, rights: Rights<'_>) -> Result<Self::Answer, NoAnswer> {
        rights.all()?;
        Ok(cairn_control::restore::status(head, rows, self.lacks_sealing_key)?)
    }
}

/// The hash of all keys up to a revision (0: the newest).
pub struct HashUpto(pub i64);

impl Query for HashUpto {
    /// The hash, the oldest revision that can be read, and the newest.
    type Answer = (u32, u64, u64);

    fn answer(&self, head: &v1::Head, rows: &View, _: Rights<'_>) -> Result<Self::Answer, NoAnswer> {
        let store = Store::of(head, rows);
        Ok((store.hash(self.0)?, store.compacted(), store.revision()))
    }
}

/// How much time a lease has left.
pub struct TimeToLive {
    /// Which lease.
    pub asked: LeaseTimeToLiveRequest,
    /// The present time.
    pub now: ClusterTime,
}

impl Query for TimeToLive {
    type Answer = LeaseTimeToLiveResponse;

    fn is_brief(&self) -> bool {
        !self.asked.keys
    }

    fn answer(&self, head: &v1::Head, rows: &View, rights: Rights<'_>) -> Result<Self::Answer, NoAnswer> {
        let reply = lease::time_to_live(head, rows, &self.asked, self.now)?;
        rights.read_all(&reply.keys)?;
        Ok(reply)
    }
}

impl Query for LeaseLeasesRequest {
    type Answer = LeaseLeasesResponse;

    fn answer(&self, head: &v1::Head, rows: &View, rights: Rights<'_>) -> Result<LeaseLeasesResponse, NoAnswer> {
        lease::check_list(rows, rights)?;
        Ok(lease::all(head, rows)?)
    }
}

impl Query for v1::GetTask {
    type Answer = v1::GetTaskReply;

    fn answer(&self, head: &v1::Head, rows: &View, rights: Rights<'_>) -> Result<v1::GetTaskReply, NoAnswer> {
        let found = match &self.by {
            Some(By::Id(id)) => task::find(rows, TaskId(*id))?,
            Some(By::Name(name)) => {
                rights.in_namespace(Some(namespace::of(name)), Permission::View)?;
                match cairn_state::service::find_live(head, rows, name)? {
                    None => task::find_name(rows, name)?,
                    live => live,
                }
            }
            None => None,
        };
        rights.in_namespace(found.as_ref().map(namespace::of_task), Permission::View)?;
        let Some(task) = found else { return Ok(v1::GetTaskReply::default()) };
        let mut reply = scheduler::explain_task(head, rows, task, self.explain)?;
        reply.choice.iter_mut().for_each(|choice| hide_victims(choice, rights));
        reply.found.iter_mut().for_each(redaction::task);
        Ok(reply)
    }
}

/// Leaves only the priority of the victims whose namespaces the caller may not view.
fn hide_victims(choice: &mut v1::Choice, rights: Rights<'_>) {
    let is_hidden = |name: &str| rights.in_namespace(Some(namespace::of(name)), Permission::View).is_err();
    for victim in choice.victims.iter_mut().filter(|victim| is_hidden(&victim.name)) {
        *victim = v1::Victim { priority: victim.priority, ..v1::Victim::default() };
    }
}

impl Query for v1::ListWorkers {
    type Answer = v1::ListWorkersReply;

    fn answer(&self, _: &v1::Head, rows: &View, rights: Rights<'_>) -> Result<v1::ListWorkersReply, NoAnswer> {
        rights.in_namespace(None, Permission::View)?;
        let mut workers = worker::all(rows)?;
        let is_visible = |namespace: &str| rights.in_namespace(Some(namespace), Permission::View).is_ok();
        let first_member = restore::record(rows)?.map_or(0, |record| record.first_member);
        for worker in &mut workers {
            // A worker from before a restore keeps its lease for a while, only to fence its tasks.
            if worker.id < first_member {
                worker.set_status(v1::WorkerStatus::Offline);
            }
            worker.volumes.retain(|name| is_visible(namespace::of_volume(name)));
            worker.discard.retain(|name| is_visible(namespace::of_volume(name)));
            worker.host_paths.retain(|path| is_visible(&path.namespace));
            worker.rollback_reserves.retain(|reserve| is_visible(namespace::of(&reserve.job)));
        }
        Ok(v1::ListWorkersReply { workers })
    }
}

impl Query for v1::GetProject {
    type Answer = v1::GetProjectReply;

    fn answer(&self, _: &v1::Head, rows: &View, rights: Rights<'_>) -> Result<Self::Answer, NoAnswer> {
        rights.in_namespace(Some(namespace::of(&self.name)), Permission::View)?;
        Ok(v1::GetProjectReply { project: namespace::project(rows, &self.name)? })
    }
}

impl Query for v1::GetJob {
    type Answer = v1::GetJobReply;

    fn answer(&self, head: &v1::Head, rows: &View, rights: Rights<'_>) -> Result<v1::GetJobReply, NoAnswer> {
        rights.in_namespace(Some(namespace::of(&self.name)), Permission::View)?;
        let mut reply = v1::GetJobReply { is_held: restore::is_held(head), ..job::get(rows, &self.name)? };
        if !reply.is_held {
            cairn_control::routes::add_reachability(head, rows, &mut reply)?;
            cairn_control::problems::add_stranded_runs(rows, &mut reply)?;
        }
        crate::service_state::add_to_reply(&mut reply);
        reply.versions.iter_mut().flat_map(|version| &mut version.spec).for_each(|spec| redaction::job(spec, rights));
        Ok(reply)
    }
}

impl Query for v1::GetVolume {
    type Answer = v1::GetVolumeReply;

    fn answer(&self, _: &v1::Head, rows: &View, rights: Rights<'_>) -> Result<v1::GetVolumeReply, NoAnswer> {
        rights.in_namespace(Some(namespace::of(&self.owner)), Permission::View)?;
        Ok(v1::GetVolumeReply { volume: cairn_state::volume::of_owner(rows, &self.owner)? })
    }
}

impl Query for v1::PlanJob {
    type Answer = v1::PlanJobReply;

    fn answer(&self, head: &v1::Head, rows: &View, rights: Rights<'_>) -> Result<v1::PlanJobReply, NoAnswer> {
        let spec = self.spec.clone().unwrap_or_default();
        let within = namespace::of(&spec.name);
        rights.in_namespace(Some(within), Permission::View)?;
        let is_deployer = rights.in_namespace(Some(within), Permission::Deploy).is_ok();
        let put = v1::PutJob { spec: self.spec.clone(), ..Default::default() };
        job::check_put(&put)?;
        let deployer = Deployer { rows, auth: rows.auth(), rights, head };
        let check = || {
            if is_deployer {
                deployer.check(&v1::command::Kind::PutJob(put))?;
            } else {
                deployer.preview(&spec)?;
            }
            job::check_change(head, rows, &spec)?;
            route::check_job(head, rows, &spec, rights.all().is_ok())?;
            network::allocation::check_put(rows, &spec).map(drop)
        };
        let mut reply = match check() {
            Err(error) => v1::PlanJobReply { refusal: error.into_words()?, ..Default::default() },
            // The workers register only at the release.
            Ok(()) if restore::is_held(head) => v1::PlanJobReply::default(),
            Ok(()) if spec.service.is_some() => controller::plan(head, rows, &spec)?,
            Ok(()) => v1::PlanJobReply { tasks: scheduler::plan_steps(head, rows, &spec)?, ..Default::default() },
        };
        if reply.refusal.is_empty() {
            reply.warnings = route::rule_warnings(head, rows, &spec)?;
            reply.warnings.extend(route::port_warnings(rows, &spec)?);
        }
        reply.tasks.iter_mut().flat_map(|task| &mut task.choice).for_each(|choice| hide_victims(choice, rights));
        Ok(reply)
    }
}

impl Query for v1::GetRun {
    type Answer = v1::GetRunReply;

    fn is_brief(&self) -> bool {
        true
    }

    fn answer(&self, head: &v1::Head, rows: &View, rights: Rights<'_>) -> Result<v1::GetRunReply, NoAnswer> {
        // A workflow host reads the journals that it writes.
        let (start, end) = workflow::paths(&self.workflow);
        if !rights.holds(DASHBOARD_ROLE) {
            rights.read(&workflow::path(&self.workflow, &self.id), b"").or_else(|_| rights.write(&start, &end))?;
        }
        let may_change = rights.write(&workflow::path(&self.workflow, &self.id), b"").is_ok();
        Ok(v1::GetRunReply { may_change, ..workflow::get(head, rows, self)? })
    }
}

impl Query for v1::ListRuns {
    type Answer = v1::ListRunsReply;

    fn answer(&self, head: &v1::Head, rows: &View, rights: Rights<'_>) -> Result<v1::ListRunsReply, NoAnswer> {
        let (start, end) = workflow::paths(&self.workflow);
        if !rights.holds(DASHBOARD_ROLE) {
            rights.read(&start, &end)?;
        }
        Ok(workflow::list(head, rows, self)?)
    }
}
