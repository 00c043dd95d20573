//! The rules for placement.

use std::collections::BTreeMap;

use cairn_model::error::{Context, Fault, Reject};
use cairn_model::limits::{COUNTED_UNITS_MAX, GROUP_TASKS_MAX, PRIORITY_MAX, WEIGHT_MAX};
use cairn_model::proto::v1::scheduling::Strategy;
use cairn_model::proto::v1::{Affinity, Counted, Group, LabelMatch, Preference, Scheduling};
use cairn_model::rules::scheduling;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::units::Amount;
use crate::worker::{NAME, WorkerName};

/// The keys in a file.
#[derive(Default)]
pub(crate) struct PlacementFile {
    pub(super) strategy: Option<String>,
    pub(super) priority: Option<Signed>,
    pub(super) worker: Option<Amount>,
    pub(super) constraints: Vec<String>,
    pub(super) prefer: BTreeMap<String, Signed>,
    pub(super) affinity: Vec<Value>,
    pub(super) anti_affinity: Vec<Value>,
    pub(super) resources: BTreeMap<String, Amount>,
    pub(super) group: Option<String>,
}

/// A whole number in a file. A `{var:NAME}` gives text.
#[derive(Deserialize, JsonSchema)]
#[serde(untagged, expecting = "a whole number is expected")]
pub(super) enum Signed {
    Number(i64),
    Text(String),
}

impl Signed {
    fn text(&self) -> String {
        match self {
            Self::Number(number) => number.to_string(),
            Self::Text(text) => text.clone(),
        }
    }
}

/// Parses the name of a strategy.
pub fn strategy(text: &str) -> Result<Strategy, String> {
    let names = Strategy::ALL.map(Strategy::name).join(", ");
    Strategy::ALL
        .into_iter()
        .find(|it| it.name() == text)
        .ok_or_else(|| format!("{text:?} is not a strategy: write one of {names}"))
}

/// Parses a priority.
pub fn priority(text: &str) -> Result<i32, String> {
    let number = text.parse::<i32>().ok().filter(|number| number.unsigned_abs() <= PRIORITY_MAX);
    number.ok_or_else(|| {
        format!("{text:?} is not a priority: write a whole number from -{PRIORITY_MAX} to {PRIORITY_MAX}")
    })
}

/// Allows only one worker, in place of any that the rules name.
pub fn pin(rules: &mut Scheduling, worker: &WorkerName) {
    match worker {
        WorkerName::Id(id) => rules.worker = id.0,
        WorkerName::Name(name) => {
            rules.worker = 0;
            rules.constraints.retain(|rule| rule.label != NAME);
            rules.constraints.push(LabelMatch { label: NAME.into(), values: vec![name.clone()], is_negated: false });
        }
    }
}

/// Applies the server's checks to one rule, so that a mistake in it is an error of the command line.
fn check(rules: Scheduling) -> Result<(), String> {
    scheduling::check(&rules).map_err(|reject| match reject {
        Reject::Invalid { why, .. } => why,
        other => other.to_string(),
    })
}

/// Parses `zone=a`, `zone!=a` or `zone=a,b`.
pub fn label_match(text: &str) -> Result<LabelMatch, String> {
    let wrong = || format!("{text:?} is not a rule: write zone=a, zone!=a, or zone=a,b for one of several");
    let (label, values) = text.split_once('=').filter(|(_, values)| !values.contains('=')).ok_or_else(wrong)?;
    let (label, is_negated) = label.strip_suffix('!').map_or((label, false), |label| (label, true));
    let values: Vec<String> = values.split(',').map(|value| value.trim().to_owned()).collect();
    if label.trim().is_empty() || values.iter().any(String::is_empty) {
        return Err(wrong());
    }
    let rule = LabelMatch { label: label.trim().into(), values, is_negated };
    check(Scheduling { constraints: vec![rule.clone()], ..Scheduling::default() }).map(|()| rule)
}

/// Parses `RULE:WEIGHT`.
pub fn preference(text: &str) -> Result<Preference, String> {
    let (rule, weight) = text.rsplit_once(':').ok_or_else(|| format!("{text:?} has no weight: write {text}:50"))?;
    let number = weight.parse::<i32>().ok().filter(|number| (1..=WEIGHT_MAX).contains(&number.unsigned_abs()));
    let wrong =
        || format!("{weight:?} is not a weight: write a whole number from -{WEIGHT_MAX} to {WEIGHT_MAX}, and not 0");
    Ok(Preference { condition: Some(label_match(rule)?), weight: number.ok_or_else(wrong)? })
}

/// Parses `JOB,by=LABEL,weight=N`.
pub fn affinity(text: &str) -> Result<Affinity, String> {
    let mut parts = text.split(',').map(str::trim);
    let job = parts.next().unwrap_or_default();
    let pairs = parts.map(|part| part.split_once('=').unwrap_or((part, "")));
    affinity_of([("job", job)].into_iter().chain(pairs))
}

fn affinity_of<'a>(pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> Result<Affinity, String> {
    let mut rule = Affinity::default();
    for (key, value) in pairs {
        match key {
            "job" => rule.job = value.into(),
            "by" if value.is_empty() => return Err("by is empty: write the name of a label, such as zone".into()),
            "by" => rule.by = if value == "worker" { String::new() } else { value.into() },
            "weight" => rule.weight = crate::units::whole("weight", 1..=WEIGHT_MAX.into())(value)?,
            _ => return Err(format!("{key:?} is no part of an affinity: there are job, by and weight")),
        }
    }
    check(Scheduling { affinities: vec![rule.clone()], ..Scheduling::default() }).map(|()| rule)
}

