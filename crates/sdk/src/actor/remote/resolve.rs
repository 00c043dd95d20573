//! Finds the node that has an address, and opens a route to it.

use std::sync::Arc;
use std::time::Duration;

use cairn_model::backoff::Backoff;
use cairn_model::proto::v1::{LocateActor, LocateActorReply};
use cairn_model::rules::actor::ActorAddress;

use super::outbox::Outbox;
use super::peer::Peers;
use super::placement::Placement;
use crate::actor::cluster::directory::{Offer, nowhere};
use crate::actor::watch::Subject;
use crate::actor::{Error, ErrorKind, Exit};

const PAUSE_MAX: Duration = Duration::from_millis(250);
pub(super) const BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), PAUSE_MAX);
/// After this, the last known node is tried.
const LOCATE_TIMEOUT: Duration = Duration::from_secs(3);

/// A group's member that is not reached within this time is passed over.
const MEMBER_PATIENCE: Duration = Duration::from_millis(500);
/// The pause after an activation has failed on all nodes. Each attempt costs commits.
const FAILED_PAUSE: Duration = Duration::from_millis(500);

/// Looks for a route until there is one, or no message waits.
pub(super) async fn run(outbox: Arc<Outbox>) {
    let clock = &outbox.core.io.clock;
    let mut backoff = BACKOFF;
    let mut placement = Placement::default();
    let _counted = outbox.core.joined().map(|cluster| cluster.searches.enter());
    while let Some(known) = outbox.next_search(clock.now() + outbox.core.timeout) {
        let slow = async {
            while let ActorAddress::Named { .. } = outbox.address {
                clock.sleep(MEMBER_PATIENCE).await;
                outbox.pass_over();
            }
            std::future::pending().await
        };
        let outcome = tokio::select! {
            biased;
            outcome = attempt(&outbox, known, backoff.failures() == 0, &mut placement) => outcome,
            never = slow => never,
        };
        let Err(error) = outcome else {
            backoff.reset();
            continue;
        };
        outbox.pass_over();
        let kind = error.kind();
        if kind == ErrorKind::Unavailable {
            outbox.note(error, clock.now());
        } else if kind == ErrorKind::NotFound && may_return(&outbox) {
            outbox.expect_actor();
            outbox.note(error, clock.now());
        } else {
            placement = Placement::default();
            if !outbox.give_up(error, clock.now()) {
                continue;
            }
        }
        clock.sleep(if kind == ErrorKind::Failed { FAILED_PAUSE } else { backoff.fail() }).await;
    }
}

/// Tries one node. `Ok` if the route is open, or if another node is next.
async fn attempt(
    outbox: &Arc<Outbox>,
    known: Option<String>,
    trusts_cache: bool,
    placement: &mut Placement,
) -> Result<(), Error> {
    let found = locate(outbox, known, trusts_cache, placement).await?;
    let may_decline = placement.may_decline(&found)?;
    let open = async {
        let peer =
            Peers::get(&outbox.core, &found.node).await.map_err(|error| match (&outbox.address, error.kind()) {
                (ActorAddress::Global(_) | ActorAddress::Virtual { .. }, ErrorKind::NotFound) => {
                    Error::unavailable(error.to_string())
                }
                _ => error,
            })?;
        outbox.open(peer.stream().await?, found.node.clone(), may_decline).await
    };
    match open.await {
        Ok(()) => *placement = Placement::default(),
        Err(error) => placement.note(&found, error)?,
    }
    Ok(())
}

fn may_return(Outbox { core, address, .. }: &Outbox) -> bool {
    let (offer, name) = match address {
        ActorAddress::Named { .. } => return false,
        ActorAddress::Global(name) => (Offer::Name, name),
        ActorAddress::Virtual { kind, .. } => (Offer::Kind, kind),
    };
    let Some(cluster) = core.joined() else { return false };
    offer == Offer::Kind && cluster.kinds.is_expected(name)
        || cluster.directory.read(|cache| cache.may_return(core, offer, name))
}

/// The node to try. With `trusts_cache`, what this node knows suffices.
async fn locate(
    outbox: &Outbox,
    known: Option<String>,
    trusts_cache: bool,
    placement: &Placement,
) -> Result<LocateActorReply, Error> {
    let (core, address) = (&outbox.core, &outbox.address);
    let cluster = core.cluster()?;
    let holder = |node| LocateActorReply { node, is_active: true, loads: Vec::new() };
    let (known, kind) = match address {
        ActorAddress::Named { node, .. } => return Ok(holder(node.clone())),
        ActorAddress::Global(name) => (cluster.directory.read(|cache| cache.names.get(name).cloned()), ""),
        ActorAddress::Virtual { kind, .. } => (known, &**kind),
    };
    if let Some(node) = known.clone().filter(|_| trusts_cache) {
        return Ok(holder(node));
    }
    let unreachable = cluster.registration().map(|it| it.peers.unreachable()).unwrap_or_default();
    let unreachable = placement.avoided(|| cluster.directory.read(|cache| cache.serving(kind)), unreachable);
    let asked =
        LocateActor { address: address.to_string(), burst: cluster.searches.others(), unreachable, wants_loads: false };
    let is_here = |found: &LocateActorReply| match found.node.is_empty() || placement.may_decline(found).is_err() {
        true => outbox.factory().is_some() || cluster.kinds.is_withdrawn(kind),
        false => outbox.factory().is_some() && !core.is_stopping(),
    };
    match cluster.client.with_timeout(LOCATE_TIMEOUT).locate_actor(asked).await.map_err(Error::from) {
        Ok(found) if !found.is_active && is_here(&found) => {
            Ok(LocateActorReply { node: core.name.to_string(), ..found })
        }
        Ok(found) if found.node.is_empty() => Err(nowhere(address)),
        Ok(found) => Ok(found),
        Err(error) => known.filter(|_| error.kind() == ErrorKind::Unavailable).map(holder).ok_or(error),
    }
}

impl Outbox {
    /// What a monitor or a link on this address watches.
    pub(in crate::actor) async fn subject(&self) -> Result<Subject, Error> {
        let (core, address) = (&self.core, &self.address);
        if let ActorAddress::Virtual { .. } = address {
            return Err(Error::invalid(format!("{address} is virtual: it never exits, so it cannot be watched")));
        }
        let deadline = core.io.clock.now() + core.timeout;
        loop {
            let found = match locate(self, None, false, &Placement::default()).await.map(|found| found.node) {
                Ok(node) if *node == *core.name => {
                    Ok(core.resolve(address).map_or(Subject::Gone(Exit::NoActor), Subject::Local))
                }
                Ok(node) => match Peers::get(core, &node).await {
                    Ok(peer) => Ok(Subject::Remote(peer, address.to_string())),
                    Err(error) => Subject::of_error(error, Exit::NodeLost),
                },
                Err(error) => Subject::of_error(error, Exit::NoActor),
            };
            match found {
                Err(error) if error.kind() == ErrorKind::Unavailable && core.io.clock.now() < deadline => {
                    core.io.clock.sleep(PAUSE_MAX).await;
                }
                found => return found,
            }
        }
    }
}
