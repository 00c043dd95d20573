//! Monitors and links, on local and remote actors alike.

use std::sync::Arc;

use cairn_model::io::TaskHandle;

use super::cell::{AnyCell, Control, Notice, Watcher};
use super::remote::peer::Peer;
use super::{Error, ErrorKind, Exit};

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
