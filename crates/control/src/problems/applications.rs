//! The problems that actor nodes report.

use cairn_model::problems::{Kind, Problem, Scope, Subject};
use cairn_model::proto::v1::NodeReport;
use cairn_model::rules::actor::{busy_text, check_name};

use super::Findings;

/// Bounds what one node, which is a user's program, can add to the list.
const APPLICATIONS_MAX: usize = 100;

/// The stuck actors that a problem names.
const NAMED_MAX: usize = 4;

/// Adds a problem if the actor node is unreachable or has stuck actors, and one each for up to 100 failing applications.
pub fn examine(report: &NodeReport, findings: &mut Findings) {
    let (node, scope) = (&report.name, Scope::ActorNode(report.name.clone()));
    findings.count(Subject::Application, scope.clone(), report.applications.len() as u64);
    let problem = |kind, name, text| Problem::new(kind, Subject::Application, name, text).within(scope.clone(), node);
    if !report.unreachable.is_empty() {
        let text = format!("An actor node does not answer: {}", report.unreachable);
        findings.problems.push(problem(Kind::ActorNodeUnreachable, node, text));
    }
    if !report.stuck.is_empty() {
        findings.problems.push(
            problem(Kind::ActorsStuck, node, stuck_text(report)).with_remedy("To end one: cairn actor kill ADDRESS"),
        );
    }
    // The name becomes the value of a label.
    let named = report.applications.iter().filter(|it| check_name("name", &it.name).is_ok());
    let failed = named.filter_map(|it| {
        let what = match it.checks.iter().find(|check| !check.failure.is_empty()) {
            _ if it.state == "failed" => format!("has failed: {}", it.reason),
            Some(check) if it.state == "running" => format!("fails its check {}: {}", check.name, check.failure),
            _ => return None,
        };
        Some(problem(Kind::ApplicationFailed, &it.name, format!("Application {} on {node} {what}", it.name)))
    });
    findings.problems.extend(failed.take(APPLICATIONS_MAX));
}

fn stuck_text(report: &NodeReport) -> String {
    let mut parts = Vec::new();
    for actor in report.stuck.iter().take(NAMED_MAX) {
        let node = if actor.name.contains('/') { String::new() } else { format!("@{}", report.name) };
        parts.push(format!("{}{node} is {}", actor.name, busy_text(actor)));
    }
    let others = report.stuck_actors.saturating_sub(parts.len() as u64);
    if others > 0 {
        parts.push(format!("and {others} more"));
    }
    format!("Actors on {} are stuck: {}.", report.name, parts.join("; "))
}
