//! Multi-step faults, in which each step waits for the effect of the previous one. They create situations that happen
//! to real machines, but that random faults reach only rarely.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cairn_model::ids::{Address, Index, NodeId};
use cairn_model::io::Io;
use cairn_model::limits::{BATCH_BYTES_MAX, SESSION_TTL};
use cairn_model::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, PutResponse, RequestOp, TxnRequest, compare, request_op,
};
use cairn_sdk::client::Client;
use cairn_simdisk::{Files, PowerCut};
use futures_util::future::join_all;
use madsim::runtime::NodeHandle;

use crate::cluster::{CLIENT_TIMEOUT, Cluster, wait, wait_closely};
use crate::host::network::{HostId, Words};
use crate::host::timer::sleep;
use crate::host::world::Down;
use crate::load::protocol::{EtcdClient, Protocol};
use crate::oracle::sessions::Sessions;
use crate::oracle::worker_leases::{LEASE_OVER, WorkerLeases};
use crate::plan::fault::{Fault, Place};
use crate::record::history::Seen;

/// The polling interval for short-lived conditions.
const CLOSELY: Duration = Duration::from_millis(1);
/// How long a step waits for the effect of the previous one.
const PATIENCE: Duration = Duration::from_secs(10);
/// How long a step waits for a lease to expire.
const LEASE_PATIENCE: Duration = Duration::from_secs(25);
/// The timeout of commands whose replies a fault checks.
const ANSWER_PATIENCE: Duration = Duration::from_secs(20);
/// The number of writes sent to a partitioned leader, and to its successor in the meantime.
const IN_VAIN: u64 = 30;
const MEANWHILE: u64 = 4;
/// The number of commands sent while replies are dropped.
const ASKED: u64 = 8;
/// How often `echo` replays each message.
const ECHOES: u64 = 5;
/// The number of sessions that are used as they expire, and the interval between those uses.
const USED_LATE: u64 = 5;
const USES_APART: Duration = Duration::from_millis(90);
/// The time from a restarted worker's first command to its registration, if its commands are delivered.
const REGISTERED: Duration = Duration::from_millis(250);
/// How often an operator tries to remove all voters but one.
const REMOVALS_MAX: usize = 10;

impl Cluster {
    /// Performs a multi-step fault.
    pub(super) async fn stage(self: &Arc<Self>, fault: Fault) {
        let network = &self.world.network;
        match fault {
            Fault::Far { delay, span } => {
                network.set_far(delay);
                sleep(span).await;
                network.set_far(Duration::ZERO);
            }
            Fault::Crowded { these, span } => {
                let these = || (0..self.members.len()).filter(move |place| these >> place & 1 == 1);
                these().for_each(|place| self.members[place].host.crowd.set(true));
                sleep(span).await;
                these().for_each(|place| self.members[place].host.crowd.set(false));
            }
            Fault::PauseLeader { span } => {
                if let Some(leader) = self.leader() {
                    let host = &self.members[leader].host;
                    host.pause();
                    sleep(span).await;
                    host.resume();
                }
            }
            Fault::Unanswered { direct, foreign, after, down } => {
                self.leave_unanswered((direct, foreign), after, down).await;
            }
            Fault::Diverge { cut, down } => self.diverge(cut, down).await,
            Fault::RemoveInMinority { down } => self.remove_in_minority(down).await,
            Fault::RemoveToLast { stalled, again, leads, cut, down } => {
                self.remove_to_last((stalled, again, leads), cut, down).await;
            }
            Fault::RemoveAndIsolate { node } => {
                let removed = self.remove(node).await;
                if removed {
                    self.return_removed(node, true).await;
                }
            }
            Fault::Echo { node, span, down } => self.echo(node, span, down).await,
            Fault::Behind { node, other, lag, span } => {
                let other = self.other_than_leader(other);
                let members = |place: Place| place < self.plan.nodes && place != other;
                self.set_between(|place| place == other, members, true);
                sleep(lag).await;
                self.set_between(|place| place == node, members, true);
                sleep(span).await;
                self.set_between(|place| place == node, members, false);
                self.set_between(|place| place == other, members, false);
            }
            Fault::LateRenewals { node, delay } => self.delay_renewals(node, delay).await,
            Fault::LateUse { delay } => self.use_late(delay).await,
            Fault::LateReturn { node, before, after } => self.return_late(node, before, after).await,
            Fault::LateMove { node, down, after } => self.move_twice(node, down, after).await,
            Fault::LateWords { node, down, span } => self.speak_late(node, down, span).await,
            other => unreachable!("{other:?} takes one step"),
        }
    }

