//! Validates tasks, and has the predicates on their rows.

use std::time::Duration;

use super::{job, namespace, network, package, scheduling, service, template, vm, worker};
use crate::error::Reject;
use crate::limits::{
    AUTH_NAME_BYTES_MAX, DISCONNECT_MAX, EXIT_MESSAGE_BYTES_MAX, INPUT_BYTES_MAX, KILL_GRACE_MAX, MEMORY_MAX_MIN,
    ONCE_KEY_BYTES_MAX, PORTS_MAX, TASK_NAME_BYTES_MAX, TASK_RETRIES_MAX, TASK_SPEC_BYTES_MAX, TASK_TIMEOUT_MAX,
    TASK_WORDS_MAX,
};
use crate::proto::v1::exit::Reason;
use crate::proto::v1::{self, Attempt, Exit, Task, TaskPhase, TaskSpec};
use crate::wire::Wire as _;

/// The variable that carries the trace context of the submitting call. It is ignored when specifications are compared.
pub const SUBMITTED_IN: &str = "CAIRN_TRACEPARENT";

/// Whether a task is in a terminal phase.
pub fn is_ended(task: &Task) -> bool {
    matches!(task.phase(), TaskPhase::Succeeded | TaskPhase::Failed | TaskPhase::Stopped | TaskPhase::Lost)
}

/// The prefix of the exit message of an attempt that exceeded its memory limit.
pub const OUT_OF_MEMORY: &str = "out of memory";
/// The capability level (`understands`) that a worker needs for tasks with [`v1::TaskOptions`].
pub const OPTIONS: u32 = 1;
/// The capability level for services, and for tasks with secrets.
pub const SERVICES: u32 = 2;
/// The capability level for volumes and their orders, and for the other options of format 7.
pub const VOLUMES: u32 = 3;
/// The capability level for the options of format 8.
pub const DISCONNECT: u32 = 4;
/// The capability level for sending and receiving the volume of a service.
pub const TREES: u32 = 4;
/// The capability level for sealed secrets.
pub const SECRETS: u32 = 5;
/// The capability level for captures and backups.
pub const BACKUPS: u32 = 5;
/// The capability level for the proxy, for forwarded ports and for answering the probes of tunnels.
pub const ROUTES: u32 = 5;
/// The capability level for `more_volumes`, for paths of the worker and for the names of instances.
pub const PROJECTS: u32 = 5;
/// The capability level for the maintenance of a repository, for accepting a new one, and for secrets in its address.
pub const REPOSITORIES: u32 = 6;
/// The capability level for a proxy with raw paths, or with more routes than fit an ordinary message.
pub const SHARED_PROXY: u32 = 6;

/// The capability level that a worker needs to run a task with these options.
pub fn understanding(options: Option<&v1::TaskOptions>) -> u32 {
    match options {
        None => 0,
        Some(options) if options.backup.as_ref().is_some_and(super::backup::needs_repositories) => REPOSITORIES,
        Some(options) if super::route::has_raw_paths(options) => SHARED_PROXY,
        Some(options) if options.capture.is_some() || options.backup.is_some() => BACKUPS,
        Some(options) if super::route::is_needed(options) => ROUTES,
        Some(options) if super::secret::used(options).next().is_some() => SECRETS,
        Some(options) if needs_projects(options) => PROJECTS,
        Some(options) if is_of_format_8(options) => DISCONNECT,
        Some(options) if is_of_format_7(options) => VOLUMES,
        Some(v1::TaskOptions { secrets, ports, health: None, lasts: false, guest: None, limits: None, .. })
            if secrets.is_empty() && ports.is_empty() =>
        {
            OPTIONS
        }
        Some(_) => SERVICES,
    }
}

fn needs_projects(options: &v1::TaskOptions) -> bool {
    !options.more_volumes.is_empty()
        || super::host_path::mounts(options).next().is_some()
        || options.network.as_ref().is_some_and(|it| it.reaches_unhealthy || it.numbered_from.is_some())
}

