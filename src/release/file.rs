//! The format of `release.toml`, and its overrides from the environment.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::Deserialize;
use toml::{Table, Value};

/// How the variables begin. `__` separates the parts of a key.
const PREFIX: &str = "CAIRN_RELEASE_";
/// The keys outside `config` whose overrides are TOML. The others are strings.
const TYPED: [&str; 5] = ["max_connections", "heartbeat_interval_ms", "endpoints", "join", "start"];

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct File {
    pub(super) node: Node,
    pub(super) cluster: Option<Cluster>,
    pub(super) embedded: Option<Embedded>,
    #[serde(default)]
    pub(super) applications: BTreeMap<String, App>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Node {
    pub(super) name: String,
    pub(super) listen: Option<String>,
    pub(super) advertise: Option<String>,
    pub(super) max_connections: Option<usize>,
    pub(super) heartbeat_interval_ms: Option<u64>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Cluster {
    pub(super) endpoints: Option<Vec<String>>,
    pub(super) token_file: Option<PathBuf>,
    pub(super) tls_ca: Option<PathBuf>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Embedded {
    pub(super) data_dir: PathBuf,
    pub(super) listen: Option<String>,
    #[serde(default)]
    pub(super) join: Vec<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct App {
    pub(super) start: Option<bool>,
    pub(super) config: Option<Table>,
}

pub(super) fn parse(text: &str, environment: impl Iterator<Item = (String, String)>) -> Result<File, String> {
    let mut table: Table = text.parse().map_err(|error: toml::de::Error| error.to_string())?;
    let overrides: BTreeMap<String, String> = environment.filter(|(name, _)| name.starts_with(PREFIX)).collect();
    for (name, value) in &overrides {
        let path: Vec<&str> = name[PREFIX.len()..].split("__").collect();
        set(&mut table, &path, value, false).map_err(|why| format!("{name}: {why}"))?;
    }
    serde_path_to_error::deserialize(Value::Table(table)).map_err(|error| {
        let with = if overrides.is_empty() { String::new() } else { format!(" (with {:?})", overrides.keys()) };
        format!("{}: {}{with}", error.path(), error.inner().message())
    })
}

/// Sets a key. A part of the path stands for an existing key that differs only in case, or in `-` and `.` for `_`.
fn set(table: &mut Table, path: &[&str], text: &str, is_config: bool) -> Result<(), String> {
    let (part, rest) = path.split_first().expect("a split has a part");
    let known = table.keys().find(|key| key.replace(['-', '.'], "_").eq_ignore_ascii_case(part));
    let key = known.cloned().unwrap_or_else(|| part.to_ascii_lowercase());
    if !rest.is_empty() {
        let inner = table.entry(&key).or_insert_with(|| Table::new().into()).as_table_mut();
        return set(inner.ok_or_else(|| format!("{key} is not a table"))?, rest, text, is_config || key == "config");
    }
    let is_typed = if is_config { !table.get(&key).is_some_and(Value::is_str) } else { TYPED.contains(&&*key) };
    let value = match text.parse::<Value>() {
        Ok(value) if is_typed && !value.is_datetime() => value,
        _ if !is_config && ["endpoints", "join"].contains(&&*key) => text.split(',').collect::<Vec<_>>().into(),
        _ => text.into(),
    };
    table.insert(key, value);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "[node]\nname = 'a'\n[applications.my-shop.config]\npin = '0'\n";

    fn with(name: &str, value: &str) -> Result<File, String> {
        parse(TEXT, [(format!("{PREFIX}{name}"), value.to_owned())].into_iter())
    }

    #[test]
    fn an_override_keeps_the_type_of_its_key() {
        assert_eq!(with("NODE__NAME", "7").unwrap().node.name, "7");
        assert_eq!(with("NODE__MAX_CONNECTIONS", "7").unwrap().node.max_connections, Some(7));
        assert_eq!(with("CLUSTER__ENDPOINTS", "a:1,b:2").unwrap().cluster.unwrap().endpoints.unwrap(), ["a:1", "b:2"]);
        let config = |key: &str| {
            let file = with(&format!("APPLICATIONS__MY_SHOP__CONFIG__{}", key.to_uppercase()), "12").unwrap();
            file.applications["my-shop"].config.as_ref().unwrap()[key].clone()
        };
        assert_eq!([config("pin"), config("port")], [Value::from("12"), Value::from(12)]);
    }

    #[test]
    fn a_mistake_is_named() {
        let unknown = with("NODE__NAEM", "b").unwrap_err();
        assert!(unknown.contains("unknown field `naem`") && unknown.contains("CAIRN_RELEASE_NODE__NAEM"), "{unknown}");
        assert!(with("NODE__MAX_CONNECTIONS", "many").unwrap_err().starts_with("node.max_connections: invalid type"));
        assert!(with("NODE__NAME__X", "b").unwrap_err().ends_with("name is not a table"));
    }
}
