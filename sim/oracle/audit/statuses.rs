//! Each status is true: of workers, attempts, their health and their addresses, and of volumes (promised in
//! docs/reference/tasks.md, services.md and failover.md).

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::limits::KEPT_LEASE;
use cairn_model::proto::etcdserverpb::RangeRequest;
use cairn_model::proto::v1::{Attempt, Instance, Job, JobSpec, Task, TaskPhase, WorkerStatus};
use cairn_state::kv::Store;
use cairn_state::{task, volume};

use super::{Doubts, Needs, Orders, PROMPT, SOON, Scene, title};
use crate::oracle::outcomes;
use crate::oracle::processes::Process;
use crate::oracle::services::address;

const WORKERS: &str = "a worker's status is true";
const ATTEMPTS: &str = "an attempt's status is true";
const HEALTH: &str = "an instance's health is true";
const PUBLISHED: &str = "exactly the healthy instances are published";
const STORED: &str = "a volume is stored where it is listed";

/// The cluster knows that an attempt on a dead machine has ended: after its lease, or a watchdog's silence.
const LOSS_KNOWN: Duration = Duration::from_secs(20);
/// A key that a client has deleted or overwritten is put back after this.
const KEYS_REPAIRED: Duration = Duration::from_secs(10);
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const PROBES_TO_PASS: u32 = 2;
const PROBES_TO_FAIL: u32 = 3;

pub(super) fn audit(scene: &Scene<'_>, doubts: &mut Doubts) -> Result<(), Fault> {
    workers(scene, doubts);
    for (task, attempt) in scene.assigned() {
        attempt_status(scene, task, attempt, doubts);
    }
    for task in &scene.tasks {
        if let Some(why) = outcomes::wrong_history(task, scene.truth.ledger) {
            let what = format!("task {}: {why}", task.id);
            // The leader's state may be a moment behind.
            doubts.raise(outcomes::HISTORY, Needs::Quorum, PROMPT, what);
        }
    }
    addresses(scene, doubts);
    volumes(scene, doubts)
}

/// A new term has begun.
pub(super) fn check_election(scene: &Scene<'_>) {
    let from = scene.now.saturating_sub(SOON + 4 * scene.truth.plan.election_timeout_max());
    let loses_messages = scene.truth.plan.weather.lose_permille > 0;
    if !loses_messages && scene.could_work(Needs::Quorum, from, false) {
        let what = format!("term {} has begun; {}", scene.head.applied_term, scene.describe_disturbances(from));
        scene.violate("no election without a fault", what);
    }
}

fn workers(scene: &Scene<'_>, doubts: &mut Doubts) {
    for worker in &scene.workers {
        // Other rules excuse a drain.
        if worker.drain_wanted && !scene.truth.oracles.get::<Orders>().drained.contains(&worker.id) {
            scene.violate(WORKERS, format!("worker {} is drained, and nobody has asked for that", worker.id));
        }
        let Some(place) = scene.place(worker.id) else { continue };
        let (id, machine, status) = (worker.id, &scene.truth.machines[place], worker.status());
        if let Some(off_for) = machine.off_for {
            // Only the server that has a worker's stream sees it close.
            let went_off = scene.now - off_for;
            let was_watched = scene.could_work(Needs::Quorum, went_off.saturating_sub(PROMPT), false);
            // The loss of a server allows more time than its worker stays online, but the leader suspects it all the same.
            let is_due = place < scene.truth.plan.nodes || status == WorkerStatus::Online && was_watched;
            if is_due && !worker.is_suspect {
                doubts.raise(WORKERS, Needs::Quorum, PROMPT, format!("worker {id} is off, and is no suspect"));
            }
            if status != WorkerStatus::Offline {
                let patience = LOSS_KNOWN + kept(scene);
                doubts.raise(WORKERS, Needs::Quorum, patience, format!("worker {id} is off, and is not offline"));
            }
            continue;
        }
        let mut raise = |what: String| _ = doubts.raise(WORKERS, Needs::Machine(place), SOON, what);
        if status != if worker.drain_wanted { WorkerStatus::Draining } else { WorkerStatus::Online } {
            raise(format!("worker {id} runs, and is {status:?}"));
        }
        if worker.is_suspect {
            raise(format!("worker {id} runs, and is a suspect"));
        }
        if worker.lease_ms > 0 || worker.away_ms > 0 {
            raise(format!("worker {id} runs, and counts as away"));
        }
        if worker.capacity != Some(machine.resources) {
            raise(format!("worker {id} has other resources than {:?}", worker.capacity));
        }
    }
    for id in &scene.head.suspect_servers {
        let needs = scene.place(*id).map_or(Needs::Quorum, Needs::Machine);
        if scene.place(*id).is_some() || !scene.truth.servers.contains(id) {
            doubts.raise(WORKERS, needs, 2 * SOON, format!("server {id} is a suspect"));
        }
    }
}

