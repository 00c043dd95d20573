//! The keys that only a service's file has.

use std::time::Duration;

use cairn_model::error::{Context, Fault};
use cairn_model::limits::INSTANCES_MAX;
use cairn_model::proto::v1::health_check::Way;
use cairn_model::proto::v1::service::Restart;
use cairn_model::proto::v1::{HealthCheck, HealthProgram, Service, Update};
use schemars::JsonSchema;
use serde::Deserialize;
use toml::Table;

use super::keys::take_fields;
use super::route::{self, RouteFile};
use super::schema::Either;
use crate::units::{Amount, span, span_or_off};

pub(super) fn millis(
    key: &str,
    amount: Option<Amount>,
    parse: fn(&str) -> Result<Duration, String>,
) -> Result<Option<u64>, Fault> {
    Ok(Amount::read(key, amount.as_ref(), parse)?.map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX)))
}

/// A health check.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(super) struct HealthFile {
    /// Path that must answer with a status from 200 to 399, without TLS.
    http: Option<String>,
    /// Text that the port must send first, such as "SSH-".
    banner: Option<String>,
    /// Port that must accept a connection. A VM needs a private network for this: otherwise QEMU accepts them all.
    #[schemars(with = "Either<String, u16>")]
    tcp: Option<String>,
    /// Command that must exit with 0. It has the instance's user and variables, and what it leaves running is killed.
    exec: Option<Vec<String>>,
    /// Use the image's `HEALTHCHECK`, with its times and retries unless they are set here.
    image: bool,
    /// Accept an image without a `HEALTHCHECK`.
    optional: bool,
    /// Failures in a row that make an instance unhealthy. Default: 3.
    retries: u32,
    /// Port for `http` or `banner`. Default: the only one.
    #[schemars(with = "Either<String, u16>")]
    port: Option<String>,
    /// Time between checks, from "100ms". Until the instance is first healthy it grows from 250 ms to half that, and to at most 2 s.
    /// Default: "2s".
    interval: Option<Amount>,
    /// Time limit of one check. Default: "5s".
    timeout: Option<Amount>,
    /// Time after a start in which failures restart nothing. An update waits that much longer.
    start_period: Option<Amount>,
    /// How long an instance that was healthy may stay unhealthy before it is restarted with a backoff.
    /// Default: "20s", and for a VM
    /// "off".
    #[schemars(with = "Either<Amount, bool>")]
    restart_after: Option<Amount>,
}

