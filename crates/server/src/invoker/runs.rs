//! The runs that are assigned to an invoker. A due run gets an attempt at once, or goes back to the cluster's queue.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::ids::Index;
use cairn_model::io::TaskHandle;
use cairn_model::limits::{
    DEPLOYMENT_ATTEMPTS_MAX, HOST_LEASE, HOST_SERVES_MAX, RUN_NEWS_MAX, RUN_PAGE_BYTES, RUN_RECORDS_MAX,
    SCHEDULE_PAUSE, TICK,
};
use cairn_model::proto::v1::attempt_progress::{End, Failure};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{
    AttemptProgress, HostRoom, RecordRuns, Release, Run, RunRecord, RunState, reply, run_record,
};
use cairn_model::table::Read;
use cairn_state::table::View;
use cairn_state::workflow::{dispatch, object};
use cairn_state::{format, workflow};
use futures_util::future::{BoxFuture, OptionFuture};
use tokio::sync::{Notify, mpsc};

use super::site::Site;
use super::{Host, record_of};

/// Each this many bytes of journal count as one more attempt, because the frames stay in memory if a deployment hangs.
const WEIGHT_BYTES: u64 = 64 * 1024;
/// A service gets an attempt while it has less than this many times the deployment's free room. So a lone service leaves
/// a quarter of the room free, and any number of them leave some.
const SHARE_FACTOR: u64 = 3;
/// How long a run waits for room while the cluster's format has no queues.
const FULL_PAUSE_MS: u64 = 2_000;

/// The attempts under way at one deployment, by their weight.
struct Load {
    site: Arc<Site>,
    total: u64,
    by_service: BTreeMap<String, u64>,
}

impl Load {
    /// How many more attempts a service may start.
    fn room(&self, service: &str) -> u64 {
        let free = (limit!(DEPLOYMENT_ATTEMPTS_MAX) as u64).saturating_sub(self.total);
        if self.site.deployment.services.len() <= 1 {
            return free;
        }
        let own = self.by_service.get(service).copied().unwrap_or(0);
        (SHARE_FACTOR * free).saturating_sub(own).div_ceil(SHARE_FACTOR + 1)
    }
}

struct Active {
    fence: u64,
    deployment: u32,
    service: String,
    weight: u64,
    changed: Arc<Notify>,
    _task: TaskHandle,
}

pub(super) struct Runs {
    host: Arc<Host>,
    /// The last change that was processed.
    after: u64,
    loads: BTreeMap<u32, Load>,
    active: BTreeMap<u64, Active>,
    /// The number and the fencing token of each attempt that has ended, or its fault. `active` bounds them.
    done: mpsc::UnboundedSender<Result<(u64, u64), Fault>>,
    finished: mpsc::UnboundedReceiver<Result<(u64, u64), Fault>>,
    /// The records that give runs back, by the number of each run, until the state shows them.
    returns: BTreeMap<u64, RunRecord>,
    /// The command that is under way with some of them. It gives the numbers of their runs.
    sending: Option<BoxFuture<'static, Vec<(u64, u64)>>>,
    /// The cluster may limit the runs that it gives this invoker.
    is_limited: bool,
}

pub(super) fn needs_attempt(run: &Run, host: u64) -> bool {
    run.host == host && run.state() == RunState::Running && !run.idle
}

impl Runs {
    pub(super) fn new(host: Arc<Host>) -> Self {
        let (done, finished) = mpsc::unbounded_channel();
        let (loads, active, returns) = Default::default();
        Self { host, after: 0, loads, active, done, finished, returns, sending: None, is_limited: false }
    }

    /// The attempts under way.
    pub(super) fn count(&self) -> usize {
        self.active.len()
    }

    pub(super) fn notify_all(&self) {
        self.active.values().for_each(|active| active.changed.notify_one());
    }

