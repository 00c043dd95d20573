//! A member of the cluster: its host, and the effects of faults on it.

use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::sync::{Arc, Mutex};

use cairn_model::ids::{Address, NodeId};
use cairn_model::io::{Channel, ChannelError, TaskHandle};
use tokio::sync::oneshot;
use tower::{ServiceExt, service_fn};

use crate::host::sealing::SimKeys;
use crate::host::world::Host;
use crate::plan::draw::MOVES_MAX;

/// One member's host, and the handle for a graceful stop of its node.
pub struct Member {
    /// Its host.
    pub host: Arc<Host>,
    pub(crate) sealing_keys: Arc<SimKeys>,
    pub(super) stop: Mutex<Option<(oneshot::Sender<()>, oneshot::Receiver<()>)>>,
    /// Its id in the cluster, once it has one.
    pub(crate) id: Mutex<Option<NodeId>>,
    /// Whether the host may boot: false before a late join, or while a fault keeps it off.
    pub(crate) present: AtomicBool,
    /// Whether it has belonged to the cluster before, perhaps with another disk.
    pub(crate) founded: AtomicBool,
    /// Its disk was corrupted.
    pub(crate) rotten: AtomicBool,
    /// Its disk was corrupted, and it is not yet known whether the node survives that.
    pub(super) doubtful: AtomicBool,
    /// Only its log was corrupted, and it has a second copy of its vote.
    pub(super) can_repair: AtomicBool,
    /// Its disk was replaced. It must not join before its old id is removed.
    pub(super) waiting: AtomicBool,
    /// How often it has moved to another address.
    pub(super) moves: AtomicU16,
    /// Its node reported its removal, and stopped.
    pub(super) removed: AtomicBool,
    /// It runs on a clone of another member's disk.
    pub(super) misled: AtomicBool,
    /// It runs an older version, which supports formats up to the plan's `old_format`.
    pub(crate) old: AtomicBool,
    /// Whether its host has booted before.
    pub(super) has_booted: AtomicBool,
    /// The in-process channel to the node's latest incarnation.
    pub(super) inside: Mutex<Option<Channel>>,
    /// The tasks of its scheduled backups.
    pub(crate) backups: Mutex<Vec<TaskHandle>>,
}

impl Member {
    pub(super) fn new(host: Arc<Host>, present: bool, old: bool) -> Arc<Self> {
        let (stop, id, founded, rotten, doubtful, waiting, moves, removed, misled, inside) = Default::default();
        Arc::new(Self {
            host,
            sealing_keys: Arc::default(),
            stop,
            id,
            present: AtomicBool::new(present),
            founded,
            rotten,
            doubtful,
            can_repair: AtomicBool::new(false),
            waiting,
            moves,
            removed,
            misled,
            old: AtomicBool::new(old),
            has_booted: AtomicBool::new(false),
            inside,
            backups: Mutex::default(),
        })
    }

    /// Prepares the graceful stop of a process that is about to start. Returns a future that resolves when the stop is
    /// asked for, and the sender with which the process reports that it has stopped.
    pub(crate) fn begin_life(&self) -> (impl Future<Output = ()> + Send + use<>, oneshot::Sender<()>) {
        let (stop, stopping) = oneshot::channel();
        let (ended, stopped) = oneshot::channel();
        *self.stop.lock().unwrap() = Some((stop, stopped));
        let stopping = async {
            if stopping.await.is_err() {
                // No graceful stop can come: the process runs until its host goes down.
                std::future::pending::<()>().await;
            }
        };
        (stopping, ended)
    }

    /// An in-process channel to its node, which survives restarts and address changes.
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

    /// Its current address.
    pub fn address(&self) -> Address {
        // A case may have more moves than a seed draws. Clients know no address beyond these.
        self.host.address(self.moves.load(Ordering::Relaxed).min(MOVES_MAX))
    }

    /// Its ingress address, if the plan has objects.
    pub fn ingress(&self) -> Address {
        self.address().with_port(8080)
    }

    pub(crate) fn admin(&self) -> Address {
        self.address().with_port(9070)
    }

    /// All addresses that it can have during a run.
    pub fn addresses(&self) -> impl Iterator<Item = Address> {
        (0..=MOVES_MAX).map(|moves| self.host.address(moves))
    }

    /// Whether its disk is corrupted and has not been replaced.
    pub fn is_rotten(&self) -> bool {
        self.rotten.load(Ordering::Relaxed)
    }

    /// Whether its node has reported its removal.
    pub fn is_removed(&self) -> bool {
        self.removed.load(Ordering::Relaxed)
    }

    /// Its id in the cluster, once it has one.
    pub fn id(&self) -> Option<NodeId> {
        *self.id.lock().unwrap()
    }
}
