//! `cairn job plan`, and the warnings that `run` shares with it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_model::error::Reject;
use cairn_model::proto::descriptors;
use cairn_model::proto::v1::PutJob;
use cairn_model::proto::v1::{ConfigureWorkflow, GetJobReply, JobSpec, PlanJobReply, PlannedTask, Unplaceable};
use cairn_model::rules::service::{check_change, hook_command, is_alike, lender};
use cairn_model::rules::task::is_ended;
use cairn_model::rules::{job, vm};
use cairn_sdk::client::{Client, ClientError};
use prost::Message as _;
use prost_reflect::{DynamicMessage, SerializeOptions};
use serde_json::{Value, json};

use super::newest;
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

/// One line for each reason why instances cannot be placed.
fn unplaceable_lines(job: &str, unplaceable: &[Unplaceable]) -> Vec<String> {
    let line = |same: &[Unplaceable]| {
        let Unplaceable { place, why, .. } = &same[0];
        let more = if same.len() > 1 { format!(" and {} more", same.len() - 1) } else { String::new() };
        format!("{job}/{place}{more} cannot be placed: {why}")
    };
    unplaceable.chunk_by(|one, other| one.why == other.why).map(line).collect()
}

/// What kind of job a specification is, with its article.
fn kind(spec: &JobSpec) -> &'static str {
    match () {
        () if vm::of(spec).is_some() => "a VM",
        () if spec.service.is_some() => "a service",
        () if spec.schedule.is_empty() => "a job that runs once",
        () => "a scheduled job",
    }
}

/// Warns of settings that would end a job's instances or its schedule.
fn warn_of_harm(spec: &JobSpec, reply: &GetJobReply) {
    let (name, before) = (&spec.name, newest(reply));
    let is_in_force = reply.job.as_ref().is_some_and(|job| !job.stopped);
    let loss = match () {
        () if before.service.is_some() => Some("all its instances are stopped"),
        () => (!before.schedule.is_empty()).then_some("its schedule ends"),
    };
    if let Some(loss) = loss.filter(|_| is_in_force && kind(&before) != kind(spec)) {
        tell!(
            "warning: {name} is {}, and this makes it {}, so {loss}. If that is a mistake, use another name; to undo \
             it: cairn job revert {name}",
            kind(&before),
            kind(spec)
        );
    }
    let timeout = spec.steps.iter().flat_map(|step| &step.task).map(|task| task.timeout_ms).find(|millis| *millis > 0);
    if let Some(millis) = timeout.filter(|_| spec.service.is_some()) {
        let instead =
            if hook_command(spec).is_empty() { "" } else { "; to limit only update.before, use update.before_timeout" };
        tell!(
            "warning: timeout ends every instance after {:?}, healthy or not, and so all at once{instead}",
            Duration::from_millis(millis)
        );
    }
}

