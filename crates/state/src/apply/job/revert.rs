//! `job revert` of a service. The release that it returns to becomes the target of rollbacks at once, so nothing rolls
//! back to the release that it has left.

use cairn_model::error::Fault;
use cairn_model::proto::v1::rollout::Origin;
use cairn_model::proto::v1::{Job, JobSpec, JobVersion, PutJob, PutJobReply, RevertJob, Rollout};
use cairn_model::rules::service::release::{self, Target};
use cairn_model::rules::service::{hook_command, is_alike};

use super::put_because;
use crate::apply::workflow::object::jobs;
use crate::apply::{Apply, event, save, service};
use crate::error::ApplyError;
use crate::rows::job::revert::revert_target;
use crate::rows::job::{find, spec, version};
use crate::schema::{JOB_VERSIONS, JobKey};
use crate::wording::{EventDetail, frozen};

pub(crate) fn revert(apply: &mut Apply<'_>, request: &RevertJob) -> Result<PutJobReply, ApplyError> {
    let target = revert_target(&apply.rows, request)?;
    let before = find(&apply.rows, &request.name)?.unwrap_or_default();
    let left = spec(&apply.rows, &before)?;
    let why = frozen::reverted(before.version, target.version);
    let put = PutJob { spec: Some(target.spec.clone()), replaces: request.replaces, ..PutJob::default() };
    let reply = put_because(apply, &put, &why)?;
    let Some(mut job) = find(&apply.rows, &request.name)? else { return Ok(reply) };
    let migrates = request.migrates && !hook_command(&target.spec).is_empty();
    if !release::is_same(&left, &target.spec) {
        leave(apply, &job, &left)?;
        let origin = adopt(apply, &mut job, &left, &target)?;
        job.paused = false;
        job.rollout = Some(Rollout {
            origin: origin.into(),
            hook_succeeded: !migrates,
            ..service::unguarded(apply, &target.spec)
        });
        let detail = EventDetail::VersionReverted { version: job.version, from: before.version, to: target.version };
        event::note_job(apply, &job.name, detail)?;
    } else if release::has_gone_back(&before)
        && let Some(rollout) = job.rollout.as_mut()
    {
        // This gives up a migration that the last revert has asked for.
        rollout.hook_succeeded |= !migrates;
        job.paused = false;
    }
    job.changes += 1;
    save::job(apply, &job)?;
    service::drop_obsolete_hook(apply, &job)?;
    Ok(reply)
}

/// Marks the versions of the release that a revert leaves.
fn leave(apply: &mut Apply<'_>, job: &Job, left: &JobSpec) -> Result<(), Fault> {
    for row in JOB_VERSIONS.under(&job.name).values(&apply.rows)? {
        if !row.was_reverted && row.spec.as_ref().is_some_and(|spec| release::is_same(spec, left)) {
            let key = JobKey { job: &job.name, number: row.version };
            JOB_VERSIONS.put(&mut apply.rows, key, &JobVersion { was_reverted: true, ..row })?;
        }
    }
    Ok(())
}

/// Makes the target the last good version, unless that runs the same program. A version that has never been good
/// leaves the job without one.
fn adopt(apply: &mut Apply<'_>, job: &mut Job, left: &JobSpec, target: &Target) -> Result<Origin, Fault> {
    if version(&apply.rows, &job.name, job.good_version)?.is_some_and(|good| is_alike(&good, &target.spec)) {
        return Ok(if is_alike(left, &target.spec) { Origin::Revert } else { Origin::Abort });
    }
    let is_kept = version(&apply.rows, &job.name, target.version)?.is_some();
    job.good_version = if target.was_good && is_kept { target.version } else { 0 };
    jobs::on_good(apply, job)?;
    Ok(Origin::Revert)
}
