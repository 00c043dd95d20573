//! Which tasks, workers and members the applied entries have changed. The feed is in memory, and no part of the
//! replicated state. It lets the leader's loops and the workers' streams read what has changed instead of everything.
//!
//! A batch is published before its commit, and its readers are woken after it. So the feed always knows at least the
//! changes that a view shows. Each change carries its index, by which a reader leaves the newer ones for later.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};

use cairn_model::ids::{Index, NodeId, TaskId};
use cairn_model::limits::{FEED_CHANGES_MAX, SUBSCRIPTION_TASKS_MAX};
use cairn_model::proto::v1::{Head, Member, MemberRole};
use tokio::sync::Notify;
use xxhash_rust::xxh3::xxh3_64;

use crate::rows::member;
use crate::rows::view::View;

/// What apply has written.
pub(crate) enum Change {
    /// A task's row, with the worker of its last attempt.
    Task(TaskId, Option<NodeId>),
    Worker(NodeId),
    Member(Box<Member>),
    /// Something else that a worker is told: its epoch, its volumes' orders, or that its credential is revoked.
    Orders(NodeId),
    Volume,
    /// A user has put or steered a service, or a worker's instances may have to give up their addresses.
    Service,
}

/// A row that has changed.
#[derive(Clone, Copy)]
enum Row {
    Task(TaskId),
    /// The worker's row, or that of its member.
    Worker(NodeId),
}

/// The rows that differ between two views. A few more may be listed.
#[derive(Default)]
pub struct Changed {
    /// The tasks whose rows have changed since the cursor's last view.
    pub tasks: BTreeSet<TaskId>,
    /// The workers whose rows have changed since the cursor's last view.
    pub workers: BTreeSet<NodeId>,
}

/// A reader's position in the feed.
#[derive(Default)]
pub struct Cursor(Option<Index>);

impl Cursor {
    /// Moves on to a view. Returns what has changed since the last one, or `None` if everything must be read.
    pub fn advance(&mut self, head: &Head, rows: &View) -> Option<Changed> {
        let to = Index(head.applied_index);
        let from = self.0.replace(to)?;
        let inner = rows.feed().lock();
        if from < inner.complete_after || from > to {
            return None;
        }
        let first = inner.rows.partition_point(|(index, _)| *index <= from);
        let rows: Vec<Row> = inner.rows.range(first..).take_while(|(index, _)| *index <= to).map(|it| it.1).collect();
        drop(inner);
        let mut changed = Changed::default();
        for row in rows {
            match row {
                Row::Task(id) => changed.tasks.insert(id),
                Row::Worker(id) => changed.workers.insert(id),
            };
        }
        Some(changed)
    }
}

/// Where to look for members without reading all of them. It only grows, so it serves older views, too.
#[derive(Default)]
pub(crate) struct Roster {
    servers: BTreeSet<NodeId>,
    /// The hashes of uuids and addresses.
    names: BTreeSet<(u64, NodeId)>,
}

impl Roster {
    fn add(&mut self, member: &Member) {
        let id = NodeId(member.id);
        if member::is_server(member) || member.role() == MemberRole::Expected {
            self.servers.insert(id);
        }
        self.names.extend([&member.uuid[..], member.address.as_bytes()].map(|name| (xxh3_64(name), id)));
    }

    /// The members that have kept the state, or were expected to.
    pub(crate) fn servers(&self) -> BTreeSet<NodeId> {
        self.servers.clone()
    }

    /// The members that have had this uuid or this address.
    pub(crate) fn known_as(&self, uuid: &[u8], address: &str) -> Vec<NodeId> {
        let with = |hash| self.names.range((hash, NodeId(0))..=(hash, NodeId(u64::MAX))).map(|(_, id)| *id);
        [uuid, address.as_bytes()].map(xxh3_64).into_iter().flat_map(with).collect()
    }
}

/// The changes of one state.
#[derive(Default)]
pub struct Feed {
    inner: Mutex<Inner>,
    /// Notified when a pending task may have become placeable.
    pub scheduler: Notify,
    /// Notified when a user has changed a job.
    pub services: Notify,
}

#[derive(Default)]
struct Inner {
    rows: VecDeque<(Index, Row)>,
    /// `rows` has every change after this index.
    complete_after: Index,
    /// The index of the last batch that was published.
    newest: Index,
    roster: Roster,
    /// By worker, and a number that tells its streams apart.
    inboxes: BTreeMap<(NodeId, u64), Inbox>,
    subscribed: u64,
    /// The readers that the batch being committed concerns.
    to_wake: Vec<Arc<Notify>>,
    wakes_scheduler: bool,
    wakes_services: bool,
}

/// What a worker's stream has not read yet, with the index of the last change of each.
struct Inbox {
    tasks: BTreeMap<TaskId, Index>,
    everything: Option<Index>,
    changed: Arc<Notify>,
}

impl Inbox {
    fn add(&mut self, task: TaskId, index: Index) {
        self.tasks.insert(task, index);
        if self.tasks.len() > limit!(SUBSCRIPTION_TASKS_MAX) {
            self.tasks.clear();
            self.everything = Some(index);
        }
    }
}

impl Inner {
    /// Has the streams of one worker, or of all, read their state again after the commit.
    fn tell(&mut self, worker: Option<NodeId>, task: Option<TaskId>) {
        let (first, last) = worker.map_or((NodeId(0), NodeId(u64::MAX)), |id| (id, id));
        for (_, inbox) in self.inboxes.range_mut((first, 0)..=(last, u64::MAX)) {
            if let Some(task) = task {
                inbox.add(task, self.newest);
            }
            self.to_wake.push(inbox.changed.clone());
        }
    }
}

