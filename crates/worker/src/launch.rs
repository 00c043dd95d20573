//! What a task's current attempt is started with.

use std::time::Duration;

use cairn_model::headers::TOKEN_VARIABLE;
use cairn_model::ids::{TaskId, Token};
use cairn_model::io::Launch;
use cairn_model::limits::KILL_GRACE;
use cairn_model::proto::v1::{HealthCheck, Task};
use cairn_model::rules::{namespace, task};

pub(crate) fn launch(task: &Task) -> Option<Launch> {
    let (spec, attempt) = (task.spec.clone()?, task::current(task)?);
    let options = task.options.clone().unwrap_or_default();
    let millis = |millis: u64| (millis > 0).then(|| Duration::from_millis(millis));
    let told = [
        ("CAIRN_TASK_ID", task.id.to_string()),
        ("CAIRN_TASK_NAME", spec.name.clone()),
        ("CAIRN_TASK_TOKEN", attempt.token.to_string()),
        ("CAIRN_WORKER", attempt.worker.to_string()),
    ];
    let told = told.into_iter().map(|(name, value)| (name.to_owned(), value));
    // The job's own values take precedence.
    let defaults =
        [("CAIRN_ENDPOINTS", task.endpoints.join(",")), ("CAIRN_NAMESPACE", namespace::of_task(task).into())];
    let is_wanted = |(name, _): &(&str, String)| options.is_client() && spec.env.iter().all(|var| var.name != *name);
    let defaults: Vec<_> =
        defaults.into_iter().filter(is_wanted).map(|(name, value)| (name.to_owned(), value)).collect();
    let token = (!task.credential.is_empty()).then(|| (TOKEN_VARIABLE.to_owned(), task.credential.clone()));
    let borrowed = task.borrowed.as_ref().map(|borrowed| borrowed.volume.clone());
    Some(Launch {
        token: Token(attempt.token),
        task: TaskId(task.id),
        name: spec.name,
        command: spec.command,
        env: spec.env.into_iter().map(|var| (var.name, var.value)).chain(defaults).chain(told).collect(),
        resources: spec.resources.unwrap_or_default(),
        timeout: millis(spec.timeout_ms),
        kill_grace: millis(spec.kill_grace_ms).unwrap_or(KILL_GRACE),
        dir: options.dir,
        run_as: options.run_as,
        input: task.input.clone(),
        is_read: options.is_read,
        secrets: task.secrets.iter().map(|var| (var.name.clone(), var.value.clone())).chain(token).collect(),
        ports: options.ports.into_iter().map(|port| (port.name, port.number as u16)).collect(),
        health: options.health.or_else(|| task.instance.is_some().then(HealthCheck::default)),
        host: String::new(),
        lasts: options.lasts,
        limits: options.limits,
        guest: options.guest,
        volume: borrowed.or_else(|| task.instance.as_ref().map(|instance| instance.volume.clone())).unwrap_or_default(),
    })
}

/// Tells an attempt its worker's address, and an instance its index and its release. The job's own values take precedence.
pub(crate) fn add_identity(launch: &mut Launch, task: &Task) {
    let mut variables = vec![("CAIRN_ADDRESS", launch.host.clone())];
    variables.extend(task.instance.as_ref().map(|instance| ("CAIRN_INDEX", instance.place.to_string())));
    let release = task.instance.as_ref().map(|instance| instance.release).filter(|release| *release > 0);
    variables.extend(release.map(|release| (cairn_model::rules::restore::RELEASE_VARIABLE, format!("{release:016x}"))));
    for (name, value) in variables {
        if launch.env.iter().chain(&launch.secrets).all(|(other, _)| other != name) {
            launch.env.push((name.into(), value));
        }
    }
}
