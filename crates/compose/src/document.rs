//! Makes one document of Compose files: interpolated, included, extended and merged.

use std::path::{Path, PathBuf};

use cairn_model::error::{Context, Fault};
use serde_json::{Value, json};

use crate::Checkout;
use crate::fields::{Fields, Notes, text_of};
use crate::load::{absolute, add_env_files, read, relative};
use crate::variables::Variables;

/// Entries of `include` in a whole project. This also ends a cycle.
const INCLUDES_MAX: usize = 100;
/// The key in an entry of `env_file` for the variables that only its included project has.
pub(crate) const INNER_VARIABLES: &str = "x-cairn-variables";
/// What an included file contributes.
const INCLUDED: [&str; 6] = ["services", "volumes", "networks", "secrets", "configs", "models"];
const EXTENDS_MAX: usize = 16;
/// A value with one of the tags `!reset` and `!override` is a mapping with this one key until it is merged.
const RESET: &str = "!reset";
const OVERRIDE: &str = "!override";

pub(crate) struct Loader<'a> {
    checkout: &'a dyn Checkout,
    includes: usize,
}

impl<'a> Loader<'a> {
    pub(crate) fn new(checkout: &'a dyn Checkout) -> Self {
        Self { checkout, includes: 0 }
    }

    /// Merges parsed files, whose relative paths start at `dir`.
    pub(crate) fn combine(
        &mut self,
        documents: Vec<(&PathBuf, Value)>,
        dir: &Path,
        variables: &Variables,
    ) -> Result<Value, Fault> {
        let mut merged = json!({});
        for (file, document) in documents {
            let what = || format!("read {}", file.display());
            let mut document = prepare(document, variables).context(what)?;
            let mut included = json!({});
            // An earlier entry overrides a later one, and the file overrides all.
            for include in Include::take_all(&mut document, dir).context(what)?.iter().rev() {
                merge(&mut included, self.include(include, dir, variables)?, "");
            }
            let mut bases = document.clone();
            for (name, service) in services(&mut included) {
                if let Some(own) = bases.get_mut("services").and_then(Value::as_object_mut) {
                    own.entry(name).or_insert_with(|| service.clone());
                }
            }
            for (name, service) in services(&mut document) {
                *service = extended(self.checkout, &bases, name, (dir, variables), 0).context(what)?;
            }
            merge(&mut merged, included, "");
            merge(&mut merged, document, "");
        }
        Ok(merged)
    }

    /// An included project, with its paths starting at `outer_dir`.
    fn include(&mut self, include: &Include, outer_dir: &Path, outer: &Variables) -> Result<Value, Fault> {
        self.includes += 1;
        if self.includes > INCLUDES_MAX {
            let file = include.files[0].display();
            return Err(Fault::new(format!("include: {file}: a cycle, or more than {INCLUDES_MAX} entries")));
        }
        let mut variables =
            Variables { values: outer.values.clone(), incomplete: outer.incomplete.clone(), ..Variables::default() };
        add_env_files(self.checkout, &mut variables, &include.env_files, &include.dir)?;
        let documents =
            include.files.iter().map(|file| Ok((file, parse(self.checkout, file)?))).collect::<Result<_, Fault>>()?;
        let mut document = self.combine(documents, &include.dir, &variables)?;
        outer.unset.borrow_mut().append(&mut variables.unset.take());

        let dir = relative(&include.dir, outer_dir);
        for (_, service) in services(&mut document) {
            *service = rebased(service.take(), &dir);
            for entry in service.get_mut("env_file").and_then(Value::as_array_mut).into_iter().flatten() {
                if !entry.is_object() {
                    *entry = json!({ "path": entry });
                }
                for (name, value) in variables.values.iter().filter(|(name, _)| !outer.values.contains_key(*name)) {
                    merge(entry, json!({ INNER_VARIABLES: { name: value } }), "");
                }
            }
            for pointer in ["/environment", "/build/args"] {
                for (name, value) in members(service, pointer).filter(|(_, value)| value.is_null()) {
                    *value = json!(variables.values.get(name));
                }
            }
        }
        for pointer in ["/secrets", "/configs"] {
            for (_, entry) in members(&mut document, pointer) {
                if let Some(Value::String(file)) = entry.get_mut("file") {
                    *file = dir.join(&file).display().to_string();
                }
            }
        }
        Ok(INCLUDED.into_iter().filter_map(|key| Some((key, document.get_mut(key)?.take()))).collect())
    }
}

