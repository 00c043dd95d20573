//! A member of the cluster: its host, and what has become of it.

use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::sync::{Arc, Mutex};

use tokio::sync::oneshot;
use tower::{ServiceExt, service_fn};

use crate::ids::{Address, NodeId};
use crate::io::{Channel, ChannelError};
use crate::sim::host::world::Host;
use crate::sim::plan::draw::MOVES_MAX;

/// One member's host, and how to stop the node on it in order.
pub struct Member {
    /// Its host.
    pub host: Arc<Host>,
    pub(super) stop: Mutex<Option<(oneshot::Sender<()>, oneshot::Receiver<()>)>>,
    /// Its id in the cluster, once it has one.
    pub(super) id: Mutex<Option<NodeId>>,
    /// Whether it is there yet.
    pub(super) present: AtomicBool,
    /// Whether it has belonged to the cluster before, perhaps with another disk.
    pub(super) founded: AtomicBool,
    /// Its disk has rotted.
    pub(super) rotten: AtomicBool,
    /// It has, and nobody knows yet what came of it.
    pub(super) doubtful: AtomicBool,
    /// It has another disk, and must not join before its old id is removed.
    pub(super) waiting: AtomicBool,
    /// How often it has moved to another address.
    pub(super) moves: AtomicU16,
    /// Its node said that it was removed, and ended.
    pub(super) removed: AtomicBool,
    /// Its disk is another's.
    pub(super) misled: AtomicBool,
    /// It is an older version, which takes part in the first format alone.
    pub(super) old: AtomicBool,
    /// Whether its host has booted before.
    pub(super) has_booted: AtomicBool,
    /// The way into its node from within its process, since it last started.
    pub(super) inside: Mutex<Option<Channel>>,
}

impl Member {
    pub(super) fn new(host: Arc<Host>, present: bool, old: bool) -> Arc<Self> {
        let (stop, id, founded, rotten, doubtful, waiting, moves, removed, misled, inside) = Default::default();
        Arc::new(Self {
            host,
            stop,
            id,
            present: AtomicBool::new(present),
            founded,
            rotten,
            doubtful,
            waiting,
            moves,
            removed,
            misled,
            old: AtomicBool::new(old),
            has_booted: AtomicBool::new(false),
            inside,
        })
    }

    /// A way into its node that needs no network, wherever it listens and however often it starts.
    pub fn within(self: &Arc<Self>) -> Channel {
        let member = self.clone();
        Channel::new(service_fn(move |request| {
            let inside = member.inside.lock().unwrap().clone().filter(|_| member.host.is_up());
            async move {
                match inside {
                    Some(channel) => channel.oneshot(request).await,
                    None => Err(ChannelError::Connect("its node does not run".into())),
                }
            }
        }))
    }

    /// Where it is now.
    pub fn address(&self) -> Address {
        self.host.address(self.moves.load(Ordering::Relaxed))
    }

    /// Where its ingress is, if the plan has objects.
    pub fn ingress(&self) -> Address {
        self.address().with_port(8080)
    }

    /// Wherever it may ever be.
    pub fn addresses(&self) -> impl Iterator<Item = Address> {
        (0..=MOVES_MAX).map(|moves| self.host.address(moves))
    }

    /// Whether its disk is damaged, and nobody has replaced it.
    pub fn is_rotten(&self) -> bool {
        self.rotten.load(Ordering::Relaxed)
    }

    /// Whether its node said that it was removed.
    pub fn is_removed(&self) -> bool {
        self.removed.load(Ordering::Relaxed)
    }

    /// Its id in the cluster, once it has one.
    pub fn id(&self) -> Option<NodeId> {
        *self.id.lock().unwrap()
    }
}
