//! `cairn job plan`, and the warnings that `run` shares with it.

use std::collections::{BTreeMap, BTreeSet};

use cairn_jobs::change::{as_stored, effect, harms, with_remedy};
use cairn_model::error::Reject;
use cairn_model::proto::descriptors;

use cairn_model::proto::v1::{ConfigureWorkflow, GetJobReply, JobSpec, PlanJobReply, PlannedTask, Unplaceable};
use cairn_model::rules::service::{check_change, lender};
use cairn_model::rules::task::is_ended;

use cairn_model::wire::Wire as _;
use cairn_sdk::client::{Client, ClientError};
use prost_reflect::{DynamicMessage, SerializeOptions};
use serde_json::{Value, json};

use super::newest;
use crate::admin::worker::{Titles, titles};
use crate::task::{placement, why};
use crate::{Connection, Failure, Output, output};

/// Whether a job would be refused, and how a service's instances would be placed; `None` from a server that is too old
/// to say.
pub(crate) async fn placement(client: &Client, spec: &JobSpec) -> Result<Option<PlanJobReply>, Failure> {
    match client.plan_job(spec.clone()).await {
        Err(ClientError::Invalid(_)) => Ok(None),
        reply => Ok(Some(reply?)),
    }
}

/// Why the cluster would refuse a job, or could never run it.
pub(crate) async fn objection(
    client: &Client,
    spec: &JobSpec,
    stored: &GetJobReply,
) -> Result<Option<String>, Failure> {
    if let Err(reject) = check_change(&newest(stored), spec, stored.instances.iter().any(|task| !is_ended(task))) {
        return Ok(Some(reject.to_string()));
    }
    let plan = placement(client, spec).await?.unwrap_or_default();
    let never = plan.unplaceable.iter().find(|it| it.is_permanent).map(|it| {
        let hint = "; a network for containers needs a worker that runs as root, with iproute2 and nftables";
        let is_rootless = it.why.contains(cairn_model::rules::network::container::FEATURE);
        if it.why.contains(cairn_model::rules::host_path::ACCESS) {
            let namespace = cairn_model::rules::namespace::of(&spec.name);
            let remedy = format!("root can allow a path: cairn worker allow-path WORKER PATH --for {namespace}");
            return format!("it fits on no worker ({}); {remedy}", it.why);
        }
        format!("it fits on no worker ({}){}", it.why, if is_rootless { hint } else { "" })
    });
    Ok(Some(with_remedy(plan.refusal)).filter(|why| !why.is_empty()).or(never))
}

/// One line for each reason why instances cannot be placed.
pub(super) fn unplaceable_lines(job: &str, unplaceable: &[Unplaceable]) -> Vec<String> {
    let line = |same: &[Unplaceable]| {
        let Unplaceable { place, why, .. } = &same[0];
        let more = if same.len() > 1 { format!(" and {} more", same.len() - 1) } else { String::new() };
        format!("{job}/{place}{more} cannot be placed: {why}")
    };
    unplaceable.chunk_by(|one, other| one.why == other.why).map(line).collect()
}

/// Warns of what would do harm, and of names that the cluster does not know, which are probably mistyped.
pub(crate) async fn warn(client: &Client, spec: &JobSpec, reply: &GetJobReply) -> Result<(), Failure> {
    harms(spec, reply).iter().for_each(|text| tell!("warning: {text}"));
    for options in spec.steps.iter().flat_map(|step| &step.options).filter(|it| !it.volumes_of.is_empty()) {
        // The jobs of a project start together.
        let is_coming =
            !options.project.is_empty() || lender(spec).is_some_and(|(job, _)| client.qualified(job) == spec.name);
        let owner = &options.volumes_of;
        match client.get_volume(owner).await {
            _ if is_coming => {}
            Ok(None) => tell!("warning: {owner} has no volume, so the job waits; see: cairn volume list"),
            Ok(Some(volume)) if volume.attempt > 0 && spec.service.is_none() && options.capture.is_none() => tell!(
                "warning: {owner} runs, so its files change while this job reads them; for a consistent copy write capture = true"
            ),
            Ok(Some(_)) | Err(_) => {}
        }
    }
    if spec.service.as_ref().is_some_and(|service| !service.rule.is_empty())
        && let Ok(Some(plan)) = placement(client, spec).await
    {
        plan.warnings.iter().for_each(|text| tell!("warning: {}", crate::output::one_line(text)));
    }
    crate::admin::volume::backups::warn(client, spec).await?;
    if let Some(label) = spec.service.as_ref().map(|service| &service.spread).filter(|label| !label.is_empty()) {
        let workers = client.list_workers().await?;
        let mut labels = workers.iter().flat_map(|worker| &worker.features).filter_map(|it| it.split_once('='));
        if !labels.any(|(name, _)| name == label) {
            tell!(
                "warning: no worker has a label {label}, so instances are only spread over workers; see: cairn worker list"
            );
        }
    }
    for workflow in spec.steps.iter().flat_map(|step| &step.workflow).map(|workflow| workflow.name.clone()) {
        let unchanged = ConfigureWorkflow { workflow, ..ConfigureWorkflow::default() };
        if let Err(ClientError::Rejected(reject @ Reject::NotFound(_))) = client.configure_workflow(unchanged).await {
            tell!("warning: {reject}; until one does, the job's runs fail");
        }
    }
    for step in &spec.steps {
        crate::task::warn(client, Some(&spec.name), step.task.as_ref(), step.options.as_ref()).await;
    }
    let templates = spec.steps.iter().flat_map(|step| &step.options).flat_map(|options| &options.templates);
    let read: BTreeSet<&String> = templates.flat_map(|template| &template.services).collect();
    for service in read.into_iter().filter(|service| client.qualified(service) != spec.name) {
        // A deployer may read the addresses of a job that it may not view.
        if client.get_job(service).await.is_ok_and(|reply| reply.job.is_none()) {
            tell!("warning: a template reads the service {service}, and there is no such job yet");
        }
    }
    Ok(())
}

