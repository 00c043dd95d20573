//! `{var:NAME}` in a job's file. Values are filled in after the file is parsed, so they cannot change its structure.

use std::collections::{BTreeMap, BTreeSet};

use cairn_model::error::Fault;
use cairn_model::limits::JOB_SPEC_BYTES_MAX;
use toml::{Table, Value};

use super::Origin;
use super::keys::take;

const OPEN: &str = "{var:";

/// The values of a file's placeholders.
pub(super) struct Vars {
    values: BTreeMap<String, String>,
    /// The names that no placeholder has had so far.
    unused: BTreeSet<String>,
    /// Those that the file's `[var]` has.
    declared: BTreeSet<String>,
    /// The bytes that were filled in.
    filled: usize,
}

fn is_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

/// Parses the value of `--var`.
pub fn parse(text: &str) -> Result<(String, String), String> {
    let split = text.split_once('=').filter(|(name, _)| is_name(name));
    let (name, value) =
        split.ok_or_else(|| format!("{text:?}: write NAME=VALUE, with letters, digits, - or _ in NAME"))?;
    Ok((name.into(), value.into()))
}

/// Writes a text so that nothing in it is a placeholder.
pub fn escape(text: &str) -> String {
    let mut parts = text.split(OPEN);
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |before, after| {
        let is_placeholder = after.split_once('}').is_some_and(|(name, _)| is_name(name)) && !before.ends_with('$');
        before + if is_placeholder { "\\" } else { "" } + OPEN + after
    })
}

impl Vars {
    /// The defaults in a file's `[var]`, overridden by the command line.
    pub(super) fn take(file: &mut Table, given: &[(String, String)]) -> Result<Self, Fault> {
        let defaults: Table = take(file, "var")?.unwrap_or_default();
        let declared = defaults.keys().cloned().collect();
        let mut values = BTreeMap::new();
        for (name, value) in defaults {
            let text = match value {
                Value::String(text) => text,
                Value::Integer(_) | Value::Boolean(_) => value.to_string(),
                _ => return Err(Fault::new(format!("var.{name}: {value} is not a string or a whole number"))),
            };
            values.insert(name, text);
        }
        values.extend(given.iter().cloned());
        Ok(Self { unused: values.keys().cloned().collect(), values, declared, filled: 0 })
    }

    /// Fills in all strings of a table.
    pub(super) fn fill_table(&mut self, table: &mut Table) -> Result<(), Fault> {
        table.iter_mut().try_for_each(|(_, value)| self.fill_value(value))
    }

    fn fill_value(&mut self, value: &mut Value) -> Result<(), Fault> {
        match value {
            Value::String(text) => *text = self.fill(text)?,
            Value::Array(values) => values.iter_mut().try_for_each(|value| self.fill_value(value))?,
            Value::Table(table) => self.fill_table(table)?,
            Value::Integer(_) | Value::Float(_) | Value::Boolean(_) | Value::Datetime(_) => {}
        }
        Ok(())
    }

    /// Fills in a text. A shell's `${var:1}` is no placeholder, and neither is one after a backslash.
    pub(super) fn fill(&mut self, mut text: &str) -> Result<String, Fault> {
        let mut filled = String::new();
        while let Some((before, after)) = text.split_once(OPEN) {
            let placeholder =
                cairn_model::io::split_placeholder(after).filter(|(name, _)| is_name(name) && !before.ends_with('$'));
            let escaped = before.strip_suffix('\\').filter(|_| placeholder.is_some());
            filled += escaped.unwrap_or(before);
            let Some((name, rest)) = placeholder.filter(|_| escaped.is_none()) else {
                filled += OPEN;
                text = after;
                continue;
            };
            let missing =
                || Fault::new(format!("{{var:{name}}} has no value: give --var {name}=VALUE, or a default in [var]"));
            let value = self.values.get(name).ok_or_else(missing)?;
            self.filled += value.len();
            if self.filled > JOB_SPEC_BYTES_MAX {
                return Err(Fault::new(format!(
                    "{{var:{name}}}: placeholders may fill in at most {JOB_SPEC_BYTES_MAX} bytes"
                )));
            }
            filled += value;
            self.unused.remove(name);
            text = rest;
        }
        Ok(filled + text)
    }

    /// Returns the given names that the file lacks, and warns of a setting that has slipped below `[var]`.
    pub(super) fn unknown(&self, origin: &dyn Origin) -> Vec<String> {
        for name in self.unused.intersection(&self.declared) {
            origin.warn(format!(
                "{name} is under [var], and the file has no {{var:{name}}}; move it up if it is a setting"
            ));
        }
        self.unused.difference(&self.declared).cloned().collect()
    }
}
