//! Reads the instances of services, and decides which must wait for another.

pub mod preparation;
pub(crate) mod prototype;
pub(crate) mod reports;
pub(crate) mod rollout;

use cairn_model::error::Fault;
use cairn_model::ids::TaskId;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{self, Exit, Task, TaskPhase};
pub(crate) use cairn_model::rules::service::spec::{check_change, volume_names};
pub use cairn_model::rules::service::spec::{is_alike, is_needed, program_of, restart_after};
pub use cairn_model::rules::service::{PORT_TAKEN, awaits_promotion, instance_of, lasts, wanted};
use cairn_model::table::Read;

pub use self::prototype::prototype;
pub(crate) use self::prototype::unplaced;
pub use self::reports::{is_awaited, is_overdue, silent_from};
pub use self::rollout::{hook, is_retreat};
pub(crate) use self::rollout::{is_obsolete_hook, rollback_target};
use crate::rows::{job, publish, task};
use crate::schema::{INSTANCES, InstanceKey};
use crate::storage::Range;

/// Whether an instance has a volume, with which it stays.
pub fn has_volume(task: &Task) -> bool {
    task.options.as_ref().is_some_and(|options| options.guest.is_some() || !options.volumes.is_empty())
}

/// Whether an instance must never run beside another of its place.
pub fn is_single(task: &Task) -> bool {
    !lasts(task) || has_volume(task) || writes_host_path(task)
}

pub(crate) fn writes_host_path(task: &Task) -> bool {
    task.options.iter().flat_map(cairn_model::rules::host_path::mounts).any(|mount| !mount.is_read_only())
}

/// The instance that must end before this one may be assigned.
pub fn predecessor(rows: &impl Read, task: &Task) -> Result<Option<Task>, Fault> {
    let Some(instance) = &task.instance else { return Ok(None) };
    let deployments =
        if instance.reserved_on > 0 { job::find(rows, &task.job)?.map(|job| job.deployments) } else { None };
    // An instance that stays for its deployment's runs neither waits for another, nor is it waited for.
    let is_kept =
        |it: &v1::Instance| it.retired_ms > 0 && deployments.iter().flatten().any(|one| one.program == it.program);
    let blocks = |other: &Task| {
        if other.instance.as_ref().is_some_and(|it| is_kept(it) && it.program != instance.program) || is_kept(instance)
        {
            return false;
        }
        let is_silent = other.instance.as_ref().is_some_and(|other| other.silent);
        let is_retired = other.instance.as_ref().is_some_and(|other| other.retired_ms > 0);
        let must_wait = (is_single(task) || instance.reserved_on > 0 && is_retired) && !is_silent;
        task::current(other).is_some() && (must_wait || is_single(other))
    };
    Ok(Listed::of_place(rows, &task.job, instance.place)?.tasks_besides(rows, Some(task))?.into_iter().find(blocks))
}

pub(crate) fn in_place(rows: &impl Read, job: &str, place: u32) -> Result<Vec<Task>, Fault> {
    Listed::of_place(rows, job, place)?.tasks_besides(rows, None)
}

/// Rows of [`INSTANCES`].
#[derive(Default)]
pub(crate) struct Listed {
    pub(crate) ids: Vec<u64>,
    /// A place has a published address, which is marked by a key without a task id.
    pub(crate) is_published: bool,
}

impl Listed {
    pub(crate) fn of_place(rows: &impl Read, job: &str, place: u32) -> Result<Self, Fault> {
        Self::read(rows, INSTANCES.starting_with(InstanceKey::of_place(job, place)))
    }

    fn read(rows: &impl Read, range: Range<InstanceKey<'static>, ()>) -> Result<Self, Fault> {
        let mut listed = Self::default();
        range.for_each(rows, |row| {
            match row.key()?.task {
                Some(id) => listed.ids.push(id.0),
                None => listed.is_published = true,
            }
            Ok(())
        })?;
        Ok(listed)
    }

    /// Reads the tasks, except one that the caller has.
    pub(crate) fn tasks_besides(&self, rows: &impl Read, known: Option<&Task>) -> Result<Vec<Task>, Fault> {
        let ids = self.ids.iter().filter(|id| known.is_none_or(|task| task.id != **id));
        // Tasks are large, and a growing vector would copy them several times.
        let mut tasks = Vec::with_capacity(ids.clone().count());
        for id in ids {
            tasks.extend(task::find(rows, TaskId(*id))?);
        }
        Ok(tasks)
    }
}

/// A job's instances, ordered by place, including the ended ones that are kept.
///
/// # Errors
/// The database failed.
pub fn instances(rows: &impl Read, job: &str) -> Result<Vec<Task>, Fault> {
    Listed::read(rows, INSTANCES.under(job))?.tasks_besides(rows, None)
}

/// Like [`instances`], without their commands, variables, templates and packages, which may be large.
///
/// # Errors
/// The database failed.
pub fn outline(rows: &impl Read, job: &str) -> Result<Vec<Task>, Fault> {
    let mut tasks = instances(rows, job)?;
    for task in &mut tasks {
        if let Some(spec) = task.spec.as_mut() {
            (spec.command, spec.env) = Default::default();
        }
        if let Some(options) = &mut task.options {
            (options.templates, options.package) = Default::default();
        }
    }
    Ok(tasks)
}

/// The instance that a name such as `web/0` means: the one with the address, or else the one that is nearest to
/// having it. `None` if all in that place have ended.
pub fn find_live(head: &v1::Head, rows: &impl Read, name: &str) -> Result<Option<Task>, Fault> {
    let Some((job, place)) = instance_of(name) else { return Ok(None) };
    let Some(row) = job::find(rows, job)? else { return Ok(None) };
    let live = in_place(rows, job, place)?.into_iter().filter(|task| !task::is_ended(task)).collect::<Vec<_>>();
    let rank = |task: &&Task| {
        let instance = task.instance.clone().unwrap_or_default();
        (!instance.silent, instance.retired_ms == 0 && !task.stop_wanted, task.phase() == TaskPhase::Running, task.id)
    };
    Ok(publish::best(head, &row, live.iter()).or_else(|| live.iter().max_by_key(rank)).cloned())
}

/// Whether any instance of a job has not ended.
pub(crate) fn is_live(rows: &impl Read, job: &str) -> Result<bool, Fault> {
    Ok(instances(rows, job)?.iter().any(|task| !task::is_ended(task)))
}

/// The exit that is recorded for an attempt. Its worker does not know why it was asked to stop.
pub(crate) fn explain_exit(task: &Task, exit: Exit) -> Exit {
    match task.instance.as_ref().filter(|instance| instance.restart_wanted && exit.reason() == Reason::Stopped) {
        Some(instance) => Exit { reason: Reason::Unhealthy.into(), message: instance.trouble.clone(), ..exit },
        None => exit,
    }
}
