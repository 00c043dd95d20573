//! What `cairn job` shows of services, and how it waits for them.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use prost::Message as _;
use prost_reflect::{DynamicMessage, SerializeOptions};
use serde_json::{Value, json};

use super::{LOOK, find, newest};
use crate::cli::task::follow::{Follower, follow, print_once};
use crate::cli::units::time_text;
use crate::cli::{Connection, Failure, Output, output, task};
use crate::client::Client;
use crate::ids::TaskId;
use crate::limits::{SERVICE_LASTS, UPDATE_FAILURES};
use crate::proto::descriptors;
use crate::proto::v1::exit::Reason;
use crate::proto::v1::{GetJobReply, Job, JobSpec, JobVersion, ListEvents, Service, Task, TaskPhase, get_task::By};
use crate::state::service::is_alike;
use crate::state::task::{current, is_ended};
use crate::state::vm;

/// A service's part of its specification.
pub(super) fn json(service: &Service) -> Value {
    json!({
        "count": service.count,
        "spread": service.spread,
        "publish": service.publish,
        "rule": service.rule,
        "exclusive": service.exclusive,
    })
}

/// In a word, how it stands with an instance.
pub(in crate::cli) fn health(task: &Task) -> &'static str {
    let instance = task.instance.clone().unwrap_or_default();
    match task.phase() {
        _ if is_ended(task) => "ended",
        _ if instance.silent => "silent",
        _ if task.stop_wanted => "stopping",
        _ if instance.retired_ms > 0 => "leaving",
        TaskPhase::Pending if task.attempts.is_empty() => "waiting",
        TaskPhase::Pending => "restarting",
        _ if instance.healthy => "healthy",
        TaskPhase::Assigned => "starting",
        _ => "unhealthy",
    }
}

/// Why it is not healthy, as far as that is known.
pub(in crate::cli) fn trouble(task: &Task) -> String {
    let instance = task.instance.clone().unwrap_or_default();
    let last = task.attempts.iter().rev().find_map(|attempt| attempt.exit.as_ref());
    match task.phase() {
        _ if instance.healthy => String::new(),
        TaskPhase::Pending => last.map(task::exit_text).unwrap_or_default(),
        _ => instance.trouble,
    }
}

/// Where the workers are, by their ids.
pub(in crate::cli) async fn hosts(client: &Client) -> Result<BTreeMap<u64, String>, Failure> {
    let members = client.status().await?.members.into_iter().filter_map(|row| row.member);
    let host = |address: String| address.rsplit_once(':').map_or(address.clone(), |(host, _)| host.into());
    Ok(members.map(|member| (member.id, host(member.address))).collect())
}

pub(in crate::cli) fn address(task: &Task, hosts: &BTreeMap<u64, String>) -> String {
    let host = current(task).and_then(|attempt| hosts.get(&attempt.worker)).map_or("", |host| host);
    let ports = task.instance.iter().flat_map(|instance| &instance.ports);
    let addresses: Vec<String> = ports.map(|port| format!("{host}:{}", port.number)).collect();
    if addresses.is_empty() { "-".into() } else { addresses.join(" ") }
}

pub(super) async fn status(
    connection: &Connection,
    client: &Client,
    job: &Job,
    spec: &JobSpec,
    reply: GetJobReply,
) -> Result<(), Failure> {
    let hosts = hosts(client).await?;
    let live: Vec<&Task> = reply.instances.iter().filter(|task| !is_ended(task)).collect();
    let since = |task: &Task| {
        let changed = task.instance.as_ref().map_or(0, |instance| instance.health_at_ms);
        changed.max(current(task).map_or(task.submitted_at_ms, |attempt| attempt.started_at_ms))
    };
    let worker = |task: &Task| current(task).map(|attempt| attempt.worker);
    if connection.output == Output::Json {
        let one = |task: &&Task| {
            let instance = task.instance.clone().unwrap_or_default();
            json!({
                "name": task::name(task),
                "task": task.id,
                "version": instance.version,
                "worker": worker(task),
                "address": address(task, &hosts),
                "ports": instance.ports.iter().map(|port| (port.name.clone(), port.number)).collect::<BTreeMap<_, _>>(),
                "health": health(task),
                "since_ms": since(task),
                "failures": task.failures,
                "trouble": trouble(task),
            })
        };
        let mut document = super::summary_json(job, spec, None);
        document["good_version"] = json!(job.good_version);
        document["instances"] = live.iter().map(one).collect();
        output::json(&document);
        return Ok(());
    }
    if connection.output == Output::Table {
        let state = match job.stopped {
            true => "stopped".into(),
            false if job.good_version == job.version => "healthy".to_owned(),
            false if job.good_version == 0 => "not healthy yet".into(),
            false => format!("an update; the last good version is {}", job.good_version),
        };
        say!("job {}  version {} of {}  {state}", job.name, job.version, time_text(job.updated_ms));
        let command = spec.steps.first().and_then(|step| step.task.as_ref()).map(|task| task.command.join(" "));
        say!("command: {}", command.unwrap_or_default());
        say!("instances: {}\n", spec.service.as_ref().map_or(0, |service| service.count));
    }
    let row = |task: &&Task| {
        vec![
            task::name(task).to_owned(),
            task.instance.as_ref().map_or(0, |instance| instance.version).to_string(),
            worker(task).map_or("-".into(), |worker| worker.to_string()),
            address(task, &hosts),
            health(task).into(),
            time_text(since(task)),
            task.failures.to_string(),
            trouble(task),
        ]
    };
    let head = ["INSTANCE", "VERSION", "WORKER", "ADDRESS", "HEALTH", "SINCE", "FAILURES", "WHY"];
    output::table(connection.output, &head, &live.iter().map(row).collect::<Vec<_>>());
    Ok(())
}

