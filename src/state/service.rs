//! Services: jobs that run always. Each instance is a task that has a place and never ends by itself.
//!
//! ```text
//!   begun ──► placed ──► runs ──(its check)──► healthy, published ──► retired: no address ──► stopped
//!              ▲           │                       │
//!              └──(pause)──┴───────(it ends)───────┘
//! ```
//!
//! What begins and ends the leader decides (`controller/services`): here it is carried out if the instances are still as the leader saw
//! them. An instance outlives the lease of its worker, which may have lost the cluster and not its users.

use std::collections::BTreeSet;

use prost::Message as _;

use super::event::{self, job_prefix};
use super::machine::Apply;
use super::table::{self, Read, Table, key_number, number_key};
use super::{calendar, format, job, publish, task, vm, worker};
use crate::error::{Fault, Reject};
use crate::ids::{NodeId, TaskId};
use crate::limits::{
    FAILURES_APART, FEATURE_BYTES_MAX, HEALTH_CHANGES_MAX, INSTANCES_KEPT, INSTANCES_MAX, JOB_NAME_BYTES_MAX,
    PORTS_MAX, TASKS_LIVE_MAX, TROUBLE_BYTES_MAX,
};
use crate::proto::v1::exit::Reason;
use crate::proto::v1::{
    self, Event, Exit, Instance, Job, JobSpec, Service, Task, TaskOptions, TaskPhase, TaskSpec, health_check::Way,
};
use crate::time::ClusterTime;

/// What a worker says of a fixed port that somebody else has there.
pub const PORT_TAKEN: &str = "is taken by another program on this worker";

fn invalid<T>(field: &str, why: String) -> Result<T, Reject> {
    Err(Reject::Invalid { field: field.into(), why })
}

/// Whether a job asks for what only members know that take part in the format with services.
pub fn is_needed(spec: &JobSpec) -> bool {
    let options = spec.steps.iter().filter_map(|step| step.options.as_ref());
    spec.service.is_some() || options.into_iter().any(|options| task::understanding(Some(options)) > task::OPTIONS)
}

/// Checks what only services have.
pub(super) fn check(spec: &JobSpec) -> Result<(), Reject> {
    let step = spec.steps.first().cloned().unwrap_or_default();
    let options = step.options.unwrap_or_default();
    let Some(service) = &spec.service else {
        let has = |step: &v1::JobStep| {
            let options = step.options.as_ref();
            options.is_some_and(|it| !it.ports.is_empty() || it.health.is_some() || it.guest.is_some())
        };
        return match spec.steps.iter().any(has) {
            true => invalid("ports", "only a job with run = \"always\" has ports, a health check or a vm".into()),
            false => Ok(()),
        };
    };
    if !spec.schedule.is_empty() || spec.steps.len() != 1 || !spec.steps[0].name.is_empty() {
        return invalid("run", "\"always\"; such a job has a command, and no schedule or steps".into());
    }
    if !(1..=INSTANCES_MAX).contains(&service.count) {
        return invalid("count", format!("{}; from 1 to {INSTANCES_MAX}", service.count));
    }
    if let Some(guest) = &options.guest {
        if service.count != 1 || service.exclusive {
            return invalid("count", "a virtual machine has one instance, which is never there twice".into());
        }
        vm::check(guest, &step.task.unwrap_or_default(), &options)?;
    }
    if service.spread.len() > FEATURE_BYTES_MAX || service.spread.contains('=') {
        return invalid("spread", format!("{:?}; write the name of a label, such as \"zone\"", service.spread));
    }
    let known = [publish::DNS, publish::TRAEFIK];
    if let Some(other) = service.publish.iter().find(|kind| !known.contains(&&***kind)) {
        return invalid("publish", format!("{other:?}; there are \"dns\" and \"traefik\""));
    }
    if service.publish.iter().collect::<BTreeSet<_>>().len() < service.publish.len() {
        return invalid("publish", "something stands there twice".into());
    }
    if !service.publish.is_empty() && options.ports.is_empty() {
        return invalid("publish", "without a port there is nothing to publish; write ports = [\"http\"]".into());
    }
    let for_traefik = service.publish.iter().any(|kind| kind == publish::TRAEFIK);
    if for_traefik == service.rule.is_empty() || service.rule.len() > 1_024 {
        let rule = "rule = \"Host(`www.example.org`)\" and publish = [\"traefik\"] belong together; at most 1024 bytes";
        return invalid("rule", rule.into());
    }
    if let Some(check) = &options.health {
        check_health(check, &options)?;
    }
    Ok(())
}

