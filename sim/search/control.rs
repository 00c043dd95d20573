//! Continues a plan of the control plane. Any list of steps is a valid plan.

use cairn_harness::{Mix, Plan, Step, Trust};
use cairn_model::io::RngStream;

/// Continuations of continuations would otherwise grow without end.
const STEPS_MAX: usize = 800;

/// Keeps the steps up to `step`, and draws others after it.
pub(super) fn continue_from(mut plan: Plan, step: u32, rng: &mut RngStream) -> Plan {
    plan.steps.truncate((step as usize + 1).min(STEPS_MAX));
    let mix = mix_for(&plan, rng);
    let mut more = mix.steps(rng);
    more.truncate(more.len().div_ceil(2));
    plan.steps.extend(more);
    plan
}

/// A mix whose steps suit a plan: they switch off no oracle that still applies to it, and mostly stay in its areas.
fn mix_for(plan: &Plan, rng: &mut RngStream) -> Mix {
    let trust = plan.steps.iter().map(Trust::after).min().unwrap_or(Trust::Operated);
    let last_area = plan.steps.iter().rev().find_map(|step| match step {
        Step::Command(command) => Some(command.area),
        _ => None,
    });
    loop {
        let mix = Mix::draw(rng);
        let suits = match trust {
            Trust::Operated => mix.areas.is_empty() || plan.setup.moment.is_none(),
            Trust::Honest => !mix.forges && !mix.areas.is_empty(),
            Trust::Forged => mix.forges,
        };
        if suits && last_area.is_none_or(|area| mix.areas.contains(&area)) {
            return mix;
        }
    }
}
