//! The nodes that call this one, with their monitors and links on its actors.
//!
//! A watch belongs to the caller's incarnation, not to a stream. It keeps its exit until the caller acknowledges that.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use cairn_model::limits::{ACTOR_NAME_BYTES_MAX, ACTOR_ROUTES_MAX};
use cairn_model::proto::v1::ActorTicket;
use cairn_model::proto::v1::caller_frame::Watch;
use cairn_model::proto::v1::node_frame::{Down, Kind};
use cairn_model::rules::actor::ActorAddress;
use tonic::Status;

use super::fence;
use super::inbound::Inbound;
use crate::actor::cell::{AnyCell, Watcher};
use crate::actor::system::Core;
use crate::actor::{Exit, lock};

#[derive(Default)]
pub(in crate::actor) struct Callers {
    by_node: Mutex<BTreeMap<String, Arc<Caller>>>,
    /// One stream has fenced its predecessors before the next is admitted.
    admission: Mutex<()>,
}

pub(super) struct Caller {
    node: String,
    incarnation: u64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Of the newest stream.
    number: u64,
    stream: Option<Arc<Inbound>>,
    watches: BTreeMap<u64, Served>,
}

struct Served {
    /// The actor, and the key of the watcher there.
    on: Option<(Weak<dyn AnyCell>, u64)>,
    down: Option<Down>,
    /// The newest stream has named it.
    is_confirmed: bool,
}

impl Served {
    fn end(self, exit: Option<Exit>) {
        // A monitor is only removed.
        if let Some((cell, key)) = self.on.and_then(|(cell, key)| Some((cell.upgrade()?, key))) {
            cell.link_ended(key, exit);
        }
    }
}

impl Callers {
    pub(super) fn admit(
        &self,
        core: &Core,
        ticket: &ActorTicket,
        number: u64,
        stream: &Arc<Inbound>,
    ) -> Result<Arc<Caller>, Status> {
        let (_turn, ActorTicket { node, incarnation, .. }) = (lock(&self.admission), ticket);
        let cluster = core.joined().expect("only a node with a cluster has callers");
        self.lose(|other, older| other == node && older < *incarnation);
        let mut by_node = lock(&self.by_node);
        let is_lost = cluster.directory.read(|cache| cache.is_lost(node, *incarnation));
        if is_lost || by_node.get(node).is_some_and(|known| known.incarnation > *incarnation) {
            return Err(Status::unavailable(format!("this incarnation of {node} is lost")));
        }
        let others = by_node.iter().filter(|(other, it)| *other != node && ***other != *core.name && it.is_connected());
        if **node != *core.name && others.count() >= cluster.max_connections {
            let (name, most) = (&core.name, cluster.max_connections);
            return Err(Status::resource_exhausted(format!("node {name} has its max_connections of {most}")));
        }
        let new = || Arc::new(Caller { node: node.clone(), incarnation: *incarnation, state: Mutex::default() });
        let caller = by_node.entry(node.clone()).or_insert_with(new).clone();
        let mut state = lock(&caller.state);
        if number <= state.number {
            return Err(Status::unavailable("a newer stream has fenced this one"));
        }
        state.number = number;
        let before = state.stream.replace(stream.clone());
        drop((state, by_node));
        before.iter().for_each(|before| before.end());
        lock(&caller.state).watches.values_mut().for_each(|watch| watch.is_confirmed = false);
        Ok(caller)
    }

    /// Ends the streams and monitors of lost incarnations, and breaks their links.
    pub(in crate::actor) fn lose(&self, is_lost: impl Fn(&str, u64) -> bool) {
        let lost: Vec<_> = lock(&self.by_node).extract_if(.., |node, it| is_lost(node, it.incarnation)).collect();
        for (_, caller) in lost {
            let stream = lock(&caller.state).stream.take();
            stream.iter().for_each(|stream| stream.end());
            let watches = std::mem::take(&mut lock(&caller.state).watches);
            watches.into_values().for_each(|watch| watch.end(Some(Exit::NodeLost)));
        }
    }

    /// How many nodes other than `own` have a stream.
    pub(in crate::actor) fn connected(&self, own: &str) -> usize {
        lock(&self.by_node).iter().filter(|(node, caller)| *node != own && caller.is_connected()).count()
    }

