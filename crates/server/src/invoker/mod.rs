//! The invoker: a workflow host in each member, which executes runs by calling deployments over Restate's service
//! protocol. It has the lease and the fencing tokens of any host, so a change of leader breaks no stream.
//!
//! | file | owns |
//! |---|---|
//! | `mod` | the lease's renewals, and which runs have an attempt |
//! | `lease` | whether the lease is certain to hold |
//! | `attempt` | one attempt: its stream, its timeouts and its records |
//! | `policy`, `awaited` | timeouts and retries; what a suspension waits for |
//! | `journal` | a journal as frames |
//! | `commands`, `frame` | commands as operations; the framing |
//! | `built_in` | the service `cairn` |
//! | `site` | what the attempts at one deployment share, and which instance each goes to |
//! | `endpoint`, `discovery` | signed requests; a deployment's manifest |
//! | `probe` | whether an endpoint answers this member |
//! | `registrar` | the leader's requests for the manifests of jobs |

mod attempt;
mod awaited;
mod built_in;
pub mod commands;
pub mod discovery;
pub mod endpoint;
pub mod frame;
mod journal;
mod lease;
pub mod policy;
mod probe;
mod registrar;
mod site;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use cairn_model::error::Fault;
use cairn_model::ids::Index;
use cairn_model::io::{RngStream, TaskHandle};
use cairn_model::limits::{
    CONTROL_PERIOD, DEPLOYMENT_ATTEMPTS_MAX, HOST_LEASE, HOST_RENEWAL, REQUEST_TIMEOUT_MAX, RUN_NEWS_MAX,
    RUN_PAGE_BYTES, SCHEDULE_PAUSE, SMALL_BYTES_MAX, TICK, WORKER_ATTEMPT,
};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{
    AttemptProgress, KeepHost, RecordRuns, Run, RunName, RunRecord, RunState, reply, run_record,
};
use cairn_model::rules::auth::ROOT;
use cairn_model::rules::workflow::PROTOCOL;
use cairn_model::table::Read;
use cairn_model::wire::Wire as _;
use cairn_state::command::Checked;
use cairn_state::table::View;
use cairn_state::workflow::object;
use cairn_state::{command, format, workflow};
use tokio::sync::{Notify, mpsc, oneshot};

use self::endpoint::Signer;
pub use self::registrar::Registrar;
use self::site::Site;
use crate::Server;

const _: () = assert!(frame::VALUE_BYTES_MAX == cairn_model::limits::RUN_VALUE_BYTES_MAX);
/// Each this many bytes of journal count as one more attempt, because the frames stay in memory if a deployment hangs.
const WEIGHT_BYTES: u64 = 64 * 1024;

/// A member's running invoker.
pub struct Invoker {
    stop: oneshot::Sender<()>,
    ended: oneshot::Receiver<()>,
    _task: TaskHandle,
}

impl Invoker {
    /// Spawns the invoker's task; a fault in it, other than a corruption, stops the member.
    /// [`Self::stop`] waits up to `grace` for steps.
    pub fn start(server: &Arc<Server>, grace: Duration) -> Self {
        let ((stop, mut stopping), (end, ended), shared) = (oneshot::channel(), oneshot::channel(), server.clone());
        let work = async move {
            let mut ids = shared.io.rng.stream(&format!("invoker {:?}", shared.io.clock.wall()));
            while let Err(fault) = serve(&shared, &mut ids, &mut stopping, grace).await {
                tokio::select! {
                    biased;
                    survives = shared.survives(fault) => if !survives { break },
                    _ = &mut stopping => break,
                }
            }
            let _ = end.send(());
        };
        Self { stop, ended, _task: server.io.spawn.spawn("invoker", Box::pin(work)) }
    }

    /// Lets handlers finish their steps, and hands the runs to other members.
    pub async fn stop(self) {
        let _ = self.stop.send(());
        let _ = self.ended.await;
    }
}

