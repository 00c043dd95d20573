//! The variables in a task's or a job's file, and warnings about what is easily misread there.

use std::collections::{BTreeMap, BTreeSet};

use cairn_model::error::Fault;
use cairn_model::io::{substitute, variable};
use cairn_model::limits::JOB_SPEC_BYTES_MAX;
use cairn_model::proto::v1::{EnvVar, Secret, TaskOptions, Template};
use cairn_model::rules::secret::{Part, SECRET_OPEN, SECRET_OPEN_ESCAPED, check_name, parts_with_secrets};
use cairn_model::rules::template::TEMPLATE_DIR;
use cairn_model::rules::volume::sharing;
use serde_json::Value;
use toml::de::{DeTable, DeValue};

use super::Origin;

/// The keys of task and job files. In TOML, a line below `[env]` belongs to that table.
const SETTINGS: &str = "after artifacts backup capture command count cpu cpu_max deployment dir disk exclusive features health image kill_grace kill_signal \
    memory memory_max missed mounts name no_rerun overlap pids_max ports publish retries role rule run run_as spread timeout \
    disconnect namespace needs network timezone update volumes volumes_of wasm when";

/// Converts a variable's value to a string: users write numbers without quotes.
pub(super) fn text(origin: &dyn Origin, name: &str, value: &Value) -> Result<String, Fault> {
    let hint = SETTINGS.split(' ').any(|setting| setting == name).then_some("move it above [env] if it is a setting");
    let text = match value {
        Value::String(text) => text.clone(),
        Value::Number(_) | Value::Bool(_) => value.to_string(),
        _ => {
            return Err(Fault::new(format!(
                "env.{name}: {value} is not a string; {}",
                hint.unwrap_or("put it in quotes")
            )));
        }
    };
    if let Some(hint) = hint {
        origin.warn(format!("{name} is under [env], so it sets a variable; {hint}"));
    }
    Ok(text)
}

/// Takes the variables out of an environment whose values contain those of keys or secrets: `{key:/db}`, `{secret:db}`.
pub(super) fn take_secrets(origin: &dyn Origin, env: &mut BTreeMap<String, Value>) -> Result<Vec<Secret>, Fault> {
    let mut secrets = Vec::new();
    for (variable, value) in std::mem::take(env) {
        let Some(text) = value.as_str() else {
            env.insert(variable, value);
            continue;
        };
        // A key that is the whole value may have any name.
        let whole = text.strip_prefix("{key:").and_then(|rest| rest.strip_suffix('}'));
        if let Some(key) = whole.filter(|key| !key.is_empty() && !key.contains('}')) {
            secrets.push(Secret { variable, key: key.into(), ..Secret::default() });
            continue;
        }
        let mut placeholders = Vec::new();
        let mut plain = String::new();
        for part in parts_with_secrets(text) {
            if let Part::Text(text) = part {
                plain += text;
            } else if placeholders.len() * text.len() > JOB_SPEC_BYTES_MAX {
                // Each placeholder is stored with the whole text.
                let why = format!("its keys times its length may be at most {JOB_SPEC_BYTES_MAX}");
                return Err(Fault::new(format!("env.{variable}: {why}")));
            } else if !placeholders.contains(&part) {
                placeholders.push(part);
            }
        }
        if text.starts_with("{key:") && placeholders.is_empty() {
            return Err(Fault::new(format!("env.{variable}: {text:?}; write a key as in \"{{key:/secrets/db}}\"")));
        }
        if plain.matches("{key:").count() > text.matches("\\{key:").count() {
            origin.warn(format!("env.{variable} has {{key: without a key's name and }}, which stays as it is"));
        }
        if plain.matches(SECRET_OPEN).count() > text.matches(SECRET_OPEN_ESCAPED).count() {
            // A name such as /secrets/db or shop:db is a mistake, and the program would take it for its password.
            let whole = text.strip_prefix(SECRET_OPEN).and_then(|rest| rest.strip_suffix('}'));
            if let Some(Err(why)) = whole.filter(|name| !name.contains([' ', '"', '\'', ',', '}'])).map(check_name) {
                return Err(Fault::new(format!(
                    "env.{variable}: {why}. A job reads only the secrets of its own namespace"
                )));
            }
            origin.warn(format!(
                "env.{variable} has {{secret: after a $, or without a name and }}, which stays as it is"
            ));
        }
        // A worker looks for secrets, and for their escapes, only in a text that has one.
        let has_secrets = placeholders.iter().any(|part| matches!(part, Part::Secret(_)));
        let text = if has_secrets { text.to_owned() } else { text.replace(SECRET_OPEN_ESCAPED, SECRET_OPEN) };
        for part in &placeholders {
            let entry = Secret { variable: variable.clone(), text: text.clone(), ..Secret::default() };
            match *part {
                Part::Key(key) => secrets.push(Secret { key: key.into(), ..entry }),
                Part::Secret(name) => secrets.push(Secret { name: name.into(), ..entry }),
                Part::Text(_) => {}
            }
        }
        env.extend(placeholders.is_empty().then_some((variable, plain.into())));
    }
    Ok(secrets)
}