fn check_health(check: &v1::HealthCheck, options: &TaskOptions) -> Result<(), Reject> {
    let names = options.ports.iter().map(|port| &*port.name).collect::<Vec<_>>();
    match (&check.way, &*check.port) {
        (None, _) => return invalid("health", "it says nothing; write { http = \"/ready\" }".into()),
        (Some(Way::Exec(program)), _) if program.command.first().is_none_or(String::is_empty) => {
            return invalid("health", "exec without a program".into());
        }
        (Some(Way::Exec(_)), _) => {}
        (Some(_), "") if names.len() == 1 => {}
        (Some(_), "") if names.is_empty() => {
            return invalid("health", "the job has no port to ask; write ports = [\"http\"]".into());
        }
        (Some(_), "") => {
            return invalid("health", format!("say which port is asked: port = {:?} or another", names[0]));
        }
        (Some(_), port) if !names.contains(&port) => {
            return invalid("health", format!("port = {port:?}; the job has no such port"));
        }
        (Some(_), _) => {}
    }
    if let Some(Way::Banner(text)) = &check.way
        && !(1..=TROUBLE_BYTES_MAX).contains(&text.len())
    {
        return invalid("health", format!("banner = {text:?}; from 1 to {TROUBLE_BYTES_MAX} bytes"));
    }
    if options.guest.is_some() && matches!(check.way, Some(Way::Tcp(_))) {
        let text = "a virtual machine's port is always open, whatever is behind it; write { http = \"/\" } or { banner = \"SSH-\" }";
        return invalid("health", text.into());
    }
    if let Some(Way::Http(path)) = &check.way
        && (!path.starts_with('/') || path.len() > 1_024 || path.bytes().any(|byte| byte <= b' ' || byte == 127))
    {
        return invalid("health", format!("http = {path:?}; write a path that begins with / and has no spaces"));
    }
    Ok(())
}

/// Checks the names of ports, and which of them are fixed.
pub(super) fn check_ports(ports: &[v1::Port]) -> Result<(), Reject> {
    if ports.len() > PORTS_MAX {
        return invalid("ports", format!("{}; at most {PORTS_MAX}", ports.len()));
    }
    for (at, port) in ports.iter().enumerate() {
        let plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        if !(1..=JOB_NAME_BYTES_MAX).contains(&port.name.len()) || !port.name.bytes().all(plain) {
            return invalid("ports", format!("{:?}; a name has lower-case letters, digits or -", port.name));
        }
        if port.number > u16::MAX.into() {
            return invalid("ports", format!("{} = {}; at most 65535", port.name, port.number));
        }
        let same = |other: &v1::Port| other.name == port.name || port.number > 0 && other.number == port.number;
        if ports[..at].iter().any(same) {
            return invalid("ports", format!("{}; two have the same name or number", port.name));
        }
    }
    Ok(())
}

/// Whether a task goes on without the lease of its worker.
pub fn lasts(task: &Task) -> bool {
    task.options.as_ref().is_some_and(|options| options.lasts)
}

/// Whether two specifications run the same, however often, and wherever that is published.
pub fn is_alike(one: &JobSpec, other: &JobSpec) -> bool {
    let exclusive = |spec: &JobSpec| spec.service.as_ref().map(|service| service.exclusive);
    one.steps == other.steps && exclusive(one) == exclusive(other)
}

