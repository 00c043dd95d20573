//! Keeps an actor's exit behind its last messages, which travel on another stream.
//!
//! An exit waits until this node has sent what it had queued for the watcher's node, and that node has read it.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::actor::cluster::Cluster;
use crate::actor::lock;
use crate::actor::system::Core;

const POLL: Duration = Duration::from_millis(2);

type Action = Box<dyn FnOnce() + Send>;

/// What waits, by node; at most one for each monitor and link. Each entry has a task.
#[derive(Default)]
pub(in crate::actor) struct Fences(Mutex<BTreeMap<String, Vec<Action>>>);

impl Fences {
    pub(in crate::actor) fn are_passed(&self) -> bool {
        lock(&self.0).is_empty()
    }

    pub(in crate::actor) fn clear(&self) {
        let all = std::mem::take(&mut *lock(&self.0));
        drop(all);
    }

    fn next(&self, node: &str) -> Option<Vec<Action>> {
        let mut all = lock(&self.0);
        let actions = std::mem::take(all.get_mut(node)?);
        if actions.is_empty() {
            all.remove(node);
            return None;
        }
        Some(actions)
    }
}

/// Runs `action` when this node's earlier messages are in the mailboxes of `node`, or after the node's timeout.
pub(in crate::actor) fn after_messages(core: &Arc<Core>, node: &str, action: impl FnOnce() + Send + 'static) {
    let is_calling = |it: &&Cluster| {
        it.outboxes.has_backlog()
            || it.registration().is_ok_and(|it| it.peers.find(node).is_some())
            || !it.fences.are_passed()
    };
    let Some(cluster) = core.joined().filter(|_| !core.is_halted()).filter(is_calling) else { return action() };
    match lock(&cluster.fences.0).entry(node.into()) {
        Entry::Occupied(mut waiting) => return waiting.get_mut().push(Box::new(action)),
        Entry::Vacant(free) => free.insert(vec![Box::new(action)]),
    };
    core.detach("actor exits", run(core.clone(), node.into()));
}

async fn run(core: Arc<Core>, node: String) {
    let Some(cluster) = core.joined() else { return };
    let clock = &core.io.clock;
    while let Some(actions) = cluster.fences.next(&node) {
        let passed = async {
            for (outbox, last) in cluster.outboxes.backlog() {
                while outbox.is_sending(last, &node) {
                    clock.sleep(POLL).await;
                }
            }
            if let Some(peer) = cluster.registration().ok().and_then(|it| it.peers.find(&node)) {
                peer.has_read().await;
            }
        };
        let _ = clock.timeout(core.timeout, passed).await;
        actions.into_iter().for_each(|action| action());
    }
}