async fn serve(
    server: &Arc<Server>,
    ids: &mut RngStream,
    mut stop: &mut oneshot::Receiver<()>,
    grace: Duration,
) -> Result<(), Fault> {
    loop {
        let host = Arc::new(Host {
            server: server.clone(),
            id: ids.bits().max(1),
            signer: Mutex::default(),
            is_stopping: false.into(),
            lease: lease::Lease::default(),
        });
        tokio::select! {
            biased;
            _ = &mut stop => return Ok(()),
            registered = host.register() => registered?,
        }
        let (done, finished) = mpsc::unbounded_channel();
        let mut runs =
            Runs { host: host.clone(), after: 0, sites: BTreeMap::new(), active: BTreeMap::new(), done, finished };
        tokio::select! {
            biased;
            _ = &mut stop => {}
            () = host.keep_lease() => continue,
            failed = runs.follow() => return failed,
        }
        host.is_stopping.store(true, Ordering::Relaxed);
        runs.active.values().for_each(|active| active.changed.notify_one());
        tokio::select! {
            biased;
            followed = runs.follow() => if let Err(fault) = followed && !fault.is_corruption() {
                server.io.spawn.fail_stop(fault);
            },
            () = host.keep_lease() => {}
            () = server.io.clock.sleep(grace) => {}
        }
        if !runs.active.is_empty() {
            tracing::warn!(
                calls = runs.active.len(),
                ?grace,
                "steps of deployments have not ended, and will be repeated; see --stop-grace"
            );
        }
        drop(runs);
        host.execute(Kind::KeepHost(KeepHost { id: host.id, leaves: true, ..KeepHost::default() })).await;
        return Ok(());
    }
}

/// One registration of the invoker, which lasts as long as its lease.
struct Host {
    server: Arc<Server>,
    id: u64,
    /// The cached signer, with the key from which it was derived.
    signer: Mutex<(Bytes, Option<Arc<Signer>>)>,
    is_stopping: AtomicBool,
    lease: lease::Lease,
}

impl Host {
    fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    /// `None` if the outcome is unknown.
    fn execute(&self, kind: Kind) -> impl Future<Output = Option<reply::Kind>> {
        let timeout = match &kind {
            // A renewal must leave time for another.
            Kind::KeepHost(_) => WORKER_ATTEMPT,
            // A second copy would only queue behind the first. A new leader or a broken forward ends the wait.
            Kind::RecordRuns(records) if records.encoded_len() > SMALL_BYTES_MAX => REQUEST_TIMEOUT_MAX,
            _ => HOST_LEASE,
        };
        // Outside the future, which then need not hold the large `kind`.
        let checked = Checked::new(command::plain(ROOT, kind));
        async move {
            match checked {
                Ok(command) => self.server.execute(command, self.server.io.clock.now() + timeout).await.ok()?.kind,
                Err(reject) => Some(reply::Kind::Rejection(command::rejection(&reject))),
            }
        }
    }

    /// Takes or renews the lease once this member's state is up to date. A member that lags would get runs and not see them.
    async fn renew(&self, keep: &KeepHost) -> Option<reply::Kind> {
        self.server.read_barrier(self.server.io.clock.now() + HOST_LEASE).await.ok()?;
        let asked_at = self.server.io.clock.now();
        let reply = self.execute(Kind::KeepHost(keep.clone())).await;
        if matches!(reply, Some(reply::Kind::KeepHost(_))) {
            self.lease.extend(asked_at);
        }
        reply
    }

    /// Makes an attempt, and returns when this member's own state shows its end: an earlier state would ask for it again.
    async fn attempt(&self, site: &Site, run: &Run, changed: &Notify) -> Result<(), Fault> {
        match self.is_stopping() {
            true => drop(self.say(run, (1, 0), run_record::Kind::Release(Default::default())).await),
            false => attempt::run(self, site, run, changed).await?,
        }
        loop {
            let view = self.server.reader.shared_view()?;
            let found = workflow::find(&view.1, &run.workflow, &run.id)?;
            if found.is_none_or(|now| now.fence != run.fence || !needs_attempt(&now, self.id)) {
                return Ok(());
            }
            let seen = Index(view.0.applied_index);
            drop(view);
            self.server.raft.wait(|status| (status.applied > seen).then_some(())).await;
        }
    }

