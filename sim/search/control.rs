//! Variations of a plan of the control plane. Any list of steps is a valid plan.

use cairn_harness::{Choices, Kind, Mix, Moment, Plan, Room, Step, Trust};
use cairn_model::io::RngStream;

/// Variations of variations would otherwise grow without end.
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

/// Makes a few changes, most of them shortly before or after `step`.
pub(super) fn mutate(mut plan: Plan, step: u32, rng: &mut RngStream) -> Plan {
    let mix = mix_for(&plan, rng);
    plan.steps.truncate((step as usize + 100).min(STEPS_MAX));
    for _ in 0..rng.range(1, 5) {
        let reach = *rng.pick(&[3, 10, 40]);
        let at =
            (u64::from(step) + rng.range(0, 2 * reach)).saturating_sub(reach).min(plan.steps.len() as u64) as usize;
        let has_step = at < plan.steps.len();
        match rng.range(0, 12) {
            0..3 if has_step => _ = plan.steps.remove(at),
            3 if has_step => {
                let other = rng.range(0, plan.steps.len() as u64) as usize;
                plan.steps.swap(at, other);
            }
            4 if has_step => plan.steps.insert(at, rng.pick(&plan.steps).clone()),
            5 | 6 if let Some(Step::Command(command)) = plan.steps.get_mut(at) => {
                command.choices = Choices::Seeded(rng.bits() >> 32);
            }
            7 if plan.setup.moment.is_some() => vary_service(&mut plan, rng),
            _ => plan.steps.insert(at, mix.step(rng)),
        }
    }
    plan
}

fn vary_service(plan: &mut Plan, rng: &mut RngStream) {
    let mut setup = plan.setup;
    match rng.range(0, 3) {
        0 => setup.kind = *rng.pick(Kind::ALL),
        1 => setup.room = *rng.pick(Room::ALL),
        _ => setup.moment = Some(*rng.pick(Moment::ALL)),
    }
    if setup.kind.fits(setup.room) {
        plan.setup = setup;
    }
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