/// The versions that are remembered.
pub(super) fn history(output: Output, reply: &GetJobReply) {
    let good = reply.job.as_ref().map_or(0, |job| job.good_version);
    let count =
        |version: &JobVersion| version.spec.as_ref().and_then(|spec| spec.service.as_ref()).map_or(0, |it| it.count);
    let command = |version: &JobVersion| {
        let task = version.spec.as_ref().and_then(|spec| spec.steps.first()).and_then(|step| step.task.as_ref());
        task.map(|task| task.command.join(" ")).unwrap_or_default()
    };
    if output == Output::Json {
        let one = |version: &JobVersion| {
            json!({
                "version": version.version,
                "put_ms": version.put_ms,
                "count": count(version),
                "command": command(version),
                "is_last_good": version.version == good,
                "why": version.why,
            })
        };
        return output::json(&reply.versions.iter().map(one).collect());
    }
    let row = |version: &JobVersion| {
        let note = if version.version == good && version.why.is_empty() { "last good version" } else { &version.why };
        vec![
            version.version.to_string(),
            time_text(version.put_ms),
            count(version).to_string(),
            command(version),
            note.into(),
        ]
    };
    let head = ["VERSION", "PUT", "COUNT", "COMMAND", "NOTE"];
    output::table(output, &head, &reply.versions.iter().map(row).collect::<Vec<_>>());
}

/// Whether attempts at a task after this one have ended by themselves so often that somebody should look.
fn fails(task: &Task, after: u64) -> bool {
    let by_itself = |reason: Reason| matches!(reason, Reason::Exited | Reason::TimedOut | Reason::NotStarted);
    let exits = task.attempts.iter().filter(|one| one.token > after).filter_map(|attempt| attempt.exit.as_ref());
    !is_ended(task) && exits.filter(|exit| by_itself(exit.reason())).count() as u32 >= UPDATE_FAILURES
}

/// Waits until a version of a service is healthy, and tells what happens on the way.
pub(super) async fn wait(
    connection: &Connection,
    client: &Client,
    name: &str,
    (version, changed): (u64, bool),
    mut after: u64,
) -> Result<i32, Failure> {
    let (mut told, mut looks) = (BTreeMap::new(), 0_u32);
    let attempts = |reply: &GetJobReply| {
        reply.instances.iter().flat_map(|task| &task.attempts).map(|attempt| attempt.token).max().unwrap_or(0)
    };
    // What failed before this was typed says nothing of now.
    let before = if changed { 0 } else { attempts(&find(client, name).await?.1) };
    loop {
        let events = client.list_events(ListEvents { after, job: name.into(), ..ListEvents::default() }).await?;
        after = events.last().map_or(after, |event| event.number);
        events.iter().for_each(|event| tell!("{}: {}", event.kind, event.text));
        let (job, reply) = find(client, name).await?;
        let result = |status: &str, why: &str| {
            let document =
                json!({ "name": name, "version": version, "changed": changed, "result": status, "why": why });
            let row = [name, &version.to_string(), status];
            let why = if why.is_empty() { String::new() } else { format!(": {why}") };
            let words = format!("version {version} of job {name} {status}{why}");
            output::told(connection.output, &document, &row, format_args!("{words}"));
        };
        if job.version != version {
            let now = reply.versions.last().cloned().unwrap_or_default();
            match job.gone_back_from == version {
                true => result("went back", now.why.split_once(": ").map_or("", |(_, why)| why)),
                false => result("was replaced", &format!("version {} is in force", job.version)),
            }
            return Ok(1);
        }
        if job.stopped {
            result("was stopped", "");
            return Ok(1);
        }
        let healthy = reply.instances.iter().filter(|task| health(task) == "healthy").count();
        let count = newest(&reply).service.map_or(0, |service| service.count as usize);
        if job.good_version == version && (changed || healthy >= count) {
            result(if changed { "is healthy" } else { "is healthy, and was in force already" }, "");
            return Ok(0);
        }
        let failing = reply.instances.iter().find(|task| (job.good_version == 0 || !changed) && fails(task, before));
        if let Some(task) = failing {
            let text = format!("{} keeps failing, and is still being retried: {}", task::name(task), trouble(task));
            result("does not get healthy", &text);
            return Ok(1);
        }
        // A short wait is not worth a line.
        looks += 1;
        if looks.is_multiple_of(10) {
            for waiting in reply.instances.iter().filter(|task| task.phase() == TaskPhase::Pending).take(10) {
                let why = client.get_task(By::Id(waiting.id)).await?.waiting_for;
                if !why.is_empty() && told.insert(waiting.id, why.clone()).as_ref() != Some(&why) {
                    tell!("{0} waits: {why}; see: cairn task why {0}", task::name(waiting));
                }
            }
        }
        client.pause(LOOK).await;
    }
}

