//! Monitors and links, on local and remote actors alike.

use std::sync::Arc;

use cairn_model::io::TaskHandle;

use super::cell::{AnyCell, Control, Notice, Watcher};
use super::context::Owned;
use super::reference::Target;
use super::remote::peer::Peer;
use super::{Actor, ActorRef, Context, Down, Error, ErrorKind, Exit, Monitor, Options, life};

/// What is monitored or linked.
pub(super) enum Subject {
    Local(Arc<dyn AnyCell>),
    /// An address on one incarnation of a node.
    Remote(Arc<Peer>, String),
    Gone(Exit),
}

impl Subject {
    /// The subject of a failed lookup.
    pub(super) fn of_error(error: Error, exit: Exit) -> Result<Self, Error> {
        if error.kind() == ErrorKind::NotFound { Ok(Self::Gone(exit)) } else { Err(error) }
    }

    /// Calls `notice` at the exit, unless the handle is dropped before.
    pub(super) fn monitor(&self, notice: impl FnOnce(Exit) + Send + 'static) -> TaskHandle {
        let notice: Notice = Box::new(|exit| notice(exit.unwrap_or(Exit::NoActor)));
        match self {
            Self::Local(cell) => {
                let (key, weak) = (cell.control().core.number(), Arc::downgrade(cell));
                cell.control().watch(key, Watcher { link: None, notice });
                TaskHandle::new(move || drop(weak.upgrade().map(|cell| cell.control().unwatch(key))))
            }
            Self::Remote(peer, address) => {
                let (id, peer) = (peer.core.number(), peer.clone());
                peer.watch(id, address.clone(), String::new(), notice);
                TaskHandle::new(move || drop(peer.unwatch(id)))
            }
            Self::Gone(exit) => {
                notice(Some(exit.clone()));
                TaskHandle::new(|| ())
            }
        }
    }
}

/// Tells a cell what has become of the other end of its link.
pub(super) fn link_notice(cell: &Arc<dyn AnyCell>, key: u64) -> Notice {
    let cell = Arc::downgrade(cell);
    Box::new(move |exit| cell.upgrade().into_iter().for_each(|cell| cell.link_ended(key, exit.clone())))
}

/// Links a running actor to the subject at `address`. Each side gets a watcher that tells the other.
pub(super) fn link(me: Arc<dyn AnyCell>, subject: &Subject, address: String) {
    let control = me.control();
    if address == control.address() || !control.links_to(&address).is_empty() {
        return;
    }
    let (key, link) = (control.core.number(), Some(address));
    match subject {
        Subject::Local(other) => {
            control.watch(key, Watcher { link, notice: link_notice(other, key) });
            other.control().watch(key, Watcher { link: Some(control.address()), notice: link_notice(&me, key) });
        }
        Subject::Remote(peer, address) => {
            let other = peer.clone();
            control.watch(key, Watcher { link, notice: Box::new(move |exit| other.end_link(key, exit)) });
            peer.watch(key, address.clone(), control.address(), link_notice(&me, key));
        }
        Subject::Gone(exit) => {
            control.watch(key, Watcher { link, notice: Box::new(drop) });
            me.link_ended(key, Some(exit.clone()));
        }
    }
}

pub(super) fn unlink(control: &Control, address: &str) {
    let links = control.links_to(address).into_iter().filter_map(|key| control.unwatch(key));
    links.for_each(|link| (link.notice)(None));
}

impl<A: Actor> Context<A> {
    /// Has [`Actor::down`] called exactly once: when the actor exits, even if it is then restarted; when its node is
    /// lost; or at once if it does not exist. A broken connection alone does not fire it.
    ///
    /// # Errors
    /// The actor is virtual, permission for its node is denied, or the cluster cannot say where it is.
    pub async fn monitor<B: Actor>(&mut self, actor: &ActorRef<B>) -> Result<Monitor, Error> {
        let subject = actor.subject().await?;
        Ok(self.watch(&subject, actor.address()))
    }

    pub(super) fn watch(&mut self, subject: &Subject, address: String) -> Monitor {
        let (me, life) = (Arc::downgrade(&self.cell), self.cell.mailbox.life());
        let monitor = Monitor(self.cell.control.core.number());
        let handle = subject.monitor(move |exit| {
            if let Some(me) = me.upgrade() {
                (me as Arc<dyn AnyCell>).down(life, Down { address, exit, monitor: Some(monitor) });
            }
        });
        self.owned().monitors.insert(monitor.0, handle);
        monitor
    }

    /// Links two actors: if one exits with anything but [`Exit::Normal`], or its node is lost, the other is killed,
    /// unless it [traps exits](Self::trap_exits). Linking twice makes one link.
    ///
    /// # Errors
    /// See [`Self::monitor`].
    pub async fn link<B: Actor>(&mut self, actor: &ActorRef<B>) -> Result<(), Error> {
        let subject = actor.subject().await?;
        link(self.cell.clone(), &subject, actor.address());
        Ok(())
    }

    /// Removes a link on both sides. A trapped exit that has arrived before is still delivered.
    pub fn unlink<B: Actor>(&mut self, actor: &ActorRef<B>) {
        unlink(&self.cell.control, &actor.address());
    }

    /// Spawns an actor that is linked to this one from its start, and sees the same [services](Self::service).
    /// If this one is virtual or has a global name, the other ends with it, whatever the exit.
    ///
    /// # Errors
    /// See [`System::spawn`](super::System::spawn).
    pub fn spawn_linked<B: Actor>(&mut self, name: &str, actor: B, options: Options<B>) -> Result<ActorRef<B>, Error> {
        let cell = self.cell.control.core.create(name, &options)?;
        cell.control.set_scope(self.cell.control.scope());
        link(self.cell.clone(), &Subject::Local(cell.clone()), cell.control.address());
        let lease = self.cell.mailbox.lease();
        let is_helper = lease.is_some() || self.owned().is_helper;
        if is_helper {
            // A holder of a global name is killed when the lease lapses, and a virtual actor only pauses.
            cell.set_lease(lease.filter(|_| !self.cell.control.has_global_name()));
            let helpers = &mut self.owned().helpers;
            if helpers.len() == helpers.capacity() {
                helpers.retain(|it| it.strong_count() > 0);
                helpers.reserve(helpers.len());
            }
            helpers.push(Arc::downgrade(&cell) as _);
        }
        let mut owned = is_helper.then(|| Owned::new(None, None));
        owned.iter_mut().for_each(|owned| owned.is_helper = true);
        life::start(cell.clone(), actor, owned);
        Ok(ActorRef(Target::Local { cell, follows_name: false }))
    }
}
