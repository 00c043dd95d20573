//! Which instances a rebalance moves next. Each is then replaced as in an update, and no instance moves twice.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use cairn_model::error::Fault;
use cairn_model::proto::v1::ChangeInstances;
use cairn_state::{scheduling, service};

use super::fit::Room;
use super::view::{Seen, ServiceView, Version};

/// Marks the next instances of a service in which no place is being replaced, or ends its rebalance.
pub(super) fn choose(view: &ServiceView<'_>, change: &mut ChangeInstances) -> Result<(), Fault> {
    let spread = view.spec.service.as_ref().map_or("", |service| &service.spread);
    let zone = |seen: &Seen| view.cluster.worker(seen.worker).and_then(|worker| scheduling::label(worker, spread));
    let running: Vec<&Seen> = view.instances.iter().filter(|seen| seen.counts() && seen.worker > 0).collect();
    let (mut zones, mut workers) = (BTreeMap::<_, u32>::new(), BTreeMap::<_, u32>::new());
    for seen in &running {
        *zones.entry(zone(seen)).or_default() += 1;
        *workers.entry(seen.worker).or_default() += 1;
    }
    let may_move = |seen: &&Seen| {
        seen.task.id <= view.job.rebalance_up_to && !service::has_volume(&seen.task) && seen.instance.pinned_to == 0
    };
    let mut movable: Vec<&Seen> = running.into_iter().filter(may_move).collect();
    // The most crowded first: then the others may not have to move.
    movable.sort_by_key(|seen| Reverse((zones[&zone(seen)], workers[&seen.worker], seen.instance.place)));
    let mut room = Room::new(view);
    for seen in movable {
        if room.improves(seen, &view.prototype(Version::Newest, seen.instance.place)?)? {
            change.misplaced.push(seen.task.id);
        }
        if change.misplaced.len() >= view.update.parallel.max(1) as usize {
            break;
        }
    }
    change.is_balanced = change.misplaced.is_empty();
    Ok(())
}