    /// Follows the state. A stopping host passes due runs to other members, and returns when no attempt is left.
    pub(super) async fn follow(&mut self) -> Result<(), Fault> {
        let is_stopping = self.host.is_stopping();
        let server = self.host.server.clone();
        loop {
            let view = server.reader.shared_view()?;
            let seen = Index(view.0.applied_index);
            let mut has_more = false;
            // A restored run may repeat its steps, so the operator must be able to cancel it first.
            if !cairn_state::restore::is_held(&view.0) && self.returns.len() < 2 * RUN_RECORDS_MAX {
                let (runs, after) = workflow::changed(&view.1, self.host.id, self.after, limit!(RUN_NEWS_MAX))?;
                has_more = runs.len() >= limit!(RUN_NEWS_MAX);
                self.after = after;
                runs.into_iter().try_for_each(|run| self.on_changed(view.0.format, &view.1, run))?;
            }
            if is_stopping && self.active.is_empty() {
                return Ok(());
            }
            if self.is_limited && self.sending.is_none() && !is_stopping {
                self.report_room(&view.1, has_more)?;
            }
            let is_unused = view.0.objects.is_none();
            drop(view);
            if is_unused {
                // Without a deployment, a view for each entry would only add to the cost of every write.
                server.io.clock.sleep(SCHEDULE_PAUSE).await;
            }
            tokio::select! {
                biased;
                Some(returned) = OptionFuture::from(self.sending.as_mut()) => {
                    self.sending = None;
                    for (number, fence) in returned {
                        self.returns.extract_if(number..=number, |_, record| record.fence == fence).for_each(drop);
                    }
                }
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
        let Some((_, active)) = self.active.extract_if(number..=number, |_, it| is_meant(it)).next() else { return };
        let Some(load) = self.loads.get_mut(&active.deployment) else { return };
        load.total -= active.weight;
        load.by_service.entry(active.service).and_modify(|own| *own -= active.weight);
        if load.total == 0 && !load.site.deployment.job.is_empty() {
            self.host.called().insert(active.deployment, Some(self.host.server.io.clock.now()));
        }
    }

    fn on_changed(&mut self, format: u32, rows: &View, run: Run) -> Result<(), Fault> {
        let is_due = needs_attempt(&run, self.host.id);
        self.remove(run.number, |active| active.fence != run.fence || !is_due);
        if let Some(active) = self.active.get(&run.number) {
            active.changed.notify_one();
            return Ok(());
        }
        let is_returned = self.returns.get(&run.number).is_some_and(|record| record.fence == run.fence);
        // Earlier formats take the runs of a stopping invoker only when it leaves.
        if !is_due || is_returned || self.host.is_stopping() && format < format::LARGE_RUNS {
            return Ok(());
        }
        let load = self.load(rows, run.version)?;
        if load.room(&run.workflow) > 0 {
            self.start(run);
            return Ok(());
        }
        load.site.set_crowded(true);
        if self.host.is_stopping() {
            return Ok(());
        }
        let said = if format >= format::RUN_QUEUES {
            run_record::Kind::Release(Release { lacks_room: true })
        } else {
            let why = format!("deployment {} has no room for more calls", run.version);
            let end =
                Some(End::Failed(Failure { why, pause_ms: FULL_PAUSE_MS, is_unsent: true, ..Failure::default() }));
            run_record::Kind::Progress(AttemptProgress { end, ..AttemptProgress::default() })
        };
        self.returns.insert(run.number, record_of(&run, (1, 0), said));
        self.is_limited = true;
        Ok(())
    }

    /// Returns a deployment's load, updated from the current state. A removed deployment has no URL.
    fn load(&mut self, rows: &impl Read, id: u32) -> Result<&mut Load, Fault> {
        let (deployment, io) = (object::deployment(rows, id)?.unwrap_or_default(), &self.host.server.io);
        let site = |deployment| Arc::new(Site::new(io, deployment));
        if !self.loads.contains_key(&id) {
            self.loads.retain(|id, load| load.total > 0 || !matches!(object::deployment(rows, *id), Ok(None)));
        }
        let new = || Load { site: site(deployment.clone()), total: 0, by_service: BTreeMap::new() };
        let load = self.loads.entry(id).or_insert_with(new);
        if load.site.deployment != deployment {
            std::mem::replace(&mut load.site, site(deployment)).set_crowded(true);
        }
        Ok(load)
    }

    fn start(&mut self, run: Run) {
        let load = self.loads.get_mut(&run.version).expect("its room was just checked");
        let (number, fence, deployment, service) = (run.number, run.fence, run.version, run.workflow.clone());
        let weight = 1 + run.bytes.min(RUN_PAGE_BYTES as u64) / WEIGHT_BYTES;
        if load.total == 0 && !load.site.deployment.job.is_empty() {
            self.host.called().insert(deployment, None);
        }
        load.total += weight;
        *load.by_service.entry(service.clone()).or_default() += weight;
        let (host, site, done) = (self.host.clone(), load.site.clone(), self.done.clone());
        let changed = Arc::new(Notify::new());
        let notified = changed.clone();
        let work = async move {
            let ended = host.attempt(&site, &run, &notified).await;
            let _ = done.send(ended.map(|()| (number, fence)));
        };
        let _task = self.host.server.io.spawn.spawn("attempt", Box::pin(work));
        self.active.insert(number, Active { fence, deployment, service, weight, changed, _task });
    }

    /// Gives runs back, and asks for as many as there is room for. With `has_more`, some that it has got are still unread.
    fn report_room(&mut self, rows: &View, has_more: bool) -> Result<(), Fault> {
        let limited = dispatch::rooms(rows, self.host.id)?;
        if self.returns.is_empty() {
            self.is_limited = !limited.is_empty();
            for (id, load) in &self.loads {
                load.site.set_crowded(limited.iter().any(|it| it.deployment == *id && it.runs == Some(0)));
            }
        }
        let mut rooms = Vec::new();
        for asked in limited.into_iter().filter(|_| !has_more) {
            let most = limit!(DEPLOYMENT_ATTEMPTS_MAX) as u64;
            let room = self.loads.get(&asked.deployment).map_or(most, |load| load.room(&asked.workflow));
            if asked.runs == Some(0) && room > 0 {
                rooms.push(HostRoom { runs: Some(room as u32), ..asked });
            } else if room > most / 2 {
                // The queue is empty, or it would have used up what the invoker has asked for.
                rooms.push(HostRoom { runs: None, ..asked });
            }
        }
        rooms.truncate(HOST_SERVES_MAX);
        let returns = self.returns.iter().take(limit!(RUN_RECORDS_MAX));
        let (runs, records): (Vec<_>, Vec<_>) = returns.map(|(number, it)| ((*number, it.fence), it.clone())).unzip();
        if !records.is_empty() || !rooms.is_empty() {
            let request = RecordRuns { host: self.host.id, records, rooms };
            self.sending = Some(Box::pin(send(self.host.clone(), request, runs)));
        }
        Ok(())
    }
}

/// Commits a request, and waits until this member's state shows it. Returns those of `runs` whose records were taken.
async fn send(host: Arc<Host>, request: RecordRuns, mut runs: Vec<(u64, u64)>) -> Vec<(u64, u64)> {
    let clock = &host.server.io.clock;
    let Some(reply::Kind::RecordRuns(reply)) = host.execute(Kind::RecordRuns(request)).await else {
        clock.sleep(TICK).await;
        return Vec::new();
    };
    runs.truncate(reply.taken as usize);
    while host.server.read_barrier(clock.now() + HOST_LEASE).await.is_err() {
        clock.sleep(TICK).await;
    }
    runs
}
