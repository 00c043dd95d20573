//! The settings in which two specifications differ.

use std::collections::{BTreeMap, BTreeSet};

use cairn_jobs::file::placement;
use cairn_model::proto::descriptors;
use cairn_model::proto::v1::JobSpec;
use cairn_model::wire::Wire as _;
use prost_reflect::{DynamicMessage, SerializeOptions};
use serde_json::Value;

/// Flattens a specification into dotted paths and their values.
pub fn flat(spec: &JobSpec) -> BTreeMap<String, String> {
    fn walk(path: &str, value: &Value, all: &mut BTreeMap<String, String>) {
        match value {
            Value::Object(fields) => {
                for (name, value) in fields {
                    walk(&format!("{path}.{name}"), value, all);
                }
            }
            Value::Array(items) if items.iter().any(Value::is_object) => {
                for (at, value) in items.iter().enumerate() {
                    let name = value["name"].as_str().filter(|name| !name.is_empty());
                    let name = name.map_or_else(|| at.to_string(), str::to_owned);
                    walk(&format!("{path}.{name}"), value, all);
                }
            }
            value => drop(all.insert(path.trim_start_matches('.').into(), value.to_string())),
        }
    }
    // Placement rules are shown under the keys that the job's file uses.
    let (mut spec, mut rules) = (JobSpec { images: Vec::new(), folder: String::new(), ..spec.clone() }, Vec::new());
    for step in &mut spec.steps {
        let keys = step.options.as_mut().and_then(|options| options.scheduling.take()).map(|it| placement::json(&it));
        let prefix = if step.name.is_empty() { String::new() } else { format!("steps.{}.", step.name) };
        rules.extend(keys.into_iter().flatten().map(|(key, value)| (format!("{prefix}{key}"), value.to_string())));
    }
    let message = descriptors().get_message_by_name("cairn.v1.JobSpec").expect("it was compiled");
    let spec = DynamicMessage::decode(message, &*spec.encode_to_vec()).expect("what was encoded can be decoded");
    let options = SerializeOptions::new().use_proto_field_name(true).stringify_64_bit_integers(false);
    let value = spec.serialize_with_options(serde_json::value::Serializer, &options).expect("a message becomes JSON");
    let mut all = BTreeMap::new();
    walk("", &value, &mut all);
    // Drop uninformative prefixes, such as the index of a job's only step.
    let short = |path: String| {
        ["steps.0.task.", "steps.0.options.", "service."]
            .iter()
            .fold(path, |path, start| path.strip_prefix(start).map(str::to_owned).unwrap_or(path))
    };
    all.into_iter().map(|(path, value)| (short(path), value)).chain(rules).collect()
}

/// The settings in which two specifications differ.
pub(crate) fn changed_keys(before: &JobSpec, spec: &JobSpec) -> Vec<String> {
    let (old, new) = (flat(before), flat(spec));
    BTreeSet::from_iter(old.keys().chain(new.keys()))
        .into_iter()
        .filter(|it| old.get(*it) != new.get(*it))
        .cloned()
        .collect()
}