fn place_prefix(job: &str, place: u32) -> Vec<u8> {
    [&job_prefix(job)[..], &number_key(place.into())].concat()
}

fn key(job: &str, place: u32, id: u64) -> Vec<u8> {
    [&place_prefix(job, place)[..], &number_key(id)].concat()
}

fn within(rows: &impl Read, job: &str, prefix: &[u8]) -> Result<Vec<Task>, Fault> {
    let (mut ids, len) = (Vec::new(), key(job, 0, 0).len());
    rows.scan(Table::Instances, table::prefix_range(prefix), &mut |key, _| {
        // Shorter is what says that a place is published.
        if key.len() == len {
            ids.push(TaskId(key_number(&key[len - 8..])?));
        }
        Ok(std::ops::ControlFlow::Continue(()))
    })?;
    ids.into_iter().filter_map(|id| task::find(rows, id).transpose()).collect()
}

/// The instances of a job, by their places; those that have ended and are remembered, too.
///
/// # Errors
/// The database failed.
pub fn instances(rows: &impl Read, job: &str) -> Result<Vec<Task>, Fault> {
    within(rows, job, &job_prefix(job))
}

/// The same without what they run, which may be long.
///
/// # Errors
/// The database failed.
pub fn outline(rows: &impl Read, job: &str) -> Result<Vec<Task>, Fault> {
    let mut tasks = instances(rows, job)?;
    for task in &mut tasks {
        if let Some(spec) = task.spec.as_mut() {
            (spec.command, spec.env) = Default::default();
        }
    }
    Ok(tasks)
}

/// Whether anything of a job's instances may run.
pub(super) fn is_live(rows: &impl Read, job: &str) -> Result<bool, Fault> {
    Ok(instances(rows, job)?.iter().any(|task| !task::is_ended(task)))
}

fn note(apply: &mut Apply<'_>, task: &Task, kind: &str, text: String) -> Result<(), Fault> {
    let worker = task.attempts.last().map_or(0, |attempt| attempt.worker);
    let event = Event { kind: kind.into(), job: task.job.clone(), task: task.id, worker, text, ..Event::default() };
    event::note(apply, event)
}

fn name(task: &Task) -> &str {
    task.spec.as_ref().map(|spec| &*spec.name).unwrap_or_default()
}

fn begin(apply: &mut Apply<'_>, job: &Job, spec: &JobSpec, service: &Service, place: u32) -> Result<(), Fault> {
    let step = spec.steps.first().cloned().unwrap_or_default();
    let task = TaskSpec { name: format!("{}/{place}", job.name), ..step.task.unwrap_or_default() };
    let options = TaskOptions { lasts: !service.exclusive, ..step.options.unwrap_or_default() };
    let (spread, volume) = (service.spread.clone(), job.volume.clone());
    let instance = Instance { place, version: job.version, spread, volume, home: job.home, ..Instance::default() };
    let options = (options != TaskOptions::default()).then_some(options);
    let task = Task { spec: Some(task), options, job: job.name.clone(), instance: Some(instance), ..Task::default() };
    task::create(apply, task).map(|_| ())
}

/// Writes an instance whose phase stays what it is.
pub(super) fn write(apply: &mut Apply<'_>, task: &Task) -> Result<(), Fault> {
    apply.rows.put(Table::Tasks, &number_key(task.id), &task.encode_to_vec())?;
    on_changed(apply, task)
}

/// Notes in which way an instance is to stop, if it is not stopping yet.
pub(super) fn suspend(apply: &mut Apply<'_>, task: &Task, suspends: bool) -> Result<(), Fault> {
    let is_guest = task.options.as_ref().is_some_and(|options| options.guest.is_some());
    if !suspends || !is_guest || task.stop_wanted {
        return Ok(());
    }
    write(apply, &Task { suspend_wanted: true, ..task.clone() })
}

