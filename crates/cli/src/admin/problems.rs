//! The list of problems, as `cairn cluster status --check` and `cairn top` show it.

use cairn_model::problems::{deploy_text, impact_text};
use cairn_model::proto::v1::{self, OverviewReply};
use serde::Serialize;

use crate::units::time_text;
use crate::{Output, output};

/// Prints the list, and returns the exit status.
pub(super) fn check(overview: &OverviewReply, output: Output) -> i32 {
    let problems = overview.problems.iter();
    match output {
        Output::Json => output::json(&ProblemsView::new(overview)),
        Output::Simple => {
            problems.for_each(|it| output::simple(&[severity(it), &it.kind, &it.subject, &it.name, &it.text]));
        }
        Output::Table => {
            problems.flat_map(lines).for_each(|line| say!("{line}"));
            say!("{}", verdict(overview));
        }
    }
    (!overview.problems.is_empty()).into()
}

/// A problem's first line has its impact and its cause. One that another causes is indented.
pub(super) fn lines(problem: &v1::Problem) -> Vec<String> {
    // A member before 0.6 sends only a text.
    if problem.cause.is_empty() {
        return vec![format!("{}: {}", severity(problem), problem.text)];
    }
    let indent = if problem.caused_by.is_empty() { "" } else { "    " };
    let mut lines = vec![format!("{indent}{}: {}", impact_text(problem), problem.cause)];
    if problem.since_ms > 0 {
        let deploy = deploy_text(problem).map(|text| format!(". {text}")).unwrap_or_default();
        lines.push(format!("{indent}  since:  {}{deploy}", time_text(problem.since_ms)));
    }
    lines.push(format!("{indent}  impact: {}", problem.effect));
    lines.push(format!("{indent}  remedy: {}", problem.remedy));
    lines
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

#[derive(Serialize)]
pub(super) struct ProblemsView<'a> {
    problems: Vec<ProblemView<'a>>,
    problem_count: u64,
    views_all: bool,
}

impl<'a> ProblemsView<'a> {
    pub(super) fn new(overview: &'a OverviewReply) -> Self {
        let problems = overview.problems.iter().map(ProblemView::new).collect();
        Self { problems, problem_count: count(overview), views_all: views_all(overview) }
    }
}

fn count(overview: &OverviewReply) -> u64 {
    overview.tallies.iter().map(|tally| tally.problems).sum()
}

fn views_all(overview: &OverviewReply) -> bool {
    overview.viewer.as_ref().is_some_and(|viewer| viewer.views_all)
}

fn severity(problem: &v1::Problem) -> &'static str {
    if problem.is_critical { "critical" } else { "warning" }
}

#[derive(Serialize)]
pub(super) struct ProblemView<'a> {
    kind: &'a str,
    severity: &'static str,
    subject: &'a str,
    name: &'a str,
    instance: &'a str,
    text: &'a str,
    id: &'a str,
    since_ms: Option<u64>,
    impact: &'a str,
    effect: &'a str,
    cause: &'a str,
    remedy: &'a str,
    caused_by: Option<&'a str>,
    deploy: Option<DeployView<'a>>,
}

#[derive(Serialize)]
struct DeployView<'a> {
    job: &'a str,
    version: u64,
    at_ms: u64,
}

impl<'a> ProblemView<'a> {
    pub(super) fn new(problem: &'a v1::Problem) -> Self {
        let v1::Problem { kind, subject, name, instance, text, id, impact, effect, cause, remedy, .. } = problem;
        Self {
            kind,
            severity: severity(problem),
            subject,
            name,
            instance,
            text,
            id,
            since_ms: Some(problem.since_ms).filter(|since| *since > 0),
            impact,
            effect,
            cause,
            remedy,
            caused_by: output::non_empty(&problem.caused_by),
            deploy: problem.deploy.as_ref().map(|it| DeployView { job: &it.job, version: it.version, at_ms: it.at_ms }),
        }
    }
}
