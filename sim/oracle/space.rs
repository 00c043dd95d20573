//! Oracle: no put enters the log while no majority of the voters has room (promised in docs/reference/cluster.md).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cairn_model::consensus::Status;
use cairn_model::ids::{NodeId, Term};
use cairn_model::io::Io;
use cairn_model::limits::FREE_SPACE_FLOOR;

use super::audit::Orders;
use super::watch::Watch;
use super::{Oracle, Violations};

const PERIOD: Duration = Duration::from_secs(1);
/// After this many periods a member has measured its disk, and has told its leader.
const KNOWN_AFTER: u32 = 4;

/// Follows the members' disks.
#[derive(Default)]
pub(crate) struct Space {
    /// For how many periods each member has been below the floor.
    short_for: BTreeMap<NodeId, u32>,
    /// The term and the number of puts in the log, from when the leader had to refuse further ones.
    closed: Option<(Term, u64)>,
}

impl Oracle for Space {}

impl Space {
    fn check(&mut self, leader: &Status, puts: u64, violations: &Violations) {
        let is_short = |id: &&NodeId| self.short_for.get(id).is_some_and(|periods| *periods >= KNOWN_AFTER);
        let short = Vec::from_iter(leader.voters.iter().filter(is_short).map(|id| id.0));
        let has_room = leader.voters.len() - short.len() > leader.voters.len() / 2;
        match self.closed {
            _ if has_room || leader.joint => self.closed = None,
            Some((term, before)) if term == leader.term => {
                if puts > before {
                    let what = format!("member {} has admitted a put, and {short:?} are short of space", leader.id);
                    violations.add("growth needs room on a majority", what);
                }
            }
            // Entries that were admitted earlier may still commit.
            _ => self.closed = (leader.applied == leader.last).then_some((leader.term, puts)),
        }
    }
}

/// Measures a member's disk for as long as it runs, by its own clock.
pub(crate) async fn measure(member: NodeId, io: Io, watch: Arc<Watch>) {
    let mut periods = 0;
    loop {
        let is_short = io.disk.free_bytes().is_ok_and(|free| free < FREE_SPACE_FLOOR);
        periods = if is_short { periods + 1 } else { 0 };
        watch.state().oracles.get_mut::<Space>().short_for.insert(member, periods);
        io.clock.sleep(PERIOD).await;
    }
}

/// Judges the leader. `is_short_now` says whether a member runs, and still has too little space.
pub(crate) fn check(leader: NodeId, is_short_now: impl Fn(NodeId) -> bool, watch: &Watch) {
    let watched = &mut *watch.state();
    let puts = watched.oracles.get::<Orders>().puts;
    let space = watched.oracles.get_mut::<Space>();
    space.short_for.retain(|id, _| is_short_now(*id));
    if let Some(status) = watched.statuses.get(&leader) {
        space.check(status, puts, &watch.violations);
    }
}