/// The row of an instance was written: its place is published as it is now, and the leader has something to look at.
pub(super) fn on_changed(apply: &mut Apply<'_>, task: &Task) -> Result<(), Fault> {
    let Some(instance) = &task.instance else { return Ok(()) };
    apply.rows.put(Table::Instances, &key(&task.job, instance.place, task.id), &[])?;
    let Some(mut job) = job::find(&apply.rows, &task.job)? else { return Ok(()) };
    job.changes += 1;
    if !instance.volume.is_empty() && !apply.has(format::VOLUMES) {
        job.home = instance.home;
        job.volume.clone_from(&instance.volume);
    }
    let spec = job::spec(&apply.rows, &job)?;
    sync(apply, &mut job, &spec, instance.place)?;
    job::write(apply, &job)?;
    if !task::is_ended(task) {
        return Ok(());
    }
    let ended: Vec<Task> = within(&apply.rows, &task.job, &place_prefix(&task.job, instance.place))?;
    let ended: Vec<Task> = ended.into_iter().filter(task::is_ended).collect();
    for old in &ended[..ended.len().saturating_sub(INSTANCES_KEPT)] {
        forget(apply, old)?;
    }
    job::remove_if_over(apply, &job)
}

fn sync(apply: &mut Apply<'_>, job: &mut Job, spec: &JobSpec, place: u32) -> Result<(), Fault> {
    let there = within(&apply.rows, &job.name, &place_prefix(&job.name, place))?;
    let was = published(&apply.rows, &job.name, place)?;
    let others = job.published - u64::from(was);
    let is = publish::sync(apply, spec, place, &there, others)?;
    if was != is {
        let row = place_prefix(&job.name, place);
        match is {
            true => apply.rows.put(Table::Instances, &row, &[])?,
            false => apply.rows.remove(Table::Instances, &row).map(|_| ())?,
        }
    }
    job.published = others + u64::from(is);
    Ok(())
}

/// Whether a place has an address: then its key stands in the table without a task.
fn published(rows: &impl Read, job: &str, place: u32) -> Result<bool, Fault> {
    Ok(rows.get(Table::Instances, &place_prefix(job, place))?.is_some())
}

fn forget(apply: &mut Apply<'_>, task: &Task) -> Result<(), Fault> {
    let place = task.instance.as_ref().map_or(0, |instance| instance.place);
    apply.rows.remove(Table::Instances, &key(&task.job, place, task.id))?;
    task::forget(apply, TaskId(task.id))
}

/// Forgets all instances of a job, which have ended.
pub(super) fn forget_all(apply: &mut Apply<'_>, job: &str) -> Result<(), Fault> {
    for task in instances(&apply.rows, job)? {
        forget(apply, &task)?;
    }
    Ok(())
}

/// Another version of a job is in force: what it is published as may be different.
pub(super) fn on_put(apply: &mut Apply<'_>, job: &mut Job, before: &JobSpec, spec: &JobSpec) -> Result<(), Fault> {
    let there = instances(&apply.rows, &job.name)?;
    let places: BTreeSet<u32> = there.iter().filter_map(|task| Some(task.instance.as_ref()?.place)).collect();
    for place in places {
        publish::remove(apply, before, spec, place)?;
        sync(apply, job, spec, place)?;
    }
    job.changes += 1;
    Ok(())
}

