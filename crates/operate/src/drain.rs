//! Drains a worker. The cluster runs a drain; this starts it, and reports how far it is.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_jobs::progress::Progress;
use cairn_jobs::{note, warning};
use cairn_model::ids::NodeId;
use cairn_model::limits::{KILL_GRACE_MAX, UPDATE_PATIENCE};
use cairn_model::proto::v1::departure::State;
use cairn_model::proto::v1::get_task::By;
use cairn_model::proto::v1::{JobSummary, Task, TaskPhase, Unplaceable, Volume, Worker, WorkerStatus};
use cairn_model::rules::format;
use cairn_model::rules::publish::is_fit;
use cairn_model::rules::service::volume_names;
use cairn_model::rules::task::{self, current};
use cairn_sdk::client::Client;

use crate::worker::{title, titles};
use crate::{Failure, job, volume};

/// Interval between polls of what is left on a worker.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long all that remains must be unable to move before the command gives up.
const STUCK_AFTER: Duration = Duration::from_secs(2);
/// The tasks that a message names.
const NAMED_MAX: usize = 20;

/// How a worker is drained.
#[derive(Clone, Copy, Debug)]
pub struct Drain {
    /// Its member id.
    pub worker: NodeId,
    /// Waits until no service runs on it.
    pub waits: bool,
    /// Also waits until its tasks and the steps of jobs have ended.
    pub waits_for_tasks: bool,
    /// Moves its volumes to other workers, and waits for that.
    pub moves_volumes: bool,
}

impl Drain {
    /// Starts the drain. It fails if something that it waits for cannot leave.
    pub async fn run(&self, client: &Client, progress: &dyn Progress) -> Result<(), Failure> {
        let id = self.worker;
        let client = &client.in_namespace("");
        if !client.list_workers().await?.iter().any(|worker| worker.id == id.0) {
            return Err(Failure::Refused(format!("there is no worker {id}; see: cairn worker list")));
        }
        let moved = if self.moves_volumes && !client.is_before(format::MOVES).await? {
            client.drain_with_volumes(id).await?;
            wait_for_volumes(client, progress, id).await
        } else {
            client.set_worker_status(id, WorkerStatus::Draining).await?;
            if self.moves_volumes { move_volumes(client, progress, id).await } else { Ok(()) }
        };
        if moved.is_err() || !self.waits && !self.waits_for_tasks {
            remaining(client, id).await?.stuck.iter().for_each(|line| warning!(progress, "{line}"));
            return moved;
        }
        // An instance that cannot move is no reason to reboot under running tasks.
        let moved = match wait_moved(client, progress, id).await {
            Err(failure) if !self.waits_for_tasks || !matches!(failure, Failure::Refused(_)) => return Err(failure),
            moved => moved,
        };
        let mut tasks = crate::task::list(client).await?;
        tasks.retain(|task| task.instance.is_none() && is_on(task, id));
        if !tasks.is_empty() && !self.waits_for_tasks {
            warning!(
                progress,
                "worker {} still runs {}; to wait for them: cairn worker drain {id} --wait-tasks",
                title(client, id.0).await,
                named(&tasks)
            );
        }
        if self.waits_for_tasks || tasks.is_empty() {
            wait_for_tasks(client, progress, id, tasks).await?;
            moved?;
            let worker = title(client, id.0).await;
            note!(progress, "nothing runs on worker {worker} any more");
        }
        Ok(())
    }
}

fn is_on(task: &Task, id: NodeId) -> bool {
    current(task).is_some_and(|attempt| attempt.worker == id.0)
}

fn named(tasks: &[Task]) -> String {
    let names: Vec<&str> = tasks.iter().take(NAMED_MAX).map(task::name).collect();
    let more = if tasks.len() > NAMED_MAX { format!(" and {} more", tasks.len() - NAMED_MAX) } else { String::new() };
    format!("the {} {}{more}", if tasks.len() == 1 { "task" } else { "tasks" }, names.join(", "))
}

/// Fails if the worker was resumed, which ends its drain.
async fn check_draining(client: &Client, id: NodeId, keeps: impl FnOnce() -> String) -> Result<(), Failure> {
    let is_draining = |worker: &Worker| worker.id == id.0 && worker.drain_wanted;
    match client.list_workers().await?.iter().any(is_draining) {
        true => Ok(()),
        false => {
            Err(Failure::Refused(format!("worker {} was resumed, and keeps {}", title(client, id.0).await, keeps())))
        }
    }
}

async fn wait_for_tasks(
    client: &Client,
    progress: &dyn Progress,
    id: NodeId,
    mut tasks: Vec<Task>,
) -> Result<(), Failure> {
    let mut told = 0;
    while let Some(first) = tasks.first() {
        if !client.get_task(By::Id(first.id)).await?.found.is_some_and(|task| is_on(&task, id)) {
            tasks.remove(0);
            continue;
        }
        if std::mem::replace(&mut told, tasks.len()) != tasks.len() {
            note!(progress, "worker {} still runs {}", title(client, id.0).await, named(&tasks));
        }
        check_draining(client, id, || named(&tasks)).await?;
        client.pause(POLL_INTERVAL).await;
    }
    Ok(())
}

