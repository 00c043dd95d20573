//! Network partitions: cuts and restores links between hosts.

use std::time::Duration;

use cairn_model::consensus::Role;

use crate::cluster::{Cluster, wait};
use crate::host::timer::sleep;
use crate::plan::fault::{Links, Place, Places};

impl Cluster {
    /// A running member that last reported being a candidate.
    fn candidate(&self) -> Option<Place> {
        let watched = self.watch.state();
        let campaigns = |id| watched.statuses.get(&id).is_some_and(|status| status.role == Role::Candidate);
        self.members.iter().position(|member| member.host.is_up() && member.id().is_some_and(campaigns))
    }

    fn set_cut(&self, from: Place, to: Place, cut: bool) {
        self.world.network.set_cut(self.id(from), self.id(to), cut && from != to);
    }

    /// Cuts or restores the links between two groups, in both directions.
    pub(super) fn set_between(&self, these: impl Fn(Place) -> bool, those: impl Fn(Place) -> bool, cut: bool) {
        let places = 0..self.members.len();
        for from in places.clone().filter(|place| these(*place)) {
            for to in places.clone().filter(|place| those(*place)) {
                self.set_cut(from, to, cut);
                self.set_cut(to, from, cut);
            }
        }
    }

    /// Isolates a member from all others, or reconnects it.
    pub fn set_isolated(&self, place: Place, cut: bool) {
        self.set_between(|from| from == place, |to| to != place, cut);
    }

    /// Cuts links for a while.
    pub(super) async fn cut(&self, links: Links, span: Duration) {
        let among = |these: Places| move |place: Place| these >> place & 1 == 1;
        match links {
            Links::OneWay { from, to } => {
                self.set_cut(from, to, true);
                sleep(span).await;
                self.set_cut(from, to, false);
            }
            Links::Isolate { node } => {
                self.set_isolated(node, true);
                sleep(span).await;
                self.set_isolated(node, false);
            }
            Links::Leader => {
                let Some(leader) = self.leader() else { return };
                self.set_isolated(leader, true);
                sleep(span).await;
                self.set_isolated(leader, false);
            }
            Links::LeaderDeaf => {
                let Some(leader) = self.leader() else { return };
                let set = |cut| (0..self.members.len()).for_each(|from| self.set_cut(from, leader, cut));
                set(true);
                sleep(span).await;
                set(false);
            }
            Links::Candidate => {
                let left = wait(span, || self.candidate().is_some()).await;
                if let Some(candidate) = self.candidate() {
                    sometimes!("a candidate was cut off");
                    self.set_isolated(candidate, true);
                    sleep(left).await;
                    self.set_isolated(candidate, false);
                }
            }
            Links::Halves { these } => {
                let set = |cut| self.set_between(among(these), |place| !among(these)(place), cut);
                set(true);
                sleep(span).await;
                set(false);
            }
            Links::Bridge { these, middle } => {
                let one = |place| place != middle && among(these)(place);
                let other = |place| place != middle && !among(these)(place);
                self.set_between(one, other, true);
                sleep(span).await;
                self.set_between(one, other, false);
            }
            Links::Flap { one, other, period } => {
                let (mut left, mut cut) = (span, false);
                while !left.is_zero() {
                    let phase = period.min(left);
                    cut = !cut;
                    self.set_between(|place| place == one, |place| place == other, cut);
                    sleep(phase).await;
                    left -= phase;
                }
                if cut {
                    self.set_between(|place| place == one, |place| place == other, false);
                }
            }
            Links::Swizzle { these } => {
                let places: Vec<Place> = (0..self.members.len()).filter(|place| among(these)(*place)).collect();
                let step = span / (2 * places.len().max(1) as u32);
                for place in &places {
                    self.set_isolated(*place, true);
                    sleep(step).await;
                }
                for place in places.iter().rev() {
                    sleep(step).await;
                    self.set_isolated(*place, false);
                }
            }
        }
    }
}
