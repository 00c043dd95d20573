//! Applies the leader's decisions about a service, if its instances are still as the leader saw them.

use cairn_model::error::Fault;
use cairn_model::ids::{NodeId, TaskId};
use cairn_model::limits::EXIT_MESSAGE_BYTES_MAX;
use cairn_model::proto::v1::{self, Instance, Job, ServiceStatus, Task, TaskPhase};
use cairn_model::rules::service::owns_volume;
use cairn_model::rules::service::rollout::is_open;
use cairn_model::rules::task::name;

use super::{on_put, preparation, reserve, rollout, write};
use crate::apply::workflow::object::jobs;
use crate::apply::{Apply, event, room, save, task, volume, worker, workflow};
use crate::error::ignore_refusal;
use crate::rows::service::in_place;
use crate::rows::service::prototype::prototype;
use crate::rows::{self, job};
use crate::wording::{EventDetail, frozen};

/// A new instance of the newest or the last good version; `None` if there can be none.
fn successor(apply: &mut Apply<'_>, job: &Job, is_good: bool, place: u32) -> Result<Option<Task>, Fault> {
    instance_of(apply, job, if is_good { job.good_version } else { job.version }, place)
}

fn instance_of(apply: &mut Apply<'_>, job: &Job, version: u64, place: u32) -> Result<Option<Task>, Fault> {
    if job.stopped || !rows::task::may_create(&apply.head) {
        return Ok(None);
    }
    let Some(spec) = job::version(&apply.rows, &job.name, version)?.filter(|spec| spec.service.is_some()) else {
        return Ok(None);
    };
    let is_on_all_workers = spec.service.as_ref().is_some_and(|service| service.on_all_workers);
    if owns_volume(&spec, place) && !volume::ensure(apply, &job.name, place, is_on_all_workers)? {
        return Ok(None);
    }
    let mut task = prototype(&apply.head, &apply.rows, job, version, &spec, place)?;
    if apply.has(cairn_model::rules::format::HELD_RESTORES)
        && let Some(instance) = &mut task.instance
    {
        instance.release = cairn_model::rules::restore::release_of(&spec);
    }
    Ok(Some(task))
}

/// Applies a decision, and returns whether it was still valid.
pub(crate) fn change(apply: &mut Apply<'_>, change: &v1::ChangeInstances) -> Result<bool, Fault> {
    let found = job::find(&apply.rows, &change.job)?.filter(|job| job.changes == change.seen);
    let Some(job) = found else {
        sometimes!("the instances of a job had changed before the leader's decision was applied");
        return Ok(false);
    };
    for id in &change.silence {
        silence(apply, TaskId(*id))?;
    }
    for (ids, is_withheld) in [(&change.withhold, true), (&change.offer, false)] {
        for id in ids {
            set_withheld(apply, TaskId(*id), is_withheld)?;
        }
    }
    for id in &change.lose {
        task::lose(apply, TaskId(*id), frozen::task::lost_with_worker(apply.head.format))?;
    }
    for id in &change.retire {
        retire(apply, TaskId(*id))?;
    }
    for id in &change.stop {
        ignore_refusal(task::stop(apply, TaskId(*id)))?;
    }
    for id in &change.restart {
        restart(apply, TaskId(*id))?;
    }
    for id in &change.misplaced {
        mark_misplaced(apply, TaskId(*id))?;
    }
    for replacement in &change.replace {
        replace(apply, &job, replacement)?;
    }
    for (places, is_good) in [(&change.begin, false), (&change.begin_good, true)] {
        for place in places {
            if let Some(mut task) = successor(apply, &job, is_good, *place)? {
                inherit_room(apply, &mut task, *place)?;
                task::create(apply, task)?;
            }
        }
    }
    for kept in job.deployments.iter().filter(|it| change.begin_kept.contains(&it.id)) {
        if let Some(mut task) = instance_of(apply, &job, kept.version, 0)? {
            sometimes!("an instance of an old version began for its runs");
            if let Some(instance) = &mut task.instance {
                instance.retired_ms = apply.head.cluster_time_ms.max(1);
            }
            task::create(apply, task)?;
        }
    }
    for id in &change.undeploy {
        jobs::undeploy(apply, *id)?;
    }
    for id in &change.unprepare {
        preparation::discard(apply, &change.job, TaskId(*id))?;
    }
    // Reload the job, because the steps above have changed its row.
    let Some(mut job) = job::find(&apply.rows, &change.job)? else { return Ok(true) };
    for wanted in &change.prepare {
        preparation::begin(apply, &mut job, wanted)?;
        save::job(apply, &job)?;
    }
    if let Some(status) = &change.status {
        set_status(apply, &mut job, status)?;
    }
    if change.is_balanced {
        job.rebalance_up_to = 0;
        save::job(apply, &job)?;
        event::note_job(apply, &job.name, EventDetail::RebalanceFinished {})?;
    }
    if change.republish {
        sometimes!("the deleted key of an instance was published again");
        let spec = job::spec(&apply.rows, &job)?;
        on_put(apply, &mut job, &spec, &spec)?;
        save::job(apply, &job)?;
    }
    if change.begin_hook {
        rollout::begin_hook(apply, &mut job)?;
    }
    if change.is_good && job.good_version != job.version {
        rollout::mark_good(apply, &mut job)?;
        workflow::review_standbys(apply, &job.name)?;
        job = job::find(&apply.rows, &change.job)?.unwrap_or(job);
    }
    if change.is_fulfilled {
        job.asked_ms = 0;
        save::job(apply, &job)?;
    }
    if !change.go_back.is_empty() {
        rollout::roll_back(apply, job, &change.go_back)?;
    }
    Ok(true)
}

