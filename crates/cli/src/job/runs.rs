//! Displays runs and their output for `cairn job`.

pub(super) use cairn_jobs::status::run_phase_name as phase_name;
use cairn_jobs::status::step_text;
use cairn_model::ids::TaskId;
use cairn_model::proto::v1::{JobRun, RunStep, TaskPhase};
use cairn_operate::job::run::why_not_started;
use cairn_operate::job::{POLL_INTERVAL, find};
use cairn_sdk::client::Client;
use serde::Serialize;

use crate::Failure;
use crate::task::printer::Selection;
use crate::task::show::show;
use crate::units::time_text;

#[derive(Serialize)]
pub(crate) struct RunView {
    run: u64,
    version: u64,
    moment_ms: u64,
    began_ms: u64,
    ended_ms: u64,
    phase: &'static str,
    steps: Vec<StepView>,
}

#[derive(Serialize)]
struct StepView {
    name: String,
    task: u64,
    phase: &'static str,
    workflow_run: String,
}

impl RunView {
    pub(super) fn new(run: &JobRun) -> Self {
        let step = |step: &RunStep| StepView {
            name: step.name.clone(),
            task: step.task,
            phase: step_text(step),
            workflow_run: step.workflow_run.clone(),
        };
        Self {
            run: run.run,
            version: run.version,
            moment_ms: run.moment_ms,
            began_ms: run.began_ms,
            ended_ms: run.ended_ms,
            phase: phase_name(run.phase()),
            steps: run.steps.iter().map(step).collect(),
        }
    }
}

pub(super) fn run_row(run: &JobRun) -> Vec<String> {
    let named = run.steps.iter().map(|step| (step, if step.name.is_empty() { &step.workflow_run } else { &step.name }));
    let named = named.filter(|(_, name)| !name.is_empty());
    let steps: Vec<String> = named.map(|(step, name)| format!("{name} {}", step_text(step))).collect();
    let took = match run.ended_ms {
        0 => "-".into(),
        ended => format!("{:.1} s", ended.saturating_sub(run.began_ms) as f64 / 1000.0),
    };
    vec![
        run.run.to_string(),
        phase_name(run.phase()).into(),
        time_text(run.moment_ms),
        time_text(run.began_ms),
        took,
        if steps.is_empty() { "-".into() } else { steps.join(", ") },
    ]
}

pub(super) const RUN_HEAD: [&str; 6] = ["RUN", "PHASE", "DUE", "BEGAN", "TOOK", "STEPS"];

/// Prints the output of a run: of one step, or of all.
pub(super) async fn logs(
    client: &Client,
    job: &str,
    run: &JobRun,
    step: Option<&str>,
    selection: Selection,
) -> Result<(), Failure> {
    if let Some(step) = step.filter(|step| !run.steps.iter().any(|other| other.name == **step)) {
        return Err(Failure::Refused(format!("run {} has no step {step}; see: cairn job status {job}", run.run)));
    }
    for at in 0..run.steps.len() {
        if step.is_some_and(|step| run.steps[at].name != step) {
            continue;
        }
        let mut now = run.steps[at].clone();
        // A later step may not have begun.
        while selection.follow && now.phase() == TaskPhase::Unspecified && !now.skipped {
            client.pause(POLL_INTERVAL).await;
            let (_, reply) = find(client, job).await?;
            let Some(run) = reply.runs.into_iter().find(|other| other.run == run.run) else { return Ok(()) };
            now = run.steps[at].clone();
        }
        if let Some(why) = why_not_started(client, &now).await? {
            tell!("it {why}");
        } else if now.task > 0 {
            show(client, TaskId(now.task), selection).await?;
        } else if !now.workflow_run.is_empty() {
            tell!("a workflow has no output; see: cairn workflow history {}", now.workflow_run);
        } else if now.phase() == TaskPhase::Failed {
            tell!("its workflow could not be started; see: cairn events --job {job}");
        }
    }
    Ok(())
}
