//! Secrets: environment variables of tasks whose values come from keys. A task's row holds only the keys' names; the
//! worker gets the values with the assignment.

use cairn_model::error::Fault;
use cairn_model::limits::SECRETS_BYTES_MAX;
use cairn_model::proto::etcdserverpb::RangeRequest;
use cairn_model::proto::v1::{EnvVar, Task};
use cairn_model::rules::kv::NoAnswer;
use cairn_model::rules::secret::{Part, parts};
use cairn_model::rules::template;

use crate::rows::kv::Store;
use crate::rows::view::View;

/// The first missing key among those that a task's secrets and templates need.
///
/// # Errors
/// The database failed.
pub fn missing(store: &Store<'_, View>, task: &Task) -> Result<Option<String>, Fault> {
    let secrets = task.options.iter().flat_map(|options| &options.secrets).map(|secret| &secret.key);
    for key in secrets.chain(template::of(task).iter().flat_map(|template| &template.keys)) {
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

/// Fills in the secret values of a task that is about to start.
///
/// # Errors
/// The database failed.
pub fn reveal(store: &Store<'_, View>, task: &mut Task) -> Result<(), Fault> {
    let secrets = task.options.as_ref().map(|options| options.secrets.clone()).unwrap_or_default();
    let mut bytes = 0;
    for secret in secrets.iter().cloned() {
        let range = RangeRequest { key: secret.key.clone().into(), ..RangeRequest::default() };
        let found = match store.range(&range) {
            Ok(found) => found.kvs.into_iter().next(),
            Err(NoAnswer::Fault(fault)) => return Err(fault),
            // A compaction overtook this view; the next view will have the value.
            Err(_) => return Ok(()),
        };
        // A value is copied into each variable that names its key.
        let copies =
            secrets.iter().flat_map(|it| parts(&it.text)).filter(|part| *part == Part::Key(&secret.key)).count();
        bytes += found.as_ref().map_or(0, |row| row.value.len()) * copies.max(1);
        if bytes > SECRETS_BYTES_MAX {
            task.secrets.clear();
            task.obstacle =
                format!("with the key {} its secrets have {bytes} bytes; at most {SECRETS_BYTES_MAX}", secret.key);
            task.missing_key = format!("{} with a shorter value", secret.key);
            break;
        }
        match found.map(|row| String::from_utf8(row.value.into())) {
            Some(Ok(value)) if !value.contains('\0') => task.secrets.push(EnvVar { name: secret.variable, value }),
            Some(_) => {
                task.obstacle = format!("the key {}, a secret, has a NUL or is not UTF-8", secret.key);
                task.missing_key = format!("{} with text as its value", secret.key);
            }
            None => task.missing_key = secret.key,
        }
    }
    Ok(())
}
