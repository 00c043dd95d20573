//! Validation and defaults of a service's specification.

use std::collections::BTreeSet;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64;

use crate::error::Reject;
use crate::limits::{
    CHECK_TIME_MIN, FEATURE_BYTES_MAX, INSTANCES_MAX, JOB_NAME_BYTES_MAX, PORTS_MAX, RESTART_AFTER, SERVICE_TIME_MAX,
    TASK_RETRIES_MAX, TROUBLE_BYTES_MAX, VOLUME_NAMES_MAX,
};
use crate::proto::v1::health_check::Way;
use crate::proto::v1::{self, JobSpec, Service, TaskOptions, TaskSpec};
use crate::rules::{invalid, namespace, publish, task, vm};
use crate::wire::Wire as _;

/// Whether a job needs at least the format that introduced services.
pub fn is_needed(spec: &JobSpec) -> bool {
    let options = spec.steps.iter().filter_map(|step| step.options.as_ref());
    spec.service.is_some() || options.into_iter().any(|options| task::understanding(Some(options)) > task::OPTIONS)
}

/// Validates the fields that only services may have.
pub fn check(spec: &JobSpec) -> Result<(), Reject> {
    let step = spec.steps.first().cloned().unwrap_or_default();
    let options = step.options.unwrap_or_default();
    let Some(service) = &spec.service else {
        let has = |step: &v1::JobStep| {
            let options = step.options.as_ref();
            options.is_some_and(|it| !it.ports.is_empty() || it.health.is_some() || it.guest.is_some())
        };
        spec.steps.iter().flat_map(|step| &step.options).try_for_each(check_borrowed)?;
        return match spec.steps.iter().any(has) {
            true => invalid("ports", "only a job with run = \"always\" has ports, a health check or a vm".into()),
            false => Ok(()),
        };
    };
    if !spec.schedule.is_empty() || spec.steps.len() != 1 || !spec.steps[0].name.is_empty() {
        return invalid("run", "\"always\"; such a job has a command, and no schedule or steps".into());
    }
    if service.count > INSTANCES_MAX {
        return invalid("count", format!("{}; from 0 to {INSTANCES_MAX}", service.count));
    }
    if service.on_all_workers && (service.count > 0 || !service.spread.is_empty()) {
        return invalid("count", "\"all\"; one instance runs on each worker, so there is no number or spread".into());
    }
    if !options.volumes_of.is_empty() {
        if service.on_all_workers {
            return invalid("volumes_of", "a volume is on one worker, so it does not go with count = \"all\"".into());
        }
        check_borrowed(&options)?;
    }
    if service.restart != 0 && (service.on_all_workers || options.guest.is_some()) {
        return invalid("restart", "it goes with neither a vm nor count = \"all\"".into());
    }
    check_volumes(&options.volumes)?;
    if let Some(update) = &service.update {
        check_update(update, step.task.as_ref())?;
    }
    if let Some(guest) = &options.guest {
        if service.count != 1 || service.exclusive {
            return invalid("count", "a virtual machine has one instance, which is never there twice".into());
        }
        let is_for_processes = !options.volumes.is_empty() || !options.templates.is_empty();
        if is_for_processes || !options.kill_signal.is_empty() || !hook_command(spec).is_empty() {
            return invalid("vm", "volumes, templates, kill_signal and update.before are for processes".into());
        }
        vm::check(guest, &step.task.unwrap_or_default(), &options)?;
    }
    if options.wasm().is_some() && !hook_command(spec).is_empty() {
        return invalid("update.before", "it does not go with wasm".into());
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
    if service.deployment.is_empty() { Ok(()) } else { check_deployment(service, &options) }
}

/// Validates the use of another instance's volumes.
fn check_borrowed(options: &TaskOptions) -> Result<(), Reject> {
    let (names, owner) = (&options.volumes, &options.volumes_of);
    match (names.is_empty(), owner.is_empty()) {
        (true, true) => Ok(()),
        (false, true) => invalid("volumes", "only a job with run = \"always\" has volumes".into()),
        (true, false) => invalid("volumes_of", "name the directories to use, too: volumes = [\"data\"]".into()),
        (false, false) if instance_of(owner).is_some_and(|(job, _)| is_plain_name(job)) => check_volumes(names),
        (false, false) => {
            let owner = task::cut(owner, 2 * JOB_NAME_BYTES_MAX);
            invalid("volumes_of", format!("{owner:?}; write an instance in the job's namespace, such as \"db/0\""))
        }
    }
}

/// The job and the place in the name of an instance, such as `db/0`.
pub fn instance_of(name: &str) -> Option<(&str, u32)> {
    let (job, place) = name.split_once('/')?;
    Some((job, place.parse().ok().filter(|number: &u32| number.to_string() == place)?))
}

fn check_deployment(service: &Service, options: &TaskOptions) -> Result<(), Reject> {
    let name = &service.deployment;
    let obstacle = match () {
        () if options.ports.iter().all(|port| port.name != *name) => {
            return invalid(
                "deployment",
                format!("\"{:.100}\"; the job has no such port", name.escape_debug().to_string()),
            );
        }
        () if service.exclusive => "exclusive",
        () if service.update.as_ref().is_some_and(|update| update.stops_first) => "update.stop_first",
        () if service.restart != 0 => "restart",
        () if service.on_all_workers => "count = \"all\"",
        () if options.guest.is_some() => "a vm",
        () if !options.volumes.is_empty() => "volumes",
        () if options.ports.iter().any(|port| port.number > 0) => "a fixed port",
        () => return Ok(()),
    };
    invalid(
        "deployment",
        format!("not with {obstacle}: its old versions run beside the new one until their runs have ended"),
    )
}

/// Checks a time in milliseconds, of which 0 stands for the default.
fn check_time(field: &str, millis: u64, least: Duration) -> Result<(), Reject> {
    match Duration::from_millis(millis) {
        time if millis == 0 || (least..=SERVICE_TIME_MAX).contains(&time) => Ok(()),
        time => invalid(field, format!("{time:?}; from {least:?} to {} h", SERVICE_TIME_MAX.as_secs() / 3_600)),
    }
}

fn check_update(update: &v1::Update, task: Option<&TaskSpec>) -> Result<(), Reject> {
    for (field, count) in [("update.parallel", update.parallel), ("update.canary", update.canary)] {
        if count > INSTANCES_MAX {
            return invalid(field, format!("{count}; at most {INSTANCES_MAX}"));
        }
    }
    check_time("update.min_healthy", update.min_healthy_ms(), Duration::ZERO)?;
    check_time("update.deadline", update.deadline_ms, Duration::from_secs(1))?;
    check_time("update.before_timeout", update.before_timeout_ms, Duration::from_secs(1))?;
    if update.before.is_empty() {
        let why = || invalid("update.before_timeout", "there is no update.before".into());
        return if update.before_timeout_ms == 0 { Ok(()) } else { why() };
    }
    let hook = TaskSpec { name: String::new(), command: update.before.clone(), ..task.cloned().unwrap_or_default() };
    task::check_submitted(Some(&hook)).or_else(|reject| invalid("update.before", reject.to_string()))
}

fn check_volumes(names: &[String]) -> Result<(), Reject> {
    if names.len() > VOLUME_NAMES_MAX {
        return invalid("volumes", format!("{}; at most {VOLUME_NAMES_MAX}", names.len()));
    }
    for (at, name) in names.iter().enumerate() {
        if !is_plain_name(name) {
            let rule = format!("1 to {JOB_NAME_BYTES_MAX} lower-case letters, digits or -, and is no path");
            return invalid("volumes", format!("{name:?}; a name has {rule}"));
        }
        if names[..at].contains(name) {
            return invalid("volumes", format!("{name:?} is listed twice"));
        }
    }
    Ok(())
}

/// Whether a text can name a volume's directory or a port.
pub fn is_plain_name(name: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    (1..=JOB_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_plain)
}

fn check_health(check: &v1::HealthCheck, options: &TaskOptions) -> Result<(), Reject> {
    check_time("health.interval", check.interval_ms, CHECK_TIME_MIN)?;
    check_time("health.timeout", check.timeout_ms, CHECK_TIME_MIN)?;
    check_time("health.start_period", check.start_period_ms, Duration::ZERO)?;
    check_time("health.restart_after", check.restart_after_ms(), Duration::ZERO)?;
    if check.retries > TASK_RETRIES_MAX {
        return invalid("health.retries", format!("{}; at most {TASK_RETRIES_MAX}", check.retries));
    }
    let names = options.ports.iter().map(|port| &*port.name).collect::<Vec<_>>();
    match (&check.way, &*check.port) {
        (None, _) => return invalid("health", "it says nothing; write { http = \"/ready\" }".into()),
        (Some(Way::Exec(program)), _) if program.command.first().is_none_or(String::is_empty) => {
            return invalid("health", "exec without a program".into());
        }
        (Some(Way::Exec(_)), _) => {}
        (Some(_), port) if options.network.is_some() && port.parse::<std::num::NonZeroU16>().is_ok() => {}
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
    if options.guest.as_ref().is_some_and(|guest| guest.network.is_empty()) && matches!(check.way, Some(Way::Tcp(_))) {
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

/// Checks that the ports' names and fixed numbers are valid and unique.
pub fn check_ports(options: &TaskOptions) -> Result<(), Reject> {
    let ports = &options.ports;
    let socket = |port: &v1::Port| options.mapping(&port.name).map_or((false, ""), |it| (it.is_udp, &*it.address));
    if ports.len() > PORTS_MAX {
        return invalid("ports", format!("{}; at most {PORTS_MAX}", ports.len()));
    }
    for (at, port) in ports.iter().enumerate() {
        if !is_plain_name(&port.name) {
            return invalid("ports", format!("{:?}; a name has lower-case letters, digits or -", port.name));
        }
        if port.number > u16::MAX.into() {
            return invalid("ports", format!("{} = {}; at most 65535", port.name, port.number));
        }
        if port.number > 0
            && ports[..at].iter().any(|other| other.number == port.number && socket(other) == socket(port))
        {
            return invalid("ports", format!("{}; two have the same number", port.number));
        }
        if ports[..at].iter().any(|other| other.name == port.name) {
            return invalid("ports", format!("{}; two have the same name", port.name));
        }
    }
    Ok(())
}

/// Whether a service uses settings that format 7 has added.
pub fn needs_rollouts(service: &Service) -> bool {
    service.count == 0 || service.update.is_some() || service.on_all_workers || !service.deployment.is_empty()
}

/// Whether a service may finish, stops first or halts, which format 9 has added.
pub fn needs_projects(service: &Service) -> bool {
    service.restart != 0 || service.update.as_ref().is_some_and(|update| update.stops_first || update.halts)
}

/// The command that must succeed before a version's first instance starts; empty if there is none.
pub fn hook_command(spec: &JobSpec) -> &[String] {
    spec.service.as_ref().and_then(|service| service.update.as_ref()).map_or(&[], |update| &update.before)
}

/// The names of the volumes that each instance has.
pub fn volume_names(spec: &JobSpec) -> &[String] {
    let step = spec.steps.first().filter(|_| spec.service.is_some());
    step.and_then(|step| step.options.as_ref()).map_or(&[], |options| &options.volumes)
}

/// Whether the instance in a place has a volume of its own, and does not use another's.
pub fn owns_volume(spec: &JobSpec, place: u32) -> bool {
    let is_own = |owner| owner == (namespace::split(&spec.name).1, place);
    !volume_names(spec).is_empty() && lender(spec).is_none_or(is_own)
}

/// The job and the place of the instance whose volume all instances use.
pub fn lender(spec: &JobSpec) -> Option<(&str, u32)> {
    instance_of(&spec.steps.first()?.options.as_ref()?.volumes_of)
}

/// How long an attempt may stay unhealthy before it is restarted; `None` if it never is.
pub fn restart_after(options: &TaskOptions) -> Option<Duration> {
    match options.health.as_ref()?.restart_after_ms {
        None => options.guest.is_none().then_some(RESTART_AFTER),
        Some(0) => None,
        Some(millis) => Some(Duration::from_millis(millis)),
    }
}

/// Whether two specifications run identical instances, regardless of their count and where they are published.
pub fn is_alike(one: &JobSpec, other: &JobSpec) -> bool {
    let kind =
        |spec: &JobSpec| spec.service.as_ref().map(|it| (it.exclusive, it.on_all_workers, it.deployment.clone()));
    one.steps == other.steps && kind(one) == kind(other) && hook_command(one) == hook_command(other)
}

/// A number that deployments share if they are [alike](is_alike); 0 for other jobs. It is a stored format.
pub fn program_of(spec: &JobSpec) -> u64 {
    let Some(service) = spec.service.as_ref().filter(|service| !service.deployment.is_empty()) else { return 0 };
    let update = Some(v1::Update { before: hook_command(spec).into(), ..v1::Update::default() });
    let service = Some(Service { deployment: service.deployment.clone(), update, ..Service::default() });
    xxh3_64(&JobSpec { steps: spec.steps.clone(), service, ..JobSpec::default() }.encode_to_vec()).max(1)
}

/// Refuses a change that would take a service's instances or data away from it.
pub fn check_change(before: &JobSpec, spec: &JobSpec, is_live: bool) -> Result<(), Reject> {
    let name = &spec.name;
    let on_all = |spec: &JobSpec| spec.service.as_ref().map(|service| service.on_all_workers);
    if is_live && on_all(before).zip(on_all(spec)).is_some_and(|(was, is)| was != is) {
        return Err(Reject::Conflict(format!(
            "count cannot change between a number and \"all\" while job {name} runs; first: cairn job stop {name}"
        )));
    }
    let [had, has] = [before, spec].map(directories);
    for (kept, old) in &had {
        let Some((_, new)) = has.iter().find(|(other, owner)| other == kept && owner != old) else { continue };
        return Err(Reject::Conflict(format!(
            "job {name} has its {kept:?} in the volume of {}/{}, and would get that of {}/{}; keep volumes_of, or first: \
             cairn job stop --remove {name}",
            old.0, old.1, new.0, new.1
        )));
    }
    let [had, has] = [had, has].map(|all| Vec::from_iter(all.into_iter().map(|(directory, _)| directory)));
    match (had.iter().find(|one| !has.contains(one)), has.iter().find(|one| !had.contains(one))) {
        (Some(old), Some(new)) => Err(Reject::Conflict(format!(
            "job {name} would lose its volume {old:?} and start with an empty {new:?}; keep the name, or list both \
             in one version first"
        ))),
        _ => Ok(()),
    }
}

/// A service's directories, each with the job and the place of its volume.
fn directories(spec: &JobSpec) -> Vec<(&String, (&str, u32))> {
    let first = lender(spec).unwrap_or((namespace::split(&spec.name).1, 0));
    let options = spec.service.as_ref().and(crate::rules::route::options_of(spec));
    let more = options.into_iter().flat_map(|options| &options.more_volumes);
    let more = more.filter_map(|shared| Some((&shared.name, instance_of(&shared.owner)?)));
    volume_names(spec).iter().map(|name| (name, first)).chain(more).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::v1::{Guest, HealthCheck};

    #[test]
    fn an_unhealthy_vm_is_restarted_only_on_request() {
        let of = |guest: Option<Guest>, restart_after_ms| {
            let health = Some(HealthCheck { restart_after_ms, ..HealthCheck::default() });
            restart_after(&TaskOptions { guest, health, ..TaskOptions::default() }).map(|after| after.as_secs())
        };
        let vm = || Some(Guest::default());
        assert_eq!(
            [of(None, None), of(None, Some(0)), of(vm(), None), of(vm(), Some(5_000))],
            [Some(20), None, None, Some(5)]
        );
    }
}
