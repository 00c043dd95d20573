//! Each stop has a cause and reaches its program, and a fault of one machine or one link costs no work elsewhere
//! (promised in docs/reference/tasks.md, services.md and failover.md). `oracle/processes` judges the shim's part.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{Attempt, Instance, Task};
use cairn_state::{job, task};

use super::{Doubts, Needs, Orders, PROMPT, SOON, Scene, has_volume, title};
use crate::cluster::disturbances::Scope;
use crate::oracle::processes::{KILL_GRACE, Process};

const CAUSE: &str = "each stop has a cause";
const ARRIVES: &str = "a stop reaches its program";
const ELSEWHERE: &str = "a fault costs no work elsewhere";

/// A disturbance or an order may take effect this much later.
const AFTERMATH: Duration = Duration::from_secs(30);
const RESTART_AFTER: Duration = Duration::from_secs(20);
/// The pause between the withdrawal of an address and the stop.
const RETIRE_PAUSE: Duration = Duration::from_secs(10);

/// What the earlier audits have seen.
#[derive(Default)]
pub(super) struct Seen {
    /// The tasks and attempts whose stops have been judged.
    judged: BTreeSet<(u64, u64)>,
    /// When each id was last the highest of a task.
    highest: BTreeMap<u64, Duration>,
}

pub(super) fn audit(scene: &Scene<'_>, doubts: &mut Doubts, Seen { judged, highest }: &mut Seen) -> Result<(), Fault> {
    highest.insert(scene.head.tasks_submitted, scene.now);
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
        let born = highest.range(..task.id).next_back().map_or(Duration::ZERO, |(_, at)| *at);
        if is_stopped && judged.insert((task.id, 0)) && !has_cause(scene, (task, instance), &process, born)? {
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
            let disturbed = scene.describe_disturbances(from);
            let role = scene.truth.plan.role(place);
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

/// Whether an instance that is being stopped is out of date, or anything has happened to it or around it. Its task did
/// not exist before `born`.
fn has_cause(
    scene: &Scene<'_>,
    (task, instance): (&Task, &Instance),
    process: &Process,
    born: Duration,
) -> Result<bool, Fault> {
    let Some((job, spec)) = scene.jobs.get(&task.job) else { return Ok(true) };
    let is_current = job::version(scene.rows, &job.name, instance.version)?.is_some_and(|own| own.steps == spec.steps);
    let is_rolling = job.good_version != job.version;
    let options = task.options.clone().unwrap_or_default();
    // A fixed port returns to the worker at which clients expect it.
    let has_fixed_port = options.ports.iter().any(|port| port.number > 0);
    let depends_on_others =
        !options.templates.is_empty() || !options.volumes_of.is_empty() || task.preempted_by > 0 || has_fixed_port;
    // An instance may wait for its turn in a restart, a rebalance, a drain or a move. Every other cause must be recent.
    let worker = task::current(task).and_then(|attempt| scene.workers.iter().find(|it| it.id == attempt.worker));
    let orders = scene.truth.oracles.get::<Orders>();
    let has_had_turn = orders.has_restarted_since(&job.name, born)
        || worker.is_some_and(|worker| worker.drain_wanted)
        || has_volume(task) && orders.has_ordered_volume_since(born.saturating_sub(AFTERMATH));
    let from = process.stop_ordered.unwrap_or(scene.now).saturating_sub(AFTERMATH);
    let was_ordered = has_had_turn
        || orders.stopped.contains(&task.id)
        || orders.other >= from
        || orders.count_since(&job.name, from) > 0;
    let was_disturbed = !scene.truth.disturbances.since(from).is_empty();
    // Broken connections can keep a worker silent until a stand-in starts. That gives way when the worker is heard again.
    let is_original = |other: &Task| {
        let stays = other.instance.as_ref().is_some_and(|it| it.place == instance.place && it.retired_ms == 0);
        other.job == task.job && other.id < task.id && stays && !other.stop_wanted
    };
    if scene.truth.may_have_flickered(from) && scene.assigned().any(|(other, _)| is_original(other)) {
        return Ok(true);
    }
    let was_silent = process.crashed.or(process.fell_silent).is_some();
    Ok(!is_current || is_rolling || depends_on_others || was_ordered || was_disturbed || was_silent)
}

/// An attempt was restarted because it was unhealthy.
fn check_restart(scene: &Scene<'_>, task: &Task, attempt: &Attempt) {
    let options = task.options.clone().unwrap_or_default();
    let Some(process) = scene.process(attempt.token).filter(|_| options.guest.is_none() && options.network.is_none())
    else {
        return;
    };
    let after = options.health.unwrap_or_default().restart_after_ms.map_or(RESTART_AFTER, Duration::from_millis);
    let silent = process.crashed.or(process.fell_silent);
    let hung = process.stop_ordered.or(process.ended).zip(silent).map(|(end, at)| end.saturating_sub(at));
    // The leader's clock may be a fifth fast.
    if after.is_zero() || hung.is_none_or(|hung| hung < after.mul_f64(0.8)) {
        let what = format!("{} was restarted after hanging for {hung:?}, not {after:?}", title(task, attempt));
        scene.violate(CAUSE, what);
    }
}