    /// Returns `place`, or the next place if that is the leader's.
    fn other_than_leader(&self, place: Place) -> Place {
        if self.leader() == Some(place) { (place + 1) % self.plan.nodes } else { place }
    }

    /// Drops the replies to applied commands. After the first, kills all members, or only the leader if the client uses
    /// etcd's protocol. Checks that no write reported as not applied took effect.
    async fn leave_unanswered(self: &Arc<Self>, (direct, foreign): (bool, bool), after: Duration, down: Duration) {
        let network = &self.world.network;
        let Some(leader) = self.leader() else { return };
        let (io, at, node, _) = self.caller_of(|place| (place == leader) == direct);
        let client = Client::new(io.clone(), &at, CLIENT_TIMEOUT).with_attempt_timeout(ANSWER_PATIENCE);
        let opening = client.clone();
        if !node.spawn(async move { opening.put(b"open", b"", None).await.is_ok() }).await.unwrap_or(false) {
            return;
        }
        let members: BTreeSet<_> = (0..self.members.len()).map(|place| self.id(place)).collect();
        let before = network.counts().unanswered;
        network.set_unanswered(Some(Arc::new(move |from| members.contains(&from) != direct)));
        let what = format!("unanswered {before}");
        let protocol = match foreign {
            true => Protocol::Etcd(EtcdClient::new(io, &at, CLIENT_TIMEOUT)),
            false => Protocol::Cairn(client),
        };
        let asked =
            node.spawn(put_one_by_one(protocol, what, ASKED, |done| matches!(done, Err(Seen::NotDone | Seen::Full))));
        wait_closely(PATIENCE, CLOSELY, || network.counts().unanswered > before).await;
        if network.counts().unanswered > before {
            sometimes!(!direct, "the leader was gone just after it carried out what was passed on");
            sleep(after).await;
            match foreign {
                true => self.members[leader].host.down(Down::Kill),
                false => self.members.iter().for_each(|member| member.host.down(Down::Kill)),
            }
            sleep(CLIENT_TIMEOUT + down).await;
        }
        network.set_unanswered(None);
        (0..self.members.len()).for_each(|place| self.boot(place));
        for key in self.there(asked.await.unwrap_or_default(), true).await {
            let what = format!("{key:?} is there, though its client was told that it would not be");
            self.watch.violations.add("what was not done is not there", what);
        }
    }

    /// The keys that exist or, if `wanted` is false, do not exist. Keys that cannot be read are left out.
    async fn there(&self, keys: Vec<String>, wanted: bool) -> Vec<String> {
        let (client, node, _) = self.client_of(|_| true);
        let all = node.spawn(async move {
            let mut found = Vec::new();
            for key in keys {
                if client.get(key.as_bytes()).await.is_ok_and(|row| row.is_some() == wanted) {
                    found.push(key);
                }
            }
            found
        });
        all.await.unwrap_or_default()
    }

    /// A client on a new host that contacts only the selected members.
    fn client_of(&self, places: impl Fn(Place) -> bool) -> (Client, NodeHandle, HostId) {
        let (io, at, node, host) = self.caller_of(places);
        let client = Client::new(io, &at, ANSWER_PATIENCE).with_attempt_timeout(ANSWER_PATIENCE);
        (client, node, host)
    }

