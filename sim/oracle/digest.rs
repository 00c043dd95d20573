//! Oracle 4: equal states at equal indices, whether replayed or restored from a snapshot (Schneider, "Implementing
//! fault-tolerant services using the state machine approach", 1990).

use std::collections::BTreeMap;

use cairn_model::ids::{Address, Index, NodeId};
use cairn_model::io::Io;
use cairn_model::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use cairn_model::proto::etcdserverpb::{HashKvRequest, HashKvResponse};

use super::{Applied, Disks, Oracle, Violations};
use crate::oracle::recovery::RECOVERY_MAX;

pub(crate) const EQUAL_DIGESTS: &str = "equal digests";

/// Compares the members' keys as etcd's operators do: with `HashKV`, at the first member's revision.
///
/// # Errors
/// A member does not answer.
pub(crate) async fn compare_hashes(io: &Io, members: &[Address], violations: &Violations) -> Result<(), String> {
    let mut first: Option<HashKvResponse> = None;
    for address in members {
        let revision = first.as_ref().and_then(|first| first.header.as_ref()).map_or(0, |header| header.revision);
        let mut member = MaintenanceClient::new(io.network.connect(address));
        let answer = io.clock.timeout(RECOVERY_MAX, member.hash_kv(HashKvRequest { revision })).await;
        let answer = answer.map_err(|_| format!("{address} gives no hash within {RECOVERY_MAX:?}"))?;
        let hash = answer.map_err(|status| format!("{address} gives no hash: {}", status.message()))?.into_inner();
        let first = first.get_or_insert(hash);
        // Hashes are comparable only at the same compaction revision.
        if first.compact_revision == hash.compact_revision && first.hash != hash.hash {
            let what = format!("{} has {first:?}, and {address} {hash:?}", members[0]);
            violations.add("equal hashes", what);
        }
    }
    Ok(())
}

/// The digest of the state at each index, by the first member that got there by applying.
#[derive(Default)]
pub struct Digests {
    applied: BTreeMap<Index, (NodeId, u64)>,
    /// The number of snapshots installed.
    pub installed: u64,
}

impl Digests {
    /// Compares a member's digest after applying `index` with the first one recorded.
    pub fn compare(&mut self, member: NodeId, index: Index, digest: u64, violations: &Violations) {
        let (first, expected) = *self.applied.entry(index).or_insert((member, digest));
        if expected != digest {
            violations.add(EQUAL_DIGESTS, format!("members {first} and {member} have different states at {index}"));
        }
    }
}

impl Oracle for Digests {
    fn on_applied(&mut self, applied: &Applied<'_>, _: &mut dyn Disks, violations: &Violations) {
        self.compare(applied.member, applied.entry.index, applied.outcome.digest, violations);
    }

    /// The state must be the one that others got by applying.
    fn on_installed(&mut self, member: NodeId, index: Index, digest: u64, violations: &Violations) {
        self.installed += 1;
        match self.applied.get(&index) {
            Some((_, applied)) if *applied == digest => {}
            Some((first, _)) => {
                let what = format!("member {member} installed another state at {index} than {first} has applied");
                violations.add("a snapshot is what was replayed", what);
            }
            None => {
                let what = format!("member {member} installed a state at {index}, which nobody has applied");
                violations.add("a snapshot is what was replayed", what);
            }
        }
    }
}
