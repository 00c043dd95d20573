//! Picks the member of a group that gets a message.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_model::rules::actor::ActorAddress;
use cairn_model::time::Monotonic;
use futures_util::future::select_all;

use super::directory::{Directory, Offer};
use super::group;
use crate::actor::remote::outbox::Outbox;
use crate::actor::system::Core;
use crate::actor::{Error, ErrorKind, lock};

/// How often a call that waits for a member looks for new ones.
const MEMBERS_POLL: Duration = Duration::from_millis(50);

/// Each group's position in its rotation, which all handles share.
#[derive(Default)]
pub(super) struct Turns(Mutex<BTreeMap<Arc<str>, usize>>);

impl Turns {
    pub(super) fn sweep(&self, directory: &Directory) {
        directory.read(|cache| lock(&self.0).retain(|group, _| cache.groups.contains_key(&**group)));
    }
}

pub(super) fn outbox(core: &Arc<Core>, address: &str) -> Result<Arc<Outbox>, Error> {
    core.cluster()?.outboxes.get(core, ActorAddress::parse(address, None).map_err(Error::invalid)?)
}

enum Pick {
    Ready(Arc<Outbox>),
    /// All reachable members, of which none has room.
    Full(Vec<Arc<Outbox>>),
    Unreachable(Arc<Outbox>),
    Empty,
}

/// The choice of members for one message.
pub(super) struct Search<'a> {
    core: &'a Arc<Core>,
    group: &'a Arc<str>,
    pub(super) deadline: Monotonic,
    tried: BTreeSet<String>,
    /// Why the last member has not taken it.
    pub(super) last: Option<Error>,
}

impl<'a> Search<'a> {
    pub(super) fn new(core: &'a Arc<Core>, group: &'a Arc<str>) -> Self {
        Self { core, group, deadline: core.io.clock.now() + core.timeout, tried: BTreeSet::new(), last: None }
    }

    /// The next member to try. It waits for room, and for the successor of a last member that has just left.
    pub(super) async fn next(&mut self) -> Result<Arc<Outbox>, Error> {
        let (core, group) = (self.core, self.group);
        let (clock, directory) = (&core.io.clock, &core.cluster()?.directory);
        loop {
            let is_late = clock.now() >= self.deadline;
            match self.pick()? {
                Pick::Ready(outbox) | Pick::Unreachable(outbox) => {
                    self.tried.insert(outbox.address.to_string());
                    return Ok(outbox);
                }
                Pick::Full(all) if is_late || all.iter().all(|it| it.is_caller()) => return Err(all[0].is_full()),
                Pick::Full(all) => {
                    let room = select_all(all.iter().map(|it| Box::pin(it.room.notified())));
                    // Another sender may be waiting for the same room.
                    if let Ok(((), at, _)) = clock.timeout(MEMBERS_POLL, room).await
                        && all[at].has_room()
                    {
                        all[at].room.notify_one();
                    }
                }
                Pick::Empty if !is_late && directory.read(|it| it.may_return(core, Offer::Group, group)) => {
                    // The successor may have the same address.
                    self.tried.clear();
                    clock.sleep(MEMBERS_POLL).await;
                }
                Pick::Empty => {
                    let none =
                        || Error::new(ErrorKind::NotFound, format!("the group {group} has no members")).undelivered();
                    return Err(self.last.take().unwrap_or_else(none));
                }
            }
        }
    }

    fn pick(&self) -> Result<Pick, Error> {
        let cluster = self.core.cluster()?;
        let mut members: Vec<String> =
            cluster.directory.read(|it| it.groups.get(&**self.group).into_iter().flatten().cloned().collect());
        if members.is_empty() {
            members = group::withdrawn(self.core, self.group);
        }
        if members.is_empty() {
            return Ok(Pick::Empty);
        }
        let silent = cluster.registration().map(|it| it.peers.unreachable()).unwrap_or_default();
        let mut turns = lock(&cluster.turns.0);
        let turn = turns.entry(self.group.clone()).or_insert_with(|| self.core.number() as usize);
        let (mut full, mut unreachable) = (Vec::new(), None);
        for _ in 0..members.len() {
            *turn = (*turn + 1) % members.len();
            let address = &members[*turn];
            let is_silent = address.split_once('@').is_some_and(|(_, node)| silent.iter().any(|it| it == node));
            match outbox(self.core, address)? {
                _ if self.tried.contains(address) => {}
                outbox if is_silent || outbox.is_passed_over() => unreachable = unreachable.or(Some(outbox)),
                outbox if outbox.has_room() => return Ok(Pick::Ready(outbox)),
                outbox => full.push(outbox),
            }
        }
        *turn += 1;
        Ok(if full.is_empty() { unreachable.map_or(Pick::Empty, Pick::Unreachable) } else { Pick::Full(full) })
    }
}

/// A reachable member for a message that another has not taken.
pub(in crate::actor) fn substitute(core: &Arc<Core>, group: &Arc<str>) -> Option<Arc<Outbox>> {
    let other = match Search::new(core, group).pick().ok()? {
        Pick::Ready(outbox) => Some(outbox),
        Pick::Full(mut all) => all.pop(),
        Pick::Unreachable(_) | Pick::Empty => None,
    };
    sometimes!(other.is_some(), "a letter was passed on within its group");
    other
}
