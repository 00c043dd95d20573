//! Jobs: tasks that run on a schedule, or as steps that depend on each other. A job that runs continuously is a
//! [`service`].
//!
//! ```text
//!   (put) ──► version 1 ──(put)──► version 2 …           ──(stop)──► stopped: nothing begins
//!                │
//!                ├──(no schedule: at once)─────┐
//!                └──(the leader: when due)─────┴──► run: its steps are tasks ──► succeeded, failed or stopped
//! ```
//!
//! A run carries its scheduled time, and apply accepts it only if that is later than the previous one, so each time
//! gets at most one run. A step starts in the entry in which its last dependency ends.

mod control;
pub(crate) mod damaged;
mod finish;
mod revert;
mod runs;

use cairn_model::error::{Fault, Reject};
use cairn_model::ids::TaskId;
use cairn_model::limits::{JOB_RUNS_KEPT, JOB_VERSIONS_KEPT, JOBS_MAX};
use cairn_model::proto::v1::{self, Job, JobSpec, JobVersion};
use cairn_model::rules::damage::Subject;
use cairn_model::rules::format;
use cairn_model::rules::job::check_spec_in;
use cairn_model::rules::service::is_alike;
use cairn_model::rules::service::release;

pub(crate) use self::control::control;
pub(crate) use self::finish::finish_if_over;
pub(crate) use self::revert::revert;
pub(crate) use self::runs::{go_back, go_forward, on_task_ended, on_workflow_ended, start_run};
use crate::apply::network::{allocation, containers};
use crate::apply::workflow::object::jobs;
use crate::apply::{Apply, event, older, publish, save, service, task, volume};
use crate::error::{ApplyError, conflict, ignore_refusal, limit_reached, not_found};
use crate::rows::event::numbers_of_job;
use crate::rows::feed::Change;
use crate::rows::job::runs::live;
use crate::rows::job::{self, check_change, find, spec};
use crate::rows::network::allocation::Outcome;
use crate::rows::service::preparation;
use crate::rows::{self, calendar, namespace};
use crate::schema::{JOB_RUNS, JOB_VERSIONS, JOBS, JobKey};
use crate::wording::{EventDetail, frozen};

pub(crate) fn put(apply: &mut Apply<'_>, put: &v1::PutJob) -> Result<v1::PutJobReply, ApplyError> {
    put_because(apply, put, "")
}

