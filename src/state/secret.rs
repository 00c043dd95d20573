//! Secrets: environment variables of tasks whose values come from keys. A task's row holds only the keys' names; the
//! worker gets the values with the assignment.

use super::kv::{NoAnswer, Store};
use super::table::View;
use crate::error::Fault;
use crate::proto::etcdserverpb::RangeRequest;
use crate::proto::v1::{EnvVar, Task};

/// A part of a variable's value.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Part<'a> {
    Text(&'a str),
    /// `{key:NAME}`
    Key(&'a str),
}

/// Splits a value into text and placeholders. A name there has no space, quote, comma or brace, so that JSON and code
/// stay text; a backslash before `{key:` makes any text.
pub(crate) fn parts(mut value: &str) -> Vec<Part<'_>> {
    const OPEN: &str = "{key:";
    let mut parts = Vec::new();
    while let Some((before, after)) = value.split_once(OPEN) {
        let is_plain =
            |key: &str| !key.is_empty() && !key.contains(|it: char| it.is_whitespace() || "\"',{".contains(it));
        value = match (before.strip_suffix('\\'), after.split_once('}').filter(|(key, _)| is_plain(key))) {
            (None, Some((key, rest))) => {
                parts.extend([Part::Text(before), Part::Key(key)]);
                rest
            }
            (escaped, _) => {
                parts.extend([Part::Text(escaped.unwrap_or(before)), Part::Text(OPEN)]);
                after
            }
        };
    }
    parts.push(Part::Text(value));
    parts
}

/// The first missing key among those that a task's secrets and templates need.
///
/// # Errors
/// The database failed.
pub fn missing(store: &Store<'_, View>, task: &Task) -> Result<Option<String>, Fault> {
    let secrets = task.options.iter().flat_map(|options| &options.secrets).map(|secret| &secret.key);
    for key in secrets.chain(super::template::of(task).iter().flat_map(|template| &template.keys)) {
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
    for secret in secrets {
        let range = RangeRequest { key: secret.key.clone().into(), ..RangeRequest::default() };
        let found = match store.range(&range) {
            Ok(found) => found.kvs.into_iter().next(),
            Err(NoAnswer::Fault(fault)) => return Err(fault),
            // A compaction overtook this view; the next view will have the value.
            Err(_) => return Ok(()),
        };
        match found.map(|row| String::from_utf8(row.value.into())) {
            Some(Ok(value)) if !value.contains('\0') => task.secrets.push(EnvVar { name: secret.variable, value }),
            Some(_) => task.missing_key = format!("{} with text as its value", secret.key),
            None => task.missing_key = secret.key,
        }
    }
    Ok(())
}
