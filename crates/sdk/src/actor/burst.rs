//! Counts a caller's concurrent lookups. Each may cause an activation that the cluster's loads do not show yet.

use std::sync::Arc;

/// Counts a caller's concurrent actor lookups, so that their activations spread over the nodes.
#[derive(Default)]
pub struct Burst(Arc<()>);

impl Burst {
    /// Counts a lookup until the result is dropped.
    pub fn enter(&self) -> impl Send + use<> {
        self.0.clone()
    }

    /// The lookups beside the one that asks.
    pub fn others(&self) -> u64 {
        (Arc::strong_count(&self.0) as u64).saturating_sub(2)
    }
}
