//! Each stop has a cause and reaches its program, and a fault of one machine or one link costs no work elsewhere
//! (promised in docs/reference/tasks.md, services.md and failover.md). `oracle/processes` judges the shim's part.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_model::entry::Body;
use cairn_model::error::Fault;
use cairn_model::ids::Index;
use cairn_model::proto::etcdserverpb::request_op::Request;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{Attempt, Command, Instance, Task, run_record};
use cairn_state::{job, task};
use prost::Message as _;

use super::{Doubts, Needs, PROMPT, SOON, Scene, title};
use crate::cluster::disturbances::Scope;
use crate::oracle::processes::{KILL_GRACE, Process};
use crate::oracle::{Applied, Disks, Oracle, Violations};

const CAUSE: &str = "each stop has a cause";
const ARRIVES: &str = "a stop reaches its program";
const ELSEWHERE: &str = "a fault costs no work elsewhere";

/// A disturbance or an order may take effect this much later.
const AFTERMATH: Duration = Duration::from_secs(30);
const RESTART_AFTER: Duration = Duration::from_secs(20);
/// The pause between the withdrawal of an address and the stop.
const RETIRE_PAUSE: Duration = Duration::from_secs(10);

/// When users gave orders that may stop an instance.
#[derive(Default)]
pub(crate) struct Orders {
    last: Index,
    by_job: BTreeMap<String, Vec<Duration>>,
    /// The last of those that name a worker, a volume or a network.
    other: Duration,
    /// A client has changed a key in which an address is published.
    pub(super) has_written_address: bool,
    /// The tasks that users have stopped.
    pub(super) stopped: BTreeSet<u64>,
}

impl Orders {
    fn note_keys(&mut self, request: &Request) {
        const PREFIX: &[u8] = b"/services/";
        match request {
            Request::RequestPut(put) => self.has_written_address |= put.key.starts_with(PREFIX),
            Request::RequestDeleteRange(delete) => {
                let is_before = &*delete.key < PREFIX && !delete.range_end.is_empty();
                self.has_written_address |= delete.key.starts_with(PREFIX) || is_before;
            }
            Request::RequestTxn(txn) => {
                let operations = txn.success.iter().chain(&txn.failure);
                operations.flat_map(|operation| &operation.request).for_each(|request| self.note_keys(request));
            }
            Request::RequestRange(_) => {}
        }
    }

    /// How many orders have named a job, from `from` on.
    pub(super) fn count_since(&self, job: &str, from: Duration) -> usize {
        self.by_job.get(job).map_or(0, |times| times.iter().rev().take_while(|at| **at >= from).count())
    }

    /// How many orders have named a job, and when the last one came that named none.
    pub(super) fn epoch(&self, job: &str) -> (usize, Duration) {
        (self.count_since(job, Duration::ZERO), self.other)
    }
}

impl Oracle for Orders {
    fn on_applied(&mut self, applied: &Applied<'_>, _: &mut dyn Disks, _: &Violations) {
        let Body::Commands { commands, .. } = &applied.entry.body else { return };
        if applied.entry.index <= self.last {
            return;
        }
        self.last = applied.entry.index;
        let mut kinds = Vec::from_iter(commands.iter().filter_map(|command| Command::decode(&**command).ok()?.kind));
        while let Some(kind) = kinds.pop() {
            let job = match kind {
                Kind::Batch(batch) => {
                    kinds.extend(batch.commands.into_iter().filter_map(|command| command.kind));
                    continue;
                }
                Kind::RecordRuns(request) => {
                    for record in request.records {
                        if let Some(run_record::Kind::Change(command)) = record.kind {
                            kinds.extend(Command::decode(command).ok().and_then(|command| command.kind));
                        }
                    }
                    continue;
                }
                Kind::PutJob(put) => put.spec.unwrap_or_default().name,
                Kind::StopJob(stop) => stop.name,
                Kind::ControlJob(control) => control.name,
                Kind::RevertJob(revert) => revert.name,
                Kind::SetWorkerStatus(_)
                | Kind::OrderVolume(_)
                | Kind::DeleteVolume(_)
                | Kind::DecideCopy(_)
                | Kind::RunBackup(_)
                | Kind::AllowPath(_)
                | Kind::ChangeSecret(_) => {
                    self.other = applied.at;
                    continue;
                }
                Kind::StopTask(stop) => {
                    self.stopped.insert(stop.id);
                    continue;
                }
                Kind::Put(put) => {
                    self.note_keys(&Request::RequestPut(put));
                    continue;
                }
                Kind::DeleteRange(delete) => {
                    self.note_keys(&Request::RequestDeleteRange(delete));
                    continue;
                }
                Kind::Txn(txn) => {
                    self.note_keys(&Request::RequestTxn(txn));
                    continue;
                }
                _ => continue,
            };
            self.by_job.entry(job).or_default().push(applied.at);
        }
    }
}