/// An entry of `include`, with absolute paths.
struct Include {
    /// At least one.
    files: Vec<PathBuf>,
    dir: PathBuf,
    env_files: Vec<PathBuf>,
}

impl Include {
    fn take_all(document: &mut Value, dir: &Path) -> Result<Vec<Self>, String> {
        let notes = Notes::default();
        let key = document.as_object_mut().and_then(|map| map.remove_entry("include"));
        let resolve = |path: String| absolute(&dir.join(path));
        let mut all = Vec::new();
        for mut entry in Fields::top(key.into_iter().collect(), &notes).entries("include", |it| json!({ "path": it })) {
            let [files, env_files] =
                ["path", "env_file"].map(|key| Vec::from_iter(entry.texts(key).into_iter().map(resolve)));
            let beside = files.first().and_then(|file| file.parent()).ok_or("include: an entry has no path")?;
            all.push(Self { dir: entry.text("project_directory").map_or(beside.into(), resolve), files, env_files });
        }
        notes.errors.take().pop().map_or(Ok(all), Err)
    }
}

pub(crate) fn parse(checkout: &dyn Checkout, path: &Path) -> Result<Value, Fault> {
    let what = || format!("read {}", path.display());
    let text = read(checkout, path).context(what)?;
    let read = |shows_tags| {
        // A snippet in an error could show a password.
        let options = serde_saphyr::options! {
            strict_booleans: true,
            legacy_octal_numbers: true,
            strict_indentation: false,
            with_snippet: false,
            // The other bounds of the budget limit what aliases expand to.
            budget: serde_saphyr::budget! { enforce_alias_anchor_ratio: false },
            non_finite_float_policy: serde_saphyr::NonFiniteFloatPolicy::AsString,
            local_tags_as_maps: shows_tags,
        };
        serde_saphyr::from_str_with_options::<Value>(&text, options).map_err(|error| error.to_string()).context(what)
    };
    match mark_tags(read(true)?, &read(false)?) {
        document @ Value::Object(_) => Ok(document),
        Value::Null => Ok(json!({})),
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
    members(document, "/services")
}

fn members<'a>(value: &'a mut Value, pointer: &str) -> impl Iterator<Item = (&'a String, &'a mut Value)> + use<'a> {
    value.pointer_mut(pointer).and_then(Value::as_object_mut).into_iter().flatten()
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
        for key in ["environment", "build/args", "depends_on", "networks", "labels", "deploy/labels"] {
            rewrite(key, &|it| pairs(it, &['=']));
        }
    }
    Ok(document)
}

fn interpolate(value: &mut Value, path: &str, variables: &Variables) -> Result<(), String> {
    match value {
        Value::String(text) => {
            let (filled, unset) = variables.noting_unset(|| variables.interpolate(text));
            *text = filled.map_err(|why| format!("{}: {why}", &path[1..]))?;
            crate::omissions::mark(text, path, &unset);
        }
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
    checkout: &dyn Checkout,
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
            let other = prepare(parse(checkout, &dir.join(file)).map_err(|fault| fault.to_string())?, variables)?;
            let beside = Path::new(".").join(file.parent().unwrap_or(file));
            rebased(extended(checkout, &other, base, (&dir.join(&beside), variables), depth + 1)?, &beside)
        }
        None => extended(checkout, document, base, (dir, variables), depth + 1)?,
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
            if let Some(path) = value.as_str().filter(|it| is_path && !it.starts_with('~') || it.starts_with('.')) {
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
