//! A host's simulated firewall, as its worker's probes find it.

use std::sync::atomic::{AtomicBool, Ordering};

use cairn_model::io::paths::{Dependencies, Paths};
use cairn_model::proto::v1::path_fault::Kind;
use cairn_model::proto::v1::{Backend, ForwardedPort, PathFault};

#[derive(Default)]
pub(crate) struct SimPaths {
    /// The firewall drops the host's connections to instances.
    pub(crate) is_closed: AtomicBool,
}

impl Paths for SimPaths {
    fn probe(&self, dependencies: &Dependencies) -> Vec<PathFault> {
        let dropped = dependencies.backends.iter().filter(|_| self.is_closed.load(Ordering::Relaxed)).cloned();
        let fault = |Backend { address, worker }| PathFault {
            kind: Kind::Backend.into(),
            target: address,
            peer: worker,
            ..PathFault::default()
        };
        dropped.map(fault).collect()
    }

    fn forward(&self, _: &[ForwardedPort]) -> Vec<PathFault> {
        Vec::new()
    }
}
