//! Warns of what a task asks for, and the cluster lacks.

use std::collections::BTreeSet;

use cairn_jobs::progress::Progress;
use cairn_jobs::warning;
use cairn_model::features::LIMITS;
use cairn_model::proto::v1::scheduling::Strategy;
use cairn_model::proto::v1::{Counted, Scheduling, TaskOptions, TaskSpec, Worker};
use cairn_model::rules::{namespace, scheduling};
use cairn_sdk::client::Client;

/// Warns of what the cluster cannot give a task, or does not know.
pub async fn warn(
    client: &Client,
    progress: &dyn Progress,
    job: Option<&str>,
    spec: Option<&TaskSpec>,
    options: Option<&TaskOptions>,
) {
    if !cfg!(target_os = "linux") && spec.is_some() && client.list_workers().await.is_ok_and(|all| all.is_empty()) {
        warning!(progress, "this waits for a worker, and a worker needs Linux; `cairn dev` has none on this system");
    }
    warn_of_limits(client, progress, spec, options).await;
    if let Some(rules) = options.and_then(|options| options.scheduling.as_ref()) {
        let name = client.qualified(job.or(spec.map(|spec| &*spec.name)).unwrap_or_default());
        warn_of_rules(client, progress, namespace::of(&name), job, rules).await;
    }
}

/// Warns if a task has limits, and may be placed on a worker that cannot enforce them.
async fn warn_of_limits(
    client: &Client,
    progress: &dyn Progress,
    spec: Option<&TaskSpec>,
    options: Option<&TaskOptions>,
) {
    if options.is_none_or(|options| options.limits.is_none()) {
        return;
    }
    let Some(spec) = spec else { return };
    let Ok(mut workers) = client.list_workers().await else { return };
    workers.retain(|worker| {
        spec.features.iter().all(|name| worker.features.contains(name))
            && !worker.features.iter().any(|it| it == LIMITS)
    });
    if let Some(first) = workers.first() {
        let others = if workers.len() > 1 { format!(" and {} more", workers.len() - 1) } else { String::new() };
        warning!(
            progress,
            "worker {}{others} cannot enforce memory_max, cpu_max or pids_max, which need root and cgroup v2; to \
             avoid such workers, require the feature {LIMITS}",
            first.id
        );
    }
}

/// Warns of workers, labels, resources and jobs that the cluster does not know, which are probably mistyped.
async fn warn_of_rules(
    client: &Client,
    progress: &dyn Progress,
    namespace: &str,
    own_job: Option<&str>,
    rules: &Scheduling,
) {
    // A list of all workers is large, and is read only if the rules name something.
    if !unknown_names(rules, &[]).is_empty()
        && let Ok(workers) = client.list_workers().await
    {
        unknown_names(rules, &workers).iter().for_each(|text| warning!(progress, "{text}; see: cairn worker list"));
    }
    let jobs: BTreeSet<String> = rules.affinities.iter().map(|rule| namespace::qualify(namespace, &rule.job)).collect();
    for job in jobs.iter().filter(|job| Some(job.as_str()) != own_job) {
        let name = if job.contains(':') { job.clone() } else { format!("{}:{job}", namespace::DEFAULT) };
        if client.get_job(&name).await.is_ok_and(|reply| reply.job.is_none()) {
            warning!(progress, "an affinity names the job {job}, and there is no such job yet");
        }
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