/// How long a node that has stopped may keep its lease. The cluster waits a tenth longer, because clocks drift.
fn kept(scene: &Scene<'_>) -> Duration {
    if scene.truth.plan.keeps_tasks { KEPT_LEASE.mul_f64(1.1) } else { Duration::ZERO }
}

fn attempt_status(scene: &Scene<'_>, task: &Task, attempt: &Attempt, doubts: &mut Doubts) {
    let Some(process) = scene.process(attempt.token) else { return };
    let (name, place) = (title(task, attempt), scene.place(attempt.worker));
    if process.ended.is_some() {
        if let Some(place) = place {
            doubts.raise(ATTEMPTS, Needs::Machine(place), PROMPT, format!("{name} has ended unreported"));
        }
        let is_off = place.is_none_or(|place| scene.truth.machines[place].off_for.is_some());
        if is_off && task.instance.as_ref().is_none_or(|it| !it.silent && it.retired_ms == 0 && !task.stop_wanted) {
            let kept = if task.instance.is_none() { kept(scene) } else { Duration::ZERO };
            let patience = LOSS_KNOWN + kept + task::disconnect(task).mul_f64(1.1);
            doubts.raise(ATTEMPTS, Needs::Quorum, patience, format!("{name} has ended with its machine"));
        }
        return;
    }
    let Some(place) = place else { return };
    if task.phase() != TaskPhase::Running {
        doubts.raise(ATTEMPTS, Needs::Machine(place), PROMPT, format!("{name} runs unreported"));
    } else if let Some(instance) = &task.instance {
        // Only an instance that could serve has an address to withhold.
        if instance.silent || cairn_state::publish::is_withheld(task) {
            doubts.raise(ATTEMPTS, Needs::Machine(place), SOON, format!("{name} counts as unreachable"));
        }
        health(scene, (task, instance), &process, &name, Needs::Machine(place), doubts);
    }
}

fn health(
    scene: &Scene<'_>,
    (task, instance): (&Task, &Instance),
    process: &Process,
    name: &str,
    needs: Needs,
    doubts: &mut Doubts,
) {
    let options = task.options.clone().unwrap_or_default();
    let check = options.health.unwrap_or_default();
    let interval = if check.interval_ms == 0 { PROBE_INTERVAL } else { Duration::from_millis(check.interval_ms) };
    let retries = if check.retries == 0 { PROBES_TO_FAIL } else { check.retries };
    // A guest may pause, and a network may fail, while the program would answer.
    let is_plain = options.guest.is_none() && options.network.is_none() && process.stop_ordered.is_none();
    match (instance.healthy, process.answered, process.fell_silent) {
        (true, None, _) => scene.violate(HEALTH, format!("{name} is healthy, and has never answered")),
        (true, Some(_), Some(_)) => {
            doubts.raise(HEALTH, needs, retries * interval + PROMPT, format!("{name} is healthy, and hangs"));
        }
        (false, Some(_), None) if is_plain => {
            let patience = PROBES_TO_PASS * interval + PROMPT;
            doubts.raise(HEALTH, needs, patience, format!("{name} answers, and is not healthy"));
        }
        (false, Some(_), Some(silent)) if is_plain && process.crashed.is_none() && instance.health_since_ms > 0 => {
            // A host's clock may be a fifth fast.
            if scene.now - silent < ((retries - 1) * interval).mul_f64(0.8) {
                scene.violate(HEALTH, format!("{name} is unhealthy before {retries} probes have failed"));
            }
        }
        (true, Some(_), None) | (false, _, _) => {}
    }
}

