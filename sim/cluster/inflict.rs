//! Injects each [`Fault`] into the cluster, and ends it. Multi-step faults are in [`stage`](super::stage).

use std::future::Future;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cairn_model::limits::WORKER_RENEWAL;
use cairn_raft::log::VOTE_FILE;
use cairn_simdisk::Damage;
use cairn_simdisk::{Files, PowerCut};
use futures_util::future::join;
use madsim::time::TimeHandle;

use super::disturbances::Scope;
use super::{Cluster, JOINT_PATIENCE, wait, wait_closely};
use crate::host::network::STALL_MAX;
use crate::host::timer::{sleep, timeout};
use crate::host::world::{CLEAN_CUT, Down};
use crate::oracle::disks;
use crate::oracle::promise::Promised;
use crate::plan::draw::CRASH_PATIENCE;
use crate::plan::fault::{Fault, Place};
use crate::record::trace::{Column, Note};

/// How long a node may take to notice that its disk has free space again. It checks every second, but its clock may be
/// frozen.
const ROOM_NOTICED: Duration = Duration::from_secs(60);
/// How long to wait for a host to perform the disk operations that precede its power cut.
const CUT_PATIENCE: Duration = Duration::from_secs(3);
/// The share of disks that report damage as a read error, in thousandths.
const CHECKSUMS_PERMILLE: u64 = 200;
/// The share of damaged logs that lose their end, in thousandths.
const TRUNCATED_PERMILLE: u64 = 300;
/// The maximum number of power cuts during a host's first start.
const BIRTHS_MAX: u64 = 4;
/// The extra delay of calls and replies to a delayed member. It is short enough that they still arrive in time.
const LATE: RangeInclusive<Duration> = Duration::from_secs(1)..=STALL_MAX;
/// The extra delay for a worker-only node, which fails over to another server sooner.
const LATE_FOR_WORKERS: RangeInclusive<Duration> = Duration::from_millis(300)..=Duration::from_millis(900);

impl Cluster {
    /// Fails a running host's disk after `operations` operations or a timeout, cuts its power, and reboots it after
    /// `down`.
    async fn cut_after(self: &Arc<Self>, place: Place, operations: u64, cut: PowerCut, down: Duration) {
        let host = &self.members[place].host;
        if !host.is_up() {
            return;
        }
        host.disk.cut_after(operations);
        wait(CUT_PATIENCE, || host.disk.is_cut()).await;
        // The node may already have noticed the failure and stopped.
        host.down(Down::Power(cut));
        sleep(down).await;
        self.boot(place);
    }

    /// Cuts the power of all hosts at once. The host `gone` stays off until all faults are healed.
    async fn black_out(self: &Arc<Self>, cut: PowerCut, gone: Option<Place>, down: Duration) {
        sometimes!(self.members.iter().all(|member| member.host.is_up()), "the power went for all at once");
        for member in &self.members {
            member.host.down(Down::Power(cut));
        }
        if let Some(gone) = gone {
            self.members[gone].present.store(false, Ordering::Relaxed);
        }
        sleep(down).await;
        (0..self.members.len()).for_each(|place| self.boot(place));
    }

