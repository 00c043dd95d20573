//! The options for placement.

use cairn_jobs::file::placement::{affinity, if_set, label_match, opposite, pin, preference, priority, strategy};
pub use cairn_jobs::file::placement::{counted, counted_in_file};
pub(crate) use cairn_jobs::file::placement::{json, sized_group};
use cairn_jobs::worker::WorkerName;
use cairn_model::proto::v1::scheduling::Strategy;
use cairn_model::proto::v1::{Affinity, Counted, LabelMatch, Preference, Scheduling, TaskOptions};
use clap::Args;

const HEADING: &str = "Placement";

/// The options that say where a task runs.
#[derive(Args, Default)]
pub(crate) struct Placement {
    /// How to choose among equal workers: spread, pack, round-robin or cheapest [default: spread]
    #[arg(long, help_heading = HEADING, value_parser = strategy)]
    strategy: Option<Strategy>,
    /// Priority from -100 to 100; higher ones are placed first, and preempt lower ones [default: 0]
    #[arg(long, help_heading = HEADING, value_parser = priority, allow_negative_numbers = true)]
    priority: Option<i32>,
    /// Run only on the worker with this name or id
    #[arg(long, help_heading = HEADING)]
    worker: Option<WorkerName>,
    /// Rule for the worker's labels: zone=a, zone!=a, or zone=a,b for one of several; repeatable
    #[arg(long = "constraint", help_heading = HEADING, value_parser = label_match, value_name = "RULE")]
    constraints: Vec<LabelMatch>,
    /// Prefer workers that match a rule, with a weight from -100 to 100: disk=ssd:50; repeatable
    #[arg(long, help_heading = HEADING, value_parser = preference, value_name = "RULE:WEIGHT")]
    prefer: Vec<Preference>,
    /// Run beside a job: on one of its workers, or with the same label; a weight makes it optional; repeatable
    #[arg(long, help_heading = HEADING, value_parser = affinity, value_name = "JOB[,by=LABEL][,weight=N]")]
    affinity: Vec<Affinity>,
    /// Run away from a job; repeatable
    #[arg(long, help_heading = HEADING, value_parser = affinity, value_name = "JOB[,by=LABEL][,weight=N]")]
    anti_affinity: Vec<Affinity>,
    /// Units of a counted resource to reserve: gpu=2; repeatable
    #[arg(long = "resource", help_heading = HEADING, value_parser = counted, value_name = "NAME=COUNT")]
    resources: Vec<Counted>,
}

impl Placement {
    /// Adds these options to the rules from a file, and replaces its single values.
    pub(crate) fn over(&self, file: Option<Scheduling>) -> Option<Scheduling> {
        let mut rules = file.unwrap_or_default();
        rules.strategy = self.strategy.map_or(rules.strategy, i32::from);
        rules.priority = self.priority.unwrap_or(rules.priority);
        self.worker.iter().for_each(|worker| pin(&mut rules, worker));
        rules.constraints.extend_from_slice(&self.constraints);
        rules.preferences.extend_from_slice(&self.prefer);
        rules.affinities.extend(self.affinity.iter().cloned().chain(self.anti_affinity.iter().cloned().map(opposite)));
        rules.resources.retain(|counted| self.resources.iter().all(|own| own.name != counted.name));
        rules.resources.extend_from_slice(&self.resources);
        if_set(rules)
    }
}

/// Prints the rules in one line, if there are any.
pub(crate) fn describe(options: Option<&TaskOptions>) {
    if let Some(rules) = options.and_then(|options| options.scheduling.as_ref()) {
        let keys: Vec<String> = json(rules).iter().map(|(key, value)| format!("{key} = {value}")).collect();
        say!("placement: {}", keys.join("  "));
    }
}
