//! Chooses runs by workflow, state, version and time, for `list` and for the commands that change many runs.

use cairn_model::error::Reject;
use cairn_model::proto::v1::change_run::Change;
use cairn_model::proto::v1::{ListRuns, Run, RunState};
use cairn_model::rules::workflow::{self, parse_state};
use cairn_sdk::client::{Client, ClientError};
use clap::Args;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use serde::Serialize;

use super::RunRef;
use crate::units::whole;
use crate::{Failure, Output, output, units};

/// A point in time as the user wrote it.
#[derive(Clone, Copy)]
enum When {
    At(u64),
    /// Milliseconds before now.
    Ago(u64),
}

fn when(text: &str) -> Result<When, String> {
    let local = || text.parse::<DateTime>().ok().and_then(|time| TimeZone::system().to_timestamp(time).ok());
    match text.parse::<Timestamp>().ok().or_else(local) {
        Some(time) => Ok(When::At(time.as_millisecond().max(1).cast_unsigned())),
        None => match units::span(text) {
            Ok(span) if text.ends_with(char::is_alphabetic) => Ok(When::Ago(span.as_millis() as u64)),
            _ => {
                Err(format!("{text:?} is not a time: write 2h for two hours ago, 2026-05-01, or 2026-05-01T12:00:00Z"))
            }
        },
    }
}

/// Conditions that all hold for a run.
#[derive(Args)]
#[group(id = "filter", multiple = true)]
pub struct Filter {
    /// Only runs in this state: running, stuck, succeeded, failed or cancelled
    #[arg(long, value_parser = parse_state)]
    pub(super) state: Option<RunState>,
    /// Only runs of this version
    #[arg(long, value_parser = whole::<u32>("version", 0..=u32::MAX.into()))]
    version: Option<u32>,
    /// Only runs that started at or after this time: 2h for two hours ago, a local date and time, or RFC 3339
    #[arg(long, value_name = "TIME", value_parser = when)]
    since: Option<When>,
    /// Only runs that started before this time
    #[arg(long, value_name = "TIME", value_parser = when)]
    until: Option<When>,
}

impl Filter {
    /// All runs that match, of one workflow or of all.
    pub(super) async fn find(
        &self,
        client: &Client,
        workflow: &str,
        state: Option<RunState>,
    ) -> Result<Vec<Run>, Failure> {
        let millis = |when: Option<When>| match when {
            None => 0,
            Some(When::At(millis)) => millis,
            Some(When::Ago(millis)) => client.wall().0.saturating_sub(millis).max(1),
        };
        let mut asked = ListRuns {
            workflow: workflow.into(),
            state: state.or(self.state).unwrap_or_default().into(),
            after: None,
            version: self.version,
            since_ms: millis(self.since),
            until_ms: millis(self.until),
        };
        if (1..asked.since_ms).contains(&asked.until_ms) {
            let [since, until] = [asked.since_ms, asked.until_ms].map(crate::units::time_text);
            return Err(Failure::usage(format!("--since is {since}, which is later than --until, {until}")));
        }
        let mut runs = Vec::new();
        loop {
            let page = client.list_runs(asked.clone()).await?;
            runs.extend(page.runs.into_iter().filter(|run| workflow::matches(&asked, run)));
            asked.after = page.next;
            if asked.after.is_none() {
                return Ok(runs);
            }
        }
    }
}

/// One run, or those of a workflow that match a filter.
#[derive(Args)]
pub struct Target {
    /// Workflow and id of one run, as in orders/4711, or the invocation id of a call
    #[arg(value_name = "WORKFLOW/ID", required_unless_present = "all")]
    #[arg(conflicts_with_all = ["all", "filter", "dry_run"])]
    run: Option<RunRef>,
    /// Instead of one run: all runs of this workflow that the filters match and the command applies to
    #[arg(long, value_name = "WORKFLOW", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    all: Option<String>,
    #[command(flatten)]
    filter: Filter,
    /// With --all: list the runs, and change nothing
    #[arg(long)]
    dry_run: bool,
}

#[derive(Serialize)]
struct ChangedRuns<'a> {
    workflow: Option<&'a str>,
    ids: Vec<&'a String>,
}

impl Target {
    /// The workflow and the id of the one run; `None` with `--all`.
    pub(super) async fn one(&self, client: &Client) -> Result<Option<(String, String)>, Failure> {
        match &self.run {
            Some(run) => run.resolve(client).await.map(Some),
            None => Ok(None),
        }
    }

    /// Applies a change to each run that matches and that `applies` accepts. `done` is its past participle.
    pub(super) async fn change_all(
        &self,
        output: Output,
        client: &Client,
        change: Change,
        done: &str,
        applies: fn(&Run) -> bool,
    ) -> Result<(), Failure> {
        let mut runs = self.filter.find(client, self.all.as_deref().unwrap_or_default(), None).await?;
        if runs.is_empty() {
            tell!("warning: no run of a workflow {:?} matches", self.all.as_deref().unwrap_or_default());
        }
        runs.retain(applies);
        if self.dry_run {
            super::show::list(output, &runs);
            return Ok(());
        }
        let mut changed = Vec::new();
        for run in &runs {
            match client.change_run(&run.workflow, &run.id, change.clone()).await {
                Ok(_) => changed.push(&run.id),
                Err(ClientError::Rejected(Reject::Conflict(why))) if matches!(change, Change::Resume(_)) => {
                    tell!("warning: {}", output::printable(why.as_bytes()))
                }
                // It has moved on since it was listed.
                Err(ClientError::Rejected(Reject::NotFound(_) | Reject::Conflict(_))) => {}
                Err(error) => {
                    tell!("{} of {} runs were {done} before {}/{}", changed.len(), runs.len(), run.workflow, run.id);
                    return Err(error.into());
                }
            }
        }
        let count = changed.len();
        if count == 0 && !runs.is_empty() && matches!(&change, Change::Resume(it) if it.version.is_some()) {
            return Err(Failure::Refused(format!("none of the {} runs could move", runs.len())));
        }
        let document = ChangedRuns { workflow: self.all.as_deref(), ids: changed };
        let runs = if count == 1 { "run is" } else { "runs are" };
        output::told(output, &document, &[count.to_string()], format_args!("{count} {runs} {done}"));
        Ok(())
    }
}
