//! Contains a broken invariant of a job, task, run or object, so that it does not stop every member.
//!
//! ```text
//!   sound ──(a check fails)──► damaged: commands on it are refused ──(repair)──► sound, if an index or a counter was wrong
//!                                                 └──────────────(repair, and delete)──► deleted
//! ```
//!
//! Code that meets a broken invariant reports it to `Found`, and continues without the rows concerned. Nothing is
//! undone. A failed disk, a row that does not decode, and a fault in keys, members or users still stop the member.

use cairn_model::error::Fault;
use cairn_model::limits::DAMAGED_MAX;
use cairn_model::proto::v1::Damage;
use cairn_model::proto::v1::command::Kind;
use cairn_model::rules::damage::Subject;
use cairn_model::rules::format;

use crate::apply::Apply;
use crate::error::ApplyError;
use crate::rows::damage::{find, of_job, reject};
use crate::rows::job;
use crate::schema::{DAMAGE, JOB_VERSIONS};
use crate::wording::frozen;

/// Marks what the current command has found. Earlier formats have no table for that, and only log it.
pub(crate) fn record(apply: &mut Apply<'_>) -> Result<(), Fault> {
    for (subject, why) in std::mem::take(&mut apply.found.subjects) {
        if find(&apply.head, &apply.rows, &subject)?.is_some() {
            continue;
        }
        let subject = subject.to_string();
        tracing::error!(subject, why, entry = apply.head.applied_index + 1, "an invariant of the state is broken");
        apply.has_met_damage = true;
        if apply.has(format::CONTAINMENT) && apply.head.damaged < DAMAGED_MAX {
            let row = Damage { subject, why };
            DAMAGE.put(&mut apply.rows, &row.subject, &row)?;
            apply.head.damaged += 1;
        }
    }
    Ok(())
}

/// Refuses a command that would build on a damaged subject. Stopping a job or a task stays possible.
pub(crate) fn admit(apply: &mut Apply<'_>, kind: &Kind) -> Result<(), ApplyError> {
    let subject = match kind {
        _ if !apply.has(format::CONTAINMENT) => return Ok(()),
        Kind::PutJob(it) if let Some(spec) = &it.spec => Subject::Job(spec.name.clone()),
        Kind::ControlJob(it) => Subject::Job(it.name.clone()),
        Kind::StartJobRun(it) => Subject::Job(it.name.clone()),
        Kind::ChangeInstances(it) => Subject::Job(it.job.clone()),
        Kind::RevertJob(it) => Subject::Job(it.name.clone()),
        Kind::OrderVolume(it) => Subject::Job(it.job.split('/').next().unwrap_or_default().into()),
        Kind::RunBackup(it) => Subject::Job(cairn_model::rules::backup::job_of(&it.owner).into()),
        Kind::MaintainRepository(it) => Subject::Job(cairn_model::rules::backup::job_of(&it.owner).into()),
        Kind::ChangeRun(it) => Subject::Run(it.workflow.clone(), it.id.clone()),
        _ => return Ok(()),
    };
    let why = match &subject {
        Subject::Job(name) if let Some(job) = job::find(&apply.rows, name)? => of_job(&apply.head, &apply.rows, &job)?,
        Subject::Job(name) if JOB_VERSIONS.under(name).has_rows(&apply.rows)? => {
            Some(frozen::damage::VERSIONS_WITHOUT_JOB.into())
        }
        _ => find(&apply.head, &apply.rows, &subject)?,
    };
    let Some(why) = why else { return Ok(()) };
    apply.found.report(subject.clone(), &why);
    Err(reject(&subject, &why).into())
}