    /// Boots a new host for a client, and returns its `Io` and the selected members' addresses.
    fn caller_of(&self, places: impl Fn(Place) -> bool) -> (Io, Vec<Address>, NodeHandle, HostId) {
        let host = self.world.host();
        let (io, node) = host.boot();
        let at = (0..self.plan.nodes).filter(|place| places(*place)).map(|place| self.members[place].address());
        (self.plan.admit(io), at.collect(), node, host.id)
    }

    /// Partitions the leader so that it appends entries that it cannot commit, and cuts its power once its successor
    /// has overwritten them. Checks that every write that it acknowledged exists.
    async fn diverge(self: &Arc<Self>, cut: PowerCut, down: Duration) {
        let Some(old) = self.leader() else { return };
        let member = &self.members[old];
        let Some(id) = member.id() else { return };
        // Cairn's client limits its commands in flight; the etcd client sends all at once.
        let (io, at, node, _) = self.caller_of(|place| place == old);
        let for_padding = Protocol::Etcd(EtcdClient::new(io.clone(), &at, ANSWER_PATIENCE));
        let of_old = Protocol::Etcd(EtcdClient::new(io, &at, ANSWER_PATIENCE));
        let (of_others, others, _) = self.client_of(|place| place != old);
        // Opens the client's session before the partition.
        let client = of_others.clone();
        let opened = others.spawn(async move { client.put(b"diverge", b"", None).await.is_ok() });
        if !opened.await.unwrap_or(false) || self.leader() != Some(old) {
            return;
        }
        let rest = |place: Place| place != old && place < self.plan.nodes;
        self.set_between(|place| place == old, rest, true);
        node.spawn(pad_log(for_padding));
        let in_vain = node.spawn(put_one_by_one(of_old, "in vain".into(), IN_VAIN, |done| done.is_ok()));
        wait(PATIENCE, || self.leader().is_some_and(|leader| leader != old)).await;
        let meanwhile =
            others
                .spawn(put_one_by_one(Protocol::Cairn(of_others), "meanwhile".into(), MEANWHILE, |done| done.is_ok()));
        sleep(Duration::from_millis(MEANWHILE * 40)).await;
        let last = || self.watch.state().statuses.get(&id).map_or(Index(0), |status| status.last);
        let commit = || self.watch.state().statuses.get(&id).map_or(Index(0), |status| status.commit);
        let before = last();
        let committed = commit();
        self.set_between(|place| place == old, rest, false);
        // Pacing keeps the old leader's end short, so the successor's is often the longer one.
        let is_overwritten = || last() < before || committed < before && commit() > committed;
        let is_replaced = || is_overwritten() && self.leader().is_some_and(|leader| leader != old);
        wait_closely(PATIENCE / 4, CLOSELY, is_replaced).await;
        if is_replaced() {
            sometimes!(last() < before, "a longer end of a log was replaced by a shorter one");
            // Gives the node time to sync the new entries and send its reply.
            sleep(Duration::from_millis(6)).await;
            member.host.down(Down::Power(cut));
            sleep(down).await;
            self.boot(old);
        }
        let (Ok(acknowledged), _) = (in_vain.await, meanwhile.await) else { return };
        for key in self.there(acknowledged, false).await {
            let what = format!("{key:?} is not, though a leader that was cut off said so");
            self.watch.violations.add("what was acknowledged is there", what);
        }
    }

    /// The voters' places, with the leader's last.
    fn voters_by_place(&self) -> Vec<Place> {
        let voters = self.watch.voters().unwrap_or_default();
        let is_voter = |place: &Place| self.members[*place].id().is_some_and(|id| voters.contains(&id));
        let mut places: Vec<Place> = (0..self.plan.nodes).filter(is_voter).collect();
        places.sort_by_key(|place| self.leader() == Some(*place));
        places
    }

