//! Displays services for `cairn job`.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use cairn_jobs::status::Health;
use cairn_jobs::status::state;
pub(crate) use cairn_jobs::status::{health, trouble};
use cairn_model::proto::v1::get_task::By;

use cairn_model::proto::v1::{GetJobReply, Job, JobSpec, JobVersion, Port, Task};
use cairn_model::rules::publish::healthy_places;
use cairn_model::rules::service::wanted;
use cairn_model::rules::task::{current, is_ended, progress};
use cairn_sdk::client::Client;
use serde::Serialize;

use super::view::JobView;
use crate::units::time_text;
use crate::{Connection, Failure, Output, output, task};

/// The maximum number of waiting instances for which `status` fetches the reason.
const EXPLAINED_MAX: usize = 20;

/// Maps worker ids to their hosts.
pub(crate) async fn hosts(client: &Client) -> Result<BTreeMap<u64, String>, Failure> {
    let members = client.status().await?.members.into_iter().filter_map(|row| row.member);
    let host = |address: String| address.rsplit_once(':').map_or(address.clone(), |(host, _)| host.into());
    Ok(members.map(|member| (member.id, host(member.address))).collect())
}

pub(crate) fn address(task: &Task, hosts: &BTreeMap<u64, String>) -> String {
    let host = current(task).and_then(|attempt| hosts.get(&attempt.worker)).map_or("", |host| host);
    let ports = task.instance.iter().flat_map(|instance| &instance.ports);
    let text = |Port { name, number }: &Port| match task.options.as_ref().map(|it| it.published(name, 0).0.address) {
        Some(address) if !address.is_unspecified() => format!("{address}:{number}"),
        _ => format!("{host}:{number}"),
    };
    let addresses: Vec<String> = ports.map(text).collect();
    if addresses.is_empty() { "-".into() } else { addresses.join(" ") }
}

#[derive(Serialize)]
struct StatusView<'a> {
    #[serde(flatten)]
    job: JobView<'a>,
    good_version: u64,
    state: String,
    healthy: u32,
    wanted: u32,
    blocked: &'a str,
    halted: &'a str,
    instances: Vec<InstanceView<'a>>,
}

