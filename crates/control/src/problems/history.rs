//! When problems began, and which starts and ends the leader records.
//!
//! A problem begins when a survey first finds it. The leader records that if its next survey agrees, and likewise the end.
//! So a hiccup is not recorded, and the first survey of a new leader changes nothing.

use std::collections::BTreeMap;

use cairn_model::error::Fault;
use cairn_model::limits::{PROBLEM_CHANGES_PAGE_MAX, PROBLEMS_MAX};
use cairn_model::problems::{Impact, Kind, Part, Problem, Scope, Subject, span_text};
use cairn_model::proto::v1::{self, Head, NoteProblems, PrecedingDeploy};
use cairn_model::rules::{format, webhook};
use cairn_model::time::{ClusterTime, WallTime};
use cairn_state::table::View;
use cairn_state::{calendar, job, problem};

use super::Findings;

/// A problem that begins within this time after a deploy names that deploy.
const DEPLOY_WINDOW_MS: u64 = 5 * 60_000;
/// After so long without a survey, a problem may have ended and begun again.
const SIGHTING_GAP_MS: u64 = 60_000;
/// The rest of the recorded problems is kept for outages, for data at risk, and for the notice that this bound is reached.
const MILD_PROBLEMS_MAX: usize = PROBLEMS_MAX / 5 * 4;
/// How long a webhook may fail before that is a problem.
const WEBHOOK_PATIENCE_MS: u64 = 60_000;

/// When this member has first seen the problems of its last survey.
#[derive(Default)]
pub struct Sightings {
    since_ms: BTreeMap<String, u64>,
    surveyed_at: WallTime,
}

impl Sightings {
    /// Gives ranked problems their starts, and the deploys before those. A recorded start takes precedence.
    pub fn date(&mut self, head: &Head, rows: &View, now: WallTime, problems: &mut [Problem]) -> Result<(), Fault> {
        if head.format < format::PROBLEMS {
            return Ok(());
        }
        let mut before = std::mem::take(&mut self.since_ms);
        if std::mem::replace(&mut self.surveyed_at, now).0.abs_diff(now.0) > SIGHTING_GAP_MS {
            before.clear();
        }
        let recorded = BTreeMap::from_iter(problem::open(rows)?.into_iter().map(|it| (it.id.clone(), it)));
        // A cause comes before its effects. A deploy is no suspect if that is a node.
        let mut is_of_node = false;
        for (at, problem) in problems.iter_mut().enumerate() {
            if problem.caused_by.is_empty() {
                is_of_node = problem.is_of_node;
            }
            let id = problem.id();
            if let Some(recorded) = recorded.get(&id) {
                problem.since_ms = recorded.since_ms;
                problem.deploy.clone_from(&recorded.deploy);
                continue;
            }
            problem.since_ms = before.get(&id).copied().unwrap_or(now.0);
            self.since_ms.insert(id, problem.since_ms);
            if at < PROBLEMS_MAX && !is_of_node {
                problem.deploy = preceding_deploy(rows, problem)?;
            }
        }
        Ok(())
    }
}

fn preceding_deploy(rows: &View, problem: &Problem) -> Result<Option<PrecedingDeploy>, Fault> {
    let of_run = problem.needs.iter().find_map(|part| if let Part::Job(name) = part { Some(name) } else { None });
    let name = match problem.subject {
        Subject::Job | Subject::Vm => Some(&problem.name),
        Subject::Run => of_run,
        Subject::Member | Subject::Worker | Subject::Task | Subject::Application => None,
    };
    let Some(name) = name else { return Ok(None) };
    // The cluster makes versions too, as at a rollback. Those have a reason.
    let versions = job::get(rows, name)?.versions;
    let Some(version) = versions.iter().rfind(|it| it.why.is_empty() && it.put_ms <= problem.since_ms) else {
        return Ok(None);
    };
    if problem.since_ms - version.put_ms > DEPLOY_WINDOW_MS {
        return Ok(None);
    }
    Ok(Some(PrecedingDeploy { job: name.clone(), version: version.version, at_ms: version.put_ms }))
}