fn silence(apply: &mut Apply<'_>, id: TaskId) -> Result<(), Fault> {
    let Some(mut task) = rows::task::find(&apply.rows, id)? else { return Ok(()) };
    let worker = task.attempts.last().map_or(0, |attempt| attempt.worker);
    let Some(instance) = task.instance.as_mut().filter(|instance| !instance.silent) else { return Ok(()) };
    // A restore has given the place another volume, so the successor need not wait for this instance.
    if rows::volume::find_any(&apply.rows, &instance.volume)?.is_some_and(|volume| volume.is_replaced) {
        return task::lose(apply, id, frozen::task::lost_with_worker(apply.head.format));
    }
    instance.silent = true;
    let title = event::worker_title(apply, NodeId(worker))?;
    event::note_instance(apply, &task, EventDetail::InstanceUnreachable { instance: name(&task), worker: title })?;
    write(apply, &task)?;
    worker::note_silent(apply, NodeId(worker))
}

fn set_withheld(apply: &mut Apply<'_>, id: TaskId, is_withheld: bool) -> Result<(), Fault> {
    let Some(mut task) = rows::task::find(&apply.rows, id)? else { return Ok(()) };
    let Some(instance) = task.instance.as_mut() else { return Ok(()) };
    sometimes!(is_withheld, "an instance on a suspect gave up its address");
    instance.is_withheld = is_withheld;
    write(apply, &task)?;
    // Services that restart for a changed template wait a while after this time.
    match job::find(&apply.rows, &task.job)? {
        Some(job) => save::job(apply, &Job { published_ms: apply.head.cluster_time_ms, ..job }),
        None => Ok(()),
    }
}

fn retire(apply: &mut Apply<'_>, id: TaskId) -> Result<(), Fault> {
    let Some(mut task) = rows::task::find(&apply.rows, id)? else { return Ok(()) };
    let Some(instance) = task.instance.as_mut().filter(|instance| instance.retired_ms == 0) else { return Ok(()) };
    instance.retired_ms = apply.head.cluster_time_ms.max(1);
    let detail = if instance.program == 0 {
        EventDetail::InstanceRetired { instance: name(&task) }
    } else {
        EventDetail::InstanceKeptForRuns { instance: name(&task) }
    };
    event::note_instance(apply, &task, detail)?;
    write(apply, &task)
}

fn restart(apply: &mut Apply<'_>, id: TaskId) -> Result<(), Fault> {
    let Some(mut task) = rows::task::find(&apply.rows, id)?.filter(|task| task.phase() == TaskPhase::Running) else {
        return Ok(());
    };
    let Some(instance) = task.instance.as_mut() else { return Ok(()) };
    sometimes!("an unhealthy instance was restarted");
    instance.restart_wanted = true;
    let trouble = instance.trouble.clone();
    event::note_instance(apply, &task, EventDetail::InstanceRestarting { instance: name(&task), reason: &trouble })?;
    write(apply, &task)
}