/// Like [`put`], with a note for the job's history.
fn put_because(apply: &mut Apply<'_>, put: &v1::PutJob, why: &str) -> Result<v1::PutJobReply, ApplyError> {
    let spec = check_spec_in(apply.head.format, put.spec.as_ref())?;
    let Some(now) = calendar::now(&apply.head) else {
        let text = frozen::job::NO_CALENDAR;
        return conflict(text);
    };
    let found = find(&apply.rows, &spec.name)?;
    let version = found.as_ref().map_or(0, |job| job.version);
    if put.replaces.is_some_and(|replaces| replaces != version) {
        let text = frozen::job::version_differs(&spec.name, version, put.replaces.unwrap_or_default());
        return conflict(text);
    }
    if found.is_none() && apply.head.jobs >= JOBS_MAX {
        return limit_reached("jobs", JOBS_MAX);
    }
    let before = found.as_ref().map(|job| job::spec(&apply.rows, job)).transpose()?;
    let is_same = before.as_ref() == Some(spec);
    publish::check_free(apply, spec, before.as_ref())?;
    check_change(&apply.head, &apply.rows, spec)?;
    let address = rows::network::allocation::check_put(&apply.rows, spec)?;
    let runs_now = spec.schedule.is_empty() && spec.service.is_none();
    // Ending the last run of a job that is being removed would delete the row that was read above.
    if runs_now && found.as_ref().is_some_and(|job| !job.removed) {
        runs::supersede(apply, spec, version + u64::from(!is_same))?;
    }
    if runs_now
        && !spec.overlap
        && let Some(run) = live(&apply.rows, &spec.name)?.first()
    {
        return Err(not_ended(run.run, &spec.name).into());
    }
    let is_new = found.is_none();
    let mut job = found.unwrap_or_else(|| Job { name: spec.name.clone(), ..Job::default() });
    let was_stopped = std::mem::take(&mut job.stopped);
    job.suspended = false;
    job.finished = None;
    // A held cluster's versions may be older than the data, so a job must never return to them by itself.
    let is_other_release = |before: &JobSpec| before.service.is_some() && !is_alike(before, spec);
    let outdates_backup = rows::restore::is_held(&apply.head) && before.as_ref().is_some_and(is_other_release);
    if outdates_backup || job.removed && apply.has(format::ROLLOUTS) {
        disown_versions(apply, &mut job)?;
    }
    if let Outcome::Changes(address) = address {
        // A rollback would need the address that the job gives up.
        disown_versions(apply, &mut job)?;
        if let Some(before) = &before {
            allocation::leave(apply, &job.name, before)?;
        }
        if let Some(address) = address {
            allocation::take(apply, spec, address)?;
        }
    }
    job.paused &= !was_stopped && !runs_now;
    service::on_started(apply, &mut job, before.as_ref(), spec)?;
    if apply.has(format::SERVICES) {
        job.removed = false;
    }
    if job.volume.is_empty()
        && let Some(guest) = rows::vm::of(spec)
    {
        // The timestamp gives a later job of the same name a different disk.
        job.volume = if guest.volume.is_empty() {
            format!("{}-{}", namespace::flat(&job.name), now.0)
        } else {
            guest.volume.clone()
        };
    }
    if !is_same {
        job.gone_back_from = 0;
        add_version(apply, &mut job, spec, why)?;
    } else if job.gone_back_from > 0 && why.is_empty() && apply.has(format::RELEASES) {
        // The user asks for what a rollback has restored. A time after the version's ends that problem.
        job.updated_ms = now.0;
    }
    if !is_same || was_stopped {
        if let Some(before) = before.filter(|before| before.service.is_some() || spec.service.is_some()) {
            service::on_put(apply, &mut job, &before, spec)?;
        }
        // The schedule first fires at its next time after now.
        job.last_ms = now.0;
        job.updated_ms = now.0;
        event::note_job(apply, &job.name, EventDetail::VersionActivated { version: job.version })?;
    }
    apply.head.jobs += u64::from(is_new);
    if spec.service.is_some() {
        take_deploy_options(&mut job, put);
        apply.changes.push(Change::Service);
    }
    save::job(apply, &job)?;
    volume::on_put(apply, &mut job, spec)?;
    volume::update_reserves(apply, &job)?;
    let run = if runs_now { runs::begin(apply, &mut job, spec, 0)? } else { Some(0) };
    let Some(run) = run else {
        let text = frozen::job::too_many_runs(JOB_RUNS_KEPT, &job.name);
        return conflict(text);
    };
    service::drop_obsolete_hook(apply, &job)?;
    if outdates_backup {
        for instance in rows::service::instances(&apply.rows, &job.name)? {
            ignore_refusal(super::task::stop(apply, TaskId(instance.id)))?;
        }
    }
    Ok(v1::PutJobReply { version: job.version, changed: !is_same, run })
}

/// Applies what a put says of a service's update beside its specification.
fn take_deploy_options(job: &mut Job, put: &v1::PutJob) {
    // This also ends the wait of an update that is under way.
    if put.skips_backup
        && let Some(rollout) = &mut job.rollout
        && rollout.backup_after.take().is_some()
    {
        job.changes += 1;
    }
    if !put.port_homes.is_empty() && job.status.as_ref().is_none_or(|status| status.homes.is_empty()) {
        let workers = std::collections::BTreeSet::from_iter(put.port_homes.iter().copied());
        let awaited = |worker| v1::PortHome { worker, is_awaited: true, ..v1::PortHome::default() };
        job.status.get_or_insert_default().homes = workers.into_iter().map(awaited).collect();
        job.changes += 1;
    }
}

/// Keeps a job from rolling back to any of its versions so far. One that is put during its removal is a new job.
fn disown_versions(apply: &mut Apply<'_>, job: &mut Job) -> Result<(), Fault> {
    job.good_version = 0;
    job.gone_back_from = 0;
    job.rollout = None;
    for row in JOB_VERSIONS.under(&job.name).values(&apply.rows)? {
        let key = JobKey { job: &job.name, number: row.version };
        JOB_VERSIONS.put(&mut apply.rows, key, &JobVersion { was_good: false, ..row })?;
    }
    Ok(())
}

fn not_ended(run: u64, job: &str) -> Reject {
    Reject::Conflict(frozen::job::run_not_ended(run, job))
}

