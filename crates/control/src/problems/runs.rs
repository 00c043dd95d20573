//! Runs that are stuck, cannot go on, or have failed: one problem for each workflow and kind, with an example.

use std::ops::ControlFlow;

use cairn_model::error::Fault;
use cairn_model::problems::{Kind, Problem, Scope, Subject};
use cairn_model::proto::v1::{GetRun, Head};
use cairn_model::time::ClusterTime;
use cairn_state::calendar;
use cairn_state::schema::WORKFLOWS;
use cairn_state::table::View;
use cairn_state::workflow::{self, Indexed};

use super::{Findings, RECENT};

pub(super) fn examine(head: &Head, rows: &View, now: ClusterTime, findings: &mut Findings) -> Result<(), Fault> {
    WORKFLOWS.all().each(rows, |row| {
        findings.count(Subject::Run, Scope::Workflow(row.name), row.admitted + row.queued);
        Ok(ControlFlow::Continue(()))
    })?;
    let since = calendar::at(head, now).unwrap_or_default().0.saturating_sub(RECENT.as_millis() as u64);
    for (kind, which, what) in [
        (Kind::RunsStuck, Indexed::Stuck, "is stuck"),
        (Kind::RunsWithoutHost, Indexed::Hostless, "waits for a host"),
        (Kind::RunsBlocked, Indexed::Blocked, "is blocked"),
        (Kind::RunsRetrying, Indexed::Retrying, "keeps failing, and is retried"),
        (Kind::RunsFailed, Indexed::FailedSince(since), "has failed in the last hour"),
    ] {
        for (count, run) in workflow::indexed(rows, which)? {
            let (name, id) = (&run.workflow, &run.id);
            let cause = match which {
                Indexed::Stuck | Indexed::Retrying => run.trouble,
                Indexed::Blocked => run.blocked,
                Indexed::Hostless => {
                    let asked = GetRun { workflow: name.clone(), id: id.clone(), from: run.entries, wait_ms: 0 };
                    workflow::get(head, rows, &asked)?.host
                }
                Indexed::FailedSince(_) => {
                    workflow::entry(rows, &run, run.entries.saturating_sub(1))?.unwrap_or_default().error
                }
            };
            let cause = cairn_model::rules::task::cut(&cause, cairn_model::limits::RUN_ERROR_BYTES_MAX);
            let others = if count > 1 { format!(" (and {} more)", count - 1) } else { String::new() };
            let problem = Problem::new(kind, Subject::Run, name, format!("Run {name}/{id}{others} {what}: {cause}"));
            findings.problems.push(problem.within(Scope::Workflow(name.clone()), id));
        }
    }
    Ok(())
}
