//! The spans of runs and of the attempts of their steps. The member that takes a host's records sends them.
//!
//! A span's id follows from the run's key and the record, so a record that is sent twice gives the same span.

use std::time::Duration;

use cairn_model::proto::v1::change_run::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::run_record::Kind as Said;
use cairn_model::proto::v1::{Run, RunRecord, RunState, reply};
use cairn_model::rules::task;
use cairn_model::rules::workflow::FORCED;
use cairn_model::spans::{Context, Span};
use cairn_model::time::WallTime;
use cairn_server::Server;
use cairn_state::workflow;
use xxhash_rust::xxh3::xxh3_128;

/// Whether [`record`] has anything to do for a command.
pub(in crate::api) fn is_traced(server: &Server, kind: &Kind) -> bool {
    server.metrics.tracer.get().is_some() && matches!(kind, Kind::RecordRuns(_) | Kind::ChangeRun(_))
}

/// Records the spans that a command has ended.
pub(in crate::api) fn record(server: &Server, kind: &Kind, reply: &reply::Kind) {
    let (Some(tracer), Ok((_, rows))) = (server.metrics.tracer.get(), server.reader.view()) else { return };
    let find = |workflow: &str, id: &str| workflow::find(&rows, workflow, id).ok().flatten();
    let now = server.io.clock.wall();
    match (kind, reply) {
        (Kind::RecordRuns(request), reply::Kind::RecordRuns(reply)) => {
            let taken = request.records.iter().take(reply.taken as usize);
            for record in taken.filter(|record| !reply.fenced.contains(&record.fence)) {
                let run = record.run.as_ref().and_then(|name| find(&name.workflow, &name.id));
                run.and_then(|run| of_record(&run, record, now)).into_iter().for_each(|span| tracer.record(span));
            }
        }
        (Kind::ChangeRun(change), reply::Kind::ChangeRun(reply)) if !reply.is_repeat => {
            let is_cancel = matches!(change.change, Some(Change::Cancel(_)));
            let ended =
                find(&change.workflow, &change.id).filter(|run| is_cancel && run.state() == RunState::Cancelled);
            ended.into_iter().for_each(|run| tracer.record(Span::of_run(&run, FORCED, now)));
        }
        _ => {}
    }
}

fn of_record(run: &Run, record: &RunRecord, now: WallTime) -> Option<Span> {
    let (error, attempt, took_ms) = match record.kind.as_ref()? {
        Said::End(end) if !end.restart => return Some(Span::of_run(run, &end.error, now)),
        Said::Step(step) => (&step.error, step.attempts, step.took_ms),
        Said::StepFailed(failed) => (&failed.error, failed.attempts, failed.took_ms),
        _ => return None,
    };
    let unique = [&run.key[..], &record.fence.to_be_bytes(), &record.number.to_be_bytes()].concat();
    let took_ms = took_ms.min(now.0);
    Some(Span {
        context: Context::below(Some(Context::of_run(run)), xxh3_128(&unique)),
        name: format!("step {}", record.name),
        is_call: false,
        began: WallTime(now.0 - took_ms),
        took: Duration::from_millis(took_ms),
        attributes: [Span::run_attributes(run), vec![("cairn.workflow.attempt", attempt.to_string())]].concat(),
        error: (!error.is_empty()).then(|| task::cut(error, cairn_model::limits::TROUBLE_BYTES_MAX).into()),
    })
}
