//! Links, monitors and memberships that are made from outside their actor.
//!
//! The actor's own node makes them. Another node asks through a member, which checks that node's permissions.

use std::sync::Arc;

use cairn_model::proto::v1::TieActor;
use cairn_model::proto::v1::tie_actor::Tie;
use cairn_model::rules::actor::ActorAddress;

use super::cell::{AnyCell, Watcher};
use super::cluster::group;
use super::system::Core;
use super::watch::{self, Subject};
use super::{Actor, ActorRef, Down, Error, ErrorKind, Exit, System};

impl System {
    /// Links two actors of any nodes, as if the first had called [`Context::link`](super::Context::link).
    ///
    /// # Errors
    /// `Invalid` for a virtual actor, `NotFound` if an actor that is to be linked or to watch is not running,
    /// and `Denied` without permission for both nodes.
    pub async fn link<A: Actor, B: Actor>(&self, one: &ActorRef<A>, other: &ActorRef<B>) -> Result<(), Error> {
        self.0.tie(one, Tie::Link(other.address())).await
    }

    /// Removes the link between two actors of any nodes, if there is one.
    ///
    /// # Errors
    /// See [`Self::link`].
    pub async fn unlink<A: Actor, B: Actor>(&self, one: &ActorRef<A>, other: &ActorRef<B>) -> Result<(), Error> {
        self.0.tie(one, Tie::Unlink(other.address())).await
    }

    /// Has the [`Actor::down`] of `watcher` called once when `watched` exits, unless `watcher` has exited before.
    ///
    /// # Errors
    /// See [`Self::link`].
    pub async fn monitor<A: Actor, B: Actor>(&self, watcher: &ActorRef<A>, watched: &ActorRef<B>) -> Result<(), Error> {
        self.0.tie(watcher, Tie::Monitor(watched.address())).await
    }
}

impl Core {
    pub(super) async fn tie<A: Actor>(self: &Arc<Self>, actor: &ActorRef<A>, tie: Tie) -> Result<(), Error> {
        let address = actor.address();
        match (plain(&address)?, actor.local("tied")) {
            (_, Ok(cell)) if Arc::ptr_eq(&cell.control.core, self) => self.tie_cell(cell, tie).await,
            (ActorAddress::Named { node, .. }, Err(error)) if *node == *self.name => Err(error),
            _ => {
                let reply = self.cluster()?.client.tie_actor(TieActor { address, tie: Some(tie) }).await?;
                reply.failure.map_or(Ok(()), |failure| Err(failure.into()))
            }
        }
    }

    /// Serves a member's request.
    pub(super) async fn tie_here(self: &Arc<Self>, TieActor { address, tie }: TieActor) -> Result<(), Error> {
        let cell = self.resolve(&plain(&address)?).ok_or_else(|| not_running(&address))?;
        self.tie_cell(cell, tie.ok_or_else(|| Error::invalid("the request is from a newer version"))?).await
    }

    async fn tie_cell(self: &Arc<Self>, cell: Arc<dyn AnyCell>, tie: Tie) -> Result<(), Error> {
        let control = cell.control();
        match tie {
            Tie::Join(group) => group::join(self, &group, cell).await?,
            Tie::Leave(group) => group::leave(self, &group, cell).await?,
            Tie::Unlink(other) => watch::unlink(control, &other),
            Tie::Link(_) | Tie::Monitor(_) if !control.is_running() => return Err(not_running(&control.address())),
            Tie::Link(other) => {
                // A link to nothing would kill the actor for a typing error.
                let subject = self.subject(&other).await?;
                let is_missing = match &subject {
                    Subject::Local(_) => false,
                    Subject::Gone(_) => true,
                    Subject::Remote(..) => self
                        .cluster()?
                        .outboxes
                        .get(self, plain(&other)?)?
                        .probe()
                        .await
                        .is_err_and(|it| it.kind() == ErrorKind::NotFound),
                };
                if is_missing {
                    return Err(not_running(&other));
                }
                watch::link(cell, &subject, other);
            }
            Tie::Monitor(other) => monitor(&cell, &self.subject(&other).await?, other),
        }
        Ok(())
    }

    async fn subject(self: &Arc<Self>, address: &str) -> Result<Subject, Error> {
        match plain(address)? {
            ActorAddress::Named { name, node } if *node == *self.name => {
                Ok(self.find(&name).map_or(Subject::Gone(Exit::NoActor), Subject::Local))
            }
            address => self.cluster()?.outboxes.get(self, address)?.subject().await,
        }
    }
}

fn plain(address: &str) -> Result<ActorAddress, Error> {
    match ActorAddress::parse(address, None).map_err(Error::invalid)? {
        ActorAddress::Virtual { .. } => {
            Err(Error::invalid(format!("{address} is virtual, so it cannot be linked, monitored or grouped")))
        }
        address => Ok(address),
    }
}

fn not_running(address: &str) -> Error {
    Error::new(ErrorKind::NotFound, format!("{address} is not running"))
}

/// The monitor's handle is kept in a watcher on the observer, so that it ends with the observer's life.
fn monitor(cell: &Arc<dyn AnyCell>, subject: &Subject, address: String) {
    let (key, life, observer) = (cell.control().core.number(), cell.life(), Arc::downgrade(cell));
    let (keep, kept) = tokio::sync::oneshot::channel();
    cell.control().watch(key, Watcher { link: None, notice: Box::new(move |_| drop(kept)) });
    drop(keep.send(subject.monitor(move |exit| {
        if let Some(observer) = observer.upgrade() {
            drop(observer.control().unwatch(key));
            observer.down(life, Down { address, exit, monitor: None });
        }
    })));
}