/// Warns of what would do harm, and of names that the cluster does not know, which are probably mistyped.
pub(super) async fn warn(client: &Client, spec: &JobSpec, reply: &GetJobReply) -> Result<(), Failure> {
    warn_of_harm(spec, reply);
    for options in spec.steps.iter().flat_map(|step| &step.options).filter(|it| !it.volumes_of.is_empty()) {
        // The jobs of a project start together.
        let is_coming =
            !options.project.is_empty() || lender(spec).is_some_and(|(job, _)| client.qualified(job) == spec.name);
        if !is_coming && client.get_volume(&options.volumes_of).await.is_ok_and(|volume| volume.is_none()) {
            tell!("warning: {} has no volume, so the job waits; see: cairn volume list", options.volumes_of);
        }
    }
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
    let (mut spec, mut rules) = (JobSpec { images: Vec::new(), ..spec.clone() }, Vec::new());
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

/// Prints what would change if this specification were put.
pub(super) async fn plan(connection: &Connection, mut spec: JobSpec) -> Result<(), Failure> {
    let client = super::client_for(connection, &mut spec)?;
    let spec = &spec;
    job::check_put(&PutJob { spec: Some(spec.clone()), replaces: None })
        .map_err(|reject| Failure::Refused(reject.to_string()))?;
    let reply = client.get_job(&spec.name).await?;
    let spec = &super::as_stored(spec.clone(), &reply);
    let before = reply.job.is_some().then(|| newest(&reply));
    let (old, new) = (before.as_ref().map(flat).unwrap_or_default(), flat(spec));
    let paths: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    let changes: Vec<_> = paths.into_iter().filter(|path| old.get(*path) != new.get(*path)).collect();
    if let Some(before) = &before {
        let is_live = reply.instances.iter().any(|task| !is_ended(task));
        check_change(before, spec, is_live).map_err(|reject| Failure::Refused(reject.to_string()))?;
    }
    warn(&client, spec, &reply).await?;
    let placed = placement(&client, spec).await?;
    if let Some(placed) = placed.as_ref().filter(|placed| !placed.refusal.is_empty()) {
        return Err(Failure::Refused(placed.refusal.clone()));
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
                print_tasks(&tasks);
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
fn print_tasks(tasks: &[PlannedTask]) {
    const SHOWN: usize = 10;
    const RUNNERS_UP: usize = 2;
    let placed: Vec<_> = tasks.iter().filter_map(|task| Some((&task.name, task.choice.as_ref()?))).collect();
    let mut rows = Vec::new();
    for (name, choice) in placed.iter().take(SHOWN) {
        for (at, candidate) in choice.candidates.iter().take(1 + RUNNERS_UP).enumerate() {
            let start = [if at == 0 { name } else { "  runner-up" }.to_owned(), candidate.worker.to_string()];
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
                choice.claimed_on
            ),
            victims => {
                say!("{name} would go to worker {}, and preempt {}", choice.claimed_on, why::victims_text(victims))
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

/// Describes the effect of putting a specification, in one sentence.
fn effect(before: Option<&JobSpec>, spec: &JobSpec, reply: &GetJobReply, placed: Option<&PlanJobReply>) -> String {
    let count = |spec: &JobSpec| spec.service.as_ref().map_or(0, |service| service.count);
    let is_stopped = reply.job.as_ref().is_some_and(|job| job.stopped);
    let Some(before) = before else { return format!("job {} is new", spec.name) };
    match () {
        () if is_stopped => format!("job {} is stopped, and begins again", spec.name),
        () if before.service.is_some() && spec.service.is_none() => {
            format!("all instances are stopped, and it becomes {}", kind(spec))
        }
        () if before == spec && spec.service.is_some() => "nothing changes".into(),
        () if spec.service.is_none() && spec.schedule.is_empty() => "it runs again".into(),
        () if before == spec => "nothing changes".into(),
        () if spec.service.is_none() => "it begins with its next moment".into(),
        () if is_alike(before, spec) && count(before) != count(spec) => {
            format!("from {} instances to {}; those that stay go on", count(before), count(spec))
        }
        () if is_alike(before, spec) => "all instances go on".into(),
        () => placed.map_or("the instances are replaced".into(), |placed| replacement(spec, placed)),
    }
}

fn replacement(spec: &JobSpec, placed: &PlanJobReply) -> String {
    if placed.unplaceable.iter().any(|it| it.is_permanent) {
        return "the update would fail at once, and the running instances would stay".into();
    }
    let update = spec.service.as_ref().and_then(|service| service.update.clone()).unwrap_or_default();
    let hook = if hook_command(spec).is_empty() { "" } else { "update.before runs first; then " };
    let pace =
        if update.parallel > 1 { format!("{} at a time", update.parallel) } else { "one after the other".into() };
    let what = match placed.wanted {
        1 => "the instance is replaced".into(),
        count => format!("{count} instances are replaced, {pace}"),
    };
    let gap = match placed.stopped_first {
        _ if !placed.unplaceable.is_empty() => "an old one stays until its successor has room".into(),
        0 => "each new one is healthy before its predecessor ends".into(),
        all if all == placed.wanted => "each old one ends before its successor begins, so there is a gap".into(),
        1 => "one old instance ends before its successor begins, so there is a gap".into(),
        some => format!("{some} old ones end before their successors begin, so there is a gap"),
    };
    let canary =
        if update.canary > 0 { format!("; after {} it waits for promotion", update.canary) } else { String::new() };
    format!("{hook}{what}; {gap}{canary}")
}