fn is_of_format_8(options: &v1::TaskOptions) -> bool {
    options.disconnect_ms > 0
        || !options.volumes_of.is_empty()
        || options.network.is_some()
        || !options.project.is_empty()
        || options.health.as_ref().is_some_and(|check| check.retries > 0)
        || options.package.as_ref().is_some_and(package::is_of_format_8)
        || options.templates.iter().any(|template| template.mode > 0 || !template.owner.is_empty())
}

fn is_of_format_7(options: &v1::TaskOptions) -> bool {
    options.guest.as_ref().is_some_and(vm::needs_volumes)
        || options.health.as_ref().is_some_and(|check| check.interval_ms > 0 || check.timeout_ms > 0)
        || options.secrets.iter().any(|secret| !secret.text.is_empty())
        || !options.kill_signal.is_empty()
        || !options.volumes.is_empty()
        || !options.templates.is_empty()
        || !options.role.is_empty()
        || options.package.is_some()
}

/// Whether a task reads a sealed secret.
pub fn uses_secrets(task: &Task) -> bool {
    task.options.iter().flat_map(super::secret::used).next().is_some()
}

/// The signals that a specification may name.
pub const SIGNALS: [&str; 9] = ["TERM", "INT", "QUIT", "HUP", "USR1", "USR2", "WINCH", "ABRT", "KILL"];

pub(super) fn check_signal(field: &str, name: &str) -> Result<(), Reject> {
    match SIGNALS.contains(&name) {
        true => Ok(()),
        false => {
            Err(Reject::Invalid { field: field.into(), why: format!("{name:?}; write one of {}", SIGNALS.join(", ")) })
        }
    }
}

/// The task's current attempt, if it is assigned or running.
pub fn current(task: &Task) -> Option<&Attempt> {
    let under_way = matches!(task.phase(), TaskPhase::Assigned | TaskPhase::Running);
    task.attempts.last().filter(|_| under_way)
}

/// What a task's worker is doing before it can start the attempt.
pub fn progress(task: &Task) -> Option<&str> {
    let attempt = task.attempts.last().filter(|_| task.phase() == TaskPhase::Assigned)?;
    Some(&*attempt.progress).filter(|text| !text.is_empty())
}

/// A task's name, which begins with its namespace.
pub fn name(task: &Task) -> &str {
    task.spec.as_ref().map_or("", |spec| &spec.name)
}

/// The feature of workers that take the tasks of namespaces other than `default`.
pub const NAMESPACES: &str = "namespaces";
/// The prefix of the variables that hold the options of `cairn start`. Tasks do not inherit them.
pub const START_VARIABLES: &str = "CAIRN_START_";

/// Checks a specification's bounds without looking at the state.
///
/// # Errors
/// Which part is out of bounds.
pub fn check_spec(spec: Option<&TaskSpec>) -> Result<(), Reject> {
    let invalid = |field: &str, why: String| Err(Reject::Invalid { field: field.into(), why });
    let Some(spec) = spec else { return invalid("spec", "missing".into()) };
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    let name = namespace::check_prefix(&spec.name)?;
    if name.len() > TASK_NAME_BYTES_MAX || !name.bytes().all(plain) || name.starts_with(['-', '.']) {
        let rule =
            format!("at most {TASK_NAME_BYTES_MAX} letters, digits, or any of - _ . (and neither - nor . first)");
        return invalid("name", format!("{:?}; a name has {rule}", spec.name));
    }
    if !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_digit()) {
        return invalid("name", format!("{:?}; a name of digits only would be taken for an id", spec.name));
    }
    if given_name_number(name).is_some() {
        return invalid("name", format!("{:?}; names of this form are given by the cluster", spec.name));
    }
    if spec.command.first().is_none_or(String::is_empty) {
        return invalid("command", "empty; it begins with the program to run".into());
    }
    if spec.command.iter().any(|word| word.contains('\0')) {
        return invalid("command", "a word with a zero byte".into());
    }
    let bad = |var: &&v1::EnvVar| var.name.is_empty() || var.name.contains(['=', '\0']) || var.value.contains('\0');
    if let Some(var) = spec.env.iter().find(bad) {
        return invalid(
            "env",
            format!("{:?}; a variable has a name without = and neither part has a zero byte", var.name),
        );
    }
    if spec.encoded_len() > TASK_SPEC_BYTES_MAX {
        return invalid("spec", format!("{} bytes; at most {TASK_SPEC_BYTES_MAX}", spec.encoded_len()));
    }
    if spec.retries > TASK_RETRIES_MAX {
        return invalid("retries", format!("{}; at most {TASK_RETRIES_MAX}", spec.retries));
    }
    let times =
        [("timeout_ms", spec.timeout_ms, TASK_TIMEOUT_MAX), ("kill_grace_ms", spec.kill_grace_ms, KILL_GRACE_MAX)];
    if let Some((field, value, max)) = times.into_iter().find(|(_, value, max)| u128::from(*value) > max.as_millis()) {
        return invalid(field, format!("{value} ms; at most {} ms", max.as_millis()));
    }
    worker::check_features(&spec.features)
}

