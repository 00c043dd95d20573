//! The plans under which `oracle/failover` times callers: a small cluster with the default settings, and any single fault.

use std::time::Duration;

use cairn_model::io::RngStream;
use cairn_simdisk::Files;

use crate::host::world::CLEAN_CUT;
use crate::plan::Plan;
use crate::plan::fault::{Fault, Links};

/// Such a plan has this as its `aim`, because a case may hold nothing but a seed and a plan.
pub(super) const NAME: &str = "one-machine-fails";
/// Longer than callers are timed, and shorter than a worker's lease.
const SPAN: Duration = Duration::from_secs(9);
/// A slow disk stalls for this long, again and again.
const STALL: Duration = Duration::from_millis(800);

pub(super) fn draw(rng: &mut RngStream) -> Plan {
    let mut plan = Plan { aim: Some(NAME.into()), submitters: 0, ..Plan::quiet(3) };
    plan.lease_reads = rng.chance(400);
    plan.token = rng.chance(500);
    plan.core = rng.bits();
    let at = Duration::from_millis(rng.range(1_000, 3_000));
    // The founder leads. Place 3 is the first worker-only node.
    let node = *rng.pick(&[0, 0, 0, 1, 1, 3]);
    if node == 3 || rng.chance(500) {
        plan.workers = 2;
        plan.idle = 0b111;
    }
    if rng.chance(150) {
        let (delay, span) = (Duration::from_millis(80), Duration::from_secs(25));
        plan.faults = vec![(at, Fault::Far { delay, span }), (at, Fault::Crowded { these: 0b11111, span })];
        return plan;
    }
    let mut faults = vec![
        Fault::Kill { node, down: SPAN },
        Fault::Power { node, cut: CLEAN_CUT, down: SPAN },
        Fault::Pause { node, span: SPAN },
        Fault::Cut { links: Links::Isolate { node }, span: SPAN },
    ];
    if node < plan.nodes {
        faults.extend([SPAN, STALL].map(|span| Fault::Stall { node, files: Files::All, span }));
    }
    if node == 0 {
        faults.push(Fault::Cut { links: Links::LeaderDeaf, span: SPAN });
    }
    let fault = *rng.pick(&faults);
    let times = if matches!(fault, Fault::Stall { span: STALL, .. }) { 11 } else { 1 };
    plan.faults = (0..times).map(|turn| (at + (STALL + Duration::from_millis(20)) * turn, fault)).collect();
    plan
}