/// `judged` has the tasks and attempts whose stops have been judged.
pub(super) fn audit(scene: &Scene<'_>, doubts: &mut Doubts, judged: &mut BTreeSet<(u64, u64)>) -> Result<(), Fault> {
    losses(scene);
    for (task, attempt) in scene.assigned() {
        let Some(process) = scene.process(attempt.token).filter(|it| it.ended.is_none()) else { continue };
        check_settings(scene, task, attempt, &process);
        if task.stop_wanted
            && process.stop_ordered.is_none()
            && let Some(place) = scene.place(attempt.worker)
        {
            let what = format!("{} is not told to stop", title(task, attempt));
            doubts.raise(ARRIVES, Needs::Machine(place), PROMPT, what);
        }
        let Some(instance) = &task.instance else { continue };
        // An instance of a deployment stays for the calls that it has.
        if instance.retired_ms > 0 && instance.program == 0 && !task.stop_wanted {
            let what = format!("{} is retired, and is not stopped", title(task, attempt));
            doubts.raise(ARRIVES, Needs::AllMachines, RETIRE_PAUSE + PROMPT, what);
        }
        let is_stopped = instance.retired_ms > 0 || task.stop_wanted;
        if is_stopped && judged.insert((task.id, 0)) && !has_cause(scene, task, instance, &process)? {
            scene.violate(CAUSE, format!("nobody wanted {} stopped: {instance:?}", title(task, attempt)));
        }
    }
    for task in &scene.tasks {
        let is_restarted = |it: &&Attempt| it.exit.as_ref().is_some_and(|exit| exit.reason() == Reason::Unhealthy);
        for attempt in task.attempts.iter().filter(is_restarted).filter(|it| judged.insert((task.id, it.token))) {
            check_restart(scene, task, attempt);
        }
    }
    for (task, token, host) in scene.truth.ledger.live() {
        let is_known = scene.assigned().any(|(_, attempt)| attempt.token == token.0);
        let place = scene.truth.machines.iter().position(|it| it.host == host && !it.is_removed);
        let is_stopping = scene.process(token.0).is_some_and(|process| process.stop_ordered.is_some());
        if let Some(place) = place.filter(|_| !is_known && !is_stopping) {
            let what = format!("attempt {token} of task {task} is not assigned, and runs on host {host}");
            doubts.raise(ARRIVES, Needs::Machine(place), SOON, what);
        }
    }
    Ok(())
}

/// Judges the attempts that have ended for the sake of their worker.
fn losses(scene: &Scene<'_>) {
    let losses = std::mem::take(&mut scene.truth.ledger.processes().losses);
    for (token, reason) in losses {
        let Some(Process { host, task, stop_ordered, ended: Some(ended), .. }) = scene.process(token.0) else {
            continue;
        };
        let Some(place) = scene.truth.machines.iter().position(|it| it.host == host && !it.is_removed) else {
            continue;
        };
        let from = stop_ordered.unwrap_or(ended).saturating_sub(SOON);
        let scopes = scene.truth.disturbances.since(from);
        // A machine has other links than the one that is broken.
        let is_own = scopes.contains(&Scope::Machine(place));
        if !is_own && scene.could_work(Needs::Quorum, from, true) {
            let plan = scene.truth.plan;
            let disturbed = match Vec::from_iter(
                scopes.into_iter().filter(|it| (0..plan.nodes).any(|server| it.touches(server))),
            )[..]
            {
                [link @ Scope::Link(_, other)] if link.touches(place) && other < plan.nodes => {
                    "its link to another server was broken".into()
                }
                _ => scene.describe_disturbances(from),
            };
            let role = plan.role(place);
            let what = format!("attempt {token} of task {task} at place {place} ({role:?}) ended as {reason:?}");
            scene.violate(ELSEWHERE, format!("{what}; {disturbed}"));
        }
    }
}

