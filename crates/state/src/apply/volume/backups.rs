//! Starts the tasks that back volumes up, and records their results.
//!
//! Such a task borrows its volume, and belongs to no job: it has the logs and the retention of any lone task. Users
//! cannot take its name, which has a slash. It may also take [companions], whose rows then name it, too.

use cairn_model::error::{Fault, Reject};
use cairn_model::ids::{TaskId, Token};
use cairn_model::limits::BACKUP_TIMEOUT;
use cairn_model::proto::v1::{
    BackupCause, BackupMachine, BackupPolicy, BackupSource, BackupVerb, BackupWork, Capture, File, JobSpec,
    ReportBackup, ReportBackupReply, Repository, RunBackup, RunBackupReply, ScheduleBackup, StoredBackup, Task,
    TaskOptions, TaskPhase, TaskSpec, Volume,
};
use cairn_model::rules::backup::{self, NOT_PRUNED, policy_hash, repository_hash};
use cairn_model::rules::{format, repository};

use super::repositories::{self, Sighting};
use super::{catalogs, maintenance, restore, write};
use crate::apply::{Apply, event, save, task};
use crate::error::{ApplyError, ignore_refusal, limit_reached};
use crate::rows::feed::Change;
use crate::rows::volume::backups::{access, awaited, can_leave, is_covered, live_task, status, task_name};
use crate::rows::volume::{companions, find, of_owner};
use crate::rows::{self, calendar, job, vm};
use crate::wording::{EventDetail, RefusalDetail, frozen};

/// Applies a user's request.
pub(crate) fn run(apply: &mut Apply<'_>, request: &RunBackup) -> Result<RunBackupReply, ApplyError> {
    backup::check_request(request, apply.head.format)?;
    if !rows::task::may_create(&apply.head) {
        let limit = rows::task::live_max(&apply.head);
        return limit_reached(frozen::limit::UNENDED_TASKS, limit);
    }
    let Some((policy, run_as)) = access(&apply.rows, request)? else {
        return Err(RefusalDetail::NoBackupPolicy { job: backup::job_of(backup::source(request)) }.into());
    };
    let task = if request.verb() == BackupVerb::Store {
        start_manual(apply, request, &policy)?
    } else {
        restore::start(apply, request, &policy, &run_as)?
    };
    Ok(RunBackupReply { task: task.0 })
}

fn start_manual(apply: &mut Apply<'_>, request: &RunBackup, policy: &BackupPolicy) -> Result<TaskId, ApplyError> {
    let owner = &request.owner;
    let name = of_owner(&apply.rows, owner)?.filter(|volume| volume.is_made).unwrap_or_default().name;
    let Some((mut volume, spec)) = follow_policy(apply, &name)? else {
        return Err(RefusalDetail::VolumeNotFound { owner }.into());
    };
    match live_task(&apply.rows, &volume)? {
        Some(task) if task.phase() != TaskPhase::Pending => {
            return Err(RefusalDetail::BackupUnderWay { owner, task: task.id }.into());
        }
        Some(task) if request.accepts_repository => withdraw(apply, &mut volume, &task)?,
        // It has captured nothing yet, so it is as good as a new one.
        Some(task) => return Ok(TaskId(task.id)),
        None => {}
    }
    let order = Order { cause: BackupCause::Manual, accepts_repository: request.accepts_repository };
    Ok(start(apply, volume, &spec, policy, order)?)
}

/// Applies the leader's decision.
pub(crate) fn schedule(apply: &mut Apply<'_>, request: &ScheduleBackup) -> Result<RunBackupReply, Fault> {
    if let Some((volume, spec)) = follow_policy(apply, &request.volume)?
        && let Some(policy) = &spec.backup
        && request.cause() != BackupCause::Unspecified
        && status(&volume).policy != 0
        && status(&volume).task == request.seen
        && live_task(&apply.rows, &volume)?.is_none()
        && rows::task::may_create(&apply.head)
    {
        let order = Order { cause: request.cause(), accepts_repository: false };
        return Ok(RunBackupReply { task: start(apply, volume, &spec, policy, order)?.0 });
    }
    Ok(RunBackupReply::default())
}