    /// Tries to remove a running voter while only a bare quorum is up.
    async fn remove_in_minority(self: &Arc<Self>, down: Duration) {
        let voters = self.voters_by_place();
        if voters.len() < 3 || voters.len().is_multiple_of(2) {
            return;
        }
        let (off, on) = voters.split_at((voters.len() - 1) / 2);
        off.iter().for_each(|place| self.members[*place].host.down(Down::Kill));
        sleep(4 * self.plan.election_timeout_max() + down).await;
        sometimes!("a member was to be removed while so many were off that the rest could not go on");
        self.remove(on[0]).await;
        off.iter().for_each(|place| self.boot(*place));
    }

    /// Removes all voters but one. Cuts the remaining voter's power as soon as the last removed one learns of its
    /// removal.
    async fn remove_to_last(
        self: &Arc<Self>,
        (stalled, again, leads): (bool, bool, bool),
        cut: PowerCut,
        down: Duration,
    ) {
        for _ in 0..REMOVALS_MAX {
            let voters = self.voters_by_place();
            let [removed, .., last] = voters[..] else { break };
            let Some(id) = self.members[removed].id() else { break };
            let knows = || {
                let watched = self.watch.state();
                watched.statuses.get(&id).is_none_or(|status| !status.voters.contains(&id))
            };
            let log_of_removed = || self.watch.state().statuses.get(&id).map_or(Index(0), |status| status.last);
            let (is_last, before) = (voters.len() == 2, log_of_removed());
            self.members[last].host.stall.set((is_last && (stalled || leads)).then_some(Files::All));
            let cluster = self.clone();
            let removal = madsim::task::spawn(async move { cluster.remove(removed).await });
            if is_last && leads {
                // The stalled leader cannot persist the removal, so it cannot commit it. The stall must then end,
                // because voting for a successor needs a write.
                wait_closely(PATIENCE, CLOSELY, || log_of_removed() > before).await;
                let cluster = self.clone();
                drop(madsim::task::spawn(async move { cluster.transfer(removed).await }));
                wait_closely(PATIENCE, CLOSELY, || self.leader() != Some(last)).await;
                self.members[last].host.stall.set(None);
            }
            wait_closely(PATIENCE, CLOSELY, knows).await;
            self.members[last].host.stall.set(None);
            if is_last && knows() {
                sometimes!("the power went for the last voter just after the last but one was removed");
                self.members[last].host.down(Down::Power(cut));
                sleep(down / 2).await;
                if again {
                    if leads {
                        // A graceful stop also persists the removal in the state.
                        self.stop(removed, true).await;
                    }
                    self.members[removed].host.down(Down::Kill);
                    self.boot(removed);
                }
                sleep(down / 2).await;
                self.boot(last);
                let _ = removal.await;
                break;
            }
            let _ = removal.await;
            wait(PATIENCE, || self.watch.voters().is_some_and(|left| !left.contains(&id))).await;
            sleep(Duration::from_millis(300)).await;
        }
    }

    /// Replays the Raft messages sent to one incarnation of a member to its next incarnation.
    async fn echo(self: &Arc<Self>, node: Place, span: Duration, down: Duration) {
        let (network, place) = (&self.world.network, self.other_than_leader(node));
        let host = &self.members[place].host;
        host.down(Down::Kill);
        sleep(down).await;
        self.boot(place);
        network.remember(host.id);
        sleep(span).await;
        host.down(Down::Kill);
        sleep(down).await;
        network.set_deaf(host.id, true);
        self.boot(place);
        network.echo(host.id, ECHOES, span);
        sleep(span).await;
        network.set_deaf(host.id, false);
    }

    fn lease_age(&self, id: NodeId) -> Option<Duration> {
        self.watch.state().oracles.get::<WorkerLeases>().age(id)
    }

