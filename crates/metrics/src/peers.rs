//! The traffic of Raft messages and snapshots with each other member.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use cairn_model::ids::NodeId;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

use crate::{Count, add};

type ByPeer = Family<[(&'static str, u64); 1], Count>;

/// The counters of one peer. Bytes are those of the messages, without the framing of gRPC and TLS.
#[derive(Debug, Default)]
pub struct Traffic {
    /// Bytes that were passed to a connection.
    pub sent_bytes: Count,
    /// Bytes that have arrived.
    pub received_bytes: Count,
    /// Outgoing streams that have failed or could not be opened, and messages that were dropped for a full queue.
    pub send_errors: Count,
    /// Incoming streams that have failed or were corrupt, and frames that were dropped for a full queue.
    pub receive_errors: Count,
}

/// The counters of all peers.
#[derive(Debug, Default)]
pub struct Peers {
    /// In the order of the fields of [`Traffic`].
    families: [ByPeer; 4],
    known: Mutex<BTreeMap<NodeId, Arc<Traffic>>>,
}

impl Peers {
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let families = [
            add(registry, "peer_sent_bytes", "Bytes of Raft messages and snapshots that were sent to each member"),
            add(registry, "peer_received_bytes", "Bytes of Raft messages and snapshots that came from each member"),
            add(registry, "peer_send_errors", "Failed streams and dropped messages to each member"),
            add(registry, "peer_receive_errors", "Failed streams and dropped messages from each member"),
        ];
        Self { families, known: Mutex::default() }
    }

    /// A peer's counters. They are exported for at least as long as the result is held.
    pub fn of(&self, peer: NodeId) -> Arc<Traffic> {
        let create = || {
            let counter = |family: &ByPeer| family.get_or_create(&[("peer", peer.0)]).clone();
            let [sent_bytes, received_bytes, send_errors, receive_errors] = self.families.each_ref().map(counter);
            Arc::new(Traffic { sent_bytes, received_bytes, send_errors, receive_errors })
        };
        self.known.lock().expect("no code panics while it holds the peers").entry(peer).or_insert_with(create).clone()
    }

    /// Stops exporting the counters that no stream holds, as of a member that was removed.
    pub fn forget_unused(&self) {
        let mut known = self.known.lock().expect("no code panics while it holds the peers");
        for (peer, _) in known.extract_if(.., |_, traffic| Arc::strong_count(traffic) == 1) {
            for family in &self.families {
                family.remove(&[("peer", peer.0)]);
            }
        }
    }
}
