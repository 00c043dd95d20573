//! A node's copy of the nodes, global names and group members in the directory, kept by a watch.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use cairn_model::limits::RANGE_PAGE_KEYS;
use cairn_model::proto::etcdserverpb::{RangeRequest, WatchCreateRequest};
use cairn_model::proto::mvccpb::KeyValue;
use cairn_model::rules::actor::{ACTIVATIONS, ActorAddress, DIRECTORY, GROUPS, NAMES, NODES, NodeEntry, RESERVATIONS};
use cairn_model::time::Monotonic;
use tokio::sync::Notify;

use crate::actor::system::Core;
use crate::actor::{Error, ErrorKind, lock, until};
use crate::client::{Client, ClientError, revision};

const RELOAD_PAUSE: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(in crate::actor) struct Directory {
    cache: Mutex<Cache>,
    changed: Notify,
}

#[derive(Default)]
pub(in crate::actor) struct Cache {
    /// It has all changes up to this one.
    revision: u64,
    pub(in crate::actor) nodes: BTreeMap<String, NodeEntry>,
    /// The node of each global name.
    pub(in crate::actor) names: BTreeMap<String, String>,
    /// The addresses of each group's members.
    pub(in crate::actor) groups: BTreeMap<String, BTreeSet<String>>,
    /// The node that gets each of these global names and virtual actors next.
    pub(in crate::actor) reservations: BTreeMap<String, String>,
    /// When each has last lost a provider.
    departed: BTreeMap<(Offer, String), Monotonic>,
}

/// What a node provides, and its successor may provide again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::actor) enum Offer {
    Kind,
    Name,
    Group,
}

impl Offer {
    /// How long calls wait for a successor, within their timeout. Names and groups also end for good in ordinary use.
    fn grace(self) -> Duration {
        match self {
            Self::Kind => Duration::MAX,
            Self::Name => Duration::from_secs(2),
            Self::Group => Duration::from_secs(5),
        }
    }
}

impl Cache {
    /// Whether the log has ended an incarnation. One that is newer than the cache is taken to live.
    pub(in crate::actor) fn is_lost(&self, node: &str, incarnation: u64) -> bool {
        incarnation <= self.revision && self.nodes.get(node).is_none_or(|entry| entry.incarnation != incarnation)
    }

    pub(super) fn is_member(&self, group: &str, address: &str) -> bool {
        self.groups.get(group).is_some_and(|members| members.contains(address))
    }

    pub(in crate::actor) fn serving(&self, kind: &str) -> Vec<String> {
        self.nodes
            .values()
            .filter(|node| node.record.kinds.iter().any(|it| it == kind))
            .map(|node| node.name.clone())
            .collect()
    }

    /// Whether what no node provides was there a moment ago, so that a call should wait for it.
    pub(in crate::actor) fn may_return(&self, core: &Core, offer: Offer, name: &str) -> bool {
        let is_recent = |at: &Monotonic| core.io.clock.now().since(*at) < offer.grace().min(core.timeout * 9 / 10);
        self.departed.get(&(offer, name.into())).is_some_and(is_recent)
            || match offer {
                Offer::Kind => !self.serving(name).is_empty(),
                Offer::Name => self.names.contains_key(name),
                Offer::Group => false,
            }
    }

    /// A deleted key has version 0.
    fn apply(&mut self, row: &KeyValue, now: Monotonic) {
        let (key, value) = (String::from_utf8_lossy(&row.key), String::from_utf8_lossy(&row.value));
        if let Some(name) = key.strip_prefix(NODES) {
            let kinds = self.nodes.remove(name).into_iter().flat_map(|node| node.record.kinds);
            self.departed.extend(kinds.map(|kind| ((Offer::Kind, kind), now)));
            self.nodes.extend(NodeEntry::of(row).map(|entry| (name.into(), entry)));
        } else if let Some(name) = key.strip_prefix(NAMES) {
            self.departed.extend(self.names.remove(name).map(|_| ((Offer::Name, name.into()), now)));
            self.names.extend(value.split_once('@').map(|(_, node)| (name.into(), node.into())));
        } else if let Some(name) = key.strip_prefix(RESERVATIONS) {
            if row.version > 0 {
                self.reservations.insert(name.into(), value.into());
            } else {
                self.reservations.remove(name);
            }
        } else if let Some((group, member)) = key.strip_prefix(GROUPS).and_then(|rest| rest.split_once('/')) {
            let members = self.groups.entry(group.into()).or_default();
            if row.version > 0 {
                members.insert(member.into());
                self.departed.remove(&(Offer::Group, group.into()));
            } else if members.remove(member) && members.is_empty() {
                self.groups.remove(group);
                self.departed.insert((Offer::Group, group.into()), now);
            }
        }
    }
}

