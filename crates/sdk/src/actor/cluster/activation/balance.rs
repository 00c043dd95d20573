//! Moves virtual actors from a node with more than its share to those with less.
//!
//! A node with little load may be one that declines activations. So a series of moves begins with one actor, and goes
//! on only while such nodes gain.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cairn_model::backoff::Backoff;
use cairn_model::proto::v1::LocateActor;
use cairn_model::rules::actor::ActorAddress;
use futures_util::future::join_all;

use super::{Served, State, addresses_of};
use crate::actor::cluster::Cluster;
use crate::actor::cluster::registration::Registration;
use crate::actor::lock;
use crate::actor::system::Core;

const PERIOD: Duration = Duration::from_millis(250);
/// The pause after a change of the kind's nodes, which lets a deploy finish. It grows with each futile move.
const PAUSE: Backoff = Backoff::new(Duration::from_secs(20), Duration::from_secs(600));
const MOVES_AT_ONCE: u64 = 64;

pub(in crate::actor) async fn run(core: &Arc<Core>, cluster: &Cluster, registration: &Registration) -> String {
    let clock = &core.io.clock;
    let mut known = BTreeMap::new();
    loop {
        clock.sleep(PERIOD).await;
        let mut before = std::mem::take(&mut known);
        for kind in cluster.kinds.names() {
            let nodes: Vec<u64> = cluster
                .directory
                .read(|cache| cache.serving(&kind).iter().map(|it| cache.nodes[it].incarnation).collect());
            let (mut due, mut futile) =
                before.remove(&(kind.clone(), nodes.clone())).unwrap_or((clock.now() + PAUSE.nth(0), 0));
            if nodes.len() > 1 && clock.now() >= due {
                futile = if shed(core, cluster, registration, &kind).await == Some(Futile) { futile + 1 } else { 0 };
                due = clock.now() + PAUSE.nth(futile);
            }
            known.insert((kind, nodes), (due, futile));
        }
    }
}

#[derive(PartialEq)]
struct Futile;

/// Moves actors of a kind until the node has its share.
async fn shed(core: &Arc<Core>, cluster: &Cluster, registration: &Registration, kind: &str) -> Option<Futile> {
    let served = cluster.kinds.get(kind).filter(|it| it.kind.rebalances() && registration.activations.count() > 0)?;
    let mut loads = read_loads(cluster, kind).await?;
    let mut most = 1;
    loop {
        let (own, least) = (*loads.get(&*core.name)?, *loads.values().min()?);
        let share = loads.values().sum::<u64>().div_ceil(loads.len() as u64);
        // Placement treats loads within an eighth as equal.
        if own <= share || own - least <= least / 4 {
            return None;
        }
        let moved = evict(registration, kind, &served, most.min((own - share).div_ceil(4)) as usize);
        moved.first()?;
        let activate = |address: String| async move {
            registration.activations.released(&address).await;
            cluster.outboxes.get(core, ActorAddress::parse(&address, None).ok()?).ok()?.probe().await.ok()
        };
        join_all(moved.into_iter().map(activate)).await;
        let before = std::mem::replace(&mut loads, read_loads(cluster, kind).await?);
        if !before.iter().any(|(node, load)| *load + 1 < own && loads.get(node) > Some(load)) {
            return Some(Futile);
        }
        most = (most * 2).min(MOVES_AT_ONCE);
    }
}

/// `None` if the cluster does not answer, or has an alarm.
async fn read_loads(cluster: &Cluster, kind: &str) -> Option<BTreeMap<String, u64>> {
    let asked = LocateActor { address: format!("{kind}/any"), wants_loads: true, ..LocateActor::default() };
    let loads = cluster.client.locate_actor(asked).await.ok()?.loads;
    (!loads.is_empty()).then(|| loads.into_iter().map(|it| (it.node, it.load)).collect())
}

/// Stops up to `most` actors that are between messages, and have no link, and no timer or reply pending.
fn evict(registration: &Registration, kind: &str, served: &Arc<Served>, most: usize) -> Vec<String> {
    let mut slots = lock(&registration.activations.slots);
    let of_kind = slots.range_mut(addresses_of(kind)).filter(|(_, it)| Arc::ptr_eq(&it.served, served));
    let idle = of_kind.filter(|(_, it)| matches!(&it.state, State::Active(cell) if !cell.control().has_links() && cell.refuse(Some(cell.routed()))));
    idle.take(most).filter_map(|(address, slot)| slot.leave().then(|| address.clone())).collect()
}
