//! The keys that only a service's file has.

use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::limits::INSTANCES_MAX;
use cairn_model::proto::v1::health_check::Way;
use cairn_model::proto::v1::{HealthCheck, HealthProgram, Service, Update};
use serde::Deserialize;
use toml::Table;

use super::take;
use crate::units::{Amount, span, span_or_off};

fn millis(
    key: &str,
    amount: Option<Amount>,
    parse: fn(&str) -> Result<Duration, String>,
) -> Result<Option<u64>, Fault> {
    Ok(Amount::read(key, amount.as_ref(), parse)?.map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX)))
}

/// The health check in a file.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct HealthFile {
    http: Option<String>,
    banner: Option<String>,
    tcp: Option<String>,
    exec: Option<Vec<String>>,
    image: bool,
    optional: bool,
    retries: u32,
    port: Option<String>,
    interval: Option<Amount>,
    timeout: Option<Amount>,
    start_period: Option<Amount>,
    restart_after: Option<Amount>,
}

/// Returns the check, and whether an image may lack it.
pub(super) fn take_health(table: &mut Table) -> Result<(Option<HealthCheck>, bool), Fault> {
    for (key, value) in table.get_mut("health").and_then(toml::Value::as_table_mut).into_iter().flatten() {
        if ["tcp", "port"].contains(&key.as_str()) && value.is_integer() {
            *value = value.to_string().into();
        }
    }
    let restart_after = table.get_mut("health").and_then(|health| health.get_mut("restart_after"));
    if let Some(value @ toml::Value::Boolean(false)) = restart_after {
        *value = "off".into();
    }
    if let Some(value) = table.get_mut("health").filter(|value| value.as_str() == Some("image")) {
        *value = Table::from_iter([("image".to_owned(), true.into())]).into();
    }
    let Some(file) = take::<HealthFile>(table, "health")? else { return Ok((None, false)) };
    if file.optional && !file.image {
        return Err(Fault::new("health: optional goes only with image = true"));
    }
    let port = file.port.unwrap_or_default();
    let (port, way) = match (file.http, file.tcp, file.exec, file.banner, file.image) {
        (None, None, None, Some(text), false) => (port, Some(Way::Banner(text))),
        (Some(path), None, None, None, false) => (port, Some(Way::Http(path))),
        (None, Some(port), None, None, false) => (port, Some(Way::Tcp(true))),
        (None, None, Some(command), None, false) => (port, Some(Way::Exec(HealthProgram { command }))),
        // Pinning the image fills it in.
        (None, None, None, None, true) if table.contains_key("image") => (port, None),
        (None, None, None, None, true) => return Err(Fault::new("health = \"image\" needs an image")),
        _ => {
            return Err(Fault::new(
                "health: write one of http = \"/ready\", tcp = \"http\" (a port's name), exec = [\"./check\"], banner = \"SSH-\" and image = true",
            ));
        }
    };
    let check = HealthCheck {
        retries: file.retries,
        port,
        way,
        interval_ms: millis("health.interval", file.interval, span)?.unwrap_or(0),
        timeout_ms: millis("health.timeout", file.timeout, span)?.unwrap_or(0),
        start_period_ms: millis("health.start_period", file.start_period, span_or_off)?.unwrap_or(0),
        restart_after_ms: millis("health.restart_after", file.restart_after, span_or_off)?,
    };
    Ok((Some(check), file.optional))
}

/// The settings of updates in a file.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct UpdateFile {
    parallel: Option<Amount>,
    canary: Option<Amount>,
    min_healthy: Option<Amount>,
    deadline: Option<Amount>,
    before: Option<Vec<String>>,
    before_timeout: Option<Amount>,
}

fn instances(text: &str, least: u32) -> Result<u32, String> {
    let count = text.parse().ok().filter(|count| (least..=INSTANCES_MAX).contains(count));
    count.ok_or_else(|| format!("{text:?} is not a number from {least} to {INSTANCES_MAX}"))
}

fn take_update(table: &mut Table) -> Result<Option<Update>, Fault> {
    let file = take::<UpdateFile>(table, "update")?.unwrap_or_default();
    if file.before.as_ref().is_some_and(Vec::is_empty) {
        return Err(Fault::new("update.before is empty: write a program and its arguments, or leave it out"));
    }
    let update = Update {
        parallel: Amount::read("update.parallel", file.parallel.as_ref(), |text| instances(text, 1))?.unwrap_or(0),
        canary: Amount::read("update.canary", file.canary.as_ref(), |text| instances(text, 0))?.unwrap_or(0),
        min_healthy_ms: millis("update.min_healthy", file.min_healthy, span_or_off)?,
        deadline_ms: millis("update.deadline", file.deadline, span)?.unwrap_or(0),
        before: file.before.unwrap_or_default(),
        before_timeout_ms: millis("update.before_timeout", file.before_timeout, span)?.unwrap_or(0),
    };
    Ok((update != Update::default()).then_some(update))
}

fn take_deployment(table: &mut Table) -> Result<String, Fault> {
    match table.remove("deployment") {
        None => Ok(String::new()),
        Some(toml::Value::String(port)) if !port.is_empty() => Ok(port),
        Some(other) => Err(Fault::new(format!("deployment = {other}: write the name of a port, such as \"http\""))),
    }
}

/// Takes the service settings out of the table; `None` if it has none.
pub(super) fn take_service(table: &mut Table) -> Result<Option<Service>, Fault> {
    const KEYS: [&str; 7] = ["count", "spread", "publish", "rule", "exclusive", "update", "deployment"];
    if !KEYS.iter().any(|key| table.contains_key(*key)) {
        return Ok(None);
    }
    let count = table.remove("count").unwrap_or(1.into());
    let on_all_workers = count.as_str() == Some("all");
    let number = instances(&count.as_str().map_or_else(|| count.to_string(), str::to_owned), 0);
    let wrong = |_| Fault::new(format!("count = {count}: write a number from 0 to {INSTANCES_MAX}, or \"all\""));
    Ok(Some(Service {
        count: if on_all_workers { 0 } else { number.map_err(wrong)? },
        on_all_workers,
        spread: take(table, "spread")?.unwrap_or_default(),
        publish: take(table, "publish")?.unwrap_or_default(),
        rule: take(table, "rule")?.unwrap_or_default(),
        exclusive: take(table, "exclusive")?.unwrap_or_default(),
        update: take_update(table)?,
        deployment: take_deployment(table)?,
    }))
}
