//! Finds a project's files, and makes one document of them: interpolated, extended and merged.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

use cairn_model::error::{Context, Fault};
use clap::Args;
use serde_json::{Map, Value, json};

use super::fields::text_of;
use super::variables::Variables;

const NAMES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
const PROJECT_VARIABLE: &str = "COMPOSE_PROJECT_NAME";
const EXTENDS_MAX: usize = 16;
/// A value with one of the tags `!reset` and `!override` is a mapping with this one key until it is merged.
const RESET: &str = "!reset";
const OVERRIDE: &str = "!override";

/// Where a project is described.
#[derive(Args, Default)]
pub(crate) struct Source {
    /// Compose file; repeatable, and later ones override earlier ones [default: compose.yaml or docker-compose.yml in
    /// this directory or above, and its override file]
    #[arg(short, long = "file", global = true, value_name = "FILE")]
    pub(super) files: Vec<PathBuf>,
    /// Name of the project, with which its jobs' names begin [default: the file's name key, or its directory]
    #[arg(short, long, global = true, value_name = "NAME")]
    pub(super) project_name: Option<String>,
    /// File with variables for interpolation; repeatable [default: .env beside the Compose file]
    #[arg(long = "env-file", global = true, value_name = "FILE")]
    pub(super) env_files: Vec<PathBuf>,
    /// Include the services of this profile; repeatable
    #[arg(long = "profile", global = true, value_name = "NAME")]
    pub(super) profiles: Vec<String>,
}

pub(super) struct Project {
    pub(super) name: String,
    /// Relative paths start here.
    pub(super) dir: PathBuf,
    pub(super) variables: Variables,
    pub(super) profiles: Vec<String>,
    pub(super) document: Map<String, Value>,
}

/// A name of Compose as a name of Cairn.
pub(super) fn label(name: &str) -> String {
    name.to_ascii_lowercase().replace(|it: char| !it.is_ascii_alphanumeric(), "-").trim_matches('-').into()
}

/// An absolute path without `.` and `..`.
pub(super) fn absolute(path: &Path) -> PathBuf {
    let mut plain = PathBuf::new();
    for part in std::path::absolute(path).unwrap_or_else(|_| path.into()).components() {
        if part == Component::ParentDir {
            plain.pop();
        } else {
            plain.push(part);
        }
    }
    plain
}

pub(super) fn read(path: &Path) -> std::io::Result<String> {
    cairn_sys::read_text(path).map(|text| cairn_sys::text::with_unix_line_ends(&text))
}

impl Source {
    pub(super) fn load(&self) -> Result<Project, Fault> {
        let files = self.find_files()?;
        let dir = absolute(&files[0]).parent().map(Path::to_owned).unwrap_or_default();
        let mut variables = self.variables(&dir)?;
        let documents = files.iter().map(|file| parse(file)).collect::<Result<Vec<_>, _>>()?;
        let written = documents.iter().rev().find_map(|it| text_of(&it["name"])).map(|it| variables.interpolate(&it));
        let names = [
            self.project_name.clone(),
            variables.values.get(PROJECT_VARIABLE).cloned(),
            written.transpose().context(|| "read name".into())?,
            dir.file_name().map(|name| name.to_string_lossy().to_lowercase()),
        ];
        let name = names.into_iter().flatten().find(|name| !name.is_empty()).unwrap_or_default();
        variables.values.insert(PROJECT_VARIABLE.into(), name.clone());
        let mut merged = Value::Null;
        for (file, document) in files.iter().zip(documents) {
            let what = || format!("read {}", file.display());
            let mut document = prepare(document, &variables).context(what)?;
            let plain = document.clone();
            for (name, service) in services(&mut document) {
                *service = extended(&plain, name, (&dir, &variables), 0).context(what)?;
            }
            merge(&mut merged, document, "");
        }
        let listed = variables.values.get("COMPOSE_PROFILES").filter(|_| self.profiles.is_empty());
        let profiles = listed.map_or(self.profiles.clone(), |all| all.split(',').map(|it| it.trim().into()).collect());
        Ok(Project {
            name: label(&name),
            dir,
            variables,
            profiles,
            document: merged.as_object().cloned().unwrap_or_default(),
        })
    }