    /// Registers once the cluster has a deployment: the lease costs an entry of the log each second.
    async fn register(&self) -> Result<(), Fault> {
        let (server, member) = (&self.server, self.server.identity.id.0);
        let keep = KeepHost {
            id: self.id,
            label: format!("member {member}"),
            protocol: PROTOCOL,
            member,
            ..KeepHost::default()
        };
        loop {
            if object::counters(&server.reader.shared_view()?.0).deployments_added > 0 {
                // After a conflict, the first renewal fails, and another id is drawn.
                if self.renew(&keep).await.is_some() {
                    return Ok(());
                }
                server.io.clock.sleep(TICK).await;
            } else {
                let _ = server.io.clock.timeout(CONTROL_PERIOD, server.deployed.notified()).await;
            }
        }
    }

    /// Renews the lease until it is lost.
    async fn keep_lease(&self) {
        let (clock, keep) =
            (&self.server.io.clock, KeepHost { id: self.id, protocol: PROTOCOL, ..KeepHost::default() });
        let mut next = clock.now() + HOST_RENEWAL;
        loop {
            clock.sleep_until(next).await;
            next = clock.now() + HOST_RENEWAL;
            if let Some(reply::Kind::Rejection(_)) = self.renew(&keep).await {
                return tracing::info!("the invoker has lost its lease, and registers again");
            }
        }
    }

    /// Commits a record with this number. Returns false if the attempt does not own the run afterwards.
    async fn record(&self, run: &Run, position: (u64, u64), progress: AttemptProgress) -> bool {
        self.say(run, position, run_record::Kind::Progress(progress)).await
    }

    async fn say(&self, run: &Run, (number, seen): (u64, u64), said: run_record::Kind) -> bool {
        let name = Some(RunName { workflow: run.workflow.clone(), id: run.id.clone() });
        let (number, kind) = (run.recorded + number, Some(said));
        let record = RunRecord { run: name, fence: run.fence, number, seen, kind, ..RunRecord::default() };
        let request = RecordRuns { host: self.id, records: vec![record] };
        loop {
            match self.execute(Kind::RecordRuns(request.clone())).await {
                Some(reply::Kind::RecordRuns(reply)) => return reply.fenced.is_empty(),
                Some(_) => return false,
                None => self.server.io.clock.sleep(TICK).await,
            }
        }
    }

    fn signer(&self) -> Result<Option<Arc<Signer>>, Fault> {
        let head = &self.server.reader.shared_view()?.0;
        let mut known = self.signer.lock().expect("no code panics while it holds the key");
        if known.0 != head.credential_key {
            *known = (head.credential_key.clone(), Signer::of(head).map(Arc::new));
        }
        Ok(known.1.clone())
    }
}

/// The runs of one deployment.
struct Queue {
    site: Arc<Site>,
    /// The weight of the attempts under way.
    load: u64,
    /// By number, so the oldest goes first.
    due: BTreeMap<u64, RunName>,
}

struct Active {
    fence: u64,
    deployment: u32,
    weight: u64,
    changed: Arc<Notify>,
    _task: TaskHandle,
}

/// The runs that are assigned to this invoker and need an attempt.
struct Runs {
    host: Arc<Host>,
    /// The last change that was processed.
    after: u64,
    sites: BTreeMap<u32, Queue>,
    active: BTreeMap<u64, Active>,
    /// The number and the fencing token of each attempt that has ended, or its fault. `active` bounds them.
    done: mpsc::UnboundedSender<Result<(u64, u64), Fault>>,
    finished: mpsc::UnboundedReceiver<Result<(u64, u64), Fault>>,
}

fn needs_attempt(run: &Run, host: u64) -> bool {
    run.host == host && run.state() == RunState::Running && !run.idle
}

