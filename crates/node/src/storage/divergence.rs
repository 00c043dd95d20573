//! Compares this member's state with those of the voters, and stops the member if a majority has another one. Without
//! a majority for any state, it tells the server to refuse the commands that build on it.
//!
//! Members keep the digests of their last entries, so they can compare at one index while writes go on.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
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

/// After this many rounds in which some voters differ and too few agree, the silent ones count as differing.
const DOUBTFUL_ROUNDS_MAX: u32 = 3;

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

/// What the voters have answered in one round.
#[derive(Default)]
struct Answers {
    /// The number of voters for each index and digest that differs from this member's.
    differing: BTreeMap<(Index, u64), usize>,
    /// The voters whose digest equals this member's, and at which index.
    agreeing: BTreeMap<NodeId, Index>,
}

pub(crate) async fn watch(server: Arc<Server>) {
    let mut doubtful_rounds = 0;
    loop {
        let _ = server.io.clock.timeout(DIGEST_PERIOD, server.reader.digests().suspicion.notified()).await;
        let voters = server.raft.status().voters.clone();
        differs_from(&server).retain(|id| voters.contains(id));
        let Answers { mut differing, mut agreeing } = compare(&server, &voters, server.raft.status().applied).await;
        // Those that are behind have answered for earlier indexes. All of them can answer for the earliest.
        if let Some(index) = differing.keys().map(|(index, _)| *index).min() {
            let again = compare(&server, &voters, index).await;
            differing.extend(again.differing);
            // An agreement before that index says nothing about it.
            agreeing = agreeing.into_iter().chain(again.agreeing).filter(|(_, at)| *at >= index).collect();
        }

        let is_majority = |count: usize| count > voters.len() / 2;
        let opposed = differs_from(&server).len();
        if opposed == 0 || is_majority(agreeing.len() + 1) {
            doubtful_rounds = 0;
        } else if !differing.is_empty() {
            doubtful_rounds += 1;
        }
        // A voter that has not answered in time may still make a majority with this member.
        let is_disputed = doubtful_rounds >= DOUBTFUL_ROUNDS_MAX || opposed > 0 && !is_majority(voters.len() - opposed);
        if !server.is_state_disputed.swap(is_disputed, Ordering::Relaxed) && is_disputed {
            tracing::error!("this member's state differs from those of other voters, and no majority agrees with it");
        }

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

/// Asks the other voters for their digests at `index`, or at their last index before it.
async fn compare(server: &Server, voters: &[NodeId], index: Index) -> Answers {
    let others = voters.iter().filter(|id| **id != server.identity.id);
    let mut answers = Answers::default();
    for (id, theirs) in join_all(others.map(|id| ask(server, *id, index))).await.into_iter().flatten() {
        match server.reader.digests().up_to(theirs.0).filter(|own| own.0 == theirs.0) {
            Some(own) if own == theirs => {
                differs_from(server).remove(&id);
                answers.agreeing.insert(id, theirs.0);
            }
            Some(_) => {
                differs_from(server).insert(id);
                *answers.differing.entry(theirs).or_default() += 1;
            }
            None => {}
        }
    }
    answers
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