/// Compares the keys below `/services/` with the instances, whose own status the other rules judge.
fn addresses(scene: &Scene<'_>, doubts: &mut Doubts) {
    let request = RangeRequest { key: "/services/".into(), range_end: "/services0".into(), ..RangeRequest::default() };
    let Ok(found) = Store::of(scene.head, scene.rows).range(&request) else { return };
    let mut offers = BTreeMap::<String, Vec<_>>::new();
    for (task, attempt) in scene.assigned() {
        let Some(instance) = task.instance.as_ref().filter(|it| it.healthy && !it.silent && it.retired_ms == 0) else {
            continue;
        };
        let is_offered =
            !instance.is_withheld && !task.stop_wanted && !instance.restart_wanted && task.preempted_by == 0;
        // A version without a port ends the publishing at once.
        let has_port =
            |(_, spec): &(Job, JobSpec)| spec.steps.iter().flat_map(|it| &it.options).any(|it| !it.ports.is_empty());
        let is_published = scene.jobs.get(&task.job).is_some_and(|job| job.1.service.is_some() && has_port(job));
        if is_offered
            && is_published
            && let Some((process, port)) = scene.process(attempt.token).zip(instance.ports.first())
        {
            let key = format!("/services/{}/{}", task.job, instance.place);
            offers.entry(key).or_default().push((process.host, port.number as u16));
        }
    }
    let orders = scene.truth.oracles.get::<Orders>();
    let patience = if orders.has_written_address { PROMPT + KEYS_REPAIRED } else { PROMPT };
    for row in &found.kvs {
        let key = String::from_utf8_lossy(&row.key);
        let offered = offers.remove(&*key).unwrap_or_default();
        // A client's own key stays unless a service publishes there.
        let is_foreign = offered.is_empty() && address(row).is_none() && orders.has_written_address;
        if !is_foreign && !address(row).is_some_and(|at| offered.contains(&at)) {
            let what = format!("{key} of revision {} is no healthy instance's address", row.mod_revision);
            doubts.raise(PUBLISHED, Needs::Quorum, patience, what);
        }
    }
    for key in offers.keys() {
        doubts.raise(PUBLISHED, Needs::Quorum, patience, format!("{key} is missing"));
    }
}

fn volumes(scene: &Scene<'_>, doubts: &mut Doubts) -> Result<(), Fault> {
    let all = volume::list(scene.rows, &|_| true)?.copies;
    for worker in &scene.workers {
        let Some(place) = scene.place(worker.id) else { continue };
        let Some(mut stored) = scene.truth.machines[place].copies.clone() else { continue };
        let mut listed =
            Vec::from_iter(all.iter().filter(|it| it.worker == worker.id).filter_map(|it| it.copy.clone()));
        for copies in [&mut stored, &mut listed] {
            copies.sort_by(|one, other| (&one.name, one.role).cmp(&(&other.name, other.role)));
        }
        if stored != listed {
            let what = format!("worker {} has {stored:?}, and is listed with {listed:?}", worker.id);
            doubts.raise(STORED, Needs::Machine(place), SOON, what);
        }
        for volume in scene.volumes.iter().filter(|it| it.home == worker.id && it.is_made && !it.is_deleted) {
            if stored.iter().all(|copy| copy.name != volume.name) {
                let what = format!("worker {} is the home of {}, and has no copy", worker.id, volume.name);
                doubts.raise(STORED, Needs::Machine(place), SOON, what).unless_listed = Some(volume.job.clone());
            }
        }
    }
    Ok(())
}