/// Says what of a job that is stopped may run on, for nobody hears from its worker.
pub(in crate::cli) async fn tell_silent(client: &Client, name: &str) -> Result<(), Failure> {
    let silent = client.get_job(name).await?.instances.into_iter().filter(|task| health(task) == "silent");
    for (task, attempt) in silent.filter_map(|task| Some((task.clone(), current(&task)?.clone()))) {
        let hours = SERVICE_LASTS.as_secs() / 3600;
        let (name, worker) = (task::name(&task), attempt.worker);
        tell!(
            "{name} may keep running on the unreachable worker {worker} until it reconnects, for \
             {hours} hours at most"
        );
    }
    Ok(())
}

/// Prints whole lines, each after the name of its instance.
struct Lines {
    name: String,
    rest: [Vec<u8>; 2],
}

impl Lines {
    fn add(&mut self, is_error: bool, bytes: &[u8]) {
        let rest = &mut self.rest[usize::from(is_error)];
        rest.extend_from_slice(bytes);
        let whole = rest.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        for line in rest.drain(..whole).as_slice().split_inclusive(|byte| *byte == b'\n') {
            let line = [self.name.as_bytes(), b" | ", line].concat();
            // Its reader may have gone, and that must stop nothing.
            if is_error { drop(std::io::stderr().lock().write_all(&line)) } else { output::print(&line) }
        }
    }

    fn end(&mut self) {
        for is_error in [false, true] {
            if !self.rest[usize::from(is_error)].is_empty() {
                self.add(is_error, b"\n");
            }
        }
    }
}

impl Follower for Lines {
    fn begin(&mut self, _: u64) {
        self.end();
    }

    fn write(&mut self, bytes: &[u8]) {
        self.add(false, bytes);
    }

    fn write_error(&mut self, bytes: &[u8]) {
        self.add(true, bytes);
    }

    fn miss(&mut self, what: String) {
        tell!("{}: {what}", self.name);
    }

    fn has_gone(&self) -> bool {
        output::unprinted().is_some()
    }

    fn holds(&self) -> bool {
        false
    }
}

/// Prints what all instances write, each line with its instance.
pub(super) async fn logs(client: &Client, name: &str, reply: GetJobReply, follows: bool) -> Result<(), Failure> {
    let lines = |task: &Task| Lines { name: task::name(task).into(), rest: Default::default() };
    if !follows {
        for task in reply.instances.iter().filter(|task| !is_ended(task) && !task.attempts.is_empty()) {
            let mut lines = lines(task);
            // One may be out of reach, and the others are not.
            if let Err(failure) = print_once(client, task, &mut lines).await {
                tell!("{}: {failure}", task::name(task));
            }
            lines.end();
        }
        return Ok(());
    }
    let (mut known, mut following) = (BTreeSet::new(), FuturesUnordered::new());
    let mut instances = reply.instances;
    loop {
        for task in instances.into_iter().filter(|task| !is_ended(task)) {
            if known.insert(task.id) {
                let mut lines = lines(&task);
                following.push(async move {
                    let ended = follow(client, TaskId(task.id), &mut lines).await;
                    lines.end();
                    ended.map(|_| ())
                });
            }
        }
        tokio::select! {
            biased;
            Some(ended) = following.next(), if !following.is_empty() => {
                if let Err(failure) = ended {
                    tell!("{failure}");
                }
            }
            () = client.pause(LOOK * 5) => {}
        }
        let (job, reply) = find(client, name).await?;
        if output::unprinted().is_some() || job.stopped && following.is_empty() {
            return Ok(());
        }
        instances = reply.instances;
    }
}