/// Warns of placeholders that nothing will fill in. `options` are those of a job, which may declare ports and volumes.
pub(super) fn warn_of_placeholders(
    origin: &dyn Origin,
    command: &[String],
    env: &[EnvVar],
    options: Option<&TaskOptions>,
) {
    let kind_in = |text: &str| {
        parts_with_secrets(text).iter().find_map(|part| match part {
            Part::Key(_) => Some("key"),
            Part::Secret(_) => Some("secret"),
            Part::Text(_) => None,
        })
    };
    if let Some((word, kind)) = command.iter().find_map(|word| Some((word, kind_in(word)?))) {
        origin.warn(format!(
            "{word:?} stays as it is: {kind}s are filled in only in env, where other users cannot see them"
        ));
    }
    let Some(options) = options else { return };
    if let Some((name, kind)) = options.templates.iter().find_map(|it| Some((&it.name, kind_in(&it.text)?))) {
        origin.warn(format!("{{{kind}:…}} stays as it is in the template {name}: write {{{{ {kind}(\"…\") }}}}"));
    }
    let ports = options.ports.iter().map(|port| variable("PORT", &port.name));
    let mut known: Vec<String> = ports.chain(sharing::names(options).map(|name| variable("VOLUME", name))).collect();
    known.extend(options.templates.first().map(|_| TEMPLATE_DIR.into()));
    known.extend(env.iter().map(|var| var.name.clone()).chain(options.secrets.iter().map(|it| it.variable.clone())));
    let values = env.iter().map(|var| &var.value).chain(options.secrets.iter().map(|secret| &secret.text));
    for text in command.iter().chain(values) {
        substitute(text, |name| {
            let is_ours = ["PORT_", "VOLUME_", TEMPLATE_DIR].iter().any(|start| name.starts_with(start));
            if is_ours && !name.contains(':') && !known.iter().any(|other| other == name) {
                origin.warn(format!("${name} stays as it is: the job has no such port, volume or template"));
                known.push(name.into());
            }
            None
        });
    }
}

/// Warns of placeholders in `update.before`, which runs without volumes.
pub(super) fn warn_of_hook(origin: &dyn Origin, command: &[String], env: &[EnvVar], options: &TaskOptions) {
    // The values of the variables were looked at with the instances' command.
    let names: Vec<EnvVar> = env.iter().map(|var| EnvVar { name: var.name.clone(), value: String::new() }).collect();
    let secrets = options.secrets.iter().map(|secret| Secret { text: String::new(), ..secret.clone() }).collect();
    let templates = options.templates.iter().map(|_| Template::default()).collect();
    warn_of_placeholders(origin, command, &names, Some(&TaskOptions { secrets, templates, ..options.clone() }));
    let mut texts = command.iter().chain(env.iter().map(|var| &var.value));
    let volumes: Vec<String> = sharing::names(options).map(|name| variable("VOLUME", name)).collect();
    if let Some(name) = texts.find_map(|text| volumes.iter().find(|name| text.contains(*name))) {
        origin.warn(format!("update.before runs without volumes, so ${name} is not filled in for it"));
    }
}

/// Warns of numbers under `env` that reach the program in another spelling, as 1.50 and 0o755 do.
pub(super) fn warn_of_numbers(origin: &dyn Origin, source: &str) {
    for (name, written, passed) in respelled_numbers(source) {
        origin.warn(format!(
            "env.{name} = {written} is a number, and is passed as {passed}; put it in quotes to keep it"
        ));
    }
}

fn respelled_numbers(source: &str) -> Vec<(String, String, String)> {
    if let Ok(Value::Object(file)) = serde_json::from_str(source) {
        // The spelling of a JSON number is lost, so its absence from the file has to do.
        let tokens = BTreeSet::from_iter(source.split(|it: char| it.is_whitespace() || ",:}".contains(it)));
        let numbers = file.get("env").and_then(Value::as_object).into_iter().flatten().filter(|(_, it)| it.is_number());
        let numbers = numbers.map(|(name, number)| (name.clone(), "…".to_owned(), number.to_string()));
        return numbers.filter(|(_, _, passed)| !tokens.contains(passed.as_str())).collect();
    }
    let Ok(file) = DeTable::parse(source) else { return Vec::new() };
    let table = |table: &'_ DeTable<'_>, key: &str| -> Vec<(String, std::ops::Range<usize>)> {
        let entries = table.get(key).and_then(|value| value.get_ref().as_table()).into_iter().flatten();
        let numbers = entries.filter(|(_, value)| matches!(value.get_ref(), DeValue::Integer(_) | DeValue::Float(_)));
        numbers.map(|(name, value)| (name.get_ref().to_string(), value.span())).collect()
    };
    let steps = file.get_ref().get("step").and_then(|steps| steps.get_ref().as_table()).into_iter().flatten();
    let tables = steps.filter_map(|(_, step)| step.get_ref().as_table()).chain([file.get_ref()]);
    let respelled = |(name, span): (String, std::ops::Range<usize>)| {
        let written = source.get(span)?;
        let passed = toml::from_str::<Value>(&format!("n = {written}")).ok()?["n"].to_string();
        (passed != written).then(|| (name, written.to_owned(), passed))
    };
    tables.flat_map(|one| table(one, "env")).filter_map(respelled).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_that_change_their_spelling_are_found() {
        let found =
            |source| respelled_numbers(source).into_iter().map(|(name, _, passed)| name + &passed).collect::<Vec<_>>();
        assert_eq!(found("cpu = 1.50\n[env]\nA = 1.50\nB = 1.5\nC = 0o755\nD = 80\nE = '1.50'"), ["A1.5", "C493"]);
        assert_eq!(found("[step.a]\nenv = { A = 1_000 }"), ["A1000"]);
        assert_eq!(found(r#"{"env":{"A":1.50,"B":7}}"#), ["A1.5"]);
    }
}
