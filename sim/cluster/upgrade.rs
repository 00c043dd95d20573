//! Mixed versions: which members run the older one, and how operators upgrade and downgrade them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cairn_state::format;

use crate::cluster::{Cluster, Member};
use crate::host::timer::sleep;
use crate::host::world::Down;
use crate::oracle::formats::Formats;
use crate::oracle::membership::Membership;
use crate::plan::fault::Place;

/// How long upgrades are blocked after a downgrade. By then the leader has learned the member's version, or considers
/// it unreachable.
const HEARD: Duration = Duration::from_secs(8);

impl Cluster {
    /// The newest format that a member supports if it starts now. A new node that is too old tries to join once, is
    /// refused, and is then upgraded. An existing member is never started with a version that is too old.
    pub(super) fn newest_format(&self, member: &Member) -> u32 {
        self.check_not_left_behind(member);
        let behind = self.watch.state().oracles.get::<Formats>().now() > self.plan.old_format;
        let old = member.old.load(Ordering::Relaxed);
        member.old.store(old && !behind, Ordering::Relaxed);
        let is_member = member.founded.load(Ordering::Relaxed);
        if old && !(behind && is_member) { self.plan.old_format } else { format::NEWEST }
    }

    /// The cluster must keep its format for a server of the older version, even while that server is down.
    fn check_not_left_behind(&self, member: &Member) {
        let Some(id) = member.id().filter(|_| member.old.load(Ordering::Relaxed)) else { return };
        let format = self.plan.old_format;
        if self.watch.state().oracles.get::<Formats>().was_left_with(format, id.0) {
            let what = format!("server {id} supports formats up to {format}, and the cluster has begun a newer one");
            self.watch.violations.add("a format is begun by all", what);
        }
    }

    /// Stops a member gracefully, and restarts it with another version. A downgrade (`back`) needs another old member,
    /// which stays old until the leader knows of the downgrade. Otherwise the cluster might be about to switch to a
    /// format that the downgraded member does not support.
    pub(super) async fn upgrade(self: &Arc<Self>, place: Place, (back, exits): (bool, bool), down: Duration) {
        let _alone = if back { Some(self.upgrading.write().await) } else { None };
        let _among = if back { None } else { Some(self.upgrading.read().await) };
        let member = &self.members[place];
        if back && !self.is_another_older(place) {
            return;
        }
        sometimes!(!back && self.leader() == Some(place), "the leader was upgraded");
        self.stop(place, exits).await;
        member.host.down(Down::Kill);
        sleep(down).await;
        // The other old members may have been removed meanwhile.
        let back = back && self.is_another_older(place);
        sometimes!(back, "a member went back to an older version");
        member.host.down(Down::Kill);
        self.check_not_left_behind(member);
        member.old.store(back, Ordering::Relaxed);
        self.boot(place);
        if back {
            sleep(HEARD).await;
        }
    }

    /// Whether another server runs the older version, which keeps the cluster from switching formats.
    fn is_another_older(&self, than: Place) -> bool {
        let servers = self.watch.state().oracles.get::<Membership>().servers();
        let is_older = |(place, member): (Place, &Arc<Member>)| {
            let keeps = member.id().is_some_and(|id| servers.contains(&id.0));
            place != than && keeps && !member.is_removed() && member.old.load(Ordering::Relaxed)
        };
        self.members.iter().enumerate().any(is_older)
    }

    /// Rolling upgrade of the remaining old members: each waits until the previous one serves again.
    pub async fn upgrade_all(self: &Arc<Self>) {
        for place in (0..self.members.len()).filter(|place| self.members[*place].old.load(Ordering::Relaxed)) {
            self.upgrade(place, (false, true), Duration::from_millis(100)).await;
            self.await_serving(place).await;
        }
    }
}
