//! Contains a broken invariant of a job, task, run or object, so that it does not stop every member.
//!
//! ```text
//!   sound ──(a check fails)──► damaged: commands on it are refused ──(repair)──► sound, if an index or a counter was wrong
//!                                                 └──────────────(repair, and delete)──► deleted
//! ```
//!
//! Code that meets a broken invariant reports it to `Found`, and continues without the rows concerned. Nothing is
//! undone. A failed disk, a row that does not decode, and a fault in keys, members or users still stop the member.

use std::collections::BTreeMap;

use cairn_model::error::{Fault, Reject};
use cairn_model::limits::DAMAGED_MAX;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{Damage, Head, Job, Repair, RepairReply};
pub use cairn_model::rules::damage::Subject;

use crate::machine::Apply;
use crate::schema::{DAMAGE, JOB_VERSIONS};
use crate::table::Read;
use crate::{check, format, job, task, workflow};

/// The broken invariants that the current command has met.
#[derive(Default)]
pub(crate) struct Found {
    subjects: BTreeMap<Subject, String>,
    /// Whether counters wrap around, as they do before format 8.
    wraps: bool,
}

impl Found {
    pub(crate) fn new(head: &Head) -> Self {
        Self { subjects: BTreeMap::new(), wraps: head.format < format::CONTAINMENT }
    }

    /// Charges a broken invariant to a subject. The text becomes a row, so it belongs to the format.
    pub(crate) fn report(&mut self, subject: impl Into<Subject>, why: impl Into<String>) {
        self.subjects.entry(subject.into()).or_insert_with(|| why.into());
    }

    /// Takes a subject's part out of a counter, and reports it if the counter lacks that part.
    pub(crate) fn subtract(&mut self, counter: &mut u64, part: u64, subject: impl Into<Subject>) {
        if *counter < part {
            self.report(subject, format!("it counts for {part} in a counter that is at {counter}"));
        }
        *counter = if self.wraps { counter.wrapping_sub(part) } else { counter.saturating_sub(part) };
    }
}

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

/// Why a subject is marked as damaged, if it is.
pub(crate) fn find(head: &Head, rows: &impl Read, subject: &Subject) -> Result<Option<String>, Fault> {
    if head.damaged == 0 {
        return Ok(None);
    }
    Ok(DAMAGE.get(rows, &subject.to_string())?.map(|row| row.why))
}

/// Why a job is damaged, whether or not a command has marked it. Controllers leave such a job as it is.
///
/// # Errors
/// The database failed.
pub fn of_job(head: &Head, rows: &impl Read, job: &Job) -> Result<Option<String>, Fault> {
    Ok(job::check::lost_version(rows, job)?.or(find(head, rows, &Subject::Job(job.name.clone()))?))
}

/// The subjects that are marked as damaged.
///
/// # Errors
/// The database failed.
pub fn marked(rows: &impl Read) -> Result<Vec<Damage>, Fault> {
    DAMAGE.all().values(rows)
}

/// Refuses a command that would build on a damaged subject. Stopping a job or a task stays possible.
pub(crate) fn refusal(apply: &mut Apply<'_>, kind: &Kind) -> Result<Option<Reject>, Fault> {
    let subject = match kind {
        _ if !apply.has(format::CONTAINMENT) => return Ok(None),
        Kind::PutJob(it) if let Some(spec) = &it.spec => Subject::Job(spec.name.clone()),
        Kind::ControlJob(it) => Subject::Job(it.name.clone()),
        Kind::StartJobRun(it) => Subject::Job(it.name.clone()),
        Kind::ChangeInstances(it) => Subject::Job(it.job.clone()),
        Kind::RevertJob(it) => Subject::Job(it.name.clone()),
        Kind::OrderVolume(it) => Subject::Job(it.job.split('/').next().unwrap_or_default().into()),
        Kind::ChangeRun(it) => Subject::Run(it.workflow.clone(), it.id.clone()),
        _ => return Ok(None),
    };
    let why = match &subject {
        Subject::Job(name) if let Some(job) = job::find(&apply.rows, name)? => of_job(&apply.head, &apply.rows, &job)?,
        Subject::Job(name) if JOB_VERSIONS.under(name).has_rows(&apply.rows)? => {
            Some("it has versions, but its own row is lost".into())
        }
        _ => find(&apply.head, &apply.rows, &subject)?,
    };
    let Some(why) = why else { return Ok(None) };
    apply.found.report(subject.clone(), &why);
    Ok(Some(reject(&subject, &why)))
}

pub(crate) fn reject(subject: &Subject, why: &str) -> Reject {
    Reject::Conflict(format!("{subject} is damaged: {why}; have root run: cairn cluster repair"))
}

/// Corrects indexes and counters, deletes the named subject, and marks exactly what is still inconsistent.
pub(crate) fn repair(apply: &mut Apply<'_>, request: &Repair) -> Result<Result<RepairReply, Reject>, Fault> {
    let mut corrected = 0;
    match cairn_model::rules::damage::check(request) {
        Err(reject) => return Ok(Err(reject)),
        Ok(None) => {}
        Ok(Some(subject)) if find(&apply.head, &apply.rows, &subject)?.is_none() => {
            let why = format!("{subject} is not marked as damaged; to find what is, run: cairn cluster repair");
            return Ok(Err(Reject::Conflict(why)));
        }
        Ok(Some(subject)) => {
            // Deletion relies on the indexes.
            corrected += check::correct(apply)?;
            match &subject {
                Subject::Job(name) => job::check::delete(apply, name)?,
                Subject::Task(id) => drop(task::stop(apply, *id)?),
                Subject::Run(name, id) => workflow::check::delete(apply, name, id)?,
                Subject::Object(service, key) => workflow::object::check::delete(apply, service, key)?,
                Subject::Indexes => {}
            }
        }
    }
    corrected += check::correct(apply)?;
    DAMAGE.all().clear(&mut apply.rows)?;
    apply.head.damaged = 0;
    record(apply)?;
    workflow::object::check::admit_stranded(apply)?;
    Ok(Ok(RepairReply { corrected, damaged: marked(&apply.rows)? }))
}
