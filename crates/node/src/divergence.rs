//! Compares this member's state with those of the voters, and stops the member if a majority has another one.
//!
//! Members keep the digests of their last entries, so they can compare at one index while writes go on.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, MutexGuard};

use cairn_model::error::{Context as _, Fault};
use cairn_model::ids::{Index, NodeId};
use cairn_model::io::Disk;
use cairn_model::limits::DIGEST_PERIOD;
use cairn_model::proto::v1::HeardRequest;
use cairn_model::proto::v1::cluster_client::ClusterClient;
use cairn_server::Server;
use futures_util::future::join_all;

/// An empty file that keeps a member with a wrong state from serving it after a restart.
pub(crate) const MARK: &str = "diverged";

const REMEDY: &str = "An executor may be nondeterministic, or the hardware may be faulty. Remove this member, run \
                      `cairn reset`, and join again";

/// Refuses to start a member that has stopped for a divergence.
pub(crate) fn check_mark(disk: &dyn Disk) -> Result<(), Fault> {
    let place = disk.describe();
    match disk.list().context(|| format!("list {place}"))?.iter().any(|name| name == MARK) {
        true => Err(Fault::new(format!("the state in {place} differs from that of a majority. {REMEDY}"))),
        false => Ok(()),
    }
}

fn differs_from(server: &Server) -> MutexGuard<'_, BTreeSet<NodeId>> {
    server.differs_from.lock().expect("no code panics while it holds the members")
}

pub(crate) async fn watch(server: Arc<Server>) {
    loop {
        let _ = server.io.clock.timeout(DIGEST_PERIOD, server.reader.digests().suspicion.notified()).await;
        let voters = server.raft.status().voters.clone();
        differs_from(&server).retain(|id| voters.contains(id));
        let mut differing = compare(&server, &voters, server.raft.status().applied).await;
        // Those that are behind have answered for earlier indexes. All of them can answer for the earliest.
        let Some(index) = differing.keys().map(|(index, _)| *index).min() else { continue };
        differing.extend(compare(&server, &voters, index).await);
        if let Some(((index, _), agreeing)) = differing.iter().find(|(_, count)| **count > voters.len() / 2) {
            let disk = &server.io.disk;
            if let Err(error) = disk.open(MARK).and_then(|_| disk.sync_dir()) {
                tracing::error!(%error, "cannot mark the state as diverged");
            }
            let all = voters.len();
            return server.io.spawn.fail_stop(Fault::new(format!(
                "this member's state differs at index {index} from the one that {agreeing} of {all} voters have. {REMEDY}"
            )));
        }
    }
}

/// Counts the voters for each index and digest that differs from this member's.
async fn compare(server: &Server, voters: &[NodeId], index: Index) -> BTreeMap<(Index, u64), usize> {
    let others = voters.iter().filter(|id| **id != server.identity.id);
    let mut differing = BTreeMap::new();
    for (id, theirs) in join_all(others.map(|id| ask(server, *id, index))).await.into_iter().flatten() {
        match server.reader.digests().up_to(theirs.0).filter(|own| own.0 == theirs.0) {
            Some(own) if own == theirs => drop(differs_from(server).remove(&id)),
            Some(_) => {
                differs_from(server).insert(id);
                *differing.entry(theirs).or_default() += 1;
            }
            None => {}
        }
    }
    differing
}

/// `None` if the voter is unreachable, too far ahead, or of a version before 0.4.
async fn ask(server: &Server, id: NodeId, index: Index) -> Option<(NodeId, (Index, u64))> {
    let mut client = ClusterClient::new(server.channel(&server.address_of(id).ok()??));
    let call = client.heard(HeardRequest { id: server.identity.id.0, digest_index: index.0 });
    let reply = server.io.clock.timeout(DIGEST_PERIOD, call).await.ok()?.ok()?.into_inner();
    // Another node may have its address.
    let is_usable = (reply.cluster_id, reply.id) == (server.identity.cluster.0, id.0) && reply.digest_index > 0;
    is_usable.then_some((id, (Index(reply.digest_index), reply.digest)))
}
