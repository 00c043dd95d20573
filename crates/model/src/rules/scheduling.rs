//! Validates and formats placement options: constraints, affinities, groups and priorities.

use std::collections::BTreeSet;
use std::fmt;

use super::{job, namespace, task};
use crate::error::Reject;
use crate::limits::{
    COUNTED_KINDS_MAX, COUNTED_UNITS_MAX, FEATURE_BYTES_MAX, GROUP_TASKS_MAX, LABEL_VALUES_MAX, PLACEMENT_RULES_MAX,
    PRIORITY_MAX, WEIGHT_MAX,
};
use crate::proto::v1::scheduling::Strategy;
use crate::proto::v1::{
    Affinity, Counted, Group, JobSpec, JobStep, LabelMatch, Scheduling, Task, TaskOptions, Units, Victim, Worker,
};
use crate::rules::invalid;

impl Task {
    /// Whether it is a user's task or the step of a run, and so belongs to no service.
    #[doc(hidden)]
    pub fn is_batch(&self) -> bool {
        self.job.is_empty() || self.run > 0
    }
}

/// The number of units of the named resource; 0 if it is not listed.
pub fn count_of(counted: &[Counted], name: &str) -> u32 {
    counted.iter().find(|it| it.name == name).map_or(0, |it| it.count)
}

/// The unit numbers of the named resource; empty if it is not listed.
pub fn units_of<'a>(units: &'a [Units], name: &str) -> &'a [u32] {
    units.iter().find(|it| it.name == name).map_or(&[], |it| &it.numbers)
}

/// The label that the strategy `cheapest` compares.
pub const COST: &str = "cost";

static UNSET: Scheduling = Scheduling {
    strategy: 0,
    priority: 0,
    worker: 0,
    constraints: Vec::new(),
    preferences: Vec::new(),
    affinities: Vec::new(),
    resources: Vec::new(),
    group: None,
};

/// A task's rules, or the defaults.
pub fn of(task: &Task) -> &Scheduling {
    task.options.as_ref().and_then(|options| options.scheduling.as_ref()).unwrap_or(&UNSET)
}

/// A task's priority, 0 by default; higher ones are placed first, and preempt lower ones.
pub fn priority(task: &Task) -> i32 {
    of(task).priority
}

/// The value of a worker's label.
pub fn label<'a>(worker: &'a Worker, name: &str) -> Option<&'a str> {
    worker.features.iter().find_map(|feature| feature.strip_prefix(name)?.strip_prefix('='))
}

/// A worker's id with its name, as in `5 (w2)`. Operators know a machine by its name, whose number need not be the id.
pub fn title(worker: &Worker) -> String {
    label(worker, "name").map_or(worker.id.to_string(), |name| format!("{} ({name})", worker.id))
}

/// Parses a cost such as `0.35`, into millionths.
pub fn parse_cost(text: &str) -> Option<u64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let is_plain = !whole.is_empty() && whole.bytes().chain(fraction.bytes()).all(|byte| byte.is_ascii_digit());
    format!("{whole}{fraction:0<6.6}").parse().ok().filter(|_| is_plain)
}

impl fmt::Display for LabelMatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}={}", self.label, if self.is_negated { "!" } else { "" }, self.values.join(","))
    }
}

impl LabelMatch {
    #[doc(hidden)]
    pub fn matches(&self, worker: &Worker) -> bool {
        label(worker, &self.label).is_some_and(|value| self.values.iter().any(|it| it == value)) != self.is_negated
    }
}

impl Affinity {
    #[doc(hidden)]
    pub fn is_required(&self) -> bool {
        self.weight == 0
    }

    /// Its key in a file.
    #[doc(hidden)]
    pub fn key(&self) -> &'static str {
        if self.is_anti { "anti_affinity" } else { "affinity" }
    }
}

impl Strategy {
    #[doc(hidden)]
    pub const ALL: [Self; 4] = [Self::Spread, Self::Pack, Self::RoundRobin, Self::Cheapest];

    #[doc(hidden)]
    pub fn name(self) -> &'static str {
        match self {
            Self::Spread => "spread",
            Self::Pack => "pack",
            Self::RoundRobin => "round-robin",
            Self::Cheapest => "cheapest",
        }
    }
}