/// Flattens a specification into dotted paths and their values.
fn flat(spec: &JobSpec) -> BTreeMap<String, String> {
    fn walk(path: &str, value: &Value, all: &mut BTreeMap<String, String>) {
        match value {
            Value::Object(fields) => {
                for (name, value) in fields {
                    walk(&format!("{path}.{name}"), value, all);
                }
            }
            Value::Array(items) if items.iter().any(Value::is_object) => {
                for (at, value) in items.iter().enumerate() {
                    let name = value["name"].as_str().filter(|name| !name.is_empty());
                    let name = name.map_or_else(|| at.to_string(), str::to_owned);
                    walk(&format!("{path}.{name}"), value, all);
                }
            }
            value => drop(all.insert(path.trim_start_matches('.').into(), value.to_string())),
        }
    }
    // Placement rules are shown under the keys that the job's file uses.
    let (mut spec, mut rules) = (JobSpec { images: Vec::new(), folder: String::new(), ..spec.clone() }, Vec::new());
    for step in &mut spec.steps {
        let keys = step.options.as_mut().and_then(|options| options.scheduling.take()).map(|it| placement::json(&it));
        let prefix = if step.name.is_empty() { String::new() } else { format!("steps.{}.", step.name) };
        rules.extend(keys.into_iter().flatten().map(|(key, value)| (format!("{prefix}{key}"), value.to_string())));
    }
    let message = descriptors().get_message_by_name("cairn.v1.JobSpec").expect("it was compiled");
    let spec = DynamicMessage::decode(message, &*spec.encode_to_vec()).expect("what was encoded can be decoded");
    let options = SerializeOptions::new().use_proto_field_name(true).stringify_64_bit_integers(false);
    let value = spec.serialize_with_options(serde_json::value::Serializer, &options).expect("a message becomes JSON");
    let mut all = BTreeMap::new();
    walk("", &value, &mut all);
    // Drop uninformative prefixes, such as the index of a job's only step.
    let short = |path: String| {
        ["steps.0.task.", "steps.0.options.", "service."]
            .iter()
            .fold(path, |path, start| path.strip_prefix(start).map(str::to_owned).unwrap_or(path))
    };
    all.into_iter().map(|(path, value)| (short(path), value)).chain(rules).collect()
}

/// The settings in which two specifications differ.
pub(crate) fn changed_keys(before: &JobSpec, spec: &JobSpec) -> Vec<String> {
    let (old, new) = (flat(before), flat(spec));
    BTreeSet::from_iter(old.keys().chain(new.keys()))
        .into_iter()
        .filter(|it| old.get(*it) != new.get(*it))
        .cloned()
        .collect()
}

