//! Waits for a run, and reports its steps on the way.

use cairn_jobs::note;
use cairn_jobs::progress::Progress;
use cairn_jobs::status::step_text;
use cairn_model::problems;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::get_task::By;
use cairn_model::proto::v1::{JobRun, RunPhase, RunStep, TaskPhase};
use cairn_sdk::client::Client;

use super::{Outcome, POLL_INTERVAL, find};
use crate::Failure;

/// Waits for a run, unless the cluster is held.
pub(crate) async fn await_run(
    client: &Client,
    progress: &dyn Progress,
    job: &str,
    number: u64,
) -> Result<Outcome, Failure> {
    let (_, reply) = find(client, job).await?;
    if reply.is_held
        && let Some(run) = reply.runs.into_iter().find(|run| run.run == number)
    {
        return Ok(Outcome::HeldRun { job: job.into(), run });
    }
    let run = wait(client, progress, job, number).await?;
    Ok(Outcome::Run { job: job.into(), cause: cause_of(client, &run).await, run })
}

/// Waits until a run has ended, and reports the progress of its steps.
async fn wait(client: &Client, progress: &dyn Progress, job: &str, number: u64) -> Result<JobRun, Failure> {
    let (mut told, mut reason, mut looks) = (Vec::new(), String::new(), 0_u32);
    loop {
        let (_, reply) = find(client, job).await?;
        let run = reply.runs.into_iter().find(|run| run.run == number);
        let run =
            run.ok_or_else(|| Failure::Refused(format!("run {number} of job {job} is no longer in its history")))?;
        let steps: Vec<&str> = run.steps.iter().map(step_text).collect();
        told.resize(steps.len(), "waiting");
        for ((step, now), before) in run.steps.iter().zip(&steps).zip(&told) {
            if now != before {
                let name = if step.name.is_empty() { job } else { &step.name };
                note!(
                    progress,
                    "{name}: {now}{}",
                    why_not_started(client, step).await?.map(|why| format!(": {why}")).unwrap_or_default()
                );
            }
        }
        looks += 1;
        let waits =
            |step: &&RunStep| step.task > 0 && [TaskPhase::Pending, TaskPhase::Assigned].contains(&step.phase());
        // Report only long waits.
        if looks.is_multiple_of(10)
            && let Some(step) = run.steps.iter().find(waits)
        {
            let why = client.get_task(By::Id(step.task)).await?.waiting_for;
            if !why.is_empty() && std::mem::replace(&mut reason, why) != reason {
                note!(progress, "{} waits: {reason}", if step.name.is_empty() { job } else { &step.name });
            }
        }
        told = steps;
        if run.phase() != RunPhase::Running {
            return Ok(run);
        }
        client.pause(POLL_INTERVAL).await;
    }
}

/// Why a failed step has no output.
pub async fn why_not_started(client: &Client, step: &RunStep) -> Result<Option<String>, Failure> {
    if step.task == 0 || step.phase() != TaskPhase::Failed {
        return Ok(None);
    }
    let exit = client.get_task(By::Id(step.task)).await?.found.and_then(|mut task| task.attempts.pop()?.exit);
    Ok(exit.filter(|exit| exit.reason() == Reason::NotStarted).as_ref().map(problems::exit_text))
}

/// How the failed step of a failed run has ended, after a colon. Otherwise it is empty.
pub async fn cause_of(client: &Client, run: &JobRun) -> String {
    if let Some(step) =
        run.steps.iter().find(|step| step.phase() == TaskPhase::Failed && run.phase() == RunPhase::Failed)
        && let Ok(reply) = client.get_task(By::Id(step.task)).await
        && let Some(exit) = reply.found.and_then(|mut task| task.attempts.pop()?.exit)
    {
        let subject = if step.name.is_empty() { "it" } else { &step.name };
        return format!(": {subject} {}", problems::exit_text(&exit));
    }
    String::new()
}