/// Records which policy covers a volume, and stops a backup that waits with another. Returns the volume, and the
/// specification of its job.
fn follow_policy(apply: &mut Apply<'_>, name: &str) -> Result<Option<(Volume, JobSpec)>, Fault> {
    let Some(mut volume) = find(&apply.rows, name)? else { return Ok(None) };
    let job = job::find(&apply.rows, &volume.job)?.unwrap_or_default();
    let spec = job::version(&apply.rows, &volume.job, job.version)?.unwrap_or_default();
    let policy = if is_covered(&apply.rows, &job, &spec, &volume)? { policy_hash(spec.backup.as_ref()) } else { 0 };
    let now = calendar::now(&apply.head).unwrap_or_default().0;

    let status = volume.backup.get_or_insert_default();
    let has_changed = std::mem::replace(&mut status.policy, policy) != policy;
    if has_changed {
        status.since_ms = now;
    }
    // The calendar may have been set back.
    for time in [&mut status.since_ms, &mut status.scheduled_ms, &mut status.stored_ms] {
        *time = now.min(*time);
    }
    match live_task(&apply.rows, &volume)? {
        Some(task) if has_changed && task.phase() == TaskPhase::Pending => withdraw(apply, &mut volume, &task)?,
        Some(_) | None => write(apply, &volume)?,
    }
    Ok(Some((volume, spec)))
}

/// Stops a volume's pending backup, or takes a companion out of it. The end of a task that its volume does not name is no failed backup.
fn withdraw(apply: &mut Apply<'_>, volume: &mut Volume, task: &Task) -> Result<(), Fault> {
    volume.backup.get_or_insert_default().task = 0;
    write(apply, volume)?;
    if can_leave(volume, task) {
        return Ok(());
    }
    for source in backup::work(task).map(backup::sources).unwrap_or_default() {
        if let Some(mut other) = find(&apply.rows, &source.volume)?.filter(|it| status(it).task == task.id) {
            other.backup.get_or_insert_default().task = 0;
            write(apply, &other)?;
        }
    }
    ignore_refusal(task::stop(apply, TaskId(task.id)))
}

/// Why a backup is taken, and what it may do.
struct Order {
    cause: BackupCause,
    accepts_repository: bool,
}

/// The task reserves no resources, so that a full worker still backs its volumes up.
fn start(
    apply: &mut Apply<'_>,
    mut volume: Volume,
    job: &JobSpec,
    policy: &BackupPolicy,
    Order { cause, accepts_repository }: Order,
) -> Result<TaskId, Fault> {
    let companions = companions::of(&apply.rows, &volume, job)?;
    let source_of = |(it, _): &(Volume, _)| BackupSource { source: it.owner(), volume: it.name.clone() };
    let mut work = BackupWork {
        verb: BackupVerb::Store.into(),
        repository: policy.repository.clone(),
        source: volume.owner(),
        source_volume: volume.name.clone(),
        cause: cause.into(),
        machine: machine(job).filter(|_| volume.place.is_none()),
        accepts_repository,
        companions: companions.iter().map(source_of).collect(),
        ..BackupWork::default()
    };
    if apply.has(format::REPOSITORIES) {
        add_knowledge(apply, &mut work, volume.home)?;
    } else {
        work.keep = policy.keep;
    }
    let (spec, options) = backup::process(policy, backup::run_as(job));
    let spec = TaskSpec { name: task_name(&work.source, "backup"), timeout_ms: timeout_ms(policy), ..spec };
    // No job is frozen for longer than it allows.
    let policies = [policy].into_iter().chain(companions.iter().flat_map(|(_, spec)| &spec.backup));
    let capture = policies.map(|it| Capture { freeze_limit_ms: it.freeze_limit_ms }).min_by_key(backup::freeze_limit);
    let options = TaskOptions { capture, backup: Some(work), ..options };
    let id = task::create(apply, Task { spec: Some(spec), options: Some(options), ..Task::default() })?;

    if cause == BackupCause::Schedule {
        volume.backup.get_or_insert_default().scheduled_ms = calendar::now(&apply.head).unwrap_or_default().0;
    }
    for mut volume in [volume].into_iter().chain(companions.into_iter().map(|(other, _)| other)) {
        let status = volume.backup.get_or_insert_default();
        status.task = id.0;
        status.repository = repository_hash(&volume.job, &policy.repository);
        write(apply, &volume)?;
        event::note_job(apply, &volume.job, EventDetail::BackupStarted { owner: &volume.owner(), task: id.0 })?;
        continue_update(apply, &volume, id.0, None)?;
    }
    Ok(id)
}

