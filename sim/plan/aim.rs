//! The stored plans of `stored.json`: rare situations that fresh plans seldom reach. They are the corpus from which a
//! [search](crate::search) starts, and `--aim NAME` runs one under any seed.
//!
//! A stored plan has only the fields in which it differs from [`Plan::quiet`] with three members.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use cairn_model::io::Rng;
use serde_json::{Map, Value};

use crate::plan::Plan;

type Fields = Map<String, Value>;

static STORED: LazyLock<BTreeMap<String, Fields>> =
    LazyLock::new(|| serde_json::from_str(include_str!("stored.json")).expect("a test parses it"));

/// The names of all stored plans.
pub fn names() -> impl Iterator<Item = &'static str> {
    STORED.keys().map(String::as_str)
}

/// The stored plan of this name.
pub(super) fn plan(name: &str) -> Option<Plan> {
    STORED.get(name).map(|fields| overlay(name, fields, &Plan::quiet(3)))
}

/// All stored plans, with their names. Each has its own hosts and faults, and takes from `plan` what it leaves open.
pub fn one_of_each(_: &Rng, plan: &Plan) -> Vec<(&'static str, Plan)> {
    let Plan { nodes, workers, idle, patient, old, .. } = Plan::quiet(3);
    let base = Plan { nodes, workers, idle, patient, old, faults: Vec::new(), ..plan.clone() };
    STORED.iter().map(|(name, fields)| (name.as_str(), overlay(name, fields, &base))).collect()
}

fn overlay(name: &str, fields: &Fields, base: &Plan) -> Plan {
    let mut json = serde_json::to_value(base).expect("numbers and names become JSON");
    for (field, value) in fields {
        if field != "what" {
            *json.get_mut(field).unwrap_or_else(|| panic!("{name}: a plan has no field {field}")) = value.clone();
        }
    }
    let plan = serde_json::from_value(json).unwrap_or_else(|error| panic!("{name}: {error}"));
    Plan { aim: Some(name.into()), ..plan }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::world::Seed;
    use crate::plan::fault::Fault;
    use crate::record::mark::{MARKS, Marks};

    #[test]
    fn a_stored_plan_is_the_same_under_each_seed_and_fits_its_hosts() {
        let all = one_of_each(&Seed(1).rng(), &Plan::quiet(5));
        assert_eq!(all.len(), names().count());
        for (name, plan) in all {
            assert_eq!(plan, Plan::draw(&Seed(2).rng(), Some(name)));
            assert_eq!(plan.aim.as_deref(), Some(name));
            assert!(plan.faults.is_sorted_by_key(|(at, _)| *at), "{name}");
            let mut places = plan.faults.iter().flat_map(|(_, fault)| fault.places());
            assert!(places.all(|place| plan.places().contains(&place)), "{name}");
            for (_, fault) in &plan.faults {
                if let Fault::Crash { marks: marks @ Marks::Named(_), .. } = fault {
                    assert!(MARKS.iter().any(|mark| Marks::named(mark) == *marks), "{name} waits for a renamed mark");
                }
            }
        }
    }
}
