//! Runs that are stuck, cannot go on, or have failed: one problem for each workflow and kind, with an example.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::problems::{Kind, Part, Problem, Scope, Subject};
use cairn_model::proto::v1::{GetJobReply, GetRun, Head, Run};
use cairn_model::time::ClusterTime;
use cairn_state::calendar;
use cairn_state::schema::WORKFLOWS;
use cairn_state::table::View;
use cairn_state::workflow::dispatch::{self, Backlog, Stranded};
use cairn_state::workflow::{self, Indexed};

use super::{Findings, RECENT};

/// How long a run may wait for room before that is a problem.
const QUEUE_PATIENCE: Duration = Duration::from_secs(60);
/// The versions without hosts that a job's description names.
const STRANDED_WARNINGS_MAX: usize = 8;

pub(super) fn examine(head: &Head, rows: &View, now: ClusterTime, findings: &mut Findings) -> Result<(), Fault> {
    WORKFLOWS.all().each(rows, |row| {
        findings.count(Subject::Run, Scope::Workflow(row.name), row.admitted + row.queued);
        Ok(ControlFlow::Continue(()))
    })?;
    let since = calendar::at(head, now).unwrap_or_default().0.saturating_sub(RECENT.as_millis() as u64);
    let (mut hostless, mut waiting) = (BTreeMap::new(), BTreeMap::new());
    for (count, run) in workflow::indexed(rows, Indexed::Hostless)? {
        hostless.insert(run.workflow.clone(), Backlog { first: run, count, age: Duration::ZERO, has_hosts: false });
    }
    for mut backlog in dispatch::backlogs(head, rows, now)? {
        let all = if backlog.has_hosts { &mut waiting } else { &mut hostless };
        if let Some(other) = all.remove(&backlog.first.workflow) {
            let count = backlog.count + other.count;
            backlog = Backlog { count, ..std::cmp::max_by_key(backlog, other, |it| it.age) };
        }
        all.insert(backlog.first.workflow.clone(), backlog);
    }
    let why_unassigned = |run: &Run| {
        let asked = GetRun { workflow: run.workflow.clone(), id: run.id.clone(), from: run.entries, wait_ms: 0 };
        Ok::<_, Fault>(workflow::get(head, rows, &asked)?.host)
    };

    for (count, run) in workflow::indexed(rows, Indexed::Stuck)? {
        add(rows, findings, Kind::RunsStuck, (count, &run), "is stuck", &run.trouble)?;
    }
    for Backlog { first, count, .. } in hostless.values() {
        let cause = why_unassigned(first)? + &remedy_without_host(rows, first)?;
        add(rows, findings, Kind::RunsWithoutHost, (*count, first), "waits for a host", &cause)?;
    }
    for Backlog { first, count, age, .. } in waiting.values().filter(|it| it.age >= QUEUE_PATIENCE) {
        let cause = match first.invocation.as_ref().is_some_and(|it| it.is_deployed) {
            true => format!("deployment {} has as many calls under way as it gets at once", first.version),
            false => "its hosts are at their limits; add hosts, or raise max_steps".into(),
        };
        add(rows, findings, Kind::RunsWait, (*count, first), &format!("has waited for {} s", age.as_secs()), &cause)?;
    }
    for (count, run) in workflow::indexed(rows, Indexed::Blocked)? {
        add(rows, findings, Kind::RunsBlocked, (count, &run), "is blocked", &run.blocked)?;
    }
    for (count, run) in workflow::indexed(rows, Indexed::Retrying)? {
        add(rows, findings, Kind::RunsRetrying, (count, &run), "keeps failing, and is retried", &run.trouble)?;
    }
    for (count, run) in workflow::indexed(rows, Indexed::FailedSince(since))? {
        let end = workflow::entry(rows, &run, run.entries.saturating_sub(1))?.unwrap_or_default();
        add(rows, findings, Kind::RunsFailed, (count, &run), "has failed in the last hour", &end.error)?;
    }
    Ok(())
}

/// Adds a warning to a job's description if its deploy has left runs without a host.
pub fn add_stranded_runs(rows: &View, reply: &mut GetJobReply) -> Result<(), Fault> {
    let Some(job) = reply.job.as_ref().filter(|job| !job.stopped) else { return Ok(()) };
    let Stranded { examples, may_grow } = dispatch::stranded(rows, &job.name)?;
    reply.is_probing |= may_grow;
    let mut warnings = BTreeSet::new();
    for run in examples.iter().take(STRANDED_WARNINGS_MAX) {
        let (Run { workflow, version, .. }, remedy) = (run, remedy_without_host(rows, run)?);
        warnings.insert(format!(
            "Runs of version {version} of {workflow} wait, because no host serves that version{remedy}"
        ));
    }
    reply.warnings.extend(warnings);
    Ok(())
}

/// What to do about a run without a host, after a semicolon. It is empty if no other version has a host.
fn remedy_without_host(rows: &View, Run { workflow, version, .. }: &Run) -> Result<String, Fault> {
    let Some(newest) = workflow::newest_served(rows, workflow)?.filter(|it| it != version) else {
        return Ok(String::new());
    };
    Ok(format!(
        "; start one, or replay the runs on other code: \
         cairn workflow retry --all {workflow} --version {version} --to-version {newest}"
    ))
}

fn add(
    rows: &View,
    findings: &mut Findings,
    kind: Kind,
    (count, example): (u64, &Run),
    what: &str,
    cause: &str,
) -> Result<(), Fault> {
    let (name, id) = (&example.workflow, &example.id);
    let cause = cairn_model::rules::task::cut(cause, cairn_model::limits::RUN_ERROR_BYTES_MAX);
    let others = if count > 1 { format!(" (and {} more)", count - 1) } else { String::new() };
    let problem = Problem::new(kind, Subject::Run, name, format!("Run {name}/{id}{others} {what}: {cause}"));
    let mut problem = problem.within(Scope::Workflow(name.clone()), id);
    // A run that has ended does not wait for its deployment's job.
    if kind != Kind::RunsFailed && workflow::object::is_deployed(example) {
        let deployment = workflow::object::deployment(rows, example.version)?;
        problem.needs.extend(deployment.filter(|it| !it.job.is_empty()).map(|it| Part::Job(it.job)));
    }
    findings.problems.push(problem);
    Ok(())
}