/// An attempt at an instance has ended.
pub(super) fn on_attempt_ended(apply: &mut Apply<'_>, task: &mut Task, exit: &Exit) -> Result<(), Fault> {
    if !apply.has(format::VOLUMES) {
        vm::on_attempt_ended(apply, task, exit.reason())?;
    }
    let now = calendar::now(&apply.head).unwrap_or_default().0;
    let worker = task.attempts.last().map_or(0, |attempt| attempt.worker);
    let Some(instance) = task.instance.as_mut() else { return Ok(()) };
    if instance.healthy && u128::from(now.saturating_sub(instance.health_at_ms)) >= FAILURES_APART.as_millis() {
        task.failures = 0;
    }
    (instance.healthy, instance.health_at_ms, instance.silent) = (false, now, false);
    instance.ports.clear();
    instance.vm = None;
    let how = match (exit.reason(), exit.code, exit.signal) {
        (Reason::Exited, Some(code), _) => format!("exit status {code}"),
        (Reason::Exited, None, Some(signal)) => format!("signal {signal}"),
        (Reason::Stopped, ..) => "stopped".into(),
        (Reason::Drained, ..) => "its worker goes down".into(),
        (Reason::Suspended, ..) => "suspended".into(),
        (Reason::NotStarted, ..) => "not started".into(),
        (Reason::TimedOut, ..) => "timed out".into(),
        _ => "lost".into(),
    };
    let said = if exit.message.is_empty() { String::new() } else { format!(": {}", exit.message) };
    let kind = if task.stop_wanted { "stopped" } else { "ended" };
    let text = format!("{} on worker {worker}: {how}{said}", name(task));
    note(apply, task, kind, text)
}

/// An instance was given to a worker, or has begun there.
pub(super) fn on_going(apply: &mut Apply<'_>, task: &mut Task, ports: &[v1::Port]) -> Result<(), Fault> {
    let now = apply.head.cluster_time_ms;
    let has_begun = task.phase() == TaskPhase::Assigned;
    let worker = task.attempts.last().map_or(0, |attempt| attempt.worker);
    let Some(instance) = task.instance.as_mut() else { return Ok(()) };
    if instance.placed_ms == 0 {
        instance.placed_ms = now.max(1);
    }
    instance.ports = ports.to_vec();
    if (has_begun || instance.placement.is_some()) && !instance.volume.is_empty() {
        instance.home = worker;
    } else if !instance.volume.is_empty() {
        vm::on_assigned(apply, instance, NodeId(worker))?;
    }
    let kind = if has_begun { "started" } else { "scheduled" };
    let ports: String = ports.iter().map(|port| format!(", {} is port {}", port.name, port.number)).collect();
    let text = format!("{} on worker {worker}{ports}", name(task));
    note(apply, task, kind, text)
}

pub(super) fn report_health(
    apply: &mut Apply<'_>,
    report: &v1::ReportHealth,
) -> Result<Result<v1::ReportHealthReply, Reject>, Fault> {
    let id = NodeId(report.worker);
    if worker::find(&apply.rows, id)?.is_none_or(|worker| worker.epoch != report.epoch) {
        return Ok(Err(Reject::Conflict(format!("worker {id} has another lease since"))));
    }
    let now = calendar::now(&apply.head).unwrap_or_default().0;
    for change in report.changes.iter().take(HEALTH_CHANGES_MAX) {
        let found = task::find(&apply.rows, TaskId(change.task))?;
        let is_it = |task: &Task| {
            task.phase() == TaskPhase::Running && task::current(task).is_some_and(|a| a.token == change.token)
        };
        let Some(mut task) = found.filter(is_it) else { continue };
        let Some(instance) = task.instance.as_mut().filter(|instance| instance.healthy != change.healthy) else {
            continue;
        };
        (instance.healthy, instance.health_at_ms) = (change.healthy, now);
        instance.trouble = task::cut(&change.trouble, TROUBLE_BYTES_MAX).into();
        let (kind, why) = match change.healthy {
            true => ("healthy", String::new()),
            false => ("unhealthy", format!(": {}", instance.trouble)),
        };
        let text = format!("{} on worker {id}{why}", name(&task));
        note(apply, &task, kind, text)?;
        write(apply, &task)?;
    }
    Ok(Ok(v1::ReportHealthReply {}))
}