    /// Injects one fault, and ends it.
    pub fn inflict(self: &Arc<Self>, fault: Fault) -> impl Future<Output = ()> + Send + 'static + use<> {
        let cluster = self.clone();
        async move {
            let trace = &cluster.world.trace;
            trace.planned(format_args!("fault {fault:?}"));
            let began = TimeHandle::current().elapsed();
            let span = || Column::Faults.span(format_args!("fault at {began:.3?}"), format_args!("{fault:?}"));
            trace.note(|| Note::Span(span(), true));
            let scope = Scope::of(&fault, &cluster.plan, cluster.leader());
            let disturbance = scope.map(|scope| cluster.disturbances.begin(scope));
            cluster.perform(fault).await;
            // A revoked worker may get its new credential only when the cluster is healed.
            if let Some(disturbance) = disturbance
                && !matches!(fault, Fault::Revoke { .. })
            {
                disturbance.end();
            }
            trace.note(|| Note::Span(span(), false));
        }
    }

    async fn perform(self: &Arc<Self>, fault: Fault) {
        let host = |place: Place| &self.members[place].host;
        let off = |place: Place, how: Down, down: Duration| async move {
            host(place).down(how);
            sleep(down).await;
            self.boot(place);
        };
        match fault {
            Fault::Kill { node, down } => off(node, Down::Kill, down).await,
            Fault::Power { node, cut, down } => off(node, Down::Power(cut), down).await,
            Fault::Recovery { node, cut, operations, down } => {
                off(node, Down::Power(cut), down).await;
                sometimes!(host(node).is_up(), "a node recovered under a disk that was about to go");
                self.cut_after(node, operations, cut, down).await;
            }
            Fault::Storm { node, times, down } => {
                for _ in 0..times {
                    off(node, Down::Kill, down).await;
                    sleep(down).await;
                }
            }
            Fault::Move { node, down } => self.move_away(node, Down::Kill, down).await,
            Fault::Blackout { cut, down, gone, after_joint } => {
                if let Some(after) = after_joint {
                    let is_joint = || self.watch.state().statuses.values().any(|status| status.joint);
                    wait(JOINT_PATIENCE, is_joint).await;
                    wait(JOINT_PATIENCE, || !is_joint()).await;
                    sleep(after).await;
                }
                self.black_out(cut, gone, down).await;
            }
            Fault::Stop { node, exits, down } => {
                self.stop(node, exits).await;
                off(node, Down::Kill, down).await;
            }
            Fault::Upgrade { node, back, exits, down } => self.upgrade(node, (back, exits), down).await,
            Fault::Pause { node, span } => {
                host(node).pause();
                sleep(span).await;
                host(node).resume();
            }
            Fault::Slow { node, span } => {
                let mut rng = self.world.rng.stream(&format!("slow {node} for {span:?}"));
                let mut left = span;
                host(node).set_slow(true);
                while !left.is_zero() {
                    let phase = Duration::from_millis(rng.range(20, 300)).min(left);
                    host(node).pause();
                    sleep(phase).await;
                    host(node).resume();
                    sleep(Duration::from_millis(rng.range(1, 50))).await;
                    left -= phase;
                }
                host(node).set_slow(false);
            }
            Fault::Cut { links, span } => self.cut(links, span).await,
            Fault::Strand { node, span } => {
                let network = &self.world.network;
                // The delay lasts longer than the renewal interval, so at least one renewal is late.
                network.set_late(self.id(node), Some(if node < self.plan.nodes { LATE } else { LATE_FOR_WORKERS }));
                sleep(2 * WORKER_RENEWAL).await;
                self.set_isolated(node, true);
                network.set_late(self.id(node), None);
                sleep(span.saturating_sub(2 * WORKER_RENEWAL)).await;
                self.set_isolated(node, false);
            }
            Fault::CutLockHolder { span } => {
                let holding = || *self.holding.lock().unwrap();
                wait(span, || holding().is_some()).await;
                let Some(client) = holding() else { return };
                let set = |cut| {
                    for member in self.members.iter().map(|member| member.host.id) {
                        self.world.network.set_cut(client, member, cut);
                        self.world.network.set_cut(member, client, cut);
                    }
                };
                set(true);
                sleep(span).await;
                set(false);
            }
            Fault::Full { node, left, span } => {
                let now = TimeHandle::current().elapsed();
                self.full_disks.lock().unwrap().push((now, now + span + ROOM_NOTICED));
                host(node).disk.set_free(left);
                sleep(span).await;
                host(node).disk.set_capacity(u64::MAX);
            }
            Fault::Link { from, to, weather, span } => {
                let (from, to) = (host(from).id, host(to).id);
                self.world.network.set_link(from, to, Some(weather));
                sleep(span).await;
                self.world.network.set_link(from, to, None);
            }
            Fault::Stall { node, files, span } => {
                host(node).stall.set(Some(files));
                sleep(span).await;
                host(node).stall.set(None);
            }
            Fault::DiskError { node, op, down } => {
                host(node).disk.fail_next(Some(op));
                sleep(down).await;
                host(node).disk.fail_next(None);
                self.boot(node);
            }
            Fault::Rot { node, damage, files, permille, stopped, down } => {
                let there = self.members[node].id().is_some() && self.members[node].present.load(Ordering::Relaxed);
                if !there || !self.affords_soon(node).await {
                    return;
                }
                // Set before the damage, so that no other member is lost meanwhile.
                self.members[node].rotten.store(true, Ordering::Relaxed);
                self.members[node].doubtful.store(true, Ordering::Relaxed);
                let has_copy = host(node).disk.durable(VOTE_FILE).boot().size(VOTE_FILE).is_ok_and(|bytes| bytes > 0);
                let can_repair = files == Files::Log && has_copy && host(node).disk.counts().rotten == 0;
                self.members[node].can_repair.store(can_repair, Ordering::Relaxed);
                let rng = &mut self.world.rng.stream(&format!("rot at {:?}", TimeHandle::current().elapsed()));
                if self.world.rng.stream(&format!("checksums {node}")).chance(CHECKSUMS_PERMILLE) {
                    host(node).disk.add_checksums();
                }
                if files == Files::Log && rng.chance(TRUNCATED_PERMILLE) {
                    host(node).down(Down::Kill);
                    self.watch.on_lost(host(node));
                    host(node).disk.truncate_log(1000 - permille.min(1000));
                    sleep(down).await;
                    return self.judge_rotten(node).await;
                }
                if stopped {
                    self.stop(node, true).await;
                } else if damage != Damage::Row && host(node).is_up() && rng.chance(700) {
                    return self.rot_running(node, damage, files, permille).await;
                }
                host(node).down(Down::Power(CLEAN_CUT));
                let before = Promised::of(&host(node).disk);
                host(node).rot(damage, files, permille);
                disks::on_damage(host(node), &before, &self.watch.violations);
                self.watch.on_lost(host(node));
                sleep(down).await;
                self.judge_rotten(node).await;
            }
            Fault::Replace { node, down } => {
                if self.members[node].id().is_some() && self.affords_soon(node).await {
                    self.replace(node, down).await;
                }
            }
            Fault::Crash { node, marks, cut, down } => {
                let hit = host(node).crash_at(marks);
                if let Ok(Ok(place)) = timeout(CRASH_PATIENCE, hit).await {
                    self.world.trace.event(format_args!("crash {} where {place}", self.id(node)));
                    sometimes!("a machine crashed at a marked place");
                    off(node, Down::Power(cut), down).await;
                }
                host(node).crash_nowhere();
            }
            Fault::WrongDisk { node, other, age } => self.mislead(node, other, age).await,
            Fault::Speed { node, ppm, span } => {
                host(node).clock.set_speed(Some(ppm));
                sleep(span).await;
                host(node).clock.set_speed(None);
            }
            Fault::Revoke { node, span } => self.revoke(node, span).await,
            Fault::Tidy { node } => host(node).tidy(),
            Fault::WallStep { node, millis } => host(node).clock.step_wall(millis),
            Fault::Transfer { to } => self.transfer(to).await,
            Fault::Defragment { node, cut: None, span } => {
                let time = TimeHandle::current();
                let until = time.now_instant() + span;
                loop {
                    self.defragment(node).await;
                    sleep(Duration::from_millis(10)).await;
                    if time.now_instant() >= until {
                        break;
                    }
                }
            }
            Fault::Defragment { node, cut: Some((after, cut)), .. } => {
                let _ = timeout(after, self.defragment(node)).await;
                off(node, Down::Power(cut), after).await;
            }
            Fault::Drain { node, span } => self.drain(node, span).await,
            Fault::TransferRace { to, other } => drop(join(self.transfer(to), self.transfer(other)).await),
            Fault::Remove { node, returns, cut } => {
                let removed = self.remove(node).await;
                if let Some((after, cut)) = cut.filter(|_| removed) {
                    sleep(after).await;
                    sometimes!("the power went for all just after a removal");
                    self.black_out(cut, None, Duration::from_millis(500)).await;
                }
                if returns {
                    let alone = self.world.rng.stream(&format!("return {node}")).chance(500);
                    self.return_removed(node, alone).await;
                }
            }
            Fault::RemoveLeader => {
                if let Some(leader) = self.leader() {
                    self.remove(leader).await;
                }
            }
            Fault::Join { node, birth, removed, expected } => {
                let awaited = self.expect(node, expected).await;
                self.bring(node);
                // Repeats the power cut while the node has no member id.
                for turn in 0..if birth.is_some() { BIRTHS_MAX } else { 0 } {
                    if let Some((operations, cut)) = birth.filter(|_| turn == 0 || self.members[node].id().is_none()) {
                        self.cut_after(node, operations + 3 * turn, cut, Duration::from_millis(500)).await;
                    }
                }
                if let Some(after) = removed {
                    let is_member = || {
                        let watched = self.watch.state();
                        let id = self.members[node].id();
                        id.is_some_and(|id| watched.statuses.values().any(|status| status.learners.contains(&id)))
                    };
                    wait(JOINT_PATIENCE, is_member).await;
                    sleep(after).await;
                    join(self.remove(node), self.remove(node)).await;
                } else if let Some(awaited) = awaited {
                    self.arrive(node, awaited, birth.is_some()).await;
                }
            }
            Fault::Far { .. }
            | Fault::Crowded { .. }
            | Fault::PauseLeader { .. }
            | Fault::Unanswered { .. }
            | Fault::Diverge { .. }
            | Fault::RemoveInMinority { .. }
            | Fault::RemoveToLast { .. }
            | Fault::RemoveAndIsolate { .. }
            | Fault::Echo { .. }
            | Fault::Behind { .. }
            | Fault::LateRenewals { .. }
            | Fault::LateUse { .. }
            | Fault::LateReturn { .. }
            | Fault::LateMove { .. }
            | Fault::LateWords { .. } => self.stage(fault).await,
            Fault::TransferInJoint { to } => {
                host(to).stall.set(Some(Files::All));
                wait_closely(JOINT_PATIENCE, Duration::from_millis(1), || self.watch.is_joint()).await;
                if self.watch.is_joint() {
                    self.transfer(to).await;
                }
                host(to).stall.set(None);
            }
        }
    }
}
