//! Oracle 14: a node fail-stops or panics only because of an injected fault (Schneider, "Fail-stop processors", 1983).

use std::time::Duration;

use cairn_simdisk::{DISK_ERROR, Suffered};

use crate::host::network::HostId;
use crate::host::world::FailStop;
use crate::plan::Plan;
use crate::plan::fault::{Fault, Place};

/// How redb refuses a call after an earlier one has failed.
const AFTER_ERROR: &str = "Previous I/O error";

/// How long a node tries to join, and a little for its last call.
pub(crate) const JOIN_MAX: Duration = Duration::from_secs(70);

/// Whether a node has given up joining. The operator starts it again.
pub(crate) fn could_not_join(stop: &FailStop) -> bool {
    stop.why.contains("could not join the cluster within")
}

/// Whether a disk fault or the plan explains a fail-stop. `host` maps a place to its host.
pub fn is_excused(plan: &Plan, stop: &FailStop, host: impl Fn(Place) -> HostId) -> bool {
    let is_misled = |fault: &Fault| matches!(fault, Fault::WrongDisk { node, .. } if host(*node) == stop.host);
    let misled = plan.faults.iter().any(|(_, fault)| is_misled(fault));
    let old = (0..plan.nodes).any(|place| plan.old >> place & 1 == 1 && host(place) == stop.host);
    let Suffered { failed, off, full, rotten } = stop.suffered;
    let says = |text: &str| stop.why.contains(text);
    let after_error = says(AFTER_ERROR);
    full && says("no space left")
        || failed && (says(DISK_ERROR) || after_error)
        || off && (says("the disk is off") || after_error)
        || misled && says("is a copy of its data")
        // All other members were upgraded before this node joined.
        || old && says("this node supports formats up to")
        // The cluster also checks that the join began before the faults had ended.
        || !plan.is_undisturbed() && could_not_join(stop)
        // Corruption excuses only a stop that tells the operator what to do, and never a panic.
        || rotten && says("cairn snapshot salvage") && !says("panicked")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_its_own_disk_suffered_excuses_a_node() {
        let plan = Plan::quiet(3);
        let excused = |why: &str, suffered| {
            let stop = FailStop { host: 1, why: why.into(), suffered };
            is_excused(&plan, &stop, |place| place as HostId)
        };
        let nothing = Suffered::default();
        for (why, suffered) in [
            ("write: no space left on the disk", Suffered { full: true, ..nothing }),
            (DISK_ERROR, Suffered { failed: true, ..nothing }),
            ("read: the disk is off", Suffered { off: true, ..nothing }),
            ("a record is corrupt: use cairn snapshot salvage", Suffered { rotten: true, ..nothing }),
        ] {
            assert!(excused(why, suffered) && !excused(why, nothing), "{why}");
        }
        assert!(!excused("could not join the cluster within 60s", nothing));
        let panicked = "a task panicked: no such entry";
        assert!(!excused(panicked, Suffered { rotten: true, ..nothing }));
    }
}