/// A job's name, or a table with `job`, `by` and `weight`.
fn affinity_in_file(value: &Value) -> Result<Affinity, String> {
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), String::from);
    let Some(table) = value.as_object() else { return affinity(&text(value)) };
    let pairs: Vec<_> = table.iter().map(|(key, value)| (key, text(value))).collect();
    affinity_of(pairs.iter().map(|(key, value)| (key.as_str(), value.as_str())))
}

/// Parses `NAME=COUNT`, such as `gpu=2`, with a count from 1 to `COUNTED_UNITS_MAX`.
pub fn counted(text: &str) -> Result<Counted, String> {
    let (name, count) = text.split_once('=').ok_or_else(|| format!("{text:?} has no count: write {text}=1"))?;
    let counted = Counted { name: name.into(), count: units(count)? };
    check(Scheduling { resources: vec![counted.clone()], ..Scheduling::default() }).map(|()| counted)
}

fn units(text: &str) -> Result<u32, String> {
    crate::units::whole("number of units", 1..=COUNTED_UNITS_MAX.into())(text)
}

/// Reads a table such as `resources = { gpu = 2 }`.
pub fn counted_in_file(table: &BTreeMap<String, Amount>) -> Result<Vec<Counted>, Fault> {
    let one = |(name, count): (&String, &Amount)| {
        let count = Amount::read(&format!("resources.{name}"), Some(count), units)?.unwrap_or_default();
        Ok(Counted { name: name.clone(), count })
    };
    table.iter().map(one).collect()
}

/// The group of a task that belongs to no job.
pub fn sized_group(text: &str) -> Result<Group, String> {
    Some(group(text)?).filter(|group| group.size > 0).ok_or_else(|| format!("{text:?} has no size: write {text}:4"))
}

fn group(text: &str) -> Result<Group, String> {
    let size = crate::units::whole("size of a group", 1..=GROUP_TASKS_MAX.into());
    let group = match text.split_once(':') {
        Some((name, count)) => Group { name: name.into(), size: size(count)? },
        None => Group { name: text.into(), size: 0 },
    };
    check(Scheduling { group: Some(group.clone()), ..Scheduling::default() }).map(|()| group)
}

impl PlacementFile {
    pub(super) fn read(self) -> Result<Scheduling, Fault> {
        fn key<T>(name: &str, parsed: Result<T, String>) -> Result<T, Fault> {
            parsed.context(|| format!("read {name}"))
        }
        let near = self.affinity.iter().map(|rule| key("affinity", affinity_in_file(rule)));
        let apart = self.anti_affinity.iter().map(|rule| key("anti_affinity", affinity_in_file(rule).map(opposite)));
        let preferences = self.prefer.iter().map(|(rule, weight)| preference(&format!("{rule}:{}", weight.text())));
        let mut rules = Scheduling {
            strategy: key("strategy", self.strategy.as_deref().map(strategy).transpose())?.unwrap_or_default().into(),
            priority: key("priority", self.priority.map(|it| priority(&it.text())).transpose())?.unwrap_or(0),
            worker: 0,
            constraints: key("constraints", self.constraints.iter().map(|rule| label_match(rule)).collect())?,
            preferences: key("prefer", preferences.collect())?,
            affinities: near.chain(apart).collect::<Result<_, _>>()?,
            resources: counted_in_file(&self.resources)?,
            group: key("group", self.group.as_deref().map(group).transpose())?,
        };
        Amount::read("worker", self.worker.as_ref(), str::parse)?.iter().for_each(|worker| pin(&mut rules, worker));
        Ok(rules)
    }
}

/// Makes an affinity an anti-affinity.
pub fn opposite(rule: Affinity) -> Affinity {
    Affinity { is_anti: true, ..rule }
}

/// Rules that say nothing are left out, so that a cluster of an older format takes the task.
pub fn if_set(rules: Scheduling) -> Option<Scheduling> {
    (rules != Scheduling::default()).then_some(rules)
}

/// The rules with the keys of a file. Those that are not set are left out.
pub fn json(rules: &Scheduling) -> serde_json::Map<String, Value> {
    let affinities = |is_anti: bool| -> Value {
        let text = |Affinity { job, by, weight, .. }: &Affinity| {
            let by = if by.is_empty() { String::new() } else { format!(",by={by}") };
            if *weight > 0 { format!("{job}{by},weight={weight}") } else { format!("{job}{by}") }
        };
        rules.affinities.iter().filter(|rule| rule.is_anti == is_anti).map(text).collect()
    };
    let preferred = |it: &Preference| (it.condition.clone().unwrap_or_default().to_string(), json!(it.weight));
    let group = |Group { name, size }: &Group| if *size > 0 { format!("{name}:{size}") } else { name.clone() };
    let keys = [
        ("strategy", json!((rules.strategy != 0).then(|| rules.strategy().name()))),
        ("priority", json!((rules.priority != 0).then_some(rules.priority))),
        ("worker", json!((rules.worker != 0).then_some(rules.worker))),
        ("constraints", rules.constraints.iter().map(ToString::to_string).collect()),
        ("prefer", rules.preferences.iter().map(preferred).collect()),
        ("affinity", affinities(false)),
        ("anti_affinity", affinities(true)),
        ("resources", rules.resources.iter().map(|it| (it.name.clone(), json!(it.count))).collect()),
        ("group", json!(rules.group.as_ref().map(group))),
    ];
    let is_set = |value: &Value| ![json!(null), json!([]), json!({})].contains(value);
    keys.into_iter().filter(|(_, value)| is_set(value)).map(|(key, value)| (key.into(), value)).collect()
}
