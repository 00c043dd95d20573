//! Loads: clients of the cluster, which note what they asked for and what came of it. Oracles judge those notes.
//!
//! A load implements [`Load`] and has a line in [`Loads::all`]. How many clients it has says the [plan](crate::sim::plan::Plan).

pub mod actors;
pub mod backup;
pub mod compaction;
pub(crate) mod executors;
pub mod jobs;
pub mod json;
pub mod keys;
pub mod leases;
mod networks;
pub mod objects;
mod operator;
pub mod output;
mod placement;
pub mod protocol;
pub mod readers;
pub mod services;
pub mod stock;
pub mod tasks;
mod team;
pub mod tuples;
pub mod unauthenticated;
pub mod user_leases;
pub mod users;
mod vms;
pub mod watchers;
pub mod workflows;

use std::any::Any;
use std::sync::Arc;

use async_trait::async_trait;

use crate::sim::run::{Run, Verdict};

/// Clients of one kind. A run calls the methods in this order, each of all loads before the next.
#[async_trait(?Send)]
#[allow(unused_variables)] // by default it does nothing
pub trait Load: Any + Send + Sync {
    /// The cluster has formed, and no fault has begun: writes what is to be there before.
    async fn prepare(self: Arc<Self>, run: &Run) {}

    /// Faults begin: starts the clients, each on a host of its own.
    fn start(self: Arc<Self>, run: &Run) {}

    /// The cluster serves again, perhaps by a majority of its voters alone: waits until the clients have what they must have by then.
    async fn served(&self, run: &Run) -> Result<(), Verdict> {
        Ok(())
    }

    /// All faults have ended, and operators have done what they had begun: waits until the load has come to its end.
    async fn healed(&self, run: &Run) -> Result<(), Verdict> {
        Ok(())
    }

    /// All members have the same log and the same state.
    async fn converged(&self, run: &Run) -> Result<(), Verdict> {
        Ok(())
    }
}

/// The loads of a run, in the order in which they start.
#[derive(Clone)]
pub struct Loads(Vec<Arc<dyn Load>>);

impl Loads {
    /// All there are.
    pub fn all() -> Self {
        Self(vec![
            Arc::new(backup::Backup),
            Arc::<compaction::Compaction>::default(),
            Arc::<stock::Stock>::default(),
            Arc::new(unauthenticated::Unauthenticated),
            Arc::new(keys::Keys),
            // These end before the next one waits until all tasks have.
            Arc::<objects::Objects>::default(),
            Arc::<services::Services>::default(),
            Arc::<vms::Vms>::default(),
            Arc::new(networks::Networks),
            Arc::<workflows::Workflows>::default(),
            Arc::new(placement::Placement),
            Arc::<jobs::Jobs>::default(),
            Arc::<tasks::Submissions>::default(),
            Arc::new(team::Team),
            Arc::new(readers::Readers),
            Arc::new(output::OutputReader),
            Arc::<tuples::Tuples>::default(),
            Arc::<executors::Executors>::default(),
            // Its nodes end before the next one waits until all leases have.
            Arc::<actors::Actors>::default(),
            Arc::<leases::LeaseHolders>::default(),
            Arc::<watchers::Watchers>::default(),
            Arc::<users::Users>::default(),
            Arc::<user_leases::UserLeases>::default(),
            Arc::new(operator::Operator),
        ])
    }

    /// One of them.
    ///
    /// # Panics
    /// It is not in the list.
    pub fn get<T: Load>(&self) -> &T {
        let mut all = self.0.iter().map(|load| &**load as &dyn Any);
        all.find_map(|load| load.downcast_ref()).expect("the load is in the list")
    }

    /// Each of them.
    pub fn each(&self) -> impl Iterator<Item = &Arc<dyn Load>> {
        self.0.iter()
    }
}