/// Adds a version of a job's specification. Deletes old versions beyond the limit, unless they are in use.
pub(crate) fn add_version(apply: &mut Apply<'_>, job: &mut Job, spec: &JobSpec, why: &str) -> Result<(), Fault> {
    let put_ms = calendar::now(&apply.head).unwrap_or_default().0;
    job.version += 1;
    job.updated_ms = put_ms;
    let row =
        JobVersion { version: job.version, spec: Some(spec.clone()), put_ms, why: why.into(), ..JobVersion::default() };
    JOB_VERSIONS.put(&mut apply.rows, JobKey { job: &job.name, number: job.version }, &row)?;
    containers::on_version(apply, spec)?;
    super::route::on_version(apply, job)?;
    let mut in_use: Vec<u64> = live(&apply.rows, &job.name)?.iter().map(|run| run.version).collect();
    in_use.push(job.good_version);
    in_use.extend(job.deployments.iter().map(|deployment| deployment.version));
    let instances = rows::service::instances(&apply.rows, &job.name)?;
    let instances = instances.iter().filter(|task| !rows::task::is_ended(task));
    in_use.extend(instances.filter_map(|task| Some(task.instance.as_ref()?.version)));
    if apply.has(format::RELEASES) && spec.service.is_some() && job.version > JOB_VERSIONS_KEPT {
        let versions = JOB_VERSIONS.under(&job.name).values(&apply.rows)?;
        in_use.extend(release::last(&versions, JOB_VERSIONS_KEPT as usize));
    }
    for old in numbers_of_job(&apply.rows, JOB_VERSIONS, &job.name)? {
        if old + JOB_VERSIONS_KEPT <= job.version && !in_use.contains(&old) {
            JOB_VERSIONS.remove(&mut apply.rows, JobKey { job: &job.name, number: old })?;
        }
    }
    Ok(())
}

/// Deletes a job that is marked as removed, once all its runs and tasks have ended.
pub(crate) fn remove_if_over(apply: &mut Apply<'_>, job: &Job) -> Result<(), Fault> {
    let is_over =
        job.removed && live(&apply.rows, &job.name)?.is_empty() && !rows::service::is_live(&apply.rows, &job.name)?;
    let is_over = is_over && rows::service::hook(&apply.rows, job)?.as_ref().is_none_or(rows::task::is_ended);
    let is_over = is_over && preparation::all(&apply.rows, job)?.iter().all(rows::task::is_ended);
    if is_over { remove(apply, job) } else { Ok(()) }
}

/// Deletes a job that has no live tasks.
fn remove(apply: &mut Apply<'_>, job: &Job) -> Result<(), Fault> {
    for run in JOB_RUNS.under(&job.name).values(&apply.rows)? {
        runs::forget_run(apply, &job.name, &run)?;
    }
    service::forget_all(apply, &job.name)?;
    allocation::leave(apply, &job.name, &spec(&apply.rows, job)?)?;
    containers::on_removed(apply, &job.name)?;
    super::route::on_removed(apply, &job.name)?;
    jobs::on_removed(apply, job)?;
    if job.hook > 0 {
        task::forget(apply, TaskId(job.hook))?;
    }
    for id in &job.preparations {
        task::forget(apply, TaskId(*id))?;
    }
    if apply.has(format::VOLUMES) {
        volume::on_removed(apply, job)?
    } else {
        older::volume::on_removed(apply, job)?
    }
    JOB_VERSIONS.under(&job.name).clear(&mut apply.rows)?;
    JOBS.remove(&mut apply.rows, &job.name)?;
    apply.found.subtract(&mut apply.head.jobs, 1, Subject::Job(job.name.clone()));
    event::note_job(apply, &job.name, EventDetail::JobRemoved {})
}

pub(crate) fn stop(apply: &mut Apply<'_>, stop: &v1::StopJob) -> Result<v1::StopJobReply, ApplyError> {
    let Some(mut job) = find(&apply.rows, &stop.name)? else {
        return not_found(frozen::noun::job(&stop.name));
    };
    if !job.stopped {
        job.stopped = true;
        event::note_job(apply, &job.name, EventDetail::JobStopped {})?;
    }
    service::release_reserves(apply, &mut job)?;
    job.rebalance_up_to = 0;
    job.finished = None;
    job.removed |= stop.remove;
    if stop.remove {
        volume::on_removing(apply, &job)?;
    }
    if rows::service::is_live(&apply.rows, &job.name)? {
        job.suspended = stop.suspend;
    }
    job.changes += u64::from(job.rollout.is_some() || rows::service::is_live(&apply.rows, &job.name)?);
    job.asked_ms = 0;
    save::job(apply, &job)?;
    volume::update_reserves(apply, &job)?;
    publish::on_stopped(apply, &job)?;
    let runs = live(&apply.rows, &job.name)?;
    for run in &runs {
        runs::stop(apply, &job.name, run)?;
    }
    if job.hook > 0 {
        ignore_refusal(task::stop(apply, TaskId(job.hook)))?;
    }
    let mut instances = rows::service::instances(&apply.rows, &job.name)?;
    instances.retain(|task| !rows::task::is_ended(task));
    for task in &instances {
        service::suspend(apply, task, stop.suspend)?;
        ignore_refusal(task::stop(apply, TaskId(task.id)))?;
    }
    // Pending tasks have already ended. If a task is still running, its end removes the job instead.
    if let Some(job) = find(&apply.rows, &stop.name)? {
        remove_if_over(apply, &job)?;
    }
    Ok(v1::StopJobReply { stopping: (runs.len() + instances.len()) as u64 })
}
