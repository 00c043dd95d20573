//! Takes the keys of a Compose file one by one. A key that nothing takes is an error, so none is dropped in silence.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Display;

use serde_json::{Map, Value};

/// All that is wrong with a project, or differs from Docker.
#[derive(Default)]
pub(crate) struct Notes {
    pub(crate) errors: RefCell<Vec<String>>,
    /// The keys to which each warning applies.
    pub(crate) warnings: RefCell<BTreeMap<String, Vec<String>>>,
}

/// A mapping. When it is dropped, the keys that are left become errors.
pub(crate) struct Fields<'a> {
    path: String,
    map: Map<String, Value>,
    notes: &'a Notes,
}

/// A scalar as text.
pub(crate) fn text_of(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) if number.is_f64() => number.as_f64().map(|it| it.to_string()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

impl<'a> Fields<'a> {
    pub(crate) fn top(map: Map<String, Value>, notes: &'a Notes) -> Self {
        Self { path: String::new(), map, notes }
    }

    pub(crate) fn error(&self, key: &str, why: impl Display) {
        self.notes.errors.borrow_mut().push(format!("{}{key}: {why}", self.path));
    }

    pub(crate) fn warn(&self, key: &str, why: impl Display) {
        self.notes.warnings.borrow_mut().entry(why.to_string()).or_default().push(format!("{}{key}", self.path));
    }

    pub(crate) fn take(&mut self, key: &str) -> Option<Value> {
        self.map.remove(key).filter(|value| !value.is_null())
    }

    pub(crate) fn take_all(&mut self) -> Map<String, Value> {
        std::mem::take(&mut self.map)
    }

    /// Takes a scalar. `expected` says what `parse` accepts.
    pub(crate) fn parsed<T>(&mut self, key: &str, expected: &str, parse: impl Fn(&str) -> Option<T>) -> Option<T> {
        let value = self.take(key)?;
        let parsed = text_of(&value).and_then(|text| parse(&text));
        if parsed.is_none() {
            self.error(key, format_args!("{:.100}; write {expected}", value.to_string()));
        }
        parsed
    }

    pub(crate) fn text(&mut self, key: &str) -> Option<String> {
        self.parsed(key, "a text", |text| Some(text.to_owned())).filter(|text| !text.is_empty())
    }

    pub(crate) fn number(&mut self, key: &str) -> Option<u32> {
        self.parsed(key, "a whole number", |text| text.parse().ok())
    }

    pub(crate) fn flag(&mut self, key: &str) -> Option<bool> {
        self.parsed(key, "true or false", |text| match &*text.to_ascii_lowercase() {
            "true" | "yes" | "on" | "y" => Some(true),
            "false" | "no" | "off" | "n" => Some(false),
            _ => None,
        })
    }

    /// Takes a list. Anything else counts as a list of one.
    pub(crate) fn list(&mut self, key: &str) -> Vec<Value> {
        match self.take(key) {
            Some(Value::Array(items)) => items,
            other => Vec::from_iter(other),
        }
    }

    pub(crate) fn texts(&mut self, key: &str) -> Vec<String> {
        let texts: Option<_> = self.list(key).iter().map(text_of).collect();
        if texts.is_none() {
            self.error(key, "write a list of texts; one with a colon and a space needs quotes");
        }
        texts.unwrap_or_default()
    }

    pub(crate) fn is_text(&self, key: &str) -> bool {
        self.map.get(key).is_some_and(Value::is_string)
    }

    pub(crate) fn is_table(&self, key: &str) -> bool {
        self.map.get(key).is_some_and(Value::is_object)
    }

    /// Whether a key has a value. One without is taken.
    pub(crate) fn has(&mut self, key: &str) -> bool {
        self.map.retain(|other, value| other != key || !value.is_null());
        self.map.contains_key(key)
    }

    /// Takes a mapping, which may be absent.
    pub(crate) fn table(&mut self, key: &str) -> Self {
        let value = self.take(key).unwrap_or_default();
        self.child(key, value)
    }

    /// Takes a mapping of names to mappings.
    pub(crate) fn tables(&mut self, key: &str) -> Vec<(String, Self)> {
        let mut all = self.table(key);
        all.take_all().into_iter().map(|(name, value)| (name.clone(), all.child(&name, value))).collect()
    }

    /// Takes a list of mappings. `expand` gives the mapping that a text stands for.
    pub(crate) fn entries(&mut self, key: &str, expand: impl Fn(&str) -> Value) -> Vec<Self> {
        let items = self.list(key).into_iter().map(|item| text_of(&item).map_or(item, |text| expand(&text)));
        items.enumerate().map(|(at, item)| self.child(&format!("{key}[{at}]"), item)).collect()
    }

    fn child(&self, key: &str, value: Value) -> Self {
        if !value.is_object() && !value.is_null() {
            self.error(key, "write a mapping of keys to values");
        }
        let map = if let Value::Object(map) = value { map } else { Map::new() };
        Self { path: format!("{}{key}.", self.path), map, notes: self.notes }
    }

    /// Takes these keys, and returns those that ask for anything.
    pub(crate) fn take_set<'k>(&mut self, keys: &'k str) -> Vec<&'k str> {
        let is_set = |it: Value| !["false", "\"false\"", "\"\"", "[]", "{}"].contains(&&*it.to_string());
        keys.split_whitespace().filter(|key| self.take(key).is_some_and(is_set)).collect()
    }

    /// Takes keys without which the application most likely works.
    pub(crate) fn ignore(&mut self, keys: &str, why: &str) {
        self.take_set(keys).into_iter().for_each(|key| self.warn(key, format_args!("ignored; {why}")));
    }

    /// Takes keys without which it would fail, or be less safe than its file says.
    pub(crate) fn refuse(&mut self, keys: &str, why: &str) {
        self.take_set(keys).into_iter().for_each(|key| self.error(key, format_args!("not supported; {why}")));
    }
}

impl Drop for Fields<'_> {
    fn drop(&mut self) {
        self.map.keys().filter(|key| !key.starts_with("x-")).for_each(|key| self.error(key, "unknown key"));
    }
}