impl Feed {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().expect("no code panics while it holds the feed")
    }

    /// Starts over with a state that was opened or installed.
    pub(crate) fn reset(&self, index: Index, members: &[Member]) {
        let inner = &mut *self.lock();
        inner.rows.clear();
        inner.complete_after = index;
        inner.newest = index;
        for member in members {
            inner.roster.add(member);
        }
        for inbox in inner.inboxes.values_mut() {
            inbox.everything = Some(index);
        }
        inner.tell(None, None);
    }

    /// Adds the changes of a batch that is about to be committed.
    pub(crate) fn publish(&self, head: &Head, changes: Vec<Change>) {
        if changes.is_empty() {
            return;
        }
        let index = Index(head.applied_index);
        let inner = &mut *self.lock();
        inner.newest = index;
        inner.wakes_scheduler |= head.tasks_pending > 0;
        for change in changes {
            match change {
                Change::Task(id, worker) => {
                    inner.rows.push_back((index, Row::Task(id)));
                    if let Some(worker) = worker {
                        inner.tell(Some(worker), Some(id));
                    }
                }
                Change::Worker(id) => inner.rows.push_back((index, Row::Worker(id))),
                Change::Member(member) => {
                    let id = NodeId(member.id);
                    inner.rows.push_back((index, Row::Worker(id)));
                    inner.roster.add(&member);
                    // Every worker is told where the servers are.
                    let worker = if inner.roster.servers.contains(&id) { None } else { Some(id) };
                    inner.tell(worker, None);
                }
                Change::Orders(id) => inner.tell(Some(id), None),
                Change::Volume => {}
                Change::Service => inner.wakes_services = true,
            }
        }
        let excess = inner.rows.len().saturating_sub(limit!(FEED_CHANGES_MAX));
        if let Some((dropped, _)) = inner.rows.drain(..excess).next_back() {
            inner.complete_after = dropped;
        }
    }

    /// Wakes the readers of what was published, now that views show it.
    pub(crate) fn wake(&self) {
        let mut inner = self.lock();
        let streams = std::mem::take(&mut inner.to_wake);
        let scheduler = std::mem::take(&mut inner.wakes_scheduler).then_some(&self.scheduler);
        let services = std::mem::take(&mut inner.wakes_services).then_some(&self.services);
        drop(inner);
        streams.iter().map(|it| &**it).chain(scheduler).chain(services).for_each(Notify::notify_one);
    }

    pub(crate) fn roster<T>(&self, read: impl FnOnce(&Roster) -> T) -> T {
        read(&self.lock().roster)
    }

    /// Follows the changes that concern one worker.
    pub fn subscribe(self: &Arc<Self>, worker: NodeId) -> Subscription {
        let inner = &mut *self.lock();
        let changed = Arc::new(Notify::new());
        inner.subscribed += 1;
        let key = (worker, inner.subscribed);
        // A batch may be between its publication and its commit.
        let everything = Some(inner.newest);
        inner.to_wake.retain(|other| Arc::strong_count(other) > 1);
        inner.to_wake.push(changed.clone());
        inner.inboxes.insert(key, Inbox { tasks: BTreeMap::new(), everything, changed: changed.clone() });
        Subscription { feed: self.clone(), key, changed }
    }
}

/// The changes that concern one worker.
pub struct Subscription {
    feed: Arc<Feed>,
    key: (NodeId, u64),
    changed: Arc<Notify>,
}

impl Subscription {
    /// Waits until there has been a change since the last wait.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// The tasks to read from a view at `index`; `None` for all of the worker's.
    pub fn take(&self, index: Index) -> Option<Vec<TaskId>> {
        let inner = &mut *self.feed.lock();
        let inbox = inner.inboxes.get_mut(&self.key)?;
        let tasks = inbox.everything.is_none().then(|| inbox.tasks.keys().copied().collect());
        inbox.tasks.retain(|_, changed| *changed > index);
        inbox.everything.take_if(|changed| *changed <= index);
        tasks
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.feed.lock().inboxes.remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn publish(feed: &Feed, applied_index: u64, tasks: impl IntoIterator<Item = u64>) {
        let changes = tasks.into_iter().map(|id| Change::Task(TaskId(id), Some(NodeId(1)))).collect();
        feed.publish(&Head { applied_index, ..Head::default() }, changes);
    }

    #[test]
    fn a_change_is_listed_until_a_view_has_shown_it() {
        let feed = Arc::new(Feed::default());
        publish(&feed, 5, [1]);
        let (own, other) = (feed.subscribe(NodeId(1)), feed.subscribe(NodeId(2)));
        assert_eq!([4, 5, 5].map(|index| own.take(Index(index))), [None, None, Some(Vec::new())]);
        feed.wake();
        assert!(own.changed().now_or_never().and(other.changed().now_or_never()).is_some());

        publish(&feed, 6, [2]);
        assert!(own.changed().now_or_never().is_none(), "it is not committed yet");
        feed.wake();
        assert!(own.changed().now_or_never().is_some() && other.changed().now_or_never().is_none());
        assert_eq!([5, 6, 6].map(|index| own.take(Index(index)).unwrap().len()), [1, 1, 0]);

        publish(&feed, 7, 0..=SUBSCRIPTION_TASKS_MAX as u64);
        assert_eq!(own.take(Index(7)), None);
    }
}
