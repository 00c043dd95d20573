//! Keeps a service's fixed ports at the addresses that its clients know.
//!
//! A *home* is a worker on which the ports were open while the service was complete. A home that has lost them is
//! *awaited*. When it can take an instance again, one from elsewhere is replaced there, as in a rebalance. An update of a
//! process moves its ports on purpose, because old and new cannot share them; its homes then follow.

use std::collections::BTreeSet;
use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{ChangeInstances, PortHome};
use cairn_model::rules::route;
use cairn_model::time::ClusterTime;
use cairn_state::{format, task, worker};

use super::Condition;
use super::fit::{Room, could_ever_take};
use super::view::{Seen, ServiceView, Version};

/// The pause after a return that has ended on another worker, as when the program fails at its home. Each return
/// restarts an instance, so each further pause is six times as long.
const RETRY: Duration = Duration::from_secs(600);

pub(super) struct Homes {
    pub(super) all: Vec<PortHome>,
    pub(super) returns_to: u64,
}

fn has_homes(view: &ServiceView<'_>) -> bool {
    let Some(options) = route::options_of(view.spec) else { return false };
    let is_tied = |name: &str| options.mapping(name).is_none_or(|mapping| !mapping.is_everywhere);
    // An instance with a volume, and one of `count = "all"`, stays on its worker anyway.
    view.cluster.head.format >= format::ROUTES
        && view.spec.service.as_ref().is_some_and(|service| !service.on_all_workers)
        && options.volumes.is_empty()
        && options.guest.is_none()
        && options.ports.iter().any(|port| port.number > 0 && is_tied(&port.name))
}

/// The workers that have a healthy instance, and keep it.
fn open_on(view: &ServiceView<'_>) -> BTreeSet<u64> {
    view.instances.iter().filter(|it| it.counts() && it.is_healthy() && !it.must_leave()).map(|it| it.worker).collect()
}

impl Homes {
    /// The stored homes, with those marked as awaited that have lost the ports.
    pub(super) fn read(view: &ServiceView<'_>) -> Self {
        let status = view.job.status.clone().filter(|_| has_homes(view) || view.may_roll_back).unwrap_or_default();
        let mut homes = Self { all: status.homes, returns_to: status.returns_to };
        homes.all.retain(|home| view.cluster.worker(home.worker).is_some());
        let open = open_on(view);
        for home in &mut homes.all {
            let has_left = |seen: &Seen| {
                let is_elsewhere = seen.worker != home.worker || !seen.is_healthy();
                is_elsewhere && seen.exits().any(|(on, exit)| on == home.worker && exit.reason() != Reason::Stopped)
            };
            if open.contains(&home.worker) {
                *home = PortHome { worker: home.worker, ..PortHome::default() };
            } else if view.wanted.is_empty()
                || view.cluster.condition(home.worker) != Some(Condition::Stays)
                || view
                    .instances
                    .iter()
                    .any(|seen| task::shares_ports(&seen.task) || seen.is_wanted() && has_left(seen))
            {
                home.is_awaited = true;
            }
        }
        homes
    }

    /// Whether only room, or time, is missing for a return.
    pub(super) fn is_waiting(&self, view: &ServiceView<'_>) -> bool {
        self.all.iter().any(|home| home.is_awaited && is_back(view, home))
    }

    /// Updates the homes of a complete service in which nothing is being replaced, and perhaps begins a return.
    pub(super) fn settle(&mut self, view: &ServiceView<'_>, change: &mut ChangeInstances) -> Result<(), Fault> {
        self.returns_to = 0;
        if !has_homes(view) || view.wanted.is_empty() || view.may_roll_back {
            return Ok(());
        }
        let open = open_on(view);
        let any = view.prototype(Version::Newest, 0)?;
        let may_return = |id| view.cluster.worker(id).is_some_and(|worker| could_ever_take(worker, &any));
        self.all.retain(|home| open.contains(&home.worker) || home.is_awaited && may_return(home.worker));
        // After a lower count, the homes that have the ports stay.
        if self.all.len() > view.wanted.len() {
            self.all.sort_by_key(|home| home.is_awaited);
            self.all.truncate(view.wanted.len());
        }
        let is_rebalancing = view.job.rebalance_up_to > 0;
        if let Some(stray) = self.stray(view) {
            let new = view.prototype(Version::Newest, stray.instance.place)?;
            for home in self.all.iter_mut().filter(|home| home.is_awaited && is_back(view, home)) {
                let pause = home.tries.checked_sub(1).map_or(Duration::ZERO, |failed| RETRY * 6_u32.pow(failed.min(6)));
                let is_due = view.cluster.now >= ClusterTime(home.tried_ms) + pause;
                if is_due && Room::new(view).would_choose(stray, &new, home.worker)? {
                    home.tried_ms = view.cluster.now.0;
                    home.tries += 1;
                    self.returns_to = home.worker;
                    change.misplaced.push(stray.task.id);
                    return Ok(());
                }
            }
        }
        if is_rebalancing {
            // The operator accepts where the rebalance leaves the ports.
            self.all.clear();
            return Ok(());
        }
        for worker in open {
            if self.all.len() < view.wanted.len() && self.all.iter().all(|home| home.worker != worker) {
                self.all.push(PortHome { worker, ..PortHome::default() });
            }
        }
        Ok(())
    }

    /// An instance whose move closes the ports on no home.
    fn stray<'a>(&self, view: &'a ServiceView<'_>) -> Option<&'a Seen> {
        let mut homes = BTreeSet::from_iter(self.all.iter().map(|home| home.worker));
        let mut running = view.instances.iter().filter(|it| it.counts() && view.wanted.contains(&it.instance.place));
        running.find(|seen| !homes.remove(&seen.worker))
    }
}

fn is_back(view: &ServiceView<'_>, home: &PortHome) -> bool {
    view.cluster.condition(home.worker) == Some(Condition::Stays)
        && view.cluster.worker(home.worker).is_some_and(|it| worker::is_available(it, view.cluster.now))
}