impl Runs {
    /// Follows the state. A stopping host passes due runs to other members, and returns when no attempt is left.
    async fn follow(&mut self) -> Result<(), Fault> {
        let is_stopping = self.host.is_stopping();
        let server = self.host.server.clone();
        loop {
            let view = server.reader.shared_view()?;
            let (seen, (runs, after)) = (
                Index(view.0.applied_index),
                workflow::changed(&view.1, self.host.id, self.after, limit!(RUN_NEWS_MAX))?,
            );
            let has_more = runs.len() >= limit!(RUN_NEWS_MAX);
            self.after = after;
            runs.into_iter().try_for_each(|run| self.on_changed(&view.1, run))?;
            // A restored run may repeat its steps, so the operator must be able to cancel it first.
            let is_held = cairn_state::restore::is_held(&view.0);
            if !is_held && (!is_stopping || view.0.format >= format::LARGE_RUNS) {
                self.start_due(&view.1)?;
            }
            if is_stopping && self.active.is_empty() {
                return Ok(());
            }
            let is_unused = view.0.objects.is_none();
            drop(view);
            if is_unused {
                // Without a deployment, a view for each entry would only add to the cost of every write.
                server.io.clock.sleep(SCHEDULE_PAUSE).await;
            }
            tokio::select! {
                biased;
                Some(first) = self.finished.recv() => {
                    let mut next = Some(first);
                    while let Some((number, fence)) = next.transpose()? {
                        self.remove(number, |active| active.fence == fence);
                        next = self.finished.try_recv().ok();
                    }
                }
                () = server.io.clock.sleep(Duration::ZERO), if has_more => {}
                () = server.raft.wait(|status| (status.applied > seen).then_some(())) => {}
            }
        }
    }

    fn remove(&mut self, number: u64, is_meant: impl Fn(&Active) -> bool) {
        if let Some((_, active)) = self.active.extract_if(number..=number, |_, active| is_meant(active)).next() {
            self.sites.entry(active.deployment).and_modify(|queue| queue.load -= active.weight);
        }
    }

    fn on_changed(&mut self, rows: &View, run: Run) -> Result<(), Fault> {
        let is_due = needs_attempt(&run, self.host.id);
        self.remove(run.number, |active| active.fence != run.fence || !is_due);
        match self.active.get(&run.number) {
            Some(active) => active.changed.notify_one(),
            None if is_due => drop(
                self.queue(rows, run.version)?.due.insert(run.number, RunName { workflow: run.workflow, id: run.id }),
            ),
            None => {}
        }
        Ok(())
    }

    /// Returns a deployment's queue, updated from the current state. A removed deployment has no URL.
    fn queue(&mut self, rows: &impl Read, id: u32) -> Result<&mut Queue, Fault> {
        let (deployment, io) = (object::deployment(rows, id)?.unwrap_or_default(), &self.host.server.io);
        let site = |deployment| Arc::new(Site::new(io, deployment));
        if !self.sites.contains_key(&id) {
            let is_gone = |(id, queue): (&u32, &mut Queue)| {
                queue.load == 0 && queue.due.is_empty() && matches!(object::deployment(rows, *id), Ok(None))
            };
            self.sites.retain(|id, queue| !is_gone((id, queue)));
        }
        let queue = self.sites.entry(id).or_insert_with(|| Queue {
            site: site(deployment.clone()),
            load: 0,
            due: BTreeMap::new(),
        });
        if queue.site.deployment != deployment {
            std::mem::replace(&mut queue.site, site(deployment)).set_crowded(true);
        }
        Ok(queue)
    }

    fn start_due(&mut self, rows: &View) -> Result<(), Fault> {
        for (id, queue) in &mut self.sites {
            while queue.load < DEPLOYMENT_ATTEMPTS_MAX as u64
                && let Some((number, name)) = queue.due.pop_first()
            {
                let is_due = |run: &Run| run.number == number && run.version == *id && needs_attempt(run, self.host.id);
                let Some(run) = workflow::find(rows, &name.workflow, &name.id)?.filter(is_due) else { continue };
                let (fence, weight) = (run.fence, 1 + run.bytes.min(RUN_PAGE_BYTES as u64) / WEIGHT_BYTES);
                let (host, site, done, changed) =
                    (self.host.clone(), queue.site.clone(), self.done.clone(), Arc::new(Notify::new()));
                let notified = changed.clone();
                let work = async move {
                    let ended = host.attempt(&site, &run, &notified).await;
                    let _ = done.send(ended.map(|()| (number, fence)));
                };
                let _task = self.host.server.io.spawn.spawn("attempt", Box::pin(work));
                queue.load += weight;
                self.active.insert(number, Active { fence, deployment: *id, weight, changed, _task });
            }
            queue.site.set_crowded(!queue.due.is_empty());
        }
        Ok(())
    }
}