/// What one leader remembers of its last survey.
#[derive(Default)]
pub struct Recorder {
    /// The problems by their ids; `None` before its first survey.
    found: Option<BTreeMap<String, Impact>>,
}

impl Recorder {
    /// The starts and ends that this survey and the one before agree on, and that are not recorded yet. A problem whose
    /// impact has become worse begins again.
    pub fn changes(&mut self, rows: &View, problems: &[Problem]) -> Result<Option<NoteProblems>, Fault> {
        // Of several findings with one id, the first is the worst.
        let found = BTreeMap::from_iter(problems.iter().rev().map(|problem| (problem.id(), problem.impact)));
        let Some(before) = self.found.replace(found.clone()) else { return Ok(None) };
        let impact_of = |name: &str| Impact::ALL.iter().copied().find(|it| it.name() == name).unwrap_or(Impact::Outage);
        let mut open = BTreeMap::from_iter(problem::open(rows)?.into_iter().map(|it| (it.id, impact_of(&it.impact))));
        let ended = open.extract_if(.., |id, _| !found.contains_key(id) && !before.contains_key(id));
        let ended = ended.take(PROBLEM_CHANGES_PAGE_MAX).map(|(id, _)| id).collect();
        let mut note = NoteProblems { ended, begun: Vec::new() };
        for problem in problems {
            let (id, impact) = (problem.id(), problem.impact);
            let Some(earlier) = before.get(&id) else { continue };
            let is_news = match open.get(&id) {
                Some(recorded) => impact.max(*earlier) < *recorded,
                None if impact <= Impact::DataAtRisk || problem.kind == Kind::WebhookFailing => {
                    open.len() < PROBLEMS_MAX
                }
                None => open.len() < MILD_PROBLEMS_MAX,
            };
            if is_news && note.begun.len() < PROBLEM_CHANGES_PAGE_MAX {
                open.insert(id, impact);
                note.begun.push(v1::Problem { text: String::new(), ..problem.message() });
            }
        }
        Ok(if note == NoteProblems::default() { None } else { Some(note) })
    }
}

/// Adds a problem if the webhook has failed for a while, has refused its last message, or is not told of everything.
pub(super) fn examine_webhook(
    head: &Head,
    rows: &View,
    now: ClusterTime,
    findings: &mut Findings,
) -> Result<(), Fault> {
    let log = problem::log(rows)?;
    // The name of its server may be a secret, too. No grant has an empty namespace.
    let finding = |name: &str, what: &str| {
        let cause = format!("The webhook at {} {what}", webhook::origin(&log.url));
        Problem::new(Kind::WebhookFailing, Subject::Member, name, cause).within(Scope::Namespace(String::new()), "")
    };
    if !log.url.is_empty() && problem::open(rows)?.len() >= MILD_PROBLEMS_MAX {
        let what = format!("gets only outages and data at risk while {MILD_PROBLEMS_MAX} problems are open.");
        let full = finding("unsent", &what).with_impact(Impact::Degraded, "Nobody is told of further mild problems.");
        findings.problems.push(full.with_remedy("Stop the jobs that have failed."));
    }
    if log.failure.is_empty() {
        return Ok(());
    }
    let what = match problem::undelivered(rows, &log)? {
        Some(change) => {
            let waited_ms = calendar::at(head, now).unwrap_or_default().0.saturating_sub(change.at_ms);
            if waited_ms < WEBHOOK_PATIENCE_MS {
                return Ok(());
            }
            format!("has taken no message for {}", span_text(waited_ms))
        }
        None => "has refused its last message".into(),
    };
    findings.problems.push(finding("webhook", &format!("{what}: {}", log.failure)));
    Ok(())
}
