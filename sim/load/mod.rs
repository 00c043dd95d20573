//! Loads: clients of the cluster, which record their requests and the outcomes for the oracles to check.
//!
//! A load implements [`Load`] and has a line in [`Loads::all`]. The [plan](crate::plan::Plan) sets its number of
//! clients.

pub mod actors;
mod applies;
pub mod backup;
mod capacity;
pub mod compaction;
mod containers;
pub mod deploys;
pub(crate) mod executors;
pub mod failover;
mod http;
mod incidents;
pub mod jobs;
pub mod json;
pub mod keys;
pub mod leases;
mod networks;
pub mod objects;
mod operator;
pub mod output;
mod peers;
mod placement;
mod projects;
pub mod protocol;
pub mod readers;
mod restores;
mod server_backups;
pub mod services;
mod sites;
pub mod stock;
pub mod tasks;
mod team;
pub mod tuples;
pub mod unauthenticated;
pub mod user_leases;
pub mod users;
mod vms;
mod volume_backups;
pub mod watchers;
pub mod workflows;

use std::any::Any;
use std::sync::Arc;

use async_trait::async_trait;

use crate::run::{Run, Verdict};

/// Clients of one kind. A run calls the methods in this order, and finishes each phase for all loads before the next.
#[async_trait(?Send)]
#[allow(unused_variables)] // by default it does nothing
pub trait Load: Any + Send + Sync {
    /// Chooses options of the nodes, before any of them starts.
    fn configure(&self, run: &Run) {}

    /// Writes initial data, after the cluster has formed and before faults begin.
    async fn prepare(self: Arc<Self>, run: &Run) {}

    /// Starts the clients, each on its own host, when faults begin.
    fn start(self: Arc<Self>, run: &Run) {}

    /// Reports the violations that its clients have noted during the faults. A run that has lost too much ends after this.
    fn attacked(&self, run: &Run) {}

    /// Waits for the progress that clients must make once the cluster serves again, possibly with only a quorum.
    async fn served(&self, run: &Run) -> Result<(), Verdict> {
        Ok(())
    }

    /// Waits for the load to finish, after all faults have ended and operators have completed their actions.
    async fn healed(&self, run: &Run) -> Result<(), Verdict> {
        Ok(())
    }

    /// Runs final checks, once all members have the same log and the same state.
    async fn converged(&self, run: &Run) -> Result<(), Verdict> {
        Ok(())
    }
}

/// The loads of a run, in the order in which they start.
#[derive(Clone)]
pub struct Loads(Vec<Arc<dyn Load>>);

impl Loads {
    /// Creates all loads.
    pub fn all() -> Self {
        Self(vec![
            Arc::new(backup::Backup),
            Arc::<compaction::Compaction>::default(),
            Arc::<stock::Stock>::default(),
            Arc::new(unauthenticated::Unauthenticated),
            Arc::new(keys::Keys),
            Arc::new(server_backups::ServerBackups),
            // These loads must finish before `Submissions` waits for all tasks to end.
            Arc::<objects::Objects>::default(),
            Arc::new(volume_backups::VolumeBackups),
            Arc::<services::Services>::default(),
            Arc::<vms::Vms>::default(),
            Arc::new(containers::Containers),
            Arc::new(networks::Networks),
            Arc::<workflows::Workflows>::default(),
            Arc::new(placement::Placement),
            Arc::<jobs::Jobs>::default(),
            Arc::<tasks::Submissions>::default(),
            Arc::<team::Team>::default(),
            Arc::<http::Pipelines>::default(),
            Arc::new(applies::Applies),
            Arc::new(readers::Readers),
            Arc::new(output::OutputReader),
            Arc::<tuples::Tuples>::default(),
            Arc::<executors::Executors>::default(),
            // The actor nodes must stop before `LeaseHolders` waits for all leases to end.
            Arc::<actors::Actors>::default(),
            Arc::<deploys::Deploys>::default(),
            Arc::<leases::LeaseHolders>::default(),
            Arc::<watchers::Watchers>::default(),
            Arc::<users::Users>::default(),
            Arc::<user_leases::UserLeases>::default(),
            Arc::new(operator::Operator),
            Arc::new(peers::Peers),
            Arc::new(capacity::Capacity),
            Arc::new(restores::Restores),
            Arc::new(sites::Sites),
            Arc::new(incidents::Incidents),
            // The hosts that are created after this one has begun have blobs and networks.
            Arc::new(projects::Projects),
            Arc::<failover::Failover>::default(),
        ])
    }

    /// The load of type `T`.
    ///
    /// # Panics
    /// It is not in the list.
    pub fn get<T: Load>(&self) -> &T {
        let mut all = self.0.iter().map(|load| &**load as &dyn Any);
        all.find_map(|load| load.downcast_ref()).expect("the load is in the list")
    }

    /// Iterates over the loads in order.
    pub fn each(&self) -> impl Iterator<Item = &Arc<dyn Load>> {
        self.0.iter()
    }
}