/// What the drain of a volume's home does with it, unless it is moving.
pub fn departure(volume: &Volume) -> Option<String> {
    let departure = volume.departure.as_ref()?;
    Some(match (departure.state(), &*departure.why) {
        (State::Moving, _) => return None,
        (State::Waiting, "") => "waits for its turn to move".into(),
        (State::Waiting, why) => format!("is not moved yet: {why}"),
        (State::Refused, why) => format!("cannot be moved: {why}"),
        (State::Failed, why) => format!("was not moved: {why}"),
    })
}

/// Waits until the cluster has moved every volume off a worker, or can move no other.
async fn wait_for_volumes(client: &Client, progress: &dyn Progress, id: NodeId) -> Result<(), Failure> {
    // The drain goes on during an election, so the wait does, too.
    let client = &client.with_timeout(client.timeout().max(Duration::from_secs(30)));
    let title = titles(client).await;
    let (mut told, mut unchanged, mut bar) = (BTreeMap::<String, String>::new(), Duration::ZERO, progress.bar());
    loop {
        let all = client.list_volumes().await?.volumes;
        let left: Vec<&Volume> = all.iter().filter(|it| it.home == id.0 && it.departure.is_some()).collect();
        let kept = || {
            let owners: Vec<_> = all.iter().filter(|it| it.home == id.0 && !it.is_deleted).map(Volume::owner).collect();
            format!("the volumes of {}", owners.join(", "))
        };
        unchanged += POLL_INTERVAL;
        for volume in all.iter().filter(|it| it.home != id.0 || it.departure.is_some()) {
            let order = volume.orders.first().cloned().unwrap_or_default();
            let copied = order.progress.unwrap_or_default();
            let text = match departure(volume) {
                _ if volume.home != id.0 && !told.contains_key(&volume.name) => continue,
                _ if volume.home != id.0 => format!("is on worker {}", title(volume.home)),
                Some(text) => text,
                None if copied.trouble.is_empty() => "is being moved".into(),
                None => format!("is being moved; retrying after: {}", copied.trouble),
            };
            if told.insert(volume.name.clone(), text.clone()).as_ref() != Some(&text) {
                bar.clear();
                note!(progress, "the volume of {} {text}", volume.owner());
                unchanged = Duration::ZERO;
            }
            if copied.total_bytes > 0 {
                bar.show(copied.done_bytes, copied.total_bytes);
            }
        }
        if all.iter().any(|volume| volume.home == id.0 && !volume.is_deleted) {
            check_draining(client, id, kept).await?;
        }
        let has = |state| left.iter().flat_map(|it| &it.departure).any(|departure| departure.state() == state);
        let patience = if has(State::Waiting) { UPDATE_PATIENCE } else { STUCK_AFTER };
        if left.is_empty() {
            return Ok(());
        }
        if !has(State::Moving) && unchanged >= patience {
            let owners: Vec<_> = left.iter().map(|volume| volume.owner()).collect();
            return Err(Failure::Refused(format!(
                "worker {} is draining, and keeps the volumes of {}. They are moved when that becomes possible; to try a \
                 failed move again, repeat this command; to end the drain: cairn worker resume {id}",
                title(id.0),
                owners.join(", ")
            )));
        }
        client.pause(POLL_INTERVAL).await;
    }
}

/// Moves the volumes of VMs off a worker of a cluster before format 8, which runs no moves itself. One that cannot be
/// moved does not keep the others there.
async fn move_volumes(client: &Client, progress: &dyn Progress, id: NodeId) -> Result<(), Failure> {
    let mut left = Vec::new();
    for (name, _) in volume::on_worker(client, id).await? {
        check_draining(client, id, || format!("the volume of {name}")).await?;
        match volume::orders::move_volume(client, progress, &name, 0, false).await {
            Ok(home) => note!(progress, "the volume of {name} is on worker {}", title(client, home).await),
            Err(failure) => {
                note!(progress, "{failure}");
                left.push(name);
            }
        }
    }
    match left.is_empty() {
        true => Ok(()),
        false => Err(Failure::Refused(format!(
            "worker {} is draining, and keeps the volumes of {}; its VMs are powered off until they are moved, \
             or until: cairn worker resume {id}",
            title(client, id.0).await,
            left.join(", ")
        ))),
    }
}

/// The instances that are still on a draining worker.
#[derive(Default)]
struct Remaining {
    names: Vec<String>,
    /// The reason for each instance that cannot be moved.
    stuck: Vec<String>,
    /// How many belong to services on all workers, and leave after the others.
    last: usize,
}