impl Directory {
    pub(in crate::actor) fn read<T>(&self, read: impl FnOnce(&Cache) -> T) -> T {
        read(&lock(&self.cache))
    }

    pub(super) fn sweep(&self, now: Monotonic, timeout: Duration) {
        lock(&self.cache).departed.retain(|_, at| now.since(*at) < timeout);
    }

    pub(in crate::actor) async fn wait(&self, holds: impl Fn(&Cache) -> bool) {
        until(&self.changed, || self.read(&holds).then_some(())).await;
    }

    /// A node's entry. A miss is confirmed by a linearizable read, because the node may have just registered.
    pub(in crate::actor) async fn node(&self, client: &Client, name: &str) -> Result<NodeEntry, Error> {
        if let Some(entry) = self.read(|cache| cache.nodes.get(name).cloned()) {
            return Ok(entry);
        }
        let found = client.get(format!("{NODES}{name}")).await?;
        found.as_ref().and_then(NodeEntry::of).ok_or_else(|| no_node(name))
    }

    pub(super) async fn load(&self, client: &Client) -> Result<(), ClientError> {
        let range = RangeRequest { key: DIRECTORY.into(), range_end: ACTIVATIONS.into(), ..RangeRequest::default() };
        let found = client.range_in_pages(range, limit!(RANGE_PAGE_KEYS)).await?;
        let mut cache = Cache { revision: revision(found.header.as_ref()).0, ..Cache::default() };
        found.kvs.iter().for_each(|row| cache.apply(row, client.io.clock.now()));
        cache.departed = self.read(|old| old.departed.clone());
        *lock(&self.cache) = cache;
        self.changed.notify_waiters();
        Ok(())
    }

    /// Keeps the cache current, and returns whenever a node may have been lost.
    pub(super) async fn follow(&self, client: &Client, watch: &mut Option<crate::client::KeyWatch>) {
        loop {
            let start = || {
                let (key, range_end) = (DIRECTORY.into(), ACTIVATIONS.into());
                let start_revision = self.read(|cache| cache.revision).cast_signed() + 1;
                client.watch(WatchCreateRequest { key, range_end, start_revision, ..WatchCreateRequest::default() })
            };
            let Ok(changes) = watch.get_or_insert_with(start).next().await else {
                *watch = None;
                client.pause(RELOAD_PAUSE).await;
                // If this fails, so does the next watch.
                let _ = self.load(client).await;
                return;
            };
            let rows = || changes.events.iter().filter_map(|event| event.kv.as_ref());
            let mut cache = lock(&self.cache);
            rows().for_each(|row| cache.apply(row, client.io.clock.now()));
            cache.revision = cache.revision.max(changes.revision);
            drop(cache);
            self.changed.notify_waiters();
            if rows().any(|row| row.key.starts_with(NODES.as_bytes())) {
                return;
            }
        }
    }
}

pub(in crate::actor) fn no_node(name: &str) -> Error {
    Error::new(ErrorKind::NotFound, format!("there is no actor node named {name:?}"))
}

/// The error for an address that no node has.
pub fn nowhere(address: &ActorAddress) -> Error {
    match address {
        ActorAddress::Named { node, .. } => no_node(node),
        ActorAddress::Global(name) => Error::new(ErrorKind::NotFound, format!("no actor has the global name {name:?}")),
        ActorAddress::Virtual { kind, .. } => {
            Error::new(ErrorKind::NotFound, format!("no node serves the kind {kind:?}"))
        }
    }
}