    /// Waits until each connected caller has read all answers so far.
    pub(in crate::actor) async fn have_read(&self) {
        let streams: Vec<_> = lock(&self.by_node).values().filter_map(|it| lock(&it.state).stream.clone()).collect();
        futures_util::future::join_all(streams.into_iter().map(Inbound::has_read)).await;
    }

    /// Whether all exits are acknowledged.
    pub(in crate::actor) fn are_flushed(&self) -> bool {
        lock(&self.by_node).values().all(|caller| lock(&caller.state).watches.values().all(|it| it.down.is_none()))
    }
}

impl Caller {
    fn is_connected(&self) -> bool {
        lock(&self.state).stream.is_some()
    }

    pub(super) fn disconnect(&self, stream: &Arc<Inbound>) {
        let ended = lock(&self.state).stream.take_if(|current| Arc::ptr_eq(current, stream));
        drop(ended);
    }

    /// Adds a watch, or confirms one that an earlier stream has added.
    pub(super) fn watch(self: &Arc<Self>, core: &Arc<Core>, watch: Watch) -> Result<(), Status> {
        let Watch { id, address, linked_from, has_ended, exit } = watch;
        let mut state = lock(&self.state);
        if state.watches.len() >= ACTOR_ROUTES_MAX || linked_from.len() > 8 * ACTOR_NAME_BYTES_MAX {
            return Err(Status::failed_precondition(format!(
                "more than {ACTOR_ROUTES_MAX} watches, or a long address"
            )));
        }
        let known = state.watches.get_mut(&id).map(|served| {
            served.is_confirmed = true;
            (served.on.clone(), served.down.clone())
        });
        if let (Some((_, Some(down))), Some(stream)) = (&known, &state.stream) {
            stream.replies.push(Kind::Down(down.clone()));
        }
        drop(state);
        let on = known.map_or_else(|| self.add(core, id, &address, linked_from), |(on, _)| on);
        if has_ended {
            Served { on, down: None, is_confirmed: true }.end(exit.map(Exit::decode));
            self.fire(id, None);
        }
        Ok(())
    }

    fn add(
        self: &Arc<Self>,
        core: &Arc<Core>,
        id: u64,
        address: &str,
        from: String,
    ) -> Option<(Weak<dyn AnyCell>, u64)> {
        let cell = ActorAddress::parse(address, None).ok().and_then(|address| core.resolve(&address));
        let (key, caller) = (core.number(), Arc::downgrade(self));
        let on = cell.as_ref().map(|cell| (Arc::downgrade(cell), key));
        lock(&self.state).watches.insert(id, Served { on: on.clone(), down: None, is_confirmed: true });
        let core = core.clone();
        let notice = Box::new(move |exit: Option<Exit>| match caller.upgrade() {
            Some(it) if exit.is_some() => fence::after_messages(&core, &it.node.clone(), move || it.fire(id, exit)),
            Some(it) => it.fire(id, None),
            None => {}
        });
        match cell {
            Some(cell) => cell.control().watch(key, Watcher { link: Some(from).filter(|it| !it.is_empty()), notice }),
            // This is the caller's own fence, which must not wait for one of this node.
            None if address.is_empty() => self.fire(id, Some(Exit::NoActor)),
            None => notice(Some(Exit::NoActor)),
        }
        on
    }

    fn fire(&self, id: u64, exit: Option<Exit>) {
        let State { stream, watches, .. } = &mut *lock(&self.state);
        if let Some(watch) = watches.get_mut(&id).filter(|watch| watch.down.is_none()) {
            let down = watch.down.insert(Down { id, exit: exit.as_ref().map(Exit::encode) });
            stream.iter().for_each(|stream| stream.replies.push(Kind::Down(down.clone())));
        }
    }

    pub(super) fn unwatch(&self, id: u64) {
        let watch = lock(&self.state).watches.remove(&id);
        watch.into_iter().for_each(|watch| watch.end(None));
    }

    /// Drops the watches whose cancellation was lost with an earlier stream.
    pub(super) fn forget_unconfirmed(&self) {
        let stale: Vec<_> = lock(&self.state).watches.extract_if(.., |_, watch| !watch.is_confirmed).collect();
        stale.into_iter().for_each(|(_, watch)| watch.end(None));
    }
}