fn mark_misplaced(apply: &mut Apply<'_>, id: TaskId) -> Result<(), Fault> {
    let Some(mut task) = rows::task::find(&apply.rows, id)? else { return Ok(()) };
    sometimes!("a rebalance moved an instance");
    if let Some(instance) = &mut task.instance {
        instance.is_misplaced = true;
    }
    event::note_instance(apply, &task, EventDetail::InstanceMoving { instance: name(&task) })?;
    write(apply, &task)
}

/// Reserves a worker for an instance's successor, and only then retires the instance.
fn replace(apply: &mut Apply<'_>, job: &Job, replacement: &v1::Replacement) -> Result<(), Fault> {
    let Some(old) = rows::task::find(&apply.rows, TaskId(replacement.task))? else { return Ok(()) };
    let place = old.instance.as_ref().map_or(0, |instance| instance.place);
    let Some(mut new) = successor(apply, job, replacement.is_good, place)? else { return Ok(()) };
    new.id = task::next_id(apply).0;
    // Other tasks may have been assigned since the leader looked.
    if !room::hold(apply, NodeId(replacement.worker), &new, Some(&old))? {
        return Ok(());
    }
    sometimes!("a successor had a reservation while its predecessor ended");
    if let Some(instance) = &mut new.instance {
        instance.reserved_on = replacement.worker;
    }
    reserve::keep(apply, &old, &new, replacement.worker)?;
    task::create(apply, new)?;
    retire(apply, TaskId(old.id))
}

/// Passes the room of a retired instance that was waiting to start on to the one that takes its place.
fn inherit_room(apply: &mut Apply<'_>, new: &mut Task, place: u32) -> Result<(), Fault> {
    let has_room = |instance: &Instance| instance.reserved_on > 0 && instance.retired_ms > 0;
    let there = in_place(&apply.rows, &new.job, place)?;
    let waiting = there.iter().filter(|old| old.phase() == TaskPhase::Pending);
    let Some((old, instance)) = waiting.filter_map(|old| Some((old, old.instance.as_ref()?))).find(|it| has_room(it.1))
    else {
        return Ok(());
    };
    ignore_refusal(task::stop(apply, TaskId(old.id)))?;
    new.id = task::next_id(apply).0;
    // If the instance before that one is still ending, the room is partly its own.
    let ending =
        there.iter().find(|other| rows::task::current(other).is_some_and(|it| it.worker == instance.reserved_on));
    let ending = ending.filter(|other| other.instance.as_ref().is_some_and(|it| it.retired_ms > 0));
    if room::hold(apply, NodeId(instance.reserved_on), new, ending)? {
        sometimes!("an instance inherited the room of one that had not started");
        if let Some(new) = &mut new.instance {
            new.reserved_on = instance.reserved_on;
        }
    }
    Ok(())
}

fn set_status(apply: &mut Apply<'_>, job: &mut Job, status: &ServiceStatus) -> Result<(), Fault> {
    let [blocked, halted] =
        [&status.blocked, &status.halted].map(|text| rows::task::cut(text, EXIT_MESSAGE_BYTES_MAX).into());
    let status = ServiceStatus { blocked, halted, ..status.clone() };
    match (job.status.as_ref().is_some_and(|before| !before.halted.is_empty()), !status.halted.is_empty()) {
        (false, true) => event::note_job(apply, &job.name, EventDetail::RolloutHalted { reason: &status.halted })?,
        // The rollout goes on with a new deadline.
        (true, false) if is_open(job) => job.asked_ms = apply.head.cluster_time_ms,
        _ => {}
    }
    if !status.blocked.is_empty() && job.status.as_ref().is_none_or(|before| before.blocked.is_empty()) {
        event::note_job(apply, &job.name, EventDetail::RolloutBlocked { reason: &status.blocked })?;
    }
    job.status = Some(status);
    save::job(apply, job)
}