/// A specification as paths and values.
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
    let message = descriptors().get_message_by_name("cairn.v1.JobSpec").expect("it was compiled");
    let spec = DynamicMessage::decode(message, &*spec.encode_to_vec()).expect("what was encoded can be decoded");
    let options = SerializeOptions::new().use_proto_field_name(true).stringify_64_bit_integers(false);
    let value = spec.serialize_with_options(serde_json::value::Serializer, &options).expect("a message becomes JSON");
    let mut all = BTreeMap::new();
    walk("", &value, &mut all);
    // Where there is one step, its place says nothing.
    let short = |path: String| {
        ["steps.0.task.", "steps.0.options.", "service."]
            .iter()
            .fold(path, |path, start| path.strip_prefix(start).map(str::to_owned).unwrap_or(path))
    };
    all.into_iter().map(|(path, value)| (short(path), value)).collect()
}

/// Says what would change if this specification were put.
pub(super) async fn plan(connection: &Connection, spec: &JobSpec) -> Result<(), Failure> {
    crate::state::job::check_put(&crate::proto::v1::PutJob { spec: Some(spec.clone()), replaces: None })
        .map_err(|reject| Failure::Refused(reject.to_string()))?;
    let client = connection.client()?;
    let reply = client.get_job(&spec.name).await?;
    let before = reply.job.is_some().then(|| newest(&reply));
    let (old, new) = (before.as_ref().map(flat).unwrap_or_default(), flat(spec));
    let paths: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    let changes: Vec<_> = paths.into_iter().filter(|path| old.get(*path) != new.get(*path)).collect();
    let effect = effect(before.as_ref(), spec, &reply);
    match connection.output {
        Output::Json => {
            let change = |path: &&String| json!({ "key": path, "from": old.get(*path), "to": new.get(*path) });
            output::json(&json!({
                "name": spec.name,
                "changes": changes.iter().map(change).collect::<Vec<_>>(),
                "effect": effect,
            }));
        }
        output => {
            let text =
                |side: &BTreeMap<String, String>, path: &String| side.get(path).cloned().unwrap_or_else(|| "-".into());
            let row = |path: &&String| vec![(*path).clone(), text(&old, path), text(&new, path)];
            let rows: Vec<_> = changes.iter().map(row).collect();
            if !rows.is_empty() {
                output::table(output, &["KEY", "NOW", "THEN"], &rows);
            }
            if output == Output::Table {
                say!("{effect}");
            }
        }
    }
    Ok(())
}

/// What putting a specification does, in a sentence.
fn effect(before: Option<&JobSpec>, spec: &JobSpec, reply: &GetJobReply) -> String {
    let count = |spec: &JobSpec| spec.service.as_ref().map_or(0, |service| service.count);
    let is_stopped = reply.job.as_ref().is_some_and(|job| job.stopped);
    let Some(before) = before else { return format!("job {} is new", spec.name) };
    match () {
        () if is_stopped => format!("job {} is stopped, and begins again", spec.name),
        () if before == spec && spec.service.is_some() => "nothing changes".into(),
        () if spec.service.is_none() && spec.schedule.is_empty() => "it runs again".into(),
        () if before == spec => "nothing changes".into(),
        () if spec.service.is_none() => "it begins with its next moment".into(),
        () if is_alike(before, spec) && count(before) != count(spec) => {
            format!("from {} instances to {}; those that stay go on", count(before), count(spec))
        }
        () if is_alike(before, spec) => "all instances go on".into(),
        () => {
            let options = spec.steps.first().and_then(|step| step.options.as_ref());
            let fixed = options.is_some_and(|options| options.ports.iter().any(|port| port.number > 0));
            let is_one = spec.service.as_ref().is_some_and(|service| service.exclusive) || vm::of(spec).is_some();
            let gap = match (is_one, fixed) {
                (true, _) => "; each old one ends before its successor begins, so there is a gap",
                (_, true) => "; where no other worker has the port free, the old one ends first, and there is a gap",
                _ => "; each new one is healthy before its predecessor ends",
            };
            match count(spec) {
                1 => format!("the instance is replaced{gap}"),
                count => format!("{count} instances are replaced, one after the other{gap}"),
            }
        }
    }
}
