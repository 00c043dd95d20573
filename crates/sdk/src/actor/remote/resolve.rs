//! Finds the node that has an address, and opens a route to it.

use std::sync::Arc;
use std::time::Duration;

use cairn_model::backoff::Backoff;
use cairn_model::proto::v1::LocateActor;
use cairn_model::rules::actor::ActorAddress;

use super::outbox::Outbox;
use super::peer::Peers;
use crate::actor::cluster::directory::nowhere;
use crate::actor::watch::Subject;
use crate::actor::{Error, ErrorKind, Exit};

const PAUSE_MAX: Duration = Duration::from_millis(250);
pub(super) const BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), PAUSE_MAX);
/// After this, the last known node is tried.
const LOCATE_TIMEOUT: Duration = Duration::from_secs(3);

/// Looks for a route until there is one, or no message waits. Only `Unavailable` is worth another attempt.
pub(super) async fn run(outbox: Arc<Outbox>) {
    let clock = &outbox.core.io.clock;
    let mut backoff = BACKOFF;
    let _counted = outbox.core.cluster.as_ref().map(|cluster| cluster.searches.enter());
    while let Some(known) = outbox.next_search(clock.now() + outbox.core.timeout) {
        let open = async {
            let node = locate(&outbox, known, backoff.failures() == 0).await?;
            let peer =
                Peers::get(&outbox.core, &node).await.map_err(|error| match (&outbox.address, error.kind()) {
                    (ActorAddress::Global(_) | ActorAddress::Virtual { .. }, ErrorKind::NotFound) => {
                        Error::unavailable(error.to_string())
                    }
                    _ => error,
                })?;
            outbox.open(peer.stream().await?, node).await
        };
        match open.await {
            Ok(()) => backoff.reset(),
            Err(error) if error.kind() == ErrorKind::Unavailable => {
                outbox.note(error, clock.now());
                clock.sleep(backoff.fail()).await;
            }
            // Letters that came after the attempt began get one of their own.
            Err(error) => outbox.fail(&error, |letter| letter.deadline.is_some()),
        }
    }
}

/// The node to try. With `trusts_cache`, what this node knows suffices.
async fn locate(outbox: &Outbox, known: Option<String>, trusts_cache: bool) -> Result<String, Error> {
    let (core, address) = (&outbox.core, &outbox.address);
    let cluster = core.cluster()?;
    let known = match address {
        ActorAddress::Named { node, .. } => return Ok(node.clone()),
        ActorAddress::Global(name) => cluster.directory.read(|cache| cache.names.get(name).cloned()),
        ActorAddress::Virtual { .. } => known,
    };
    if let Some(node) = known.clone().filter(|_| trusts_cache) {
        return Ok(node);
    }
    let unreachable = cluster.registration().map(|it| it.peers.unreachable()).unwrap_or_default();
    let asked = LocateActor { address: address.to_string(), burst: cluster.searches.others(), unreachable };
    match cluster.client.with_timeout(LOCATE_TIMEOUT).locate_actor(asked).await.map_err(Error::from) {
        Ok(found) if !found.is_active && outbox.factory().is_some() => Ok(core.name.to_string()),
        Ok(found) if found.node.is_empty() => Err(nowhere(address)),
        Ok(found) => Ok(found.node),
        Err(error) => known.filter(|_| error.kind() == ErrorKind::Unavailable).ok_or(error),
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
            let found = match locate(self, None, false).await {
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