/// A worker whose instances were given up for silent is back.
pub(super) fn on_heard(apply: &mut Apply<'_>, id: NodeId) -> Result<(), Fault> {
    for task in task::ids_of_worker(&apply.rows, id)? {
        let Some(mut task) = task::find(&apply.rows, task)? else { continue };
        let Some(instance) = task.instance.as_mut().filter(|instance| instance.silent) else { continue };
        sometimes!("an instance was heard of again");
        instance.silent = false;
        let text = format!("{}: worker {id} is back, and it still runs", name(&task));
        note(apply, &task, "back", text)?;
        write(apply, &task)?;
    }
    Ok(())
}

/// Carries out what the leader decided, if the instances are as it saw them.
pub(super) fn change(apply: &mut Apply<'_>, change: &v1::ChangeInstances) -> Result<bool, Fault> {
    let found = job::find(&apply.rows, &change.job)?.filter(|job| job.changes == change.seen);
    let Some(job) = found else {
        sometimes!("the instances of a job had changed before the leader's decision was applied");
        return Ok(false);
    };
    let spec = job::spec(&apply.rows, &job)?;
    for id in &change.silence {
        let Some(mut task) = task::find(&apply.rows, TaskId(*id))? else { continue };
        let worker = task.attempts.last().map_or(0, |attempt| attempt.worker);
        let Some(instance) = task.instance.as_mut().filter(|instance| !instance.silent) else { continue };
        instance.silent = true;
        let text = format!("{}: nothing is heard from worker {worker}, where it may still run", name(&task));
        note(apply, &task, "silent", text)?;
        write(apply, &task)?;
        worker::note_silent(apply, NodeId(worker))?;
    }
    for id in &change.lose {
        task::lose(apply, TaskId(*id), "its worker was removed, or silent for longer than it runs alone")?;
    }
    for id in &change.retire {
        let Some(mut task) = task::find(&apply.rows, TaskId(*id))? else { continue };
        let Some(instance) = task.instance.as_mut().filter(|instance| instance.retired_ms == 0) else { continue };
        instance.retired_ms = apply.head.cluster_time_ms.max(1);
        let text = format!("{} has no address any more, and is stopped soon", name(&task));
        note(apply, &task, "retired", text)?;
        write(apply, &task)?;
    }
    for id in &change.stop {
        let _ = task::stop(apply, TaskId(*id))?;
    }
    if let Some(service) = spec.service.as_ref().filter(|_| !job.stopped) {
        for place in &change.begin {
            if apply.head.tasks_live < TASKS_LIVE_MAX {
                begin(apply, &job, &spec, service, *place)?;
            }
        }
    }
    // What was done above has changed the row.
    let Some(mut job) = job::find(&apply.rows, &change.job)? else { return Ok(true) };
    if change.is_good && job.good_version != job.version {
        job.good_version = job.version;
        job.changes += 1;
        job::write(apply, &job)?;
        job::note(apply, &job.name, "good", format!("version {} is healthy in all places", job.version))?;
    }
    if !change.go_back.is_empty() {
        go_back(apply, job, &spec, &change.go_back)?;
    }
    Ok(true)
}

/// Puts the last good version again, as a new one.
fn go_back(apply: &mut Apply<'_>, mut job: Job, from: &JobSpec, why: &str) -> Result<(), Fault> {
    let Some(spec) = job::version(&apply.rows, &job.name, job.good_version)? else { return Ok(()) };
    sometimes!("a job went back to its last good version");
    job.gone_back_from = job.version;
    let why = format!("went back from version {} to {}: {why}", job.version, job.good_version);
    job::add_version(apply, &mut job, &spec, &why)?;
    on_put(apply, &mut job, from, &spec)?;
    job::write(apply, &job)?;
    job::note(apply, &job.name, "went back", format!("version {} is in force: {why}", job.version))
}

/// When a worker that was heard at `renewed` is silent: later if it has said that it would be away.
pub fn silent_from(worker: &v1::Worker) -> ClusterTime {
    let silence = crate::limits::WORKER_SILENCE.as_millis() as u64;
    ClusterTime(worker.renewed_ms + silence.max(worker.away_ms).max(worker.lease_ms))
}
