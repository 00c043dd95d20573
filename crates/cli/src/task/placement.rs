//! The options for placement, and warnings about its rules.

use std::collections::BTreeSet;

use cairn_jobs::file::placement::{affinity, if_set, label_match, opposite, pin, preference, priority, strategy};
pub use cairn_jobs::file::placement::{counted, counted_in_file};
pub(crate) use cairn_jobs::file::placement::{json, sized_group};
use cairn_jobs::worker::WorkerName;
use cairn_model::proto::v1::scheduling::Strategy;
use cairn_model::proto::v1::{Affinity, Counted, LabelMatch, Preference, Scheduling, TaskOptions, Worker};
use cairn_model::rules::{namespace, scheduling};
use cairn_sdk::client::Client;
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

/// The workers, labels and counted resources that rules name, and that no worker has.
fn unknown_names(rules: &Scheduling, workers: &[Worker]) -> BTreeSet<String> {
    let mut unknown = BTreeSet::new();
    match workers.iter().find(|worker| worker.id == rules.worker) {
        Some(named) => {
            let broken = rules.constraints.iter().filter(|rule| !rule.matches(named));
            unknown.extend(broken.map(|rule| format!("worker {} does not satisfy the constraint {rule}", named.id)));
        }
        None if rules.worker > 0 => _ = unknown.insert(format!("there is no worker {}", rules.worker)),
        None => {}
    }
    let values_of = |label| workers.iter().filter_map(move |worker| scheduling::label(worker, label));
    let conditions = rules.constraints.iter().chain(rules.preferences.iter().flat_map(|it| &it.condition));
    let by = rules.affinities.iter().filter(|rule| !rule.by.is_empty()).map(|rule| (&*rule.by, &[][..]));
    for (label, values) in conditions.map(|rule| (&*rule.label, &rule.values[..])).chain(by) {
        let absent: Vec<&str> =
            values.iter().map(String::as_str).filter(|it| values_of(label).all(|has| has != *it)).collect();
        if values_of(label).next().is_none() {
            unknown.insert(format!("a rule names the label {label}, which no worker has"));
        } else if !absent.is_empty() {
            unknown.insert(format!("a rule names {label}={}, which no worker has", absent.join(",")));
        }
    }
    for Counted { name, count } in &rules.resources {
        match workers.iter().map(|worker| scheduling::count_of(&worker.counted, name)).max().unwrap_or(0) {
            0 => unknown.insert(format!("no worker has the resource {name}")),
            most => most < *count && unknown.insert(format!("no worker has {name}={count}; the most is {most}")),
        };
    }
    let has_cost = values_of(scheduling::COST).any(|cost| scheduling::parse_cost(cost).is_some());
    if rules.strategy() == Strategy::Cheapest && !has_cost {
        unknown.insert("no worker has a numeric label cost, so the strategy cheapest only packs".into());
    }
    unknown
}

/// Warns of workers, labels, resources and jobs that the cluster does not know, which are probably mistyped.
pub(super) async fn warn(client: &Client, namespace: &str, own_job: Option<&str>, rules: &Scheduling) {
    // A list of all workers is large, and is read only if the rules name something.
    if !unknown_names(rules, &[]).is_empty()
        && let Ok(workers) = client.list_workers().await
    {
        unknown_names(rules, &workers).iter().for_each(|text| tell!("warning: {text}; see: cairn worker list"));
    }
    let jobs: BTreeSet<String> = rules.affinities.iter().map(|rule| namespace::qualify(namespace, &rule.job)).collect();
    for job in jobs.iter().filter(|job| Some(job.as_str()) != own_job) {
        let name = if job.contains(':') { job.clone() } else { format!("{}:{job}", namespace::DEFAULT) };
        if client.get_job(&name).await.is_ok_and(|reply| reply.job.is_none()) {
            tell!("warning: an affinity names the job {job}, and there is no such job yet");
        }
    }
}