/// Returns the check, and whether an image may lack it.
pub(super) fn read_health(value: Option<toml::Value>, has_image: bool) -> Result<(Option<HealthCheck>, bool), Fault> {
    let Some(mut value) = value else { return Ok((None, false)) };
    for (key, value) in value.as_table_mut().into_iter().flatten() {
        match (key.as_str(), &*value) {
            ("tcp" | "port", toml::Value::Integer(number)) => *value = number.to_string().into(),
            ("restart_after", toml::Value::Boolean(false)) => *value = "off".into(),
            _ => {}
        }
    }
    let file = match value.as_str() {
        Some("image") => HealthFile { image: true, ..HealthFile::default() },
        _ => value.try_into().context(|| "read \"health\"".into())?,
    };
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
        (None, None, None, None, true) if has_image => (port, None),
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

/// How a new version replaces the instances.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
struct UpdateFile {
    /// Instances that are replaced at once. Default: 1.
    parallel: Option<Amount>,
    /// Instances after which the update waits for `cairn job promote` or `revert`. They take traffic. A job that was
    /// not running has none, so `stop` and `start` promote a version.
    canary: Option<Amount>,
    /// How long a new instance must stay healthy before its predecessor is stopped. If it is set, the next instance
    /// waits for that, too; otherwise only for health.
    /// It applies to restarts and reverts, but not to drains and rebalances. Default: "10s".
    min_healthy: Option<Amount>,
    /// How long the update may go without starting a further instance. Default: "5m".
    deadline: Option<Amount>,
    /// Command that must succeed before the first new instance starts.
    before: Option<Vec<String>>,
    /// Time limit of that command. Default: the job's `timeout`, which also ends every instance.
    before_timeout: Option<Amount>,
    /// Stop each instance before its successor starts. Unlike with `exclusive`, it outlives its worker's lease.
    stop_first: bool,
    /// With false, a failed update halts, and its instances keep trying. Default: true.
    rollback: Option<bool>,
}

fn instances(text: &str, least: u32) -> Result<u32, String> {
    let count = text.parse().ok().filter(|count| (least..=INSTANCES_MAX).contains(count));
    count.ok_or_else(|| format!("{text:?} is not a number from {least} to {INSTANCES_MAX}"))
}

fn read_update(file: UpdateFile) -> Result<Option<Update>, Fault> {
    if file.before.as_ref().is_some_and(Vec::is_empty) {
        return Err(Fault::new("update.before is empty: write a program and its arguments, or leave it out"));
    }
    let update = Update {
        parallel: Amount::read("update.parallel", file.parallel.as_ref(), |text| instances(text, 1))?.unwrap_or(0),
        canary: Amount::read("update.canary", file.canary.as_ref(), |text| instances(text, 0))?.unwrap_or(0),
        min_healthy_ms: millis("update.min_healthy", file.min_healthy, span_or_off)?,
        deadline_ms: millis("update.deadline", file.deadline, span)?.unwrap_or(0),
        stops_first: file.stop_first,
        halts: file.rollback == Some(false),
        before: file.before.unwrap_or_default(),
        before_timeout_ms: millis("update.before_timeout", file.before_timeout, span)?.unwrap_or(0),
    };
    Ok((update != Update::default()).then_some(update))
}

fn read_deployment(value: Option<toml::Value>) -> Result<String, Fault> {
    match value {
        None => Ok(String::new()),
        Some(toml::Value::String(port)) if !port.is_empty() => Ok(port),
        Some(other) => Err(Fault::new(format!("deployment = {other}: write the name of a port, such as \"http\""))),
    }
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct ServiceKeys {
    /// Instances, 0 to 500. With "all", each worker that has the job's `features` and is large enough gets one, named
    /// after its id. Stop the job to change between the two. Default: 1.
    #[schemars(with = "Either<Amount, InitialCount>")]
    count: Option<toml::Value>,
    /// Label over whose values the instances are spread, such as "zone". Default: over workers.
    spread: String,
    /// Where else addresses are published: "dns", "traefik".
    publish: Vec<String>,
    /// Hosts that the cluster's proxy sends to this service: one table, or a list of them.
    #[schemars(with = "Either<RouteFile, Vec<RouteFile>>")]
    route: Option<toml::Value>,
    /// Routing rule for a Traefik of your own.
    rule: String,
    /// An instance never runs beside its replacement.
    exclusive: bool,
    /// With "on-failure", exit status 0 finishes a service with one instance; with "never", any exit of its program
    /// does. Default: "always".
    restart: Option<String>,
    /// How a new version replaces the instances.
    update: Option<UpdateFile>,
    /// Port on which the instances serve durable objects and workflows.
    #[schemars(with = "String")]
    deployment: Option<toml::Value>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct InitialCount {
    /// Instances of a new service. Afterwards only `cairn job scale` changes the count.
    initial: Amount,
}

/// Takes the settings of a service, if the table has any. Also returns whether the count is only an initial one.
pub(super) fn take_service(table: &mut Table) -> Result<(Option<Service>, bool), Fault> {
    let keys_before = table.len();
    let ServiceKeys { count, spread, publish, route, rule, exclusive, restart, update, deployment } =
        take_fields(table)?;
    if table.len() == keys_before {
        return Ok((None, false));
    }
    let written = count.unwrap_or(1.into());
    let on_all_workers = written.as_str() == Some("all");
    let amount = written
        .clone()
        .try_into()
        .map(|it: InitialCount| it.initial)
        .ok()
        .filter(|_| written.is_table())
        .or(written.clone().try_into().ok());
    let count = Amount::read("count", amount.as_ref(), |text| instances(text, 0)).ok().flatten();
    let choices = format!("a number from 0 to {INSTANCES_MAX}, \"all\", or {{ initial = 2 }}");
    let count = count
        .or(on_all_workers.then_some(0))
        .ok_or_else(|| Fault::new(format!("count = {written}: write {choices}")))?;
    let update = read_update(update.unwrap_or_default())?;
    let restart = match restart.as_deref() {
        None | Some("always") => Restart::Always,
        Some("on-failure") => Restart::OnFailure,
        Some("never") => Restart::Never,
        Some(other) => return Err(Fault::new(format!("restart = {other:?}: write always, on-failure or never"))),
    };
    if restart != Restart::Always && count > 1 {
        return Err(Fault::new(format!("restart: only a service with one instance can finish, and count is {count}")));
    }
    let deployment = read_deployment(deployment)?;
    Ok((
        Some(Service {
            count,
            on_all_workers,
            spread,
            publish,
            rule,
            exclusive,
            update,
            deployment,
            restart: restart.into(),
            routes: route::read_all(route)?,
        }),
        written.is_table(),
    ))
}