fn check_settings(scene: &Scene<'_>, task: &Task, attempt: &Attempt, process: &Process) {
    let Some(spec) = &task.spec else { return };
    let given = |millis: u64| (millis > 0).then(|| Duration::from_millis(millis));
    if (process.task.0, process.timeout, process.kill_grace)
        != (task.id, given(spec.timeout_ms), given(spec.kill_grace_ms).unwrap_or(KILL_GRACE))
    {
        scene.violate(CAUSE, format!("{} runs with other settings: {process:?}", title(task, attempt)));
    }
}

/// Whether an instance that is being stopped is out of date, or anything has happened to it or around it.
fn has_cause(scene: &Scene<'_>, task: &Task, instance: &Instance, process: &Process) -> Result<bool, Fault> {
    let Some((job, spec)) = scene.jobs.get(&task.job) else { return Ok(true) };
    let is_current = job::version(scene.rows, &job.name, instance.version)?.is_some_and(|own| own.steps == spec.steps);
    let is_rolling = job.good_version != job.version;
    let options = task.options.clone().unwrap_or_default();
    // A fixed port returns to the worker at which clients expect it.
    let has_fixed_port = options.ports.iter().any(|port| port.number > 0);
    let depends_on_others =
        !options.templates.is_empty() || !options.volumes_of.is_empty() || task.preempted_by > 0 || has_fixed_port;
    // An instance may wait for its turn in a restart, a drain or a move. Every other cause must be recent.
    let worker = task::current(task).and_then(|attempt| scene.workers.iter().find(|it| it.id == attempt.worker));
    let may_have_waited = instance.restart_wanted
        || task.id <= job.restart_up_to
        || worker.is_some_and(|worker| worker.drain_wanted)
        || scene.volumes.iter().any(|volume| !volume.orders.is_empty());
    let since = if may_have_waited { process.launched } else { process.stop_ordered.unwrap_or(scene.now) };
    let from = since.saturating_sub(AFTERMATH);
    let orders = scene.truth.oracles.get::<Orders>();
    let was_ordered =
        orders.stopped.contains(&task.id) || orders.other >= from || orders.count_since(&job.name, from) > 0;
    let was_disturbed = !scene.truth.disturbances.since(from).is_empty();
    // Broken connections can keep a worker silent until a stand-in starts. That gives way when the worker is heard again.
    let is_original = |other: &Task| {
        let stays = other.instance.as_ref().is_some_and(|it| it.place == instance.place && it.retired_ms == 0);
        other.job == task.job && other.id < task.id && stays && !other.stop_wanted
    };
    if scene.truth.may_have_flickered(from) && scene.assigned().any(|(other, _)| is_original(other)) {
        return Ok(true);
    }
    Ok(!is_current || is_rolling || depends_on_others || was_ordered || was_disturbed || process.fell_silent.is_some())
}

/// An attempt was restarted because it was unhealthy.
fn check_restart(scene: &Scene<'_>, task: &Task, attempt: &Attempt) {
    let options = task.options.clone().unwrap_or_default();
    let Some(process) = scene.process(attempt.token).filter(|_| options.guest.is_none() && options.network.is_none())
    else {
        return;
    };
    let after = options.health.unwrap_or_default().restart_after_ms.map_or(RESTART_AFTER, Duration::from_millis);
    let hung = process.stop_ordered.or(process.ended).zip(process.fell_silent).map(|(end, at)| end.saturating_sub(at));
    // The leader's clock may be a fifth fast.
    if after.is_zero() || hung.is_none_or(|hung| hung < after.mul_f64(0.8)) {
        let what = format!("{} was restarted after hanging for {hung:?}, not {after:?}", title(task, attempt));
        scene.violate(CAUSE, what);
    }
}
