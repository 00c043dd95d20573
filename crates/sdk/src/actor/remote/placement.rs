//! One caller's search for a node that will activate a virtual actor.
//!
//! The cluster picks the least loaded node among those that the caller does not avoid. A node may decline once. If all
//! do, the caller insists, so a kind whose nodes are all unready is still served.

use std::collections::BTreeMap;

use cairn_model::proto::v1::LocateActorReply;

use crate::actor::{Error, ErrorKind};

/// How often an activation may fail on a node that the directory still names as its holder.
const FAILURES_AT_HOLDER: u32 = 3;

#[derive(Default)]
pub struct Placement {
    tried: BTreeMap<String, Tried>,
    failure: Option<Error>,
}

#[derive(Clone, Copy, Default)]
struct Tried {
    failures: u32,
    /// A node that is not ready begins at 2, and so ranks below one that is only slow.
    declines: u32,
}

impl Placement {
    fn of(&self, node: &str) -> Tried {
        self.tried.get(node).copied().unwrap_or_default()
    }

    /// The nodes to pass over. `serving` lists all of the kind.
    pub fn avoided(&self, serving: impl FnOnce() -> Vec<String>, unreachable: Vec<String>) -> Vec<String> {
        if self.tried.is_empty() {
            return unreachable;
        }
        let rank = |node: &String| (self.of(node).failures > 0, unreachable.contains(node), self.of(node).declines);
        let best = serving().iter().map(rank).min().unwrap_or_default();
        self.tried.keys().chain(&unreachable).filter(|node| rank(node) > best).cloned().collect()
    }

    /// Whether the node that was found may decline. Fails if no node is left to try.
    pub fn may_decline(&self, found: &LocateActorReply) -> Result<bool, Error> {
        let Tried { failures, declines } = self.of(&found.node);
        match &self.failure {
            Some(failure) if failures >= if found.is_active { FAILURES_AT_HOLDER } else { 1 } => Err(failure.clone()),
            _ => Ok(declines == 0),
        }
    }

    /// Notes why a node has not opened a route. Returns the error unless the next attempt should follow at once.
    pub fn note(&mut self, found: &LocateActorReply, error: Error) -> Result<(), Error> {
        // The activation may have ended since the lookup, so even its holder can decline.
        let is_decline = error.kind() == ErrorKind::Full && self.of(&found.node).declines == 0;
        if found.is_active && error.kind() != ErrorKind::Failed && !is_decline {
            return Err(error);
        }
        let tried = self.tried.entry(found.node.clone()).or_default();
        match (error.kind(), tried.declines) {
            (ErrorKind::Full, 0) => tried.declines = 1,
            (ErrorKind::Unavailable, 0) => tried.declines = 2,
            (ErrorKind::Unavailable, _) => {
                tried.declines += 1;
                return Err(error);
            }
            _ => {
                tried.failures += 1;
                self.failure = Some(error);
            }
        }
        Ok(())
    }
}
