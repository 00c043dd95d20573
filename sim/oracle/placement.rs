//! Oracle: tasks run where their rules allow, no two have the same GPU, a group starts as one, and only lower priorities
//! are preempted (promised in docs/reference/scheduling.md). Labels and GPUs are checked against what really ran.

use std::collections::BTreeMap;

use cairn_model::io::LaunchRequest;
use cairn_model::limits::ATTEMPTS_KEPT;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{Scheduling, Task};

use super::Violations;
use super::attempts::Ledger;
use crate::host::network::HostId;

const RULES: &str = "a task runs where its rules allow";

pub(crate) const GPU: &str = "gpu";
/// How many each worker has, in the runs with this load.
pub(crate) const GPUS: u32 = 2;
/// The highest priority of the load.
pub(crate) const HIGHEST: i32 = 1;
pub(crate) const ZONE: &str = "zone";
pub(crate) const ZONES: [&str; 2] = ["a", "b"];

fn zone(host: HostId) -> &'static str {
    ZONES[host as usize % ZONES.len()]
}

/// The labels of a host's worker.
pub(crate) fn labels(host: HostId) -> [String; 2] {
    [format!("{ZONE}={}", zone(host)), format!("cost={}", host % 3)]
}

pub(crate) fn rules(task: &Task) -> Option<&Scheduling> {
    task.options.as_ref()?.scheduling.as_ref()
}

/// An attempt has begun on a host.
pub(crate) fn began(host: HostId, LaunchRequest { launch, options, .. }: &LaunchRequest, ledger: &Ledger) {
    let Some(rules) = &options.scheduling else { return };
    let is_met = rules.constraints.iter().all(|rule| rule.values.iter().any(|it| it == zone(host)) != rule.is_negated);
    let listed = launch.env.iter().filter(|(name, _)| name == "CAIRN_RESOURCE_GPU").flat_map(|(_, it)| it.split(','));
    let units: Vec<u32> = listed.filter_map(|unit| unit.parse().ok()).filter(|unit| *unit < GPUS).collect();
    if !is_met || units.len() as u32 != rules.resources.iter().map(|wanted| wanted.count).sum::<u32>() {
        ledger.violations.add(RULES, format!("task {} began on {host} with GPUs {units:?}: {rules:?}", launch.task));
    }
    units.into_iter().for_each(|unit| ledger.take_unit((host, unit), launch.task, launch.token));
}

/// Checks the attempts of all tasks that there are.
pub(crate) fn check(tasks: &[Task], violations: &Violations) {
    let mut groups: BTreeMap<&str, Vec<Option<u64>>> = BTreeMap::new();
    for task in tasks {
        let named = rules(task).map_or(0, |rules| rules.worker);
        if named > 0 && task.attempts.iter().any(|attempt| attempt.worker != named) {
            violations.add(RULES, format!("{task:?}"));
        }
        let is_victim = task.attempts.iter().flat_map(|it| &it.exit).any(|exit| exit.reason() == Reason::Preempted);
        // A task without rules has no GPU, so its end would help no other.
        let is_in_the_way = rules(task).is_some_and(|rules| rules.priority < HIGHEST);
        if is_victim && (!is_in_the_way || task.options.as_ref().is_some_and(|options| options.no_rerun)) {
            violations.add("only a lower priority that can run again is preempted", format!("{task:?}"));
        }
        if let Some(group) = rules(task).and_then(|rules| rules.group.as_ref()).filter(|_| task.job.is_empty()) {
            let starts = groups.entry(&group.name).or_insert_with(|| vec![None; group.size as usize]);
            // The oldest attempts are forgotten.
            starts.pop();
            if task.attempts.len() < ATTEMPTS_KEPT {
                starts.insert(0, task.attempts.first().map(|attempt| attempt.assigned_ms));
            }
        }
    }
    for (name, starts) in groups.iter().filter(|(_, starts)| starts.iter().any(|start| *start != starts[0])) {
        violations.add("a group is assigned as one", format!("the tasks of {name} were assigned at {starts:?}"));
    }
}