async fn remaining(client: &Client, id: NodeId) -> Result<Remaining, Failure> {
    let (mut remaining, workers) = (Remaining::default(), client.list_workers().await?);
    for JobSummary { job, spec, .. } in job::all(client).await? {
        let Some((job, spec)) = job.zip(spec).filter(|(_, spec)| spec.service.is_some()) else { continue };
        let (mut there, others): (Vec<_>, Vec<_>) =
            client.get_job(&job.name).await?.instances.into_iter().partition(|task| is_on(task, id));
        // An instance on a dead worker ends only when that is back. It counts until its place is served without it.
        let count = spec.service.as_ref().filter(|_| !job.stopped).map_or(0, |service| service.count);
        let is_needed = |task: &Task| {
            let is_served = others.iter().any(|other| task::name(other) == task::name(task) && is_fit(other));
            task.instance.as_ref().is_some_and(|it| it.place < count) && !is_served
        };
        let is_offline = workers.iter().any(|it| it.id == id.0 && it.status() == WorkerStatus::Offline);
        there.retain(|task| !is_offline || is_needed(task));
        remaining.names.extend(there.iter().map(|task| task::name(task).to_owned()));
        if spec.service.as_ref().is_some_and(|service| service.on_all_workers) {
            remaining.last += there.len();
            continue;
        }
        // A VM is powered off instead.
        if there.is_empty() || job.stopped || cairn_model::rules::vm::of(&spec).is_some() && !is_offline {
            continue;
        }
        let known = remaining.stuck.len();
        let hint = if volume_names(&spec).is_empty() { "" } else { "; add --move-volumes" };
        let unplaceable = job::check::placement(client, &spec).await?.unwrap_or_default().unplaceable;
        let line = |it: &Unplaceable| {
            format!("{}/{} cannot be moved, and keeps running: {}{hint}", job.name, it.place, it.why)
        };
        remaining.stuck.extend(unplaceable.iter().filter(|it| it.stays_on == id.0).map(line));
        let is_lost = |it: &&Unplaceable| {
            is_offline && there.iter().flat_map(|task| &task.instance).any(|lost| lost.place == it.place)
        };
        let line = |it: &Unplaceable| format!("{}/{} cannot be replaced: {}", job.name, it.place, it.why);
        remaining.stuck.extend(unplaceable.iter().filter(|it| it.stays_on == 0).filter(is_lost).map(line));
        remaining.stuck.extend(stuck_versions(client, &there, &others).await?);
        if let Some(status) = job.status.filter(|it| !it.blocked.is_empty() && remaining.stuck.len() == known) {
            let line =
                |it: &Task| format!("{} is not moved while its job is blocked: {}", task::name(it), status.blocked);
            remaining.stuck.extend(there.iter().filter(|it| !it.stop_wanted && is_fit(it)).map(line));
        }
    }
    Ok(remaining)
}

/// Why instances that are kept for their runs cannot leave. A plan covers only the newest version.
async fn stuck_versions(client: &Client, there: &[Task], others: &[Task]) -> Result<Vec<String>, Failure> {
    let program =
        |task: &Task| task.instance.as_ref().filter(|it| it.retired_ms > 0 && it.program != 0).map(|it| it.program);
    let mut lines = Vec::new();
    for successor in others.iter().filter(|task| task.phase() == TaskPhase::Pending && program(task).is_some()) {
        let why = client.get_task(By::Id(successor.id)).await?.waiting_for;
        let kept = there.iter().filter(|task| program(task) == program(successor) && !task.stop_wanted);
        lines.extend(
            kept.map(|it| format!("{} of an old version has runs, and cannot be moved: {why}", task::name(it))),
        );
    }
    Ok(lines)
}

/// Waits until no service has an instance on a worker, and reports those that remain.
async fn wait_moved(client: &Client, progress: &dyn Progress, id: NodeId) -> Result<(), Failure> {
    let (mut told, mut unchanged) = (Vec::new(), Duration::ZERO);
    // Other instances may be about to free the room that seems to be missing.
    let mut stuck_for = Duration::ZERO;
    let worker = title(client, id.0).await;
    loop {
        let Remaining { names, stuck, last } = remaining(client, id).await?;
        if names.is_empty() {
            return Ok(());
        }
        check_draining(client, id, || names.join(", ")).await?;
        let is_stuck = !stuck.is_empty() && stuck.len() + last >= names.len();
        stuck_for = if is_stuck { stuck_for + POLL_INTERVAL } else { Duration::ZERO };
        unchanged = if names == told { unchanged + POLL_INTERVAL } else { Duration::ZERO };
        if stuck_for >= STUCK_AFTER || unchanged >= UPDATE_PATIENCE + KILL_GRACE_MAX {
            stuck.iter().for_each(|line| note!(progress, "{line}"));
            let text =
                format!("worker {worker} is draining, and still runs {}; see: cairn job status", names.join(", "));
            return Err(Failure::Refused(text));
        }
        if names != told {
            // An instance and its retired predecessor have the same name.
            let distinct = Vec::from_iter(BTreeSet::from_iter(names.iter().map(String::as_str)));
            note!(progress, "still on worker {worker}: {}", distinct.join(", "));
            told = names;
        }
        client.pause(POLL_INTERVAL).await;
    }
}
