//! The problems that actor nodes report.

use cairn_model::problems::{Kind, Problem, Scope, Subject};
use cairn_model::proto::v1::NodeReport;
use cairn_model::rules::actor::check_name;

use super::Findings;

/// Bounds what one node, which is a user's program, can add to the list.
const APPLICATIONS_MAX: usize = 100;

/// Adds a problem if the actor node is unreachable, and one each for up to 100 failing applications.
pub fn examine(report: &NodeReport, findings: &mut Findings) {
    let (node, scope) = (&report.name, Scope::ActorNode(report.name.clone()));
    findings.count(Subject::Application, scope.clone(), report.applications.len() as u64);
    let problem = |kind, name, text| Problem::new(kind, Subject::Application, name, text).within(scope.clone(), node);
    if !report.unreachable.is_empty() {
        let text = format!("An actor node does not answer: {}", report.unreachable);
        findings.problems.push(problem(Kind::ActorNodeUnreachable, node, text));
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
