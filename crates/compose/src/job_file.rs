//! Writes a service as a job's file. `up` runs this same text, so Compose can say nothing that a job's file cannot.

use std::collections::BTreeMap;
use std::path::Path;

use cairn_jobs::file::vars::escape;
use serde_json::{Value, json};

use crate::load::{label, relative};
use crate::mounts::{Mounted, Text};
use crate::service::Service;

/// These keys come first, in this order.
const FIRST: [&str; 5] = ["name", "project", "run", "count", "command"];
/// The keys that a job which runs once cannot have.
pub const OF_SERVICES: [&str; 7] = ["count", "update", "exclusive", "health", "ports", "restart", "route"];

/// The text of a file in `dir`. `secrets` has the key or the sealed secret that holds each secret.
pub fn text(service: &Service, project: &str, dir: &Path, secrets: &BTreeMap<String, String>) -> String {
    let mut keys = service.keys.clone();
    keys["name"] = json!(service.job);
    keys["project"] = json!(project);
    keys["run"] = json!(if service.runs_once { "once" } else { "always" });
    let unused: &[&str] = if service.runs_once { &OF_SERVICES } else { &["retries"] };
    unused.iter().for_each(|key| keys[key] = Value::Null);
    add_mounts(&mut keys, service, dir, secrets);
    for (key, value) in service.extension.clone() {
        match (&mut keys[&key], value) {
            (Value::Object(own), Value::Object(more)) if key != "health" => own.extend(more),
            (own, value) => *own = value,
        }
    }
    let mut table = toml::Table::new();
    table.extend(FIRST.iter().filter_map(|key| Some((key.to_string(), toml_of(keys[key].take())?))));
    table.extend(toml_of(keys).and_then(|rest| rest.as_table().cloned()).unwrap_or_default());
    table.to_string()
}

fn add_mounts(keys: &mut Value, service: &Service, dir: &Path, secrets: &BTreeMap<String, String>) {
    let (mut artifacts, mut tmpfs, mut mounts) = (Vec::new(), Vec::new(), BTreeMap::<String, Vec<Value>>::new());
    for (path, mounted) in &service.mounts {
        // The dot keeps it apart from the names of volumes.
        let file = format!("{}.{:.50}", mounts.len(), label(path));
        let (name, is_read_only) = match mounted {
            Mounted::Tmpfs(options) => {
                tmpfs.push(if options.is_empty() { path.clone() } else { format!("{path}:{options}") });
                continue;
            }
            Mounted::Volume { name, is_read_only, .. } | Mounted::Host { path: name, is_read_only } => {
                (name.clone(), *is_read_only)
            }
            Mounted::Shipped { path: local, .. } | Mounted::Local { path: local, .. } => {
                let is_file = matches!(mounted, Mounted::Shipped { is_file: true, .. });
                let path = relative(local, dir).display().to_string();
                artifacts.push(json!({ "name": file, "path": path, "unpack": is_file.then_some(false) }));
                (file, true)
            }
            Mounted::File { text, owner, mode } => {
                let of_key = |key: &String| format!("{{{{ key({}) }}}}", json!(key));
                let of_sealed = |name: &String| format!("{{{{ secret({}) }}}}", json!(name));
                let text = match text {
                    Text::Plain(text) => text.replace('{', "{{ '{' }}"),
                    Text::Key(key) => of_key(key),
                    Text::Sealed(name) => of_sealed(name),
                    Text::Secret { name, is_sealed: true, .. } => of_sealed(&secrets[name]),
                    Text::Secret { name, .. } => of_key(&secrets[name]),
                };
                keys["template"][&file] = json!({ "text": text, "owner": owner, "mode": format!("{mode:o}") });
                (file, true)
            }
        };
        mounts.entry(name).or_default().push(if is_read_only {
            json!({ "path": path, "read_only": true })
        } else {
            json!(path)
        });
    }
    keys["artifacts"] = json!(artifacts);
    keys["image"]["tmpfs"] = json!(tmpfs);
    keys["mounts"] = mounts
        .into_iter()
        .map(|(name, mut all)| (name, if all.len() == 1 { all.remove(0) } else { all.into() }))
        .collect();
    add_volumes(keys, service);
}

fn add_volumes(keys: &mut Value, service: &Service) {
    let own = service.first_instance();
    let Some(first) = service.owners.values().min_by_key(|owner| (**owner != own, *owner)) else { return };
    let (names, more): (BTreeMap<_, _>, BTreeMap<_, _>) = service.owners.iter().partition(|(_, owner)| *owner == first);
    keys["volumes"] = json!(Vec::from_iter(names.keys()));
    keys["more_volumes"] = json!(more);
    // As under Docker, replicas share a volume. A global service has one on each worker.
    if !service.is_global() || *first != own {
        keys["volumes_of"] = json!(first);
    }
}

/// `None` for what is null or empty. A text stays text.
fn toml_of(value: Value) -> Option<toml::Value> {
    Some(match value {
        Value::Null => return None,
        Value::Bool(truth) => truth.into(),
        Value::Number(number) => number.as_i64().map(Into::into).or(number.as_f64().map(Into::into))?,
        Value::String(text) => escape(&text).into(),
        Value::Array(items) => {
            Some(Vec::from_iter(items.into_iter().filter_map(toml_of))).filter(|it| !it.is_empty())?.into()
        }
        Value::Object(map) => {
            let table: toml::Table = map.into_iter().filter_map(|(key, it)| Some((key, toml_of(it)?))).collect();
            Some(table).filter(|it| !it.is_empty())?.into()
        }
    })
}