/// Validates a new submission. Adds limits that do not apply to tasks already in the log.
///
/// # Errors
/// Which part is out of bounds.
pub fn check_submitted(spec: Option<&TaskSpec>) -> Result<(), Reject> {
    check_spec(spec)?;
    match spec.map_or(0, |spec| spec.command.len() + spec.env.len()) {
        0..=TASK_WORDS_MAX => Ok(()),
        words => {
            let why = format!("{words} words and variables; at most {TASK_WORDS_MAX}");
            Err(Reject::Invalid { field: "command".into(), why })
        }
    }
}

/// Validates a submission with options, standard input or an idempotency key.
///
/// # Errors
/// Which part is out of bounds.
pub fn check_with(submit: &v1::SubmitWith) -> Result<(), Reject> {
    check_submitted(submit.spec.as_ref())?;
    let invalid = |field: &str, why: String| Err(Reject::Invalid { field: field.into(), why });
    if submit.input.len() > INPUT_BYTES_MAX {
        return invalid("input", format!("{} bytes; at most {INPUT_BYTES_MAX}", submit.input.len()));
    }
    check_options(submit.options.as_ref())?;
    scheduling::check_task(submit.options.as_ref())?;
    if submit.options.as_ref().is_some_and(|options| options.guest.is_some()) {
        return invalid("vm", "a virtual machine is a job: cairn vm create".into());
    }
    if submit.options.as_ref().is_some_and(|options| !options.volumes.is_empty() || !options.volumes_of.is_empty()) {
        return invalid("volumes", "only a service has volumes".into());
    }
    if submit.options.as_ref().is_some_and(super::route::is_needed) {
        return invalid("options", "only a service is a proxy, or has ports on every worker or on IPv6".into());
    }
    match submit.once.len() {
        0..=ONCE_KEY_BYTES_MAX => Ok(()),
        len => invalid("once", format!("{len} bytes; at most {ONCE_KEY_BYTES_MAX}")),
    }
}

