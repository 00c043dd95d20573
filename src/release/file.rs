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
    pub(super) firecracker: Option<cairn_drivers::FirecrackerConfig>,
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
    /// The installed `cairn`, which runs as the shim of each VM.
    pub(super) cairn_path: Option<PathBuf>,
    pub(super) listen: Option<String>,
    #[serde(default)]
    pub(super) join: Vec<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct App {
    pub(super) start: Option<bool>,
    pub(super) config: Option<Table>,
    /// The texts that override keys of `config`, by their JSON pointers.
    #[serde(skip)]
    pub(super) overrides: BTreeMap<String, String>,
}

pub(super) type Environment = BTreeMap<String, String>;

pub(super) fn parse(text: &str, environment: &Environment) -> Result<File, String> {
    let mut table: Table =
        cairn_sys::text::with_unix_line_ends(text).parse().map_err(|error: toml::de::Error| error.to_string())?;
    let mut overridden = Vec::new();
    for (name, value) in overrides(environment) {
        let (path, mut keys) = (name[PREFIX.len()..].split("__").collect::<Vec<_>>(), Vec::new());
        set(&mut table, &path, value, &mut keys).map_err(|why| format!("{name}: {why}"))?;
        overridden.push((keys, value));
    }
    if let (Some(node), Some(name)) =
        (table.entry("node").or_insert_with(|| Table::new().into()).as_table_mut(), name_of_task(environment))
    {
        node.entry("name").or_insert(name.into());
    }
    let mut file: File = serde_path_to_error::deserialize(Value::Table(table)).map_err(|error| {
        let path = error.path().iter().next().map(|_| format!("{}: ", error.path())).unwrap_or_default();
        format!("{path}{}", error.inner().message())
    })?;
    for (keys, text) in overridden {
        if let [_, application, _, keys @ ..] = &keys[..]
            && let Some(application) = file.applications.get_mut(application)
        {
            let pointer = keys.iter().map(|key| format!("/{}", key.replace('~', "~0").replace('/', "~1"))).collect();
            application.overrides.insert(pointer, text.clone());
        }
    }
    Ok(file)
}

fn overrides(environment: &Environment) -> impl Iterator<Item = (&String, &String)> {
    environment.iter().filter(|(name, _)| name.starts_with(PREFIX))
}

/// What an error in the file adds, because the cause may be an override.
pub(super) fn overridden(environment: &Environment) -> String {
    let names: Vec<&str> = overrides(environment).map(|(name, _)| &**name).collect();
    if names.is_empty() { String::new() } else { format!(" (with {})", names.join(", ")) }
}

/// A node name for a task of Cairn. It has the task's id, because an instance and its successor overlap in an update.
fn name_of_task(environment: &Environment) -> Option<String> {
    let (name, id) = (environment.get("CAIRN_TASK_NAME")?, environment.get("CAIRN_TASK_ID")?);
    let name: String = name.chars().take(100).map(|it| if it.is_ascii_alphanumeric() { it } else { '-' }).collect();
    Some(format!("{name}.{id}"))
}

/// Sets a key, and adds the parts of its path to `keys`. A part stands for an existing key that differs only in case, or in
/// `-` and `.` for `_`. A new key is in lower case, unless the part has mixed case.
fn set(table: &mut Table, path: &[&str], text: &str, keys: &mut Vec<String>) -> Result<(), String> {
    let (part, rest) = path.split_first().expect("a split has a part");
    let is_config = keys.get(2).is_some_and(|key| key == "config");
    let known = table.keys().find(|key| key.replace(['-', '.'], "_").eq_ignore_ascii_case(part));
    let is_mixed = is_config && part.contains(|it: char| it.is_ascii_lowercase());
    let key = known.cloned().unwrap_or_else(|| if is_mixed { (*part).into() } else { part.to_ascii_lowercase() });
    keys.push(key.clone());
    if !rest.is_empty() {
        let inner = table.entry(&key).or_insert_with(|| Table::new().into()).as_table_mut();
        return set(inner.ok_or_else(|| format!("{key} is not a table"))?, rest, text, keys);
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
        let environment = [(format!("{PREFIX}{name}"), value.to_owned())].into();
        parse(TEXT, &environment).map_err(|why| why + &overridden(&environment))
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
    fn an_override_of_config_keeps_its_case_and_its_text() {
        let file = with("APPLICATIONS__MY_SHOP__CONFIG__DB__maxItems", "0x10").unwrap();
        assert_eq!(file.applications["my-shop"].overrides, [("/db/maxItems".into(), "0x10".into())].into());
    }

    #[test]
    fn a_task_needs_no_node_name() {
        let task =
            [("CAIRN_TASK_NAME", "team:shop/0"), ("CAIRN_TASK_ID", "17")].map(|(a, b)| (a.into(), b.into())).into();
        assert_eq!(["", TEXT].map(|text| parse(text, &task).unwrap().node.name), ["team-shop-0.17", "a"]);
    }

    #[test]
    fn a_mistake_is_named() {
        let unknown = with("NODE__NAEM", "b").unwrap_err();
        assert!(unknown.contains("unknown field `naem`") && unknown.contains("CAIRN_RELEASE_NODE__NAEM"), "{unknown}");
        assert!(with("NODE__MAX_CONNECTIONS", "many").unwrap_err().starts_with("node.max_connections: invalid type"));
        assert!(with("NODE__NAME__X", "b").unwrap_err().contains("name is not a table"));
        assert_eq!(parse("", &Environment::new()).unwrap_err(), "node: missing field `name`");
    }
}