/// Prints what would change if this specification were put.
pub(super) async fn plan(connection: &Connection, mut spec: JobSpec) -> Result<(), Failure> {
    let client = super::client_for(connection, &mut spec)?;
    let spec = &spec;
    let mut reply = client.get_job(&spec.name).await?;
    cairn_jobs::change::assume_password(&mut reply, spec);
    let spec = &as_stored(spec.clone(), &reply);
    let before = reply.job.is_some().then(|| newest(&reply));
    let (mut old, mut new) = (before.as_ref().map(flat).unwrap_or_default(), flat(spec));
    let paths: BTreeSet<String> = old.keys().chain(new.keys()).cloned().collect();
    let changes: Vec<_> = paths.iter().filter(|path| old.get(*path) != new.get(*path)).collect();
    for shown in [&mut old, &mut new].into_iter().filter_map(|side| side.get_mut("backup.repository")) {
        *shown = cairn_model::rules::repository::address::redacted(shown);
    }
    if let Some(before) = &before {
        let is_live = reply.instances.iter().any(|task| !is_ended(task));
        check_change(before, spec, is_live).map_err(|reject| Failure::Refused(reject.to_string()))?;
    }
    warn(&client, spec, &reply).await?;
    let placed = placement(&client, spec).await?;
    if let Some(placed) = placed.as_ref().filter(|placed| !placed.refusal.is_empty()) {
        return Err(Failure::Refused(with_remedy(placed.refusal.clone())));
    }
    let effect = effect(before.as_ref(), spec, &reply, placed.as_ref());
    let PlanJobReply { unplaceable, tasks, .. } = placed.unwrap_or_default();
    let planned = |it: &PlannedTask| json!({ "name": it.name, "choice": it.choice.as_ref().map(why::choice_json), "why": it.why });
    match connection.output {
        Output::Json => {
            let change = |path: &&String| json!({ "key": path, "from": old.get(*path), "to": new.get(*path) });
            output::json(&json!({
                "name": spec.name,
                "changes": changes.iter().map(change).collect::<Vec<_>>(),
                "effect": effect,
                "tasks": tasks.iter().map(planned).collect::<Vec<_>>(),
                "unplaceable": unplaceable.iter().map(|it| json!({ "place": it.place, "why": it.why })).collect::<Vec<_>>(),
            }));
        }
        output => {
            let text = |side: &BTreeMap<String, String>, path: &String| {
                side.get(path).map_or("-".into(), |text| shortened(text, output))
            };
            let row = |path: &&String| vec![(*path).clone(), text(&old, path), text(&new, path)];
            let rows: Vec<_> = changes.iter().map(row).collect();
            if !rows.is_empty() {
                output::table(output, &["KEY", "NOW", "THEN"], &rows);
            }
            if output == Output::Table {
                say!("{effect}");
                print_tasks(&tasks, &titles(&client, output).await);
            }
            let steps =
                tasks.iter().filter(|it| !it.why.is_empty()).map(|it| format!("{} would wait: {}", it.name, it.why));
            for line in unplaceable_lines(&spec.name, &unplaceable).into_iter().chain(steps) {
                if output == Output::Table { say!("{line}") } else { tell!("{line}") }
            }
        }
    }
    Ok(())
}

/// Prints where the first tasks would go, each with its runners-up, and all victims.
fn print_tasks(tasks: &[PlannedTask], title: Titles<'_>) {
    const SHOWN: usize = 10;
    const RUNNERS_UP: usize = 2;
    let placed: Vec<_> = tasks.iter().filter_map(|task| Some((&task.name, task.choice.as_ref()?))).collect();
    let mut rows = Vec::new();
    for (name, choice) in placed.iter().take(SHOWN) {
        for (at, candidate) in choice.candidates.iter().take(1 + RUNNERS_UP).enumerate() {
            let start = [if at == 0 { name } else { "  runner-up" }.to_owned(), title(candidate.worker)];
            rows.push(start.into_iter().chain(why::scores(candidate)).collect::<Vec<_>>());
        }
    }
    if !rows.is_empty() {
        output::table(Output::Table, &["TASK", "WORKER"].into_iter().chain(why::SCORES).collect::<Vec<_>>(), &rows);
    }
    if placed.len() > SHOWN {
        say!("and {} more; -o json shows all", placed.len() - SHOWN);
    }
    for (name, choice) in placed.iter().filter(|(_, choice)| choice.claimed_on > 0) {
        match &choice.victims[..] {
            [] => say!(
                "{name} would go to worker {}, when the tasks that are stopping there have ended",
                title(choice.claimed_on)
            ),
            victims => {
                say!(
                    "{name} would go to worker {}, and preempt {}",
                    title(choice.claimed_on),
                    why::victims_text(victims)
                )
            }
        }
    }
}

/// Shortens long values, such as templates, to fit a table.
fn shortened(text: &str, output: Output) -> String {
    const CHARS: usize = 160;
    match text.char_indices().nth(CHARS).filter(|_| output == Output::Table) {
        Some((at, _)) => format!("{}… ({} bytes)", &text[..at], text.len()),
        None => text.into(),
    }
}