    fn find_files(&self) -> Result<Vec<PathBuf>, Fault> {
        let here = absolute(Path::new("."));
        if !self.files.is_empty() {
            return Ok(self.files.clone());
        }
        if let Some(listed) = self.variables(&here)?.values.get("COMPOSE_FILE").filter(|it| !it.is_empty()) {
            return Ok(std::env::split_paths(listed).collect());
        }
        let main = here.ancestors().flat_map(|dir| NAMES.map(|name| dir.join(name))).find(|path| path.exists());
        let main = main.ok_or_else(|| Fault::new("there is no compose.yaml here or above; name the file with -f"))?;
        let overrides = NAMES.map(|name| main.with_file_name(name.replace('.', ".override.")));
        Ok([main].into_iter().chain(overrides.into_iter().find(|path| path.exists())).collect())
    }

    /// This process's variables, over those of the environment files.
    fn variables(&self, dir: &Path) -> Result<Variables, Fault> {
        let own = std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        let (mut variables, mut found) = (Variables { values: own.collect(), ..Variables::default() }, BTreeMap::new());
        let usual = Some(dir.join(".env")).filter(|path| self.env_files.is_empty() && path.is_file());
        for path in self.env_files.iter().chain(&usual) {
            let what = || format!("read {}", path.display());
            variables.read_file(&read(path).context(what)?, false, &mut found).context(what)?;
        }
        found.append(&mut variables.values);
        Ok(Variables { values: found, ..variables })
    }
}

fn parse(path: &Path) -> Result<Value, Fault> {
    let what = || format!("read {}", path.display());
    let text = read(path).context(what)?;
    let read = |shows_tags| {
        // A snippet in an error could show a password.
        let options = serde_saphyr::options! {
            strict_booleans: true,
            legacy_octal_numbers: true,
            strict_indentation: false,
            with_snippet: false,
            non_finite_float_policy: serde_saphyr::NonFiniteFloatPolicy::AsString,
            local_tags_as_maps: shows_tags,
        };
        serde_saphyr::from_str_with_options::<Value>(&text, options).map_err(|error| error.to_string()).context(what)
    };
    match mark_tags(read(true)?, &read(false)?) {
        document @ Value::Object(_) => Ok(document),
        _ => Err(Fault::new("it is no mapping with the key services")).context(what),
    }
}

/// The parser shows a tag as a mapping with its name as the key. A real key is also in the `plain` document.
fn mark_tags(tagged: Value, plain: &Value) -> Value {
    let Value::Object(map) = tagged else { return plain.clone() };
    let mark = |(key, value): (String, Value)| match plain.get(&key) {
        Some(inner) => (key, mark_tags(value, inner)),
        None => (format!("!{key}"), plain.clone()),
    };
    map.into_iter().map(mark).collect()
}

fn services(document: &mut Value) -> impl Iterator<Item = (&String, &mut Value)> {
    document.get_mut("services").and_then(Value::as_object_mut).into_iter().flatten()
}

/// Fills in variables, and writes the keys that have two forms in the one by which they are merged.
fn prepare(mut document: Value, variables: &Variables) -> Result<Value, String> {
    interpolate(&mut document, "", variables)?;
    for (_, service) in services(&mut document) {
        let mut rewrite = |key: &str, long: &dyn Fn(&Value) -> Option<Value>| {
            for pointer in [format!("/{key}"), format!("/{key}/{OVERRIDE}")] {
                if let Some(value) = service.pointer_mut(&pointer)
                    && let Some(rewritten) = long(value)
                {
                    *value = rewritten;
                }
            }
        };
        let pairs = |list: &Value, separators: &[char]| {
            let pair = |text: String| {
                text.split_once(separators)
                    .map_or((text.clone(), Value::Null), |(name, value)| (name.into(), value.into()))
            };
            list.as_array()?.iter().map(|item| text_of(item).map(pair)).collect()
        };
        rewrite("build", &|it| Some(json!({ "context": it.as_str()? })));
        rewrite("extends", &|it| Some(json!({ "service": it.as_str()? })));
        rewrite("extra_hosts", &|it| pairs(it, &['=', ':']));
        for key in ["env_file", "tmpfs"] {
            rewrite(key, &|it| Some(json!([it.as_str()?])));
        }
        for key in ["environment", "build/args", "depends_on", "networks"] {
            rewrite(key, &|it| pairs(it, &['=']));
        }
    }
    Ok(document)
}

