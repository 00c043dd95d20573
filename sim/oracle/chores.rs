//! Oracle: how runs come and go (promised in docs/reference/workflow-operations.md).
//!
//! A schedule goes on, and starts no time twice. Each accepted start is one run with keys of its own, also under an id that was
//! used before, and no deletion takes a run that has not ended. An ended run stays for its retention, and is then deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use cairn_model::proto::v1::{ChangeRunReply, ListRuns, Run, RunPhase};
use cairn_sdk::client::{Client, ClientError};

use super::Violations;
use super::jobs::Patience;
use super::timers::explained_jumps_back;
use super::workflows::{RUNS_MAX, list};

/// The name of the workflow, and of the job that starts it.
pub const CHORE: &str = "chore";
/// The workflow's retention.
pub const RETENTION: Duration = Duration::from_secs(10);

/// What the operator was told, and what the steps have done.
#[derive(Default)]
pub struct Chores(Mutex<Seen>);

#[derive(Default)]
struct Seen {
    /// The keys of the steps that have executed, by the id of their run.
    keys: BTreeMap<String, BTreeSet<String>>,
    /// How many runs were started under each id, at least and at most.
    starts: BTreeMap<String, (usize, usize)>,
    /// The last sight of the id that no operator deletes.
    kept: Option<Run>,
}

/// Retention and schedules follow dates, so they promise no durations across the correction of a wrong date.
fn has_steady_dates() -> bool {
    explained_jumps_back() == 0
}

impl Chores {
    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.0.lock().unwrap()
    }

    /// Notes an attempt of a run's step.
    pub fn executed(&self, id: &str, key: String) {
        self.seen().keys.entry(id.into()).or_default().insert(key);
    }

    /// Notes the answer to a start.
    pub fn started(&self, id: &str, answer: &Result<ChangeRunReply, ClientError>) {
        let mut seen = self.seen();
        let (least, most) = seen.starts.entry(id.into()).or_default();
        let is_new = answer.as_ref().is_ok_and(|reply| reply.started);
        *least += usize::from(is_new);
        *most += usize::from(is_new || matches!(answer, Err(ClientError::Unknown(_))));
    }

    /// Checks that the run before this one under the same id was kept for long enough.
    pub fn saw_kept(&self, run: Run, violations: &Violations) {
        let Some(before) = self.seen().kept.replace(run.clone()).filter(|it| it.number != run.number) else { return };
        let free_at = before.started_at_ms.max(before.ended_at_ms) + RETENTION.as_millis() as u64;
        if run.started_at_ms < free_at && has_steady_dates() {
            violations.add("an ended run is kept for its retention", format!("{run:?} has replaced {before:?}"));
        }
    }

    /// The keys of the scheduled runs, by their times. An id is the job's name, a number, and the time.
    fn scheduled(&self) -> BTreeMap<String, BTreeSet<String>> {
        let mut times = BTreeMap::<_, BTreeSet<_>>::new();
        for (id, keys) in &self.seen().keys {
            if let Some(time) = id.splitn(3, '.').nth(2) {
                times.entry(time.to_owned()).or_default().extend(keys.iter().cloned());
            }
        }
        times
    }

    /// Waits for one more scheduled run, removes the schedule, and waits until all runs are deleted.
    ///
    /// # Errors
    /// That takes too long, or the cluster does not answer.
    pub async fn check(&self, client: &Client, violations: &Violations) -> Result<(), String> {
        let failed = |error: ClientError| format!("a healed cluster has refused an operator: {error}");
        let patience = Patience::begin(RUNS_MAX);
        if client.get_job(CHORE).await.map_err(failed)?.job.is_some() {
            let before = self.scheduled().len();
            while self.scheduled().len() == before && has_steady_dates() {
                patience.pause("a schedule starts no workflow").await?;
            }
            for run in client.get_job(CHORE).await.map_err(failed)?.runs {
                let id = run.steps[0].workflow_run.split_once('/').unwrap_or_default().1;
                if run.phase() != RunPhase::Running
                    && (run.phase() != RunPhase::Succeeded || !self.seen().keys.contains_key(id))
                {
                    violations.add("a job ends as its workflow does", format!("{run:?}"));
                }
            }
            client.stop_job(CHORE, true).await.map_err(failed)?;
            while client.get_job(CHORE).await.map_err(failed)?.job.is_some() {
                patience.pause("the job of a workflow is not removed").await?;
            }
        }
        let all = ListRuns { workflow: CHORE.into(), ..ListRuns::default() };
        while let Some(run) = list(client, all.clone()).await.map_err(failed)?.pop().filter(|_| has_steady_dates()) {
            patience.pause(&format!("{run:?} is not deleted")).await?;
        }
        if let Some((time, keys)) = self.scheduled().into_iter().find(|(_, keys)| keys.len() > 1) {
            violations.add("a scheduled time runs once", format!("{time} ran with the keys {keys:?}"));
        }
        let seen = self.seen();
        for (id, (least, most)) in &seen.starts {
            let ran = seen.keys.get(id).map_or(0, BTreeSet::len);
            if !(*least..=*most).contains(&ran) {
                violations.add(
                    "each start is one run",
                    format!("{id} was started {least} to {most} times, and ran {ran} times"),
                );
            }
        }
        Ok(())
    }
}