/// Checks the name of a label, or one of its values.
fn check_word(field: &str, what: &str, word: &str) -> Result<(), Reject> {
    let is_plain = word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte));
    if is_plain && (1..=FEATURE_BYTES_MAX).contains(&word.len()) {
        return Ok(());
    }
    let word = task::cut(word, 2 * FEATURE_BYTES_MAX);
    invalid(field, format!("{word:?}; {what} has 1 to {FEATURE_BYTES_MAX} letters, digits, or any of - _ . /"))
}

fn check_match(field: &str, rule: &LabelMatch) -> Result<(), Reject> {
    check_word(field, "the name of a label", &rule.label)?;
    if !(1..=LABEL_VALUES_MAX).contains(&rule.values.len()) {
        return invalid(field, format!("{} values of {}; from 1 to {LABEL_VALUES_MAX}", rule.values.len(), rule.label));
    }
    rule.values.iter().try_for_each(|value| check_word(field, "the value of a label", value))
}

/// Checks the counted resources of a task or a worker.
pub fn check_counted(counted: &[Counted]) -> Result<(), Reject> {
    if counted.len() > COUNTED_KINDS_MAX {
        return invalid("resources", format!("{} kinds; at most {COUNTED_KINDS_MAX}", counted.len()));
    }
    for (at, Counted { name, count }) in counted.iter().enumerate() {
        job::check_name("resources", task::cut(name, 2 * FEATURE_BYTES_MAX))?;
        if ["cpu", "memory", "disk"].contains(&&**name) {
            return invalid("resources", format!("{name:?} is not a counted resource; set {name} by itself"));
        }
        if !(1..=COUNTED_UNITS_MAX).contains(count) {
            return invalid("resources", format!("{name} = {count}; from 1 to {COUNTED_UNITS_MAX}"));
        }
        if counted[..at].iter().any(|other| other.name == *name) {
            return invalid("resources", format!("{name:?} is listed twice"));
        }
    }
    Ok(())
}

/// Checks the bounds of a task's rules.
pub fn check(rules: &Scheduling) -> Result<(), Reject> {
    let Scheduling { strategy, priority, worker: _, constraints, preferences, affinities, resources, group } = rules;
    if Strategy::try_from(*strategy).is_err() {
        return invalid("strategy", format!("{strategy}; there are {}", Strategy::ALL.map(Strategy::name).join(", ")));
    }
    if priority.unsigned_abs() > PRIORITY_MAX {
        return invalid("priority", format!("{priority}; from -{PRIORITY_MAX} to {PRIORITY_MAX}"));
    }
    let counts = [("constraints", constraints.len()), ("prefer", preferences.len()), ("affinity", affinities.len())];
    if let Some((field, count)) = counts.into_iter().find(|(_, count)| *count > PLACEMENT_RULES_MAX) {
        return invalid(field, format!("{count} rules; at most {PLACEMENT_RULES_MAX}"));
    }
    constraints.iter().try_for_each(|rule| check_match("constraints", rule))?;
    for preference in preferences {
        check_match("prefer", &preference.condition.clone().unwrap_or_default())?;
        if !(1..=WEIGHT_MAX).contains(&preference.weight.unsigned_abs()) {
            let weight = preference.weight;
            return invalid("prefer", format!("weight {weight}; from -{WEIGHT_MAX} to {WEIGHT_MAX}, and not 0"));
        }
    }
    for rule @ Affinity { job, by, weight, .. } in affinities {
        let field = rule.key();
        let (namespace, name) = namespace::split(task::cut(job, 4 * FEATURE_BYTES_MAX));
        namespace::check_name(namespace).and_then(|()| job::check_name(field, name))?;
        if !by.is_empty() {
            check_word(field, "the name of a label", by)?;
        }
        if *weight > WEIGHT_MAX {
            return invalid(field, format!("weight {weight}; from 1 to {WEIGHT_MAX}"));
        }
    }
    group.iter().try_for_each(|group| check_word("group", "its name", &group.name))?;
    check_counted(resources)?;
    check_consistency(constraints, affinities)
}

