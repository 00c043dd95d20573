//! Load: an operator that compares the members' key hashes, takes a backup, and restores it into a new cluster. The
//! restored data must match.

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use cairn_model::ids::Address;
use cairn_model::proto::etcdserverpb::{RangeRequest, RangeResponse};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{OpenSession, reply};
use cairn_node::NodeBuilder;
use cairn_sdk::client::{Client, ClientError};

use super::Load;
use super::executors::Journal;
use crate::host::world::World;
use crate::oracle::recovery::RECOVERY_MAX;
use crate::oracle::{Violations, digest};
use crate::run::{Run, Verdict};

const ORACLE: &str = "what was backed up is there";
/// Sessions that are opened in both clusters.
const SESSIONS: usize = 3;

/// How many runs, in thousandths, end with a backup.
const BACKUP_PERMILLE: u64 = 200;

/// The operator.
pub struct Backup;

#[async_trait(?Send)]
impl Load for Backup {
    async fn converged(&self, run: &Run) -> Result<(), Verdict> {
        let (io, node) = run.caller();
        let members: Vec<Address> = run.cluster.staying().map(|member| member.address()).collect();
        let watch = run.cluster.watch.clone();
        run.ask(node.spawn(async move { digest::compare_hashes(&io, &members, &watch.violations).await })).await?;
        let mut rng = run.rng("backup");
        if !rng.chance(BACKUP_PERMILLE) {
            return Ok(());
        }
        let (client, node) = run.client(RECOVERY_MAX);
        let (world, watch, spoil) = (run.cluster.world.clone(), run.cluster.watch.clone(), rng.range(0, u64::MAX));
        run.ask(node.spawn(async move { restore(&world, client, spoil, &watch.violations).await })).await
    }
}

/// All keys, as of a revision if it is not 0.
async fn all(client: &Client, revision: i64) -> Result<RangeResponse, ClientError> {
    let from = Bytes::from_static(&[0]);
    client.range(RangeRequest { key: from.clone(), range_end: from, revision, ..RangeRequest::default() }).await
}

pub(super) async fn save(client: &Client) -> Result<Vec<u8>, ClientError> {
    let (mut backup, mut bytes) = (client.backup(false).await?, Vec::new());
    while let Some((piece, _)) = backup.next().await? {
        bytes.extend_from_slice(&piece);
    }
    Ok(bytes)
}

/// Opens `SESSIONS` sessions, and returns their ids.
async fn sessions(client: &Client) -> Result<BTreeSet<u64>, ClientError> {
    let mut ids = BTreeSet::new();
    for _ in 0..SESSIONS {
        if let reply::Kind::OpenSession(opened) = client.execute(Kind::OpenSession(OpenSession::default())).await? {
            ids.insert(opened.session);
        }
    }
    Ok(ids)
}

/// Backs up a cluster through `client`, restores it on a new host, and compares the two. `spoil` selects a byte to
/// corrupt in a copy of the backup, which the restore must reject.
///
/// # Errors
/// The cluster, or the new one, did not answer.
async fn restore(world: &Arc<World>, client: Client, spoil: u64, violations: &Violations) -> Result<(), String> {
    let bytes = save(&client).await.map_err(|error| format!("it is not backed up: {error}"))?;
    let address: Address = "restored:7400".parse().expect("a name and a port");
    let mut damaged = bytes.clone();
    damaged[(spoil % bytes.len() as u64) as usize] ^= 1;
    let (new, place) = world.host().boot();
    if cairn_node::restore(&new, &damaged[..], &address, 0).is_ok() {
        violations.add(ORACLE, format!("nobody noticed that byte {} of {} is damaged", spoil, bytes.len()));
    }
    // The failed restore has left no member behind, so the host can be reused.
    let (_, head) =
        cairn_node::restore(&new, &bytes[..], &address, 0).map_err(|fault| format!("it is not restored: {fault}"))?;
    let running = place.spawn(async move {
        match NodeBuilder::new(new, address).executor(Journal::<1>).executor(Journal::<2>).start().await {
            // The node runs until it is dropped with its host.
            Ok(node) => {
                node.wait_ready().await;
                Ok(node)
            }
            Err(fault) => Err(format!("the new cluster does not start: {fault}")),
        }
    });
    let node = running.await.map_err(|_| "the new cluster has died".to_owned())??;
    // An in-process client needs no token, regardless of the restored users.
    let restored = node.client(RECOVERY_MAX);
    let found = all(&restored, 0).await.map_err(|error| format!("the new cluster does not answer: {error}"))?;
    if client.status().await.is_ok_and(|status| !status.executors.is_empty()) {
        let before = client.executor::<Journal<1>>().query(0).await;
        let after = restored.executor::<Journal<1>>().query(0).await;
        if before != after {
            violations.add(ORACLE, format!("the executor had {before:?}, and {after:?} is restored"));
        }
    }
    // Session ids must not collide: a client of the old cluster may reach the new one, and would get another client's
    // cached replies.
    let new_sessions =
        sessions(&restored).await.map_err(|error| format!("the new cluster opens no session: {error}"))?;
    let old_sessions = sessions(&client).await.map_err(|error| format!("the cluster opens no session: {error}"))?;
    for session in old_sessions.intersection(&new_sessions) {
        violations.add(ORACLE, format!("a session of the new cluster is called {session}, as one of the old"));
    }
    // Leases may have expired since the backup.
    let revision = head.revision.cast_signed();
    let expected = match all(&client, revision).await {
        Ok(expected) => expected,
        // Compacted meanwhile.
        Err(ClientError::Rejected(_)) => return Ok(()),
        Err(error) => return Err(format!("the cluster does not answer: {error}")),
    };
    let is_there = |reply: &RangeResponse| reply.kvs.iter().filter(|row| row.lease == 0).cloned().collect::<Vec<_>>();
    if is_there(&found) != is_there(&expected) {
        let (before, after) = (expected.kvs.len(), found.kvs.len());
        violations
            .add(ORACLE, format!("at revision {revision} there were {before} keys, and others are restored: {after}"));
    }
    Ok(())
}
