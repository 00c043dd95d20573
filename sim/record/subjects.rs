//! What a diagram shows of tasks, workflow runs, actors and the cluster's decisions, as read from the commands in the log.

use cairn_model::entry::{Body, Entry, Outcome};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{self, change_actors};
use cairn_state::command::refused;
use prost::Message as _;

use super::trace::{Column, Note, Trace};

/// A record may carry a large value.
const TEXT_CHARS_MAX: usize = 400;

/// Notes the commands of an entry that has been applied for the first time.
pub(crate) fn note(trace: &Trace, entry: &Entry, outcome: &Outcome) {
    let Body::Commands { commands, .. } = &entry.body else { return };
    for (command, reply) in commands.iter().zip(&outcome.replies) {
        let Some(kind) = v1::Command::decode(&**command).ok().and_then(|command| command.kind) else { continue };
        let is_refused = v1::Reply::decode(&**reply).is_ok_and(|reply| refused(&reply).is_some());
        for (column, subject, text) in describe(kind) {
            let text: String = text.chars().take(TEXT_CHARS_MAX).collect();
            let span = column.span(subject, if is_refused { format!("refused: {text}") } else { text });
            for begins in [true, false] {
                trace.note(|| Note::Span(span.clone(), begins));
            }
        }
    }
}

fn describe(kind: Kind) -> Vec<(Column, String, String)> {
    let of_run = |workflow: &str, id: &str, text| (Column::Runs, format!("run {workflow}/{id}"), text);
    let of_task = |id: u64, text| (Column::Tasks, format!("task {id}"), text);
    match kind {
        Kind::AssignTasks(assign) if !assign.assignments.is_empty() => assign
            .assignments
            .iter()
            .map(|it| of_task(it.task, format!("is assigned to member {}", it.worker)))
            .collect(),
        Kind::ReportAttempt(v1::ReportAttempt { task, token, exit, .. }) => match exit {
            Some(exit) => vec![of_task(task, format!("attempt {token} is reported as ended: {:?}", exit.reason()))],
            None => vec![of_task(task, format!("attempt {token} is reported as running"))],
        },
        Kind::ReportHealth(report) if !report.changes.is_empty() => {
            let describe = |it: &v1::HealthChange| match it.healthy {
                true => of_task(it.task, format!("attempt {} is reported as healthy", it.token)),
                false => of_task(it.task, format!("attempt {} is reported as unhealthy: {}", it.token, it.trouble)),
            };
            report.changes.iter().map(describe).collect()
        }
        Kind::StopTask(stop) => vec![of_task(stop.id, "a user stops it".into())],
        Kind::ChangeInstances(change) => {
            let mut all = vec![(Column::Events, "log".into(), format!("log: {change:?}"))];
            for (ids, verb) in [(&change.retire, "retires"), (&change.stop, "stops"), (&change.restart, "restarts")] {
                all.extend(ids.iter().map(|id| of_task(*id, format!("its service {} {verb} it", change.job))));
            }
            all
        }
        Kind::ChangeRun(v1::ChangeRun { workflow, id, change: Some(change), .. }) => {
            vec![of_run(&workflow, &id, format!("{change:?}"))]
        }
        Kind::Invoke(v1::Invoke { target: Some(target), .. }) => {
            vec![of_run(&target.service, &target.key, format!("call of {}", target.handler))]
        }
        Kind::RecordRuns(v1::RecordRuns { host, records, .. }) => {
            let describe = |record: v1::RunRecord| {
                let (run, kind) = record.run.zip(record.kind)?;
                Some(of_run(
                    &run.workflow,
                    &run.id,
                    format!("call {}: {kind:?}, by the workflow host {host}", record.call),
                ))
            };
            records.into_iter().filter_map(describe).collect()
        }
        Kind::ChangeActors(v1::ChangeActors { node, change: Some(change), .. }) => {
            let of_node = |text: &str| vec![(Column::Actors, format!("actor node {node}"), text.into())];
            match change {
                change_actors::Change::Put(_) => of_node("registers"),
                change_actors::Change::Remove(_) => of_node("leaves"),
                change_actors::Change::Renew(_) => Vec::new(),
                change_actors::Change::Claims(v1::ActorClaims { claims }) => {
                    let describe = |claim: v1::ActorClaim| {
                        let verb = if claim.releases { "releases" } else { "claims" };
                        (
                            Column::Actors,
                            format!("actor {}", claim.name),
                            format!("{node} {verb} the {:?}", claim.kind()),
                        )
                    };
                    claims.into_iter().map(describe).collect()
                }
            }
        }
        Kind::ExpireWorkers(expire) if expire.workers.is_empty() => Vec::new(),
        kind @ (Kind::AssignTasks(_)
        | Kind::ReportHealth(_)
        | Kind::ReportAway(_)
        | Kind::ReportVolumes(_)
        | Kind::OrderVolume(_)
        | Kind::RegisterWorker(_)
        | Kind::SetWorkerStatus(_)
        | Kind::SetSuspicions(_)
        | Kind::ExpireWorkers(_)
        | Kind::RaiseFormat(_)) => vec![(Column::Events, "log".into(), format!("log: {kind:?}"))],
        _ => Vec::new(),
    }
}