/// Refuses rules that no worker of any cluster satisfies together.
fn check_consistency(constraints: &[LabelMatch], affinities: &[Affinity]) -> Result<(), Reject> {
    for rule in constraints.iter().filter(|rule| !rule.is_negated) {
        let same_label = || constraints.iter().filter(|other| other.label == rule.label);
        if !rule.values.iter().any(|value| same_label().all(|it| it.values.contains(value) != it.is_negated)) {
            let rules = same_label().map(ToString::to_string).collect::<Vec<_>>().join(" and ");
            let why = format!(
                "no worker can satisfy {rules}; all constraints must hold, and {}=a,b means one of several",
                rule.label
            );
            return invalid("constraints", why);
        }
    }
    let required = |is_anti| affinities.iter().filter(move |rule| rule.is_required() && rule.is_anti == is_anti);
    match required(false).find(|near| required(true).any(|apart| (&apart.job, &apart.by) == (&near.job, &near.by))) {
        Some(Affinity { job, .. }) => {
            invalid("affinity", format!("{job} is also an anti_affinity; remove one, or give one a weight"))
        }
        None => Ok(()),
    }
}

fn group_in(options: Option<&TaskOptions>) -> Option<&Group> {
    options?.scheduling.as_ref()?.group.as_ref()
}

/// Checks what only a task that belongs to no job needs.
pub(super) fn check_task(options: Option<&TaskOptions>) -> Result<(), Reject> {
    match group_in(options).filter(|group| !(1..=GROUP_TASKS_MAX).contains(&group.size)) {
        Some(Group { name, size }) => {
            let given = if *size == 0 { "no size".into() } else { format!("the size {size}") };
            invalid("group", format!("{name} has {given}; give one from 1 to {GROUP_TASKS_MAX}, as in {name}:4"))
        }
        None => Ok(()),
    }
}

/// Refuses the rules that a job could never satisfy by its own shape.
pub(super) fn check_job(spec: &JobSpec) -> Result<(), Reject> {
    let rules = |step: &JobStep| step.options.as_ref().and_then(|it| it.scheduling.clone()).unwrap_or_default();
    for step in &spec.steps {
        let Some(group) = group_in(step.options.as_ref()) else { continue };
        if group.size > 0 {
            return invalid("group", format!("{}:{}; in a job, write only the name", group.name, group.size));
        }
        let start = |step: &JobStep| {
            let after: BTreeSet<String> = step.after.iter().cloned().collect();
            (after, step.when_failed, rules(step).priority)
        };
        let mut members = spec.steps.iter().filter(|other| group_in(other.options.as_ref()) == Some(group));
        if let Some(other) = members.find(|other| start(other) != start(step)) {
            let (one, other) = (&step.name, &other.name);
            let why =
                format!("the steps {one} and {other} start together, so they need the same after, when and priority");
            return invalid("group", why);
        }
    }
    match spec.steps.first().map(rules).filter(|_| spec.service.as_ref().is_some_and(|it| it.on_all_workers)) {
        Some(rules) if rules.group.is_some() || !rules.affinities.is_empty() || !rules.preferences.is_empty() => {
            invalid(
                "count",
                "\"all\"; each matching worker gets an instance, so leave out group, affinities and prefer".into(),
            )
        }
        _ => Ok(()),
    }
}

impl Victim {
    #[doc(hidden)]
    pub fn of(task: &Task) -> Self {
        Self { task: task.id, name: task::name(task).into(), priority: priority(task) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_that_contradict_each_other_are_refused() {
        let zone = |values: &str, is_negated| LabelMatch {
            label: "zone".into(),
            values: values.split(',').map(String::from).collect(),
            is_negated,
        };
        let is_valid = |constraints: &[LabelMatch]| check_consistency(constraints, &[]).is_ok();
        assert!(!is_valid(&[zone("a", false), zone("b", false)]));
        assert!(!is_valid(&[zone("a", true), zone("a,b", false), zone("b", true)]));
        assert!(is_valid(&[zone("a,b", false), zone("b,c", false), zone("a", true)]));

        let db = |by: &str, is_anti, weight| Affinity { job: "db".into(), by: by.into(), is_anti, weight };
        let is_valid = |affinities: &[Affinity]| check_consistency(&[], affinities).is_ok();
        assert!(!is_valid(&[db("zone", false, 0), db("zone", true, 0)]));
        assert!(is_valid(&[db("zone", false, 0), db("", true, 0)]), "in its zone, on another worker");
        assert!(is_valid(&[db("", false, 0), db("", true, 5)]));
    }

    #[test]
    fn a_cost_is_a_plain_decimal_number() {
        let costs = ["2", "0.35", "1.0000019", "", ".5", "-1", "1e3", "99999999999999999999"].map(parse_cost);
        assert_eq!(costs, [Some(2_000_000), Some(350_000), Some(1_000_001), None, None, None, None, None]);
    }
}
