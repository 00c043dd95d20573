//! Where Docker's defaults differ from those of a job: the keys that `--defaults docker` adds, and the warnings without it.

use cairn_jobs::progress::Progress;
use cairn_jobs::warning;
use cairn_model::proto::v1::JobSpec;
use cairn_model::rules::route::options_of;
use cairn_model::rules::service::is_alike;
use serde_json::{Value, json};

use crate::application::Setting;
use crate::fields::Fields;
use crate::images::Policy;
use crate::mounts::Mounted;
use crate::service::Service;

const REMEDY: &str = "--defaults docker changes that";

pub(crate) fn apply(services: &mut [Service], setting: &Setting, top: &Fields<'_>) {
    if !setting.has_docker_defaults {
        warn_of_names(services, top);
    }
    for service in services.iter_mut().filter(|_| setting.is_as_released()) {
        if service.pull_policy.take_if(|policy| *policy != Policy::Always).is_some() {
            top.warn(
                &format!("services.{}.pull_policy", service.name),
                format_args!(
                    "ignored, as when this project was first brought up, so each up asks for the tag; {REMEDY}"
                ),
            );
        }
    }
    for service in services.iter_mut().filter(|service| !service.runs_once) {
        apply_restart(service, setting, top);
        if !setting.has_docker_defaults {
            continue;
        }
        if overlaps(service) {
            service.keys["update"]["stop_first"] = json!(true);
        }
        if has_data(service) {
            service.keys["update"]["rollback"] = json!(false);
        }
        let is_stateful = is_lone(service) && has_data(service);
        if let Some(network) = service.keys["network"].as_object_mut() {
            network.insert("reach_unhealthy".into(), json!(true));
            network.insert("numbered_from".into(), json!(1));
            // Programs such as RabbitMQ find their data by the host name, so it must not change with the defaults.
            if is_stateful && network["hostname"].is_null() {
                let name = json!(format!("{:.63}", service.job.clone() + "-0"));
                network["aliases"].as_array_mut().into_iter().for_each(|aliases| aliases.push(name.clone()));
                network["hostname"] = name;
            }
        }
    }
}

fn is_lone(service: &Service) -> bool {
    service.key("count").is_null() || service.key("count") == 1
}

fn has_ports(service: &Service) -> bool {
    let is_set = |value: &Value| !value.is_null() && *value != json!([]);
    is_set(service.key("ports")) || is_set(service.key("route"))
}

/// Whether it writes files that outlive it.
fn has_data(service: &Service) -> bool {
    let mut mounts = service.mounts.values();
    mounts
        .any(|it| matches!(it, Mounted::Volume { is_read_only: false, .. } | Mounted::Host { is_read_only: false, .. }))
}

/// Whether an update would run two copies of a program of which Docker runs one, although the file has not asked for that.
fn overlaps(service: &Service) -> bool {
    let has_order = service.key("exclusive") == true || !update_key(service, "stop_first").is_null();
    is_lone(service) && !has_ports(service) && !has_order && !has_data(service) && service.volumes().next().is_none()
}

fn update_key<'a>(service: &'a Service, key: &str) -> &'a Value {
    service.key("update").get(key).unwrap_or(&service.keys["update"][key])
}

fn apply_restart(service: &mut Service, setting: &Setting, top: &Fields<'_>) {
    let warn = |why: &str| top.warn(&format!("services.{}.restart", service.name), why);
    let is_decided = ["run", "restart", "deployment"].iter().any(|key| service.extension.contains_key(*key));
    let (policy, limit) = service.restart.split_once(':').unwrap_or((&service.restart, ""));
    match policy {
        _ if is_decided || policy == "always" => {}
        "" if !is_lone(service) => {}
        "" if setting.has_docker_defaults => service.keys["restart"] = json!("on-failure"),
        "" => {
            let has_command = !service.keys["command"].is_null() || !service.keys["image"]["entrypoint"].is_null();
            if has_command && !has_ports(service) && service.keys["health"]["exec"].is_null() {
                warn(&format!("not set, so the command runs again even after a success; {REMEDY}"));
            }
        }
        _ if !is_lone(service) => warn("ignored; replicas are restarted after every exit"),
        _ if setting.is_as_released() => {
            warn(&format!(
                "ignored, as when this project was first brought up, so every exit is followed by a restart; {REMEDY}"
            ));
        }
        _ => {
            if !limit.is_empty() {
                warn("its limit is ignored; a failed instance is restarted with a backoff of up to a minute");
            }
            service.keys["restart"] = json!(policy);
        }
    }
}

/// Whether a name is a word of a service's command, variables or health check.
fn mentions(service: &Service, name: &str) -> bool {
    let text = json!([service.keys["command"], service.keys["env"], service.keys["health"]]).to_string();
    text.split(|it: char| !it.is_ascii_alphanumeric() && !"-_".contains(it)).any(|word| word == name)
}

fn warn_of_names(services: &[Service], top: &Fields<'_>) {
    let awaits = |one: &Service, other: &Service| {
        let is_ordered = one.dependencies.iter().any(|it| it.service == other.name);
        one.name != other.name && !is_ordered && !one.keys["health"]["exec"].is_null() && mentions(one, &other.name)
    };
    for service in services.iter().filter(|service| !service.extension.contains_key("network")) {
        let key = format!("services.{}", service.name);
        if services.iter().any(|other| awaits(service, other) && awaits(other, service)) {
            top.warn(
                &key,
                format_args!("names reach only healthy instances, so these may wait for each other; {REMEDY}"),
            );
        }
        if services.iter().any(|other| mentions(other, &format!("{}-1", service.job))) {
            top.warn(&key, format_args!("replicas have no names of their own; {REMEDY}"));
        }
    }
}

/// Warns of what the update from `before` to `spec` does otherwise than under Docker.
pub fn warn_of_update(progress: &dyn Progress, service: &Service, before: &JobSpec, spec: &JobSpec, may_pull: bool) {
    let name = &service.name;
    if let [Some(old), Some(new)] = [before, spec].map(|it| options_of(it)?.image())
        && old.name == new.name
        && old.digest != new.digest
        && !may_pull
    {
        warning!(progress, "{name} is upgraded, because the tag {} has moved; {REMEDY}", new.name);
    }
    if before.service.is_none() || spec.service.is_none() || is_alike(before, spec) {
        return;
    }
    if overlaps(service) {
        warning!(progress, "the old and the new {name} run side by side for a while; {REMEDY}");
    }
    if has_data(service) && update_key(service, "rollback").is_null() {
        warning!(
            progress,
            "if the new {name} is not healthy in time, it is stopped, and the old one starts on its data; {REMEDY}"
        );
    }
}