#[derive(Serialize)]
struct InstanceView<'a> {
    name: &'a str,
    task: u64,
    version: u64,
    worker: Option<u64>,
    address: String,
    ports: BTreeMap<String, u32>,
    private_address: Option<Ipv4Addr>,
    health: &'static str,
    since_ms: u64,
    failures: u32,
    trouble: String,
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
    let blocked = job.status.as_ref().map_or("", |status| &status.blocked);
    let halted = job.status.as_ref().map_or("", |status| &status.halted);
    let worker = |task: &Task| current(task).map(|attempt| attempt.worker);
    if connection.output == Output::Json {
        let instances = live.iter().map(|task| {
            let instance = task.instance.clone().unwrap_or_default();
            InstanceView {
                name: task::name(task),
                task: task.id,
                version: instance.version,
                worker: worker(task),
                address: address(task, &hosts),
                ports: instance.ports.into_iter().map(|port| (port.name, port.number)).collect(),
                private_address: task.interface.as_ref().map(|interface| interface.ip()),
                health: health(task).name(),
                since_ms: since(task),
                failures: task.failures,
                trouble: trouble(task),
            }
        });
        output::json(&StatusView {
            job: JobView::new(job, spec, None),
            good_version: job.good_version,
            state: state(job, spec, &reply),
            healthy: healthy_places(&reply.instances),
            wanted: wanted(job, spec),
            blocked,
            halted,
            instances: instances.collect(),
        });
        return Ok(());
    }
    if connection.output == Output::Table {
        let state = state(job, spec, &reply);
        say!("job {}  version {} of {}  {state}", job.name, job.version, time_text(job.updated_ms));
        let command = spec.steps.first().and_then(|step| step.task.as_ref()).map(|task| task.command.join(" "));
        say!("command: {}", command.unwrap_or_default());
        spec.steps.iter().for_each(|step| crate::package::describe(step.options.as_ref()));
        spec.steps.iter().for_each(|step| crate::task::placement::describe(step.options.as_ref()));
        for role in spec.steps.iter().filter_map(super::role) {
            say!("role: {role}");
        }
        for options in spec.steps.iter().flat_map(|step| &step.options).filter(|it| it.disconnect_ms > 0) {
            say!("disconnect: {:?}", Duration::from_millis(options.disconnect_ms));
        }
        say!("instances: {}", wanted(job, spec));
        for it in &job.deployments {
            say!("deployment {}: version {}", it.id, it.version);
        }
        for (name, text) in reply.preparations.iter().filter_map(|it| Some((task::name(it), progress(it)?))) {
            say!("{name}: {text}");
        }
        if !blocked.is_empty() {
            say!("blocked: {blocked}");
        }
        if !halted.is_empty() {
            say!("halted: {halted}");
        }
        say!("");
    }
    let mut waits = BTreeMap::new();
    for task in
        live.iter().filter(|task| matches!(health(task), Health::Waiting | Health::Restarting)).take(EXPLAINED_MAX)
    {
        let mut causes = vec![client.get_task(By::Id(task.id)).await?.waiting_for, trouble(task)];
        causes.retain(|cause| !cause.is_empty());
        waits.insert(task.id, causes.join("; its last attempt: "));
    }
    let title = crate::worker_names::titles(client, connection.output).await;
    let row = |task: &&Task| {
        vec![
            task::name(task).to_owned(),
            task.instance.as_ref().map_or(0, |instance| instance.version).to_string(),
            worker(task).map_or("-".into(), &title),
            address(task, &hosts),
            match health(task) {
                // No check has failed yet. Scripts rely on the word that the other formats have.
                Health::Unhealthy
                    if connection.output == Output::Table && task.instance.iter().all(|it| it.trouble.is_empty()) =>
                {
                    "starting".into()
                }
                health if connection.output == Output::Table => health.label().into(),
                health => health.name().into(),
            },
            time_text(since(task)),
            task.failures.to_string(),
            waits.get(&task.id).cloned().unwrap_or_else(|| trouble(task)),
        ]
    };
    let head = ["INSTANCE", "VERSION", "WORKER", "ADDRESS", "HEALTH", "SINCE", "FAILURES", "WHY"];
    output::table(connection.output, &head, &live.iter().map(row).collect::<Vec<_>>());
    Ok(())
}

#[derive(Serialize)]
struct VersionView<'a> {
    version: u64,
    put_ms: u64,
    count: u32,
    command: String,
    is_last_good: bool,
    was_reverted: bool,
    why: &'a str,
}

/// Prints a service's retained versions.
pub(super) fn history(output: Output, reply: &GetJobReply) {
    let good = reply.job.as_ref().map_or(0, |job| job.good_version);
    let count =
        |version: &JobVersion| version.spec.as_ref().and_then(|spec| spec.service.as_ref()).map_or(0, |it| it.count);
    let command = |version: &JobVersion| {
        let task = version.spec.as_ref().and_then(|spec| spec.steps.first()).and_then(|step| step.task.as_ref());
        task.map(|task| task.command.join(" ")).unwrap_or_default()
    };
    if output == Output::Json {
        return output::json_list(reply.versions.iter().map(|version| VersionView {
            version: version.version,
            put_ms: version.put_ms,
            count: count(version),
            command: command(version),
            is_last_good: version.version == good,
            was_reverted: version.was_reverted,
            why: &version.why,
        }));
    }
    let row = |version: &JobVersion| {
        let note = match &*version.why {
            "" if version.was_reverted => "left by a revert",
            "" if version.version == good => "last good version",
            why => why,
        };
        vec![
            version.version.to_string(),
            time_text(version.put_ms),
            match version.spec.as_ref().and_then(|spec| spec.service.as_ref()).is_some_and(|it| it.on_all_workers) {
                true => "all".into(),
                false => count(version).to_string(),
            },
            command(version),
            note.into(),
        ]
    };
    let head = ["VERSION", "SUBMITTED", "COUNT", "COMMAND", "NOTE"];
    output::table(output, &head, &reply.versions.iter().map(row).collect::<Vec<_>>());
}
