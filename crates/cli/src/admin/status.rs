//! `cairn cluster status`.

use cairn_model::problems::Problem;
use cairn_model::problems::members::{examine, is_from};
use cairn_model::proto::v1::{self, MemberRole, OverviewReply, StatusReply};
use cairn_sdk::client::Client;
use serde_json::{Value, json};

use crate::{Failure, Output, output};

/// The problems above the table of members.
const SHOWN_MAX: usize = 10;

pub(super) async fn run(client: &Client, checks: bool, output: Output) -> Result<i32, Failure> {
    // This also passes over endpoints that are silent.
    let status = client.status_of_majority().await?;
    if checks {
        return Ok(check(&client.overview(false).await?, output));
    }
    let has_list = !status.members.is_empty() && !["0.1.", "0.2."].iter().any(|old| status.version.starts_with(old));
    let overview =
        async { if has_list && output != Output::Simple { Some(client.overview(false).await) } else { None } };
    let ((each, own), overview) = futures_util::future::join(probe(client, &status), overview).await;
    let overview = overview.and_then(|it| it.inspect_err(|why| tell!("warning: no list of problems: {why}")).ok());
    if output == Output::Json {
        let mut document = output::status_json(&status, &each, &texts(&own));
        document["problems"] = overview.map_or(Value::Null, |it| it.problems.iter().map(problem_json).collect());
        output::json(&document);
        return Ok(0);
    }
    let overview = overview.unwrap_or_default();
    // This machine may fail to reach a node that the member reaches, and it also asks the worker-only nodes.
    let is_own = |it: &&v1::Problem| own.iter().any(|own| own.kind.name() == it.kind && own.name == it.name);
    let mut others = overview.problems.iter().filter(|it| !is_own(it)).map(|it| it.text.clone());
    let mut lines = texts(&own);
    lines.extend(others.by_ref().take(SHOWN_MAX));
    lines.extend(others.next().map(|_| format!("{} See: cairn cluster status --check", verdict(&overview))));
    output::status_table(output, &status, &each, &lines);
    Ok(0)
}

fn check(overview: &OverviewReply, output: Output) -> i32 {
    let problems = overview.problems.iter();
    match output {
        Output::Json => output::json(&problems_json(overview)),
        Output::Simple => {
            problems.for_each(|it| output::simple(&[severity(it), &it.kind, &it.subject, &it.name, &it.text]));
        }
        Output::Table => {
            problems.for_each(|it| say!("{}: {}", severity(it), it.text));
            say!("{}", verdict(overview));
        }
    }
    (!overview.problems.is_empty()).into()
}

/// Asks each node for its own status from this machine, and derives the problems that the answers show.
pub(super) async fn probe(client: &Client, status: &StatusReply) -> (output::Each, Vec<Problem>) {
    let rows = status.members.iter().filter_map(|row| row.member.clone());
    let live: Vec<_> = rows.filter(|member| member.role() != MemberRole::Removed).collect();
    let answers = client.ask_addresses(&live).await;
    let statuses = answers.iter().map(|(id, answer)| (*id, answer.as_ref().map(|(_, own)| own)));
    let problems = examine(status, &statuses.collect());
    let each = answers.into_iter().map(|(id, answer)| (id, answer.ok().filter(|(_, own)| is_from(id, status, own))));
    (each.collect(), problems)
}

pub(super) fn texts(problems: &[Problem]) -> Vec<String> {
    problems.iter().map(|problem| problem.text.clone()).collect()
}

/// One sentence that says whether anything is wrong.
pub(super) fn verdict(overview: &OverviewReply) -> String {
    let scope = if views_all(overview) { "" } else { " in what you may view" };
    match count(overview) {
        0 => format!("No problems{scope}."),
        1 => format!("1 problem{scope}."),
        count => format!("{count} problems{scope}."),
    }
}

pub(super) fn problems_json(overview: &OverviewReply) -> Value {
    let problems: Value = overview.problems.iter().map(problem_json).collect();
    json!({ "problems": problems, "problem_count": count(overview), "views_all": views_all(overview) })
}

fn count(overview: &OverviewReply) -> u64 {
    overview.tallies.iter().map(|tally| tally.problems).sum()
}

fn views_all(overview: &OverviewReply) -> bool {
    overview.viewer.as_ref().is_some_and(|viewer| viewer.views_all)
}

pub(super) fn severity(problem: &v1::Problem) -> &'static str {
    if problem.is_critical { "critical" } else { "warning" }
}

fn problem_json(problem: &v1::Problem) -> Value {
    let v1::Problem { kind, subject, name, instance, text, .. } = problem;
    let severity = severity(problem);
    json!({ "kind": kind, "severity": severity, "subject": subject, "name": name, "instance": instance, "text": text })
}
