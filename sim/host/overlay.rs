//! A host's simulated bridges, tunnels and firewall. Reconciliations fail in streaks, and may be half done.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use cairn_model::ids::Token;
use cairn_model::io::{Overlay, RngStream, Shortfall, Topology};
use cairn_model::proto::v1::Interface;
use madsim::time::TimeHandle;

/// How many of 1,000 reconciliations begin a streak of failures.
const FAILS_PERMILLE: u64 = 60;
/// How many of 1,000 lookups of a peer's name fail.
const UNRESOLVED_PERMILLE: u64 = 100;

pub(crate) struct SimOverlay(Mutex<Kernel>);

pub(crate) struct Kernel {
    pub(crate) topology: Topology,
    /// A tap that is deleted does not come back during its attempt.
    pub(crate) taps: BTreeMap<Token, Interface>,
    /// Draws the failures; `None` once faults have ended.
    pub(crate) faults: Option<RngStream>,
    failures_left: u64,
    /// When a reconciliation has last failed, in simulation time.
    pub(crate) failed_at: Option<Duration>,
}

impl SimOverlay {
    pub(super) fn new(rng: RngStream) -> Self {
        Self(Mutex::new(Kernel {
            topology: Topology::default(),
            taps: BTreeMap::new(),
            faults: Some(rng),
            failures_left: 0,
            failed_at: None,
        }))
    }

    pub(crate) fn kernel(&self) -> MutexGuard<'_, Kernel> {
        self.0.lock().unwrap()
    }

    pub(super) fn power_cut(&self) {
        let mut kernel = self.kernel();
        kernel.topology = Topology::default();
        kernel.taps.clear();
    }

    /// Another program deletes the rules, and with them the peers and the published ports.
    pub(crate) fn flush(&self) {
        let topology = &mut self.kernel().topology;
        topology.others = Default::default();
        topology.guests.iter_mut().for_each(|guest| guest.forwards.clear());
    }
}

impl Overlay for SimOverlay {
    fn reconcile(&self, wanted: &Topology) -> io::Result<Shortfall> {
        let Kernel { topology, taps, faults, failures_left, failed_at } = &mut *self.kernel();
        taps.retain(|_, tap| wanted.guests.iter().any(|guest| guest.interface == *tap));
        if let Some(rng) = faults {
            *failures_left = if rng.chance(FAILS_PERMILLE) { rng.range(1, 5) } else { failures_left.saturating_sub(1) };
            if *failures_left > 0 {
                *failed_at = Some(TimeHandle::current().elapsed());
                return Err(io::Error::other("no buffer space available"));
            }
        }
        topology.clone_from(wanted);
        let mut fails = |_: &mut _| faults.as_mut().is_some_and(|rng| rng.chance(UNRESOLVED_PERMILLE));
        let unresolved = topology.others.peers.extract_if(.., &mut fails);
        let unreached = unresolved.map(|peer| (peer.node, "no such name".into())).collect();
        Ok(Shortfall::new(Default::default(), unreached))
    }
}
