//! Oracle: a search in the dashboard's lists finds the tasks and runs that the API lists, and only in the state that
//! was asked for (promised in docs/reference/dashboard.md).
//!
//! The user reads before and after it searches. Only a row that has not changed in between is judged.

use cairn_model::ids::TaskId;
use cairn_model::io::RngStream;
use cairn_model::proto::v1::browse::Table;
use cairn_model::proto::v1::{Browse, BrowseReply, ListRuns};
use cairn_sdk::client::{Client, ClientError};

use super::Violations;

const FOUND: &str = "a search finds what matches";
/// Names that tasks and runs share. The empty one selects any state.
const STATES: [&str; 4] = ["", "running", "succeeded", "failed"];

pub(crate) async fn check_tasks(
    client: &Client,
    rng: &mut RngStream,
    violations: &Violations,
) -> Result<(), ClientError> {
    let tasks = client.list_tasks(TaskId(0)).await?.tasks;
    if tasks.is_empty() {
        return Ok(());
    }
    let task = rng.pick(&tasks);
    let worker = rng.range(0, 4);
    let asked = request(Table::Tasks(worker), &task.id.to_string(), rng);
    let found = pages(client, &asked).await?.iter().flat_map(|page| &page.tasks).filter(|it| it.id == task.id).count();
    let is_there = worker == 0 || task.attempts.last().is_some_and(|attempt| attempt.worker == worker);
    let matches = is_there && selects(&asked, task.phase().as_str_name());
    if found != usize::from(matches) && client.list_tasks(TaskId(0)).await?.tasks.contains(task) {
        violations.add(FOUND, format!("{asked:?} found {found} of {task:?}"));
    }
    Ok(())
}

pub(crate) async fn check_runs(
    client: &Client,
    rng: &mut RngStream,
    violations: &Violations,
) -> Result<(), ClientError> {
    let runs = client.list_runs(ListRuns::default()).await?.runs;
    if runs.is_empty() {
        return Ok(());
    }
    let run = rng.pick(&runs);
    let workflow = if rng.chance(500) { run.workflow.clone() } else { String::new() };
    let asked = request(Table::Runs(workflow), &format!("{} {}", run.id, run.workflow), rng);
    let pages = pages(client, &asked).await?;
    let found =
        pages.iter().flat_map(|page| &page.runs).filter(|it| it.workflow == run.workflow && it.id == run.id).count();
    let matches = selects(&asked, run.state().as_str_name());
    if found != usize::from(matches) && client.list_runs(ListRuns::default()).await?.runs.contains(run) {
        violations.add(FOUND, format!("{asked:?} found {found} of {run:?}"));
    }
    Ok(())
}

fn request(table: Table, words: &str, rng: &mut RngStream) -> Browse {
    let search = if rng.chance(500) { words.to_ascii_uppercase() } else { String::new() };
    Browse { table: Some(table), search, state: (*rng.pick(&STATES)).into(), ..Browse::default() }
}

fn selects(asked: &Browse, state: &str) -> bool {
    state.to_lowercase().ends_with(&asked.state)
}

async fn pages(client: &Client, asked: &Browse) -> Result<Vec<BrowseReply>, ClientError> {
    let mut pages = vec![client.browse(asked.clone()).await?];
    while let Some(after) = pages.last().map(|page| page.next.clone()).filter(|next| !next.is_empty()) {
        pages.push(client.browse(Browse { after, ..asked.clone() }).await?);
    }
    Ok(pages)
}