/// Tells a task on this worker what the cluster knows of its repository, and returns the row of that.
pub(super) fn add_knowledge(
    apply: &Apply<'_>,
    work: &mut BackupWork,
    worker: u64,
) -> Result<Option<Repository>, Fault> {
    let job = backup::job_of(&work.source);
    let row = rows::volume::repositories::find(&apply.rows, job, &work.repository, worker)?;
    work.expected = Some(rows::volume::repositories::expected(&apply.rows, job, &work.repository, worker)?);
    work.maintenance = row.as_ref().and_then(|row| row.maintenance.clone());
    Ok(row)
}

pub(super) fn timeout_ms(policy: &BackupPolicy) -> u64 {
    if policy.timeout_ms == 0 { BACKUP_TIMEOUT.as_millis() as u64 } else { policy.timeout_ms }
}

pub(super) fn machine(spec: &JobSpec) -> Option<BackupMachine> {
    let hash = |file: &Option<File>| file.clone().unwrap_or_default().hash;
    vm::of(spec).map(|guest| BackupMachine {
        driver: guest.driver_name().into(),
        cpu: guest.cpu,
        memory_bytes: guest.memory_bytes,
        uefi: guest.uefi,
        kernel: hash(&guest.kernel),
        initrd: hash(&guest.initrd),
        append: guest.append.clone(),
    })
}

/// Applies a worker's report about an attempt that runs restic.
pub(crate) fn report(apply: &mut Apply<'_>, command: &ReportBackup) -> Result<ReportBackupReply, ApplyError> {
    repository::check_report(command)?;
    let mut task = rows::task::find(&apply.rows, TaskId(command.task))?.unwrap_or_default();
    let worker = rows::task::current(&task).filter(|attempt| attempt.token == command.token).map(|it| it.worker);
    let (Some(worker), Some(work)) = (worker, backup::work(&task).cloned()) else {
        return Err(Reject::Fenced(Token(command.token)).into());
    };
    let report = command.report.clone().unwrap_or_default();
    let before = task.backup_report.clone().unwrap_or_default();
    // The network may deliver a report again after a later one.
    if report.number <= before.number {
        return Ok(ReportBackupReply {});
    }
    task.backup_report = Some(report.clone());
    save::task(apply, &task)?;

    if report.repository_id != before.repository_id {
        repositories::remember(apply, &work, &Sighting { task: task.id, worker, id: &report.repository_id })?;
    }
    catalogs::on_report(apply, &work, &report)?;
    if work.verb() == BackupVerb::Store && before.waits_for.is_empty() && !report.waits_for.is_empty() {
        let detail = EventDetail::BackupWaits { owner: &work.source, holder: &report.waits_for };
        event::note_job(apply, backup::job_of(&work.source), detail)?;
    }
    Ok(ReportBackupReply {})
}

/// Handles the end of a lone task, which may run restic.
pub(crate) fn on_task_ended(apply: &mut Apply<'_>, task: &Task) -> Result<(), Fault> {
    let Some(work) = backup::work(task) else { return Ok(()) };
    if work.verb() != BackupVerb::Maintain {
        maintenance::note_damage(apply, task, work)?;
    }
    match work.verb() {
        BackupVerb::Store => record_results(apply, task, work),
        BackupVerb::Maintain => maintenance::on_ended(apply, task, work),
        BackupVerb::Restore if task.phase() == TaskPhase::Succeeded => restore::on_downloaded(apply, task, work),
        BackupVerb::Restore | BackupVerb::List | BackupVerb::Unspecified => Ok(()),
    }
}

/// Why a task has not succeeded.
pub(super) fn failure(task: &Task) -> String {
    let exit = task.attempts.last().and_then(|attempt| attempt.exit.clone()).unwrap_or_default();
    if task.phase() == TaskPhase::Stopped {
        "stopped".into()
    } else if exit.message.is_empty() {
        exit.reason().as_str_name().trim_start_matches("REASON_").to_lowercase().replace('_', " ")
    } else {
        exit.message
    }
}