fn interpolate(value: &mut Value, path: &str, variables: &Variables) -> Result<(), String> {
    match value {
        Value::String(text) => *text = variables.interpolate(text).map_err(|why| format!("{}: {why}", &path[1..]))?,
        Value::Array(items) => items.iter_mut().try_for_each(|item| interpolate(item, path, variables))?,
        Value::Object(map) => {
            map.iter_mut().try_for_each(|(key, it)| interpolate(it, &format!("{path}.{key}"), variables))?
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
    Ok(())
}

/// A service, merged over those that it extends.
fn extended(
    document: &Value,
    name: &str,
    (dir, variables): (&Path, &Variables),
    depth: usize,
) -> Result<Value, String> {
    let mut service =
        document["services"].get(name).ok_or_else(|| format!("extends: there is no service {name:?}"))?.clone();
    let Some(extends) = service.as_object_mut().and_then(|it| it.remove("extends")) else { return Ok(service) };
    let base = extends["service"].as_str().unwrap_or_default();
    let mut merged = match extends["file"].as_str().map(Path::new) {
        _ if depth == EXTENDS_MAX => {
            return Err(format!("services.{name}.extends: a cycle, or more than {EXTENDS_MAX} levels"));
        }
        Some(file) => {
            let other = prepare(parse(&dir.join(file)).map_err(|fault| fault.to_string())?, variables)?;
            let beside = Path::new(".").join(file.parent().unwrap_or(file));
            rebased(extended(&other, base, (&dir.join(&beside), variables), depth + 1)?, &beside)
        }
        None => extended(document, base, (dir, variables), depth + 1)?,
    };
    merge(&mut merged, service, "");
    Ok(merged)
}

/// A service of a file in `dir`, with its relative paths starting there.
fn rebased(mut service: Value, dir: &Path) -> Value {
    let moved = |path: &str| Value::from(dir.join(path).display().to_string());
    if let Some(build) = service.get_mut("build").filter(|it| it.is_object())
        && let Some(context) = Some(build["context"].as_str().unwrap_or(".")).filter(|it| !it.contains(':'))
    {
        build["context"] = moved(context);
    }
    for (key, field) in [("env_file", "path"), ("volumes", "source")] {
        for entry in service.get_mut(key).and_then(Value::as_array_mut).into_iter().flatten() {
            let is_path = key == "env_file" || entry["type"] == "bind";
            let value = if entry.is_object() { &mut entry[field] } else { entry };
            if let Some(path) = value.as_str().filter(|it| is_path || it.starts_with('.')) {
                *value = moved(path);
            }
        }
    }
    service
}

fn merge(base: &mut Value, over: Value, key: &str) {
    match (base, over) {
        (base, Value::Object(mut over)) if over.contains_key(OVERRIDE) => *base = over[OVERRIDE].take(),
        (Value::Object(base), Value::Object(over)) => {
            for (key, value) in over {
                match value.get(RESET) {
                    Some(_) => drop(base.remove(&key)),
                    None => merge(base.entry(&key).or_insert(Value::Null), value, &key),
                }
            }
        }
        (base, over @ Value::Object(_)) => {
            *base = json!({});
            merge(base, over, key);
        }
        (base, over) if ["command", "entrypoint", "test"].contains(&key) => *base = over,
        (Value::Array(base), Value::Array(over)) => {
            base.retain(|item| !over.contains(item));
            base.extend(over);
        }
        (Value::Object(_) | Value::Array(_), Value::Null) => {}
        (base, over) => *base = over,
    }
}
