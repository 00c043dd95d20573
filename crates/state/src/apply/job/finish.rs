//! Stops a service whose program has exited, if its `restart` says so.

use cairn_model::error::Fault;
use cairn_model::ids::TaskId;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::service::Restart;
use cairn_model::proto::v1::{Exit, Job, StopJob, Task};
use cairn_model::rules::service::is_alike;

use super::{disown_versions, stop};
use crate::apply::{Apply, save};
use crate::error::ignore_refusal;
use crate::rows::{job, publish, service, task};

/// An attempt of `ended` has ended with `exit`.
pub(crate) fn finish_if_over(apply: &mut Apply<'_>, ended: &mut Task, exit: Exit) -> Result<(), Fault> {
    let Some(instance) = &ended.instance else { return Ok(()) };
    if exit.reason() != Reason::Exited || ended.stop_wanted || instance.retired_ms > 0 || instance.place > 0 {
        return Ok(());
    }
    let Some(row) = job::find(&apply.rows, &ended.job)? else { return Ok(()) };
    let spec = job::spec(&apply.rows, &row)?;
    let Some(wanted) = spec.service.as_ref().filter(|service| service.count == 1) else { return Ok(()) };
    let has_succeeded = exit.code == Some(0);
    let is_final = match wanted.restart() {
        Restart::Always => false,
        Restart::OnFailure => has_succeeded,
        Restart::Never => true,
    };
    if !is_final || !job::version(&apply.rows, &row.name, instance.version)?.is_some_and(|own| is_alike(&own, &spec)) {
        return Ok(());
    }
    // Beside a predecessor that serves, any exit is the failure of an update, and must not take the service down.
    let serves = |other: &Task| if has_succeeded { publish::is_fit(other) } else { task::current(other).is_some() };
    if service::instances(&apply.rows, &row.name)?.iter().any(serves) {
        return Ok(());
    }
    sometimes!("a service finished");
    ignore_refusal(stop(apply, &StopJob { name: row.name.clone(), ..StopJob::default() }))?;
    if let Some(stopped) = task::find(&apply.rows, TaskId(ended.id))? {
        *ended = stopped;
    }
    let Some(mut row) = job::find(&apply.rows, &row.name)? else { return Ok(()) };
    if has_succeeded {
        // A rollback to this version would repeat its work.
        disown_versions(apply, &mut row)?;
    }
    save::job(apply, &Job { finished: Some(exit), ..row })
}
