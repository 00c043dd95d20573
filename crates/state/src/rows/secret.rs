//! Secrets, and the variables of tasks whose values come from secrets or keys. A task's row holds only their names; the
//! worker gets the values with the assignment. Nothing in this crate can open a secret.

use bytes::Bytes;
use cairn_model::error::Fault;
use cairn_model::limits::SECRETS_BYTES_MAX;
use cairn_model::proto::etcdserverpb::RangeRequest;
use cairn_model::proto::v1::{EnvVar, Head, SealedValue, SecretRow, Task};
use cairn_model::rules::kv::NoAnswer;
use cairn_model::rules::secret::{Part, parts_with_secrets, required, required_keys, used};
use cairn_model::table::Read;

use crate::rows::kv::Store;
use crate::rows::view::View;
use crate::rows::{job, namespace};
use crate::schema::{SEALED_VALUES, SECRETS, SecretKey};

/// The result of opening a secret.
pub enum Opened {
    /// Its value.
    Value(Bytes),
    /// There is no such secret.
    Absent,
    /// Why this server cannot open it, as a sentence.
    Failed(String),
}

/// Opens a secret, whose name includes its namespace.
pub type Open<'a> = &'a dyn Fn(&str) -> Result<Opened, Fault>;

pub(crate) fn key_of(name: &str) -> SecretKey<'_> {
    let (namespace, name) = namespace::split(name);
    SecretKey { namespace, name }
}

/// A secret, whose name includes its namespace.
pub fn find(rows: &impl Read, name: &str) -> Result<Option<SecretRow>, Fault> {
    SECRETS.get(rows, key_of(name))
}

/// A secret's sealed value.
pub fn sealed(rows: &impl Read, name: &str) -> Result<Option<SealedValue>, Fault> {
    SEALED_VALUES.get(rows, key_of(name))
}

/// The secrets of a namespace.
pub fn list(rows: &impl Read, namespace: &str) -> Result<Vec<SecretRow>, Fault> {
    SECRETS.under(namespace).values(rows)
}

/// A job that may start a task with this secret without an operator's revert.
pub(crate) fn user_of(rows: &impl Read, secret: &str) -> Result<Option<String>, Fault> {
    let (within, name) = namespace::split(secret);
    for job in namespace::store::jobs_of(rows, within)?.into_iter().filter(|job| !job.removed) {
        let specs = job::active_specs(rows, &job)?;
        let options = specs.iter().flat_map(|spec| &spec.steps).flat_map(|step| &step.options);
        let of_backups = specs.iter().flat_map(|spec| &spec.backup).flat_map(cairn_model::rules::backup::secrets);
        let of_backups = Vec::from_iter(of_backups.map(|secret| secret.name));
        let of_routes = specs.iter().flat_map(cairn_model::rules::route::of).map(|route| &route.certificate);
        if options.flat_map(used).chain(&of_backups).chain(of_routes).any(|other| other == name) {
            return Ok(Some(job.name));
        }
    }
    Ok(None)
}

fn absent(name: &str) -> String {
    format!("the secret {name} does not exist; set it with: cairn secret set {name}")
}

/// Says which key or secret a task waits for.
pub fn awaited(head: &Head, rows: &View, task: &Task) -> Result<Option<String>, Fault> {
    for name in task.options.iter().flat_map(required) {
        let name = namespace::qualify(namespace::of_task(task), name);
        if find(rows, &name)?.is_none() {
            return Ok(Some(absent(&name)));
        }
    }
    Ok(missing(&Store::of(head, rows), task)?.map(|key| format!("the key {key} does not exist")))
}

/// Whether a secret that a task reads has had another value.
pub fn has_former_values(rows: &impl Read, task: &Task) -> Result<bool, Fault> {
    for name in task.options.iter().flat_map(used) {
        if find(rows, &namespace::qualify(namespace::of_task(task), name))?.is_some_and(|row| row.was_replaced) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The first missing key among those that a task's variables and templates need.
///
/// # Errors
/// The database failed.
pub fn missing(store: &Store<'_, View>, task: &Task) -> Result<Option<String>, Fault> {
    for key in task.options.iter().flat_map(required_keys) {
        match store.created(key.as_bytes()) {
            Ok(Some(_)) => {}
            Ok(None) => return Ok(Some(key.clone())),
            Err(NoAnswer::Fault(fault)) => return Err(fault),
            // The keys are checked again when the task starts.
            Err(_) => return Ok(None),
        }
    }
    Ok(None)
}

/// [`supply`] for a task whose variables read only keys.
///
/// # Errors
/// The database failed.
pub fn reveal(store: &Store<'_, View>, task: &mut Task) -> Result<(), Fault> {
    supply(store, &|_| Ok(Opened::Absent), task)
}

/// Fills in the values that the variables of a starting task read.
pub fn supply(store: &Store<'_, View>, open: Open<'_>, task: &mut Task) -> Result<(), Fault> {
    let secrets = task.options.as_ref().map(|options| options.secrets.clone()).unwrap_or_default();
    let mut bytes = 0;
    for secret in &secrets {
        let is_key = secret.name.is_empty();
        let value = if is_key { read_key(store, &secret.key, task)? } else { read_secret(open, &secret.name, task)? };
        let Some(value) = value else { break };
        let source = if is_key { format!("the key {}", secret.key) } else { format!("the secret {}", secret.name) };
        // Each variable has an entry of its own, whose text may name the value several times.
        let placeholder = if is_key { Part::Key(&secret.key) } else { Part::Secret(&secret.name) };
        let copies = parts_with_secrets(&secret.text).into_iter().filter(|it| *it == placeholder).count();
        bytes += value.len() * copies.max(1);
        if bytes > SECRETS_BYTES_MAX {
            task.secrets.clear();
            task.obstacle = format!("with {source} its secrets have {bytes} bytes; at most {SECRETS_BYTES_MAX}");
            task.missing_key = format!("{} with a shorter value", secret.key);
            break;
        }
        match String::from_utf8(value.into()) {
            Ok(value) if !value.contains('\0') => task.secrets.push(EnvVar { name: secret.variable.clone(), value }),
            _ if is_key => {
                task.obstacle = format!("{source}, a secret, has a NUL or is not UTF-8");
                task.missing_key = format!("{} with text as its value", secret.key);
            }
            _ => task.obstacle = format!("{source} is binary, so it fits no variable; make it a file with a template"),
        }
    }
    Ok(())
}

/// Returns a key's value, or notes in the task that it is missing.
fn read_key(store: &Store<'_, View>, key: &str, task: &mut Task) -> Result<Option<Bytes>, Fault> {
    match store.range(&RangeRequest { key: key.to_owned().into(), ..RangeRequest::default() }) {
        Ok(mut found) if !found.kvs.is_empty() => return Ok(Some(found.kvs.swap_remove(0).value)),
        Ok(_) => task.missing_key = key.into(),
        Err(NoAnswer::Fault(fault)) => return Err(fault),
        // A compaction overtook this view; the next view will have the value.
        Err(_) => {}
    }
    Ok(None)
}

/// Returns a secret's value, or notes in the task why there is none.
fn read_secret(open: Open<'_>, name: &str, task: &mut Task) -> Result<Option<Bytes>, Fault> {
    let name = namespace::qualify(namespace::of_task(task), name);
    task.obstacle = match open(&name)? {
        Opened::Value(value) => return Ok(Some(value)),
        Opened::Absent => absent(&name),
        Opened::Failed(why) => why,
    };
    Ok(None)
}