    /// Delays a worker's renewals until its lease has just expired in the cluster.
    async fn delay_renewals(self: &Arc<Self>, node: Place, delay: Duration) {
        // The leader's own commands bypass the network, so they cannot be delayed.
        let node = if node < self.plan.nodes { self.other_than_leader(node) } else { node };
        let (network, host) = (&self.world.network, &self.members[node].host);
        let Some(id) = self.members[node].id() else { return };
        network.set_held(host.id, Words::Commands, true);
        wait_closely(LEASE_PATIENCE, CLOSELY, || {
            let age = self.lease_age(id);
            age.is_none_or(|age| age + 3 * delay >= LEASE_OVER)
        })
        .await;
        network.set_far(delay);
        wait_closely(PATIENCE / 4, CLOSELY, || self.lease_age(id).is_none_or(|age| age >= LEASE_OVER)).await;
        network.set_held(host.id, Words::Commands, false);
        sleep(10 * delay).await;
        network.set_far(Duration::ZERO);
    }

    /// Uses sessions just as their idle time reaches the TTL.
    async fn use_late(self: &Arc<Self>, delay: Duration) {
        let network = &self.world.network;
        let Some(leader) = self.leader() else { return };
        let mut sessions = Vec::new();
        for _ in 0..USED_LATE {
            let (client, node, host) = self.client_of(|place| place == leader);
            let opening = client.clone();
            let opened = node.spawn(async move { opening.put(b"late", b"", None).await.is_ok() });
            if opened.await.is_ok_and(|opened| opened) {
                sessions.extend(
                    self.watch.state().oracles.get::<Sessions>().newest().map(|session| (session, client, node, host)),
                );
            }
        }
        let Some((last, ..)) = sessions.last() else { return };
        let idle = || self.watch.state().oracles.get::<Sessions>().idle(*last);
        let soon = SESSION_TTL.saturating_sub(Duration::from_secs(1));
        wait(SESSION_TTL, || idle().is_none_or(|idle| idle >= soon)).await;
        // The commands are held in front of the leader, and all links get a high latency.
        let uses = sessions.iter().map(|(_, client, node, host)| {
            let client = client.clone();
            network.set_held(*host, Words::Commands, true);
            node.spawn(async move {
                // The first put races with the session's expiry; the second shows whether the session expired anyway.
                let _ = client.put(b"late", b"", None).await;
                let _ = client.put(b"late", b"", None).await;
            })
        });
        let uses: Vec<_> = uses.collect();
        network.set_far(delay);
        wait_closely(PATIENCE, CLOSELY, || idle().is_none_or(|idle| idle >= SESSION_TTL)).await;
        for (.., host) in &sessions {
            network.set_held(*host, Words::Commands, false);
            sleep(USES_APART).await;
        }
        join_all(uses).await;
        network.set_far(Duration::ZERO);
    }

    /// Restarts a worker just before its lease expires, and delays its traffic in both directions.
    async fn return_late(self: &Arc<Self>, node: Place, before: Duration, after: Duration) {
        let (network, host) = (&self.world.network, &self.members[node].host);
        let Some(id) = self.members[node].id() else { return };
        host.down(Down::Kill);
        wait(LEASE_PATIENCE, || self.lease_age(id).is_none_or(|age| age + before >= LEASE_OVER)).await;
        network.set_held(host.id, Words::Commands, true);
        let (held, expired) = (network.counts().held, self.watch.state().oracles.get::<WorkerLeases>().expired(id));
        self.boot(node);
        wait(PATIENCE / 4, || network.counts().held > held).await;
        // The worker first reports its attempts' outcomes, and must receive an update before it registers.
        sleep(REGISTERED).await;
        network.set_deaf(host.id, true);
        let is_over = || self.watch.state().oracles.get::<WorkerLeases>().expired(id) != expired;
        let before = is_over();
        wait(PATIENCE / 2, is_over).await;
        sometimes!(
            network.counts().held > held && !before && is_over(),
            "a worker came back just before its lease was over, and was heard after"
        );
        sleep(after).await;
        network.set_held(host.id, Words::Commands, false);
        // Longer than the polling interval of an idle worker.
        sleep(Duration::from_millis(2_500)).await;
        network.set_deaf(host.id, false);
    }

