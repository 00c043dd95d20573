//! Takes the addresses of instances on suspects out of service discovery, and puts them back.
//!
//! Such an instance is not replaced, and counts as healthy. At most half of a service's places are withheld: if more are
//! on suspects, the fault is more likely the observer's, and the remaining instances might not bear the load.

use std::collections::BTreeSet;

use cairn_model::proto::v1::{ChangeInstances, Worker};
use cairn_model::rules::publish::is_fit;

use super::view::{Seen, ServiceView};

/// Whether a worker is a suspect, and has not announced that its node restarts while its instances run on.
pub(super) fn may_be_gone(worker: &Worker) -> bool {
    worker.is_suspect && worker.lease_ms == 0 && worker.away_ms == 0
}

pub(super) fn decide(view: &ServiceView<'_>, change: &mut ChangeInstances) {
    let fit = || view.instances.iter().filter(|seen| is_fit(&seen.task));
    let is_suspect = |seen: &Seen| view.cluster.worker(seen.worker).is_some_and(may_be_gone);
    let suspect_places = BTreeSet::from_iter(fit().filter(|seen| is_suspect(seen)).map(|seen| seen.instance.place));
    let may_withhold = !suspect_places.is_empty()
        && 2 * suspect_places.len() <= BTreeSet::from_iter(fit().map(|seen| seen.instance.place)).len();
    for seen in fit() {
        match (seen.instance.is_withheld, may_withhold && is_suspect(seen)) {
            (false, true) => change.withhold.push(seen.task.id),
            (true, false) => change.offer.push(seen.task.id),
            (false, false) | (true, true) => {}
        }
    }
}