/// Validates a task's options.
///
/// # Errors
/// Which part is out of bounds.
pub fn check_options(options: Option<&v1::TaskOptions>) -> Result<(), Reject> {
    let invalid = |field: &str, why: String| Err(Reject::Invalid { field: field.into(), why });
    let Some(options) = options else { return Ok(()) };
    if !options.dir.is_empty() && !options.dir.starts_with('/') || options.dir.contains('\0') {
        return invalid("dir", format!("{:?}; write a path from / on, the same on each worker", options.dir));
    }
    if options.role.len() > AUTH_NAME_BYTES_MAX {
        return invalid("role", format!("{} bytes; at most {AUTH_NAME_BYTES_MAX}", options.role.len()));
    }
    if !options.role.is_empty() && options.guest.is_some() {
        return invalid("role", "a virtual machine gets no token; give its guest one from `cairn token create`".into());
    }
    if !is_user_name(&options.run_as) {
        return invalid("run_as", format!("{:?}; that is no name of a user", options.run_as));
    }
    let bad = |secret: &&v1::Secret| {
        secret.variable.is_empty()
            || secret.variable.contains(['=', '\0'])
            || secret.key.is_empty() == secret.name.is_empty()
    };
    if let Some(secret) = options.secrets.iter().find(bad) {
        return invalid("env", format!("{:?}; a secret has a variable and a key", secret.variable));
    }
    super::secret::used(options).try_for_each(|name| super::secret::check_name(name))?;
    if let Some(max) = options.limits.map(|limits| limits.memory_max).filter(|max| (1..MEMORY_MAX_MIN).contains(max)) {
        return invalid("memory_max", format!("{max} bytes; at least {MEMORY_MAX_MIN}"));
    }
    if options.secrets.len() > PORTS_MAX {
        return invalid("env", format!("{} secrets; at most {PORTS_MAX}", options.secrets.len()));
    }
    if !options.kill_signal.is_empty() {
        check_signal("kill_signal", &options.kill_signal)?;
    }
    if u128::from(options.disconnect_ms) > DISCONNECT_MAX.as_millis() {
        return invalid(
            "disconnect",
            format!("{} hours; at most {}", options.disconnect_ms as f64 / 3.6e6, DISCONNECT_MAX.as_secs() / 3_600),
        );
    }
    template::check(&options.templates, options.image().is_some())?;
    super::backup::check_options(options)?;
    super::volume::sharing::check(options)?;
    package::check(options)?;
    options.scheduling.iter().try_for_each(scheduling::check)?;
    if !options.project.is_empty() {
        job::check_name("project", cut(&options.project, 128))?;
    }
    network::container::check(options)?;
    service::check_ports(options)
}

pub(super) fn is_user_name(name: &str) -> bool {
    name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.$".contains(&byte)) && !name.starts_with('-')
}

/// Truncates `text` to at most `bytes` bytes, at a character boundary.
pub fn cut(text: &str, bytes: usize) -> &str {
    let end = (0..=bytes.min(text.len())).rev().find(|end| text.is_char_boundary(*end));
    &text[..end.unwrap_or(0)]
}

/// Validates an attempt's reported exit.
///
/// # Errors
/// The message is too long, or the reason is one that only the cluster may set.
pub fn check_exit(exit: Option<&Exit>) -> Result<(), Reject> {
    if let Some(reason @ (Reason::Unhealthy | Reason::Preempted)) = exit.map(Exit::reason) {
        let why = format!("{reason:?}; only the cluster decides that").to_lowercase();
        return Err(Reject::Invalid { field: "exit.reason".into(), why });
    }
    match exit.map_or(0, |exit| exit.message.len()) {
        len if len > EXIT_MESSAGE_BYTES_MAX => Err(Reject::Invalid {
            field: "exit.message".into(),
            why: format!("{len} bytes; at most {EXIT_MESSAGE_BYTES_MAX}"),
        }),
        _ => Ok(()),
    }
}

fn given_name_number(name: &str) -> Option<u64> {
    name.strip_prefix("task-")?.parse().ok()
}

/// Whether the attempt under way was asked to end.
pub fn is_ending(task: &Task) -> bool {
    task.stop_wanted || task.preempted_by > 0 || task.instance.as_ref().is_some_and(|instance| instance.restart_wanted)
}

/// How long a task's attempt may run beyond its worker's lease.
pub fn disconnect(task: &Task) -> Duration {
    Duration::from_millis(task.options.as_ref().map_or(0, |options| options.disconnect_ms))
}

/// Whether a task's worker has lost its lease, and the attempt may still run there.
pub fn is_disconnected(task: &Task) -> bool {
    current(task).is_some_and(|attempt| attempt.lost_from_ms > 0)
}
