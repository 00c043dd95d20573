//! Groups problems by their cause, and orders the groups by what users lose.

use std::collections::BTreeMap;

use cairn_model::natural;
use cairn_model::problems::{Part, Problem};

pub(super) fn rank(problems: &mut Vec<Problem>) {
    let roots = roots(problems);
    let own_impacts = Vec::from_iter(problems.iter().map(|problem| problem.impact));
    for (at, root) in roots.iter().copied().enumerate().filter(|(at, root)| at != root) {
        if problems[at].id() != problems[root].id() {
            problems[at].caused_by = problems[root].id();
        }
        problems[root].impact = problems[root].impact.min(own_impacts[at]);
    }
    let key = |at: usize| {
        let Problem { impact, kind, subject, name, .. } = &problems[at];
        (*impact, !kind.is_critical(), *subject, natural::key(name), at)
    };
    let mut order = Vec::from_iter(0..problems.len());
    order.sort_by_cached_key(|at| (key(roots[*at]), roots[*at] != *at, key(*at)));
    let mut unsorted = Vec::from_iter(problems.drain(..).map(Some));
    problems.extend(order.into_iter().filter_map(|at| unsorted[at].take()));
}

/// For each problem, the position of the one that explains it in the end. That is its own if none does.
fn roots(problems: &[Problem]) -> Vec<usize> {
    let mut culprits = BTreeMap::<&Part, usize>::new();
    for (at, problem) in problems.iter().enumerate() {
        if let Some(part) = &problem.breaks {
            culprits.entry(part).or_insert(at);
        }
    }
    let cause = |at: usize| {
        let Problem { breaks, needs, .. } = &problems[at];
        // Only parts below the broken one count, so no chain of causes is a cycle.
        let below = needs.iter().filter(|part| breaks.as_ref().is_none_or(|broken| *part < broken));
        breaks.iter().chain(below).filter_map(|part| culprits.get(part).copied()).find(|other| *other != at)
    };
    (0..problems.len()).map(|at| std::iter::successors(Some(at), |at| cause(*at)).last().unwrap_or(at)).collect()
}

#[cfg(test)]
mod tests {
    use cairn_model::problems::{Impact, Kind, Subject};

    use super::*;

    #[test]
    fn a_cause_leads_its_effects_and_ranks_with_the_worst_of_them() {
        let (worker, db) = (Part::Node(2), Part::Job("db".into()));
        let down = Problem::new(Kind::ServiceDegraded, Subject::Job, "db", "").with_impact(Impact::Outage, "");
        let mut problems = vec![
            Problem::new(Kind::RunsFailed, Subject::Run, "order", ""),
            Problem::new(Kind::RunsRetrying, Subject::Run, "pay", "").needing([db.clone()]),
            Problem::new(Kind::VolumeBackup, Subject::Job, "files", "").needing([Part::Node(3)]),
            down.breaking(db.clone()).needing([worker.clone()]),
            Problem::new(Kind::WorkerOffline, Subject::Worker, 2, "").breaking(worker).needing([db, Part::Quorum]),
        ];
        rank(&mut problems);
        let shown = Vec::from_iter(problems.iter().map(|it| (&*it.name, it.impact.name(), &*it.caused_by)));
        let root = "worker_offline/worker/2";
        let expected = [
            ("2", "outage", ""),
            ("db", "outage", root),
            ("pay", "work_stalled", root),
            ("files", "data_at_risk", ""),
            ("order", "work_failed", ""),
        ];
        assert_eq!(shown, expected);
    }
}
