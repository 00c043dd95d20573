//! Spawns actors, and gives references to them.

use cairn_model::rules::actor::ActorAddress;

use super::options::Codec;
use super::reference::Target;
use super::system::Core;
use super::{Actor, ActorRef, Context, Error, Options, Remote, System, life};

impl System {
    /// Spawns an actor that other nodes reach as `name@node`. An empty name stands for a generated one. Nothing is
    /// committed.
    ///
    /// # Errors
    /// `Taken` if the name is in use. `Invalid` unless it has up to 128 ASCII letters, digits and `- _ . :`.
    /// `Unavailable` after a shutdown.
    pub fn spawn<A: Remote>(&self, name: &str, actor: A) -> Result<ActorRef<A>, Error> {
        self.spawn_with(name, actor, Options::new())
    }

    /// Spawns an actor with options; [`Options::local`] needs no serde.
    ///
    /// # Errors
    /// See [`Self::spawn`].
    pub fn spawn_with<A: Actor>(&self, name: &str, actor: A, options: Options<A>) -> Result<ActorRef<A>, Error> {
        let cell = self.0.create(name, &options)?;
        life::start(cell.clone(), actor, None);
        Ok(ActorRef(Target::Local { cell, follows_name: false }))
    }

    /// A reference to whichever actor has an address, now or later:
    ///
    /// | address | actor |
    /// |---|---|
    /// | `name`, `name@node` | spawned on this node, or on that one |
    /// | `name@global` | registered with [`Self::register_global`] |
    /// | `kind/id` | virtual: activated by its first message |
    ///
    /// # Errors
    /// The address is malformed. That no actor has it is reported by the first call, or without a cluster here.
    pub fn actor<A: Remote>(&self, address: &str) -> Result<ActorRef<A>, Error> {
        let parsed = ActorAddress::parse(address, Some(&self.0.name)).map_err(Error::invalid)?;
        if let ActorAddress::Named { name, node } = &parsed
            && **node == *self.0.name
        {
            match self.local_actor(name) {
                Err(_) if self.0.joined().is_some() => {}
                found => return found,
            }
        }
        Ok(ActorRef(Target::Routed(self.0.cluster()?.outboxes.get(&self.0, parsed)?, Codec::JSON)))
    }

    /// A reference to an actor of this node, which need not be [`Remote`].
    ///
    /// # Errors
    /// `NotFound` if no actor has the name; `Invalid` if it has another type.
    pub fn local_actor<A: Actor>(&self, name: &str) -> Result<ActorRef<A>, Error> {
        let found = self.0.find(name).ok_or_else(|| self.0.no_actor(name))?;
        let wrong = || {
            let (has, wanted) = (found.describe().r#type, std::any::type_name::<A>());
            Error::invalid(format!("{} is a {has}, not a {wanted}", found.control().address()))
        };
        Ok(ActorRef(Target::Local { cell: Core::typed(found.clone()).ok_or_else(wrong)?, follows_name: true }))
    }
}

impl<A: Actor> Context<A> {
    /// A reference to the actor itself. For a virtual actor it leads to this activation only.
    pub fn me(&self) -> ActorRef<A> {
        ActorRef(Target::Local { cell: self.cell.clone(), follows_name: false })
    }
}
