//! Variations of a script of whole nodes. They keep to what a seed could draw, because the oracles know only
//! those plans: a fault that needs a special cluster is never added, and a plan that needs its faults keeps them.

use std::time::Duration;

use cairn_model::io::RngStream;

use crate::plan::draws::Extra;
use crate::plan::fault::Fault;
use crate::plan::{Plan, draw, limits};
use crate::record::reach::Reach;
use crate::run::LOAD_MIN;
use crate::run::script::{Branch, NodesScript};

/// Variations of variations would otherwise grow without end.
const FAULTS_MAX: usize = 60;
const BRANCHES_MAX: usize = 16;

/// Keeps the run as it was until `moment_ms`. Then the network has new randomness, and new faults follow closely.
pub fn continue_from(mut script: NodesScript, moment_ms: u32, reach: &Reach, rng: &mut RngStream) -> NodesScript {
    let at = Duration::from_millis(u64::from(moment_ms) + 1);
    script.branches.retain(|branch| branch.at < at);
    script.branches.truncate(BRANCHES_MAX - 1);
    script.branches.push(Branch { at, seed: rng.bits() >> 32 });

    // A fault after the end of the load would change what has come before it.
    let since = at.saturating_sub(Duration::from_millis(reach.faults_began.into()));
    let load_end = script.plan.faults.last().map_or(Duration::ZERO, |(last, _)| *last).max(LOAD_MIN);
    if since <= load_end && takes_faults(&script) {
        if rng.chance(500) {
            script.plan.faults.retain(|(at, fault)| *at < since || !draw::is_optional(fault));
        }
        for _ in 0..rng.range(1, 4) {
            let within = *rng.pick(&[5, 100, 1_000, 8_000]);
            add_fault(&mut script.plan, since + Duration::from_millis(rng.range(0, within)), rng);
        }
    }
    script
}

/// Makes a few changes to the loads, the limits and the faults, under a new seed.
pub(super) fn mutate(mut script: NodesScript, reach: &Reach, rng: &mut RngStream) -> NodesScript {
    (script.seed, script.branches) = (rng.bits() >> 32, Vec::new());
    for _ in 0..rng.range(1, 4) {
        let (takes_faults, NodesScript { plan, draws, .. }) = (takes_faults(&script), &mut script);
        match rng.range(0, 8) {
            0 => (draws.clients, draws.redrawn) = (rng.bits() >> 32, Default::default()),
            1 | 2 if !reach.clients.is_empty() => {
                let label = *rng.pick(&Vec::from_iter(&reach.clients));
                draws.redrawn.insert(label.clone(), rng.bits() >> 32);
            }
            // A quota has room only for the loads that were drawn with it.
            3 if plan.keys_quota.is_none() && !draws.has(Extra::Failover) => {
                let extra = *rng.pick(&Extra::general());
                if !draws.loads.remove(&extra) {
                    draws.loads.insert(extra);
                }
            }
            4 => {
                let name = *rng.pick(limits::NAMES);
                if draws.limits.remove(name).is_none() {
                    draws.limits.insert(name.into(), limits::value(name, rng));
                }
            }
            5 if takes_faults => add_fault(plan, Duration::from_millis(rng.range(0, 25_000)), rng),
            _ if takes_faults => change_fault(plan, rng),
            _ => {}
        }
    }
    script
}

/// Whether faults may be added and changed. A wrong disk is detected, and a failover timed, only if nothing interferes.
fn takes_faults(script: &NodesScript) -> bool {
    let is_misled = script.plan.faults.iter().any(|(_, fault)| matches!(fault, Fault::WrongDisk { .. }));
    !is_misled && !script.draws.has(Extra::Failover)
}

fn add_fault(plan: &mut Plan, at: Duration, rng: &mut RngStream) {
    if plan.faults.len() < FAULTS_MAX {
        let fault = draw::optional(rng, plan);
        plan.faults.insert(plan.faults.partition_point(|(other, _)| *other <= at), (at, fault));
    }
}

/// Removes a fault, moves it, or changes how long it lasts.
fn change_fault(plan: &mut Plan, rng: &mut RngStream) {
    let optional = Vec::from_iter((0..plan.faults.len()).filter(|at| draw::is_optional(&plan.faults[*at].1)));
    if optional.is_empty() {
        return;
    }
    let index = *rng.pick(&optional);
    let (at, fault) = &mut plan.faults[index];
    match rng.range(0, 3) {
        0 => _ = plan.faults.remove(index),
        1 => *at = (*at + Duration::from_millis(rng.range(0, 4_000))).saturating_sub(Duration::from_secs(2)),
        _ => *fault = fault.with_span((fault.span() * rng.range(1, 9) as u32 / 4).min(draw::SPAN_MAX)),
    }
    plan.faults.sort_by_key(|(at, _)| *at);
}
