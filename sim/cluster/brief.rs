//! Brief faults: the plan's faults come round again while a healed cluster is exercised.
//!
//! They come one at a time, and each is so short that no lease ends. Cairn promises that such a fault costs only a delay,
//! so an exercise has no excuse in them, and is never repeated.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use cairn_model::io::RngStream;
use cairn_model::limits::FRAME_MESSAGES_MAX;
use cairn_raft::core::Flow;
use futures_util::future::join;
use madsim::time::TimeHandle;
use tokio::sync::oneshot;

use super::Cluster;
use crate::host::network::Weather;
use crate::host::timer::{sleep, timeout};
use crate::host::world::Host;
use crate::plan::fault::{Fault, Links, Place};

const SPAN_MAX: Duration = Duration::from_millis(1_500);
/// A node may be a suspect, or behind, for this long after a brief fault.
pub(crate) const AFTERMATH: Duration = Duration::from_secs(8);
/// The cluster recovers from one fault before the next. The range is in milliseconds.
const PAUSE: (u64, u64) = (10_000, 25_000);

impl Cluster {
    /// Runs `body` under brief faults.
    pub(crate) async fn under_brief_faults<T>(self: &Arc<Self>, body: impl Future<Output = T>) -> T {
        let inflict = async |fault, _: &mut RngStream| {
            if let Some(fault) = self.shorten(fault) {
                let _alone = self.one_fault.lock().await;
                self.inflict(fault).await;
            }
        };
        let result = self.alongside("brief faults", body, inflict).await;
        // A node that the last fault has restarted may not listen yet.
        sleep(SPAN_MAX).await;
        result
    }

    /// Runs the drill of another cluster, whose nodes the drill itself starts. Its hosts are frozen or cut off briefly.
    pub(crate) async fn drill_under_brief_faults<T>(&self, hosts: &[Arc<Host>], body: impl Future<Output = T>) -> T {
        let inflict = async |fault: Fault, rng: &mut RngStream| {
            let (host, span) = (rng.pick(hosts), fault.span().min(SPAN_MAX));
            if matches!(fault, Fault::Cut { .. }) {
                let set = |cut| {
                    for other in hosts.iter().filter(|other| other.id != host.id) {
                        self.world.network.set_cut(host.id, other.id, cut);
                        self.world.network.set_cut(other.id, host.id, cut);
                    }
                };
                set(true);
                sleep(span).await;
                set(false);
            } else {
                host.pause();
                sleep(span).await;
                host.resume();
            }
        };
        self.alongside(&format!("brief faults of host {}", hosts[0].id), body, inflict).await
    }

    async fn alongside<T>(
        &self,
        label: &str,
        body: impl Future<Output = T>,
        inflict: impl AsyncFn(Fault, &mut RngStream),
    ) -> T {
        let (done, mut is_done) = oneshot::channel::<()>();
        let faults = async {
            let mut rng = self.world.rng.stream(label);
            let mut pause = rng.range(0, PAUSE.0);
            while !self.plan.faults.is_empty() && timeout(Duration::from_millis(pause), &mut is_done).await.is_err() {
                inflict(rng.pick(&self.plan.faults).1, &mut rng).await;
                pause = rng.range(PAUSE.0, PAUSE.1);
            }
        };
        let body = async {
            let result = body.await;
            drop(done);
            result
        };
        self.world.network.set_weather(self.fair_weather());
        let (result, ()) = join(body, faults).await;
        self.world.network.set_weather(Weather::CALM);
        result
    }

    /// Whether a node may look unreachable although the cluster is healed.
    pub(crate) fn may_flicker(&self) -> bool {
        self.may_have_flickered(TimeHandle::current().elapsed())
    }

    /// Whether a node may have looked unreachable at some time from `since` on.
    pub(crate) fn may_have_flickered(&self, since: Duration) -> bool {
        let from = since.saturating_sub(AFTERMATH);
        !self.world.network.mishaps(from..=Duration::MAX).is_empty() || !self.disturbances.since(from).is_empty()
    }

    /// The plan's weather, without what makes a cluster miss its deadlines.
    fn fair_weather(&self) -> Weather {
        let Weather { delay_min, delay_max, lose_permille, repeat_permille, corrupt_per_100k, reset_per_100k, .. } =
            self.plan.weather;
        let lose_permille = if self.plan.catches_up_as_usual() { lose_permille.min(20) } else { 0 };
        let mut weather = Weather { lose_permille, repeat_permille, ..Weather::CALM };
        if self.plan.flow == Flow::default() {
            (weather.delay_min, weather.delay_max) = (delay_min, delay_max);
        }
        // With tiny messages in tiny frames, a member needs so many frames to catch up that each of its streams would break.
        let has_tiny_messages = self.plan.flow.append_bytes < Flow::default().append_bytes;
        if !has_tiny_messages || cairn_model::limit!(FRAME_MESSAGES_MAX) == FRAME_MESSAGES_MAX {
            (weather.corrupt_per_100k, weather.reset_per_100k) = (corrupt_per_100k, reset_per_100k);
        }
        weather
    }

    /// The brief form of a fault, if it has one.
    fn shorten(&self, fault: Fault) -> Option<Fault> {
        let span = fault.span().clamp(Duration::from_millis(100), SPAN_MAX);
        let leader = self.leader();
        let brief = match fault {
            Fault::Transfer { .. } | Fault::Defragment { cut: None, .. } => return Some(fault),
            Fault::Kill { node, .. }
            | Fault::Power { node, .. }
            | Fault::Recovery { node, .. }
            | Fault::Stop { node, .. }
            | Fault::Upgrade { node, .. }
            | Fault::Storm { node, .. }
            | Fault::Crash { node, .. }
            | Fault::DiskError { node, .. }
            | Fault::Move { node, .. } => Fault::Kill { node, down: span },
            Fault::Pause { node, .. } | Fault::Slow { node, .. } | Fault::Stall { node, .. } => {
                Fault::Pause { node, span }
            }
            Fault::PauseLeader { .. } => Fault::Pause { node: leader?, span },
            Fault::Strand { node, .. } => Fault::Cut { links: Links::Isolate { node }, span },
            Fault::Link { from, to, .. } => Fault::Cut { links: Links::OneWay { from, to }, span },
            Fault::Cut { links, .. } => Fault::Cut { links, span },
            _ => Fault::Kill { node: leader?, down: span },
        };
        // A recovery that is slower than by default may outlast a lease.
        let is_worker = |place: &Place| *place >= self.plan.nodes;
        let hits_only_workers = !matches!(brief, Fault::Cut { .. }) && brief.places().iter().all(is_worker);
        // A node on a damaged disk may not start again.
        let is_sound = self.members.iter().all(|member| !member.is_rotten());
        (is_sound && (hits_only_workers || self.plan.recovers_as_usual())).then_some(brief)
    }
}