    /// Changes a member's address twice, and delivers its first `Move` request after the second.
    async fn move_twice(self: &Arc<Self>, node: Place, down: Duration, after: Duration) {
        let (network, host) = (&self.world.network, &self.members[node].host);
        let held = network.counts().moves_held;
        network.set_held(host.id, Words::Moves, true);
        self.move_away(node, Down::Kill, down).await;
        wait_closely(PATIENCE, CLOSELY, || network.counts().moves_held > held).await;
        // A power cut, because closing the connection would cancel the held request.
        self.move_away(node, Down::Power(PowerCut { drop_permille: 0, tear_permille: 0 }), down).await;
        let gate = network.let_pass(host.id, Words::Moves);
        sleep(after).await;
        if let Some(gate) = gate {
            network.open(gate);
        }
    }

    /// Delivers a worker's last commands of one incarnation during its next.
    async fn speak_late(self: &Arc<Self>, node: Place, down: Duration, span: Duration) {
        // The leader's own commands bypass the network, so they cannot be delayed.
        let node = if node < self.plan.nodes { self.other_than_leader(node) } else { node };
        let (network, host) = (&self.world.network, &self.members[node].host);
        let Some(id) = self.members[node].id() else { return };
        let life = || self.watch.state().oracles.get::<WorkerLeases>().life(id);
        let (before, held) = (life(), network.counts().held);
        network.set_held(host.id, Words::Commands, true);
        let cluster = self.clone();
        let stopping = madsim::task::spawn(async move { cluster.stop(node, false).await });
        wait_closely(PATIENCE, CLOSELY, || network.counts().held > held).await;
        // The cluster does not know that the worker is stopping: it assigns tasks, which the worker hands back.
        sleep(span).await;
        host.down(Down::Kill);
        let _ = stopping.await;
        sleep(down).await;
        let gate = network.let_pass(host.id, Words::Commands);
        self.boot(node);
        wait_closely(PATIENCE, CLOSELY, || life() != before).await;
        sleep(span).await;
        if let Some(gate) = gate {
            network.open(gate);
        }
    }
}

/// Makes a leader that cannot commit append entries. It holds small commands back, so these are large; they change
/// nothing.
async fn pad_log(protocol: Protocol) {
    let value = Some(compare::TargetUnion::Value(vec![0; BATCH_BYTES_MAX / 4].into()));
    let target = compare::CompareTarget::Value.into();
    let compare = Compare { key: "padding".into(), target, target_union: value, ..Compare::default() };
    let delete = DeleteRangeRequest { key: "padding".into(), ..DeleteRangeRequest::default() };
    let delete = RequestOp { request: Some(request_op::Request::RequestDeleteRange(delete)) };
    let txn = TxnRequest { compare: vec![compare], success: vec![delete], failure: vec![] };
    let protocol = &protocol;
    let txn = &txn;
    let send = |number: u64| async move {
        protocol.pause(Duration::from_millis(number * 30)).await;
        let _ = protocol.txn(txn.clone()).await;
    };
    join_all((0..IN_VAIN / 2).map(send)).await;
}

/// Puts `count` keys at short intervals, without waiting for replies. Returns the keys whose outcome satisfies
/// `wanted`.
async fn put_one_by_one(
    protocol: Protocol,
    what: String,
    count: u64,
    wanted: impl Fn(Result<PutResponse, Seen>) -> bool + Copy + Send + 'static,
) -> Vec<String> {
    let protocol = &protocol;
    let put = |number: u64| {
        let key = format!("{what} {number}");
        let put = PutRequest { key: key.clone().into(), ..PutRequest::default() };
        async move {
            protocol.pause(Duration::from_millis(number * 15)).await;
            wanted(protocol.put(put).await).then_some(key)
        }
    };
    join_all((0..count).map(put)).await.into_iter().flatten().collect()
}
