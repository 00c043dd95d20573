//! Finds the routes and the backups that were written with a variable that is not set.
//!
//! Compose takes such a variable for an empty text, which would move a site or its backups. Interpolation comes before
//! `extends`, `include` and the merge of files, so a value carries a mark through those, and only the marks that are
//! left count.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::variables::EMPTY;

/// Precedes the name of each unset variable, at the end of a value. No variable can have a zero byte.
const MARK: &str = "\0unset:";

/// The unset variables in a service's settings.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Omissions {
    /// In `x-cairn.route`, or without that key in Traefik's labels.
    pub route: BTreeSet<String>,
    /// In `x-cairn.backup`.
    pub backup: BTreeSet<String>,
    /// The variables in either that are set to nothing, as CI systems do for a missing one. That may be meant.
    pub empty: BTreeSet<String>,
}

/// Marks a value that was interpolated with these unset variables. `path` has a dot before each of its keys.
pub(crate) fn mark(text: &mut String, path: &str, unset: &BTreeSet<String>) {
    let has = |key: &str| path.split('.').any(|part| part == key);
    // In a list of labels, one without a value becomes a key.
    let is_label = has("labels") && (text.contains('=') || !path.ends_with("labels"));
    if path.starts_with(".services.") && (has("x-cairn") || is_label) {
        text.extend(unset.iter().flat_map(|name| [MARK, name]));
    }
}

/// Removes all marks from a merged document, and returns what they say of each service.
pub(crate) fn take(document: &mut Value) -> BTreeMap<String, Omissions> {
    let mut all = BTreeMap::new();
    for (name, service) in document.get_mut("services").and_then(Value::as_object_mut).into_iter().flatten() {
        let mut omissions = Omissions::default();
        if let Some(backup) = service.pointer_mut("/x-cairn/backup") {
            unmark(backup, &mut omissions.backup);
        }
        if let Some(route) = service.pointer_mut("/x-cairn/route") {
            unmark(route, &mut omissions.route);
        } else {
            for pointer in ["/labels", "/deploy/labels"] {
                let labels = service.pointer_mut(pointer).and_then(Value::as_object_mut).into_iter().flatten();
                for (_, value) in labels.filter(|(key, _)| key.to_ascii_lowercase().starts_with("traefik.")) {
                    unmark(value, &mut omissions.route);
                }
            }
        }
        unmark(service, &mut BTreeSet::new());
        for unset in [&mut omissions.route, &mut omissions.backup] {
            let empty = unset.extract_if(.., |name| name.ends_with(EMPTY));
            omissions.empty.extend(empty.map(|name| name.replace(EMPTY, "")));
        }
        all.insert(name.clone(), omissions);
    }
    all
}

fn unmark(value: &mut Value, unset: &mut BTreeSet<String>) {
    match value {
        Value::String(text) => {
            if let Some(at) = text.find(MARK) {
                unset.extend(text.split_off(at).split(MARK).skip(1).map(String::from));
            }
        }
        Value::Array(items) => items.iter_mut().for_each(|item| unmark(item, unset)),
        Value::Object(map) => map.values_mut().for_each(|member| unmark(member, unset)),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}