fn is_stored(task: &Task) -> bool {
    let exit = task.attempts.last().and_then(|attempt| attempt.exit.as_ref());
    task.phase() == TaskPhase::Succeeded || exit.is_some_and(|exit| exit.code == Some(NOT_PRUNED))
}

fn record_results(apply: &mut Apply<'_>, task: &Task, work: &BackupWork) -> Result<(), Fault> {
    if is_stored(task) && task.backup_report.is_none() && apply.has(format::REPOSITORIES) {
        let worker = task.attempts.last().map_or(0, |attempt| attempt.worker);
        repositories::remember(apply, work, &Sighting { task: task.id, worker, id: "" })?;
    }
    for source in backup::sources(work) {
        if let Some(volume) = find(&apply.rows, &source.volume)?.filter(|it| status(it).task == task.id) {
            record_result(apply, task, work, &source.source, volume)?;
        }
    }
    Ok(())
}

fn record_result(
    apply: &mut Apply<'_>,
    task: &Task,
    work: &BackupWork,
    owner: &str,
    mut volume: Volume,
) -> Result<(), Fault> {
    let attempt = task.attempts.last().cloned().unwrap_or_default();
    let has_succeeded = task.phase() == TaskPhase::Succeeded;
    let is_stored = is_stored(task);
    let is_companion = volume.name != work.source_volume;

    let status = volume.backup.get_or_insert_default();
    // A companion that was left out at the assignment has kept its turn.
    if is_companion && work.cause() == BackupCause::Schedule {
        status.scheduled_ms = task.submitted_at_ms;
    }
    if is_stored {
        sometimes!("a volume was backed up");
        status.stored_task = task.id;
        // A short attempt ends before its start is reported.
        status.stored_ms = if attempt.started_at_ms > 0 { attempt.started_at_ms } else { attempt.ended_at_ms };
        let repository = repository::address::key(&volume.job, &work.repository);
        let report = task.backup_report.clone().unwrap_or_default();
        let stored = if is_companion {
            report.stored_companions.into_iter().find(|it| it.source == owner)
        } else {
            report.stored
        };
        status.stored = stored.map(|stored| StoredBackup { repository, ..stored });
    }
    status.failed_task = if has_succeeded { 0 } else { task.id };
    status.failure = if has_succeeded { String::new() } else { failure(task) };
    let error = format!("{} failed: {}", rows::task::name(task), status.failure);
    let reason = status.failure.clone();
    write(apply, &volume)?;

    let detail = if is_stored {
        EventDetail::BackupStored { owner }
    } else {
        EventDetail::BackupFailed { owner, task: task.id, reason: &reason }
    };
    event::note_job(apply, &volume.job, detail)?;
    continue_update(apply, &volume, task.id, if is_stored { None } else { Some(error) })
}

/// Counts the start or the end of a backup as progress of an update that waits for it. An error fails the update as its
/// hook would.
fn continue_update(apply: &mut Apply<'_>, volume: &Volume, task: u64, error: Option<String>) -> Result<(), Fault> {
    let Some(mut job) = job::find(&apply.rows, &volume.job)? else { return Ok(()) };
    let spec = job::version(&apply.rows, &job.name, job.version)?.unwrap_or_default();
    let awaited = awaited(&apply.rows, &job, &spec)?;
    let Some(rollout) = job.rollout.as_mut().filter(|rollout| rollout.backup_after.is_some()) else { return Ok(()) };
    // An update that cannot roll back halts only at its deadline, which scheduled backups must not postpone for ever.
    let has_failed = !rollout.hook_error.is_empty() && !awaited.is_empty();
    if !has_failed || !apply.has(format::REPOSITORIES) {
        rollout.progress_ms = apply.head.cluster_time_ms;
    }
    if let Some(error) = error
        && rollout.backup_after < Some(task)
        && awaited.iter().any(|other| other.name == volume.name)
    {
        rollout.hook_error = error;
    }
    if awaited.is_empty() && !job.stopped {
        rollout.backup_after = None;
    }
    job.changes += 1;
    apply.changes.push(Change::Service);
    save::job(apply, &job)
}
