//! Aims: rare situations that a seed tries to bring about. Most seeds get one or two faults from
//! [`stage`](crate::cluster::stage) and a load that would expose the resulting bug, often with no other faults.

pub(super) mod one_machine;
mod situations;

use cairn_model::io::{Rng, RngStream};

use self::situations::{AIMS, Aim};
use crate::host::network::Weather;
use crate::plan::Plan;
use crate::plan::fault::Fault;

/// The fraction of seeds that have an aim, and the fraction of those that have no other faults, in thousandths.
const AIMED_PERMILLE: u64 = 650;
const ALONE_PERMILLE: u64 = 500;

/// The aims that expose bugs in the fewest of their seeds, and are therefore drawn more often.
const HARD: &[&str] = &[
    "actors-that-are-deployed",
    "reads-under-a-lease-of-a-leader-that-is-left-alone",
    "a-new-leader-whose-state-is-behind",
    "a-log-that-is-cut-off-where-it-goes-over-to-another-block",
    "a-copy-of-anothers-disk",
    "a-state-that-rots",
    "many-commands-at-once",
    "a-member-that-moves-while-its-leader-stands-still",
    "members-that-are-awaited",
    "the-last-voter",
    "users-of-a-member-that-is-behind",
    "what-is-left-of-leases-after-a-leader-stood-still",
    "states-that-are-written-anew-while-they-change",
    "a-snapshot-whose-sender-leads-again",
    one_machine::NAME,
];
/// The weight of a `HARD` aim relative to the others.
const HARD_TIMES: usize = 3;

/// The names of all aims.
pub fn names() -> impl Iterator<Item = &'static str> {
    AIMS.iter().map(|(name, _)| *name)
}

/// Applies a random aim to the plan, or none. `wanted` selects the aim without changing the other random draws. Returns
/// true if the aim runs alone, so that nothing may be added to the plan.
pub(super) fn aim(rng: &mut RngStream, plan: &mut Plan, wanted: Option<&str>) -> bool {
    let (drawn, alone, calm) = (rng.chance(AIMED_PERMILLE), rng.chance(ALONE_PERMILLE), rng.chance(700));
    let times = |(name, _): &&(&str, Aim)| if HARD.contains(name) { HARD_TIMES } else { 1 };
    let weighted: Vec<_> = AIMS.iter().flat_map(|aim| std::iter::repeat_n(aim, times(&aim))).collect();
    let picked = *rng.pick(&weighted);
    let wanted = AIMS.iter().find(|(name, _)| wanted == Some(name));
    let misled = plan.faults.iter().any(|(_, fault)| matches!(fault, Fault::WrongDisk { .. }));
    if !(drawn || wanted.is_some()) || plan.early || misled {
        return false;
    }
    let (name, aim) = wanted.unwrap_or(picked);
    let mut aimed = |plan: &Plan| {
        let mut aimed = Plan { aim: Some((*name).into()), ..plan.clone() };
        aim(rng, &mut aimed);
        aimed.faults.sort_by_key(|(at, _)| *at);
        aimed
    };
    if !alone && plan.nodes >= 3 && *name != one_machine::NAME {
        let among = aimed(plan);
        // The other faults refer to hosts by place, so the aim must leave those places intact.
        if among.nodes == plan.nodes && among.workers >= plan.workers {
            *plan = among;
            return false;
        }
    }
    (plan.nodes, plan.beyond_budget) = (plan.nodes.max(3), false);
    plan.workers = plan.workers.min(2);
    plan.faults.clear();
    plan.weather = if calm { Weather::CALM } else { plan.weather };
    *plan = aimed(plan);
    true
}

/// One plan per aim, with the aim's name. Each has its own random stream, so adding an aim does not change the others.
pub fn one_of_each(rng: &Rng, plan: &Plan) -> Vec<(&'static str, Plan)> {
    let aimed = |(name, aim): &(&'static str, Aim)| {
        let mut plan = plan.clone();
        aim(&mut rng.stream(name), &mut plan);
        plan.faults.sort_by_key(|(at, _)| *at);
        (*name, plan)
    };
    AIMS.iter().map(aimed).collect()
}
