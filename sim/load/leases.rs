//! Load: clients that put a key of their own under leases, keep the leases alive for a while, and take a common lock.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::{Either, select};

use super::keys::number;
use super::protocol::{EtcdClient, Protocol};
use super::{Load, json};
use crate::client::Client;
use crate::ids::LeaseId;
use crate::io::RngStream;
use crate::proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
};
use crate::sim::cluster::CLIENT_TIMEOUT;
use crate::sim::oracle::key_leases;
use crate::sim::oracle::recovery::RECOVERY_MAX;
use crate::sim::record::history::Seen;
use crate::sim::run::{Run, Verdict};

/// The lock that all of them want at times.
const LOCK: &str = "wanted";
/// What the names of their keys begin with: none that others use do.
pub const PREFIX: &str = "held ";

/// What a holder did, and what came of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum What {
    /// The lease was granted, or lasts again, for so long from when that was asked for.
    Lasts(LeaseId, Duration),
    /// The lease is not there any more.
    Gone(LeaseId),
    /// It may end from now on: it is revoked.
    Revoked(LeaseId),
    /// The key has this value now, and is under this lease (0: none).
    Put(u64, LeaseId),
    /// The key may have this value under this lease, or may come to have it: whether that was carried out, or will be, is not known.
    MayPut(u64, LeaseId),
    /// The key has this value, or is not there.
    Found(Option<u64>),
    /// The lock is held by this lease, with a key that came into being then.
    Locked(LeaseId, u64),
    /// The same, and the holder counted on it all this time.
    Held(LeaseId, u64),
}

/// One of them, with the virtual times at which it began and ended.
#[derive(Clone, Debug)]
pub struct Note {
    /// Began.
    pub from: Duration,
    /// Ended.
    pub to: Duration,
    /// What.
    pub what: What,
}

/// What all holders of a run have noted, each for itself, in order.
#[derive(Default)]
pub struct LeaseHolders {
    notes: Mutex<Vec<Vec<Note>>>,
    has_long_leases: AtomicBool,
}

/// One of them at work.
struct Holder<'a> {
    protocol: &'a Protocol,
    number: usize,
    elapsed: &'a (dyn Fn() -> Duration + Sync),
    tell: &'a (dyn Fn(bool) + Sync),
    holders: &'a LeaseHolders,
}

#[async_trait(?Send)]
impl Load for LeaseHolders {
    fn start(self: Arc<Self>, run: &Run) {
        *self.notes.lock().unwrap() = vec![Vec::new(); run.cluster.plan.lease_holders];
        self.has_long_leases.store(run.cluster.plan.has_long_leases, Ordering::Relaxed);
        for number in 0..run.cluster.plan.lease_holders {
            let host = run.cluster.world.host();
            let (io, node) = host.boot();
            let io = run.cluster.plan.admit(io);
            let mut rng = run.rng(&format!("holder {number}"));
            // Each asks another member first.
            let mut endpoints = run.cluster.endpoints.clone();
            endpoints.rotate_left((number + 1) % run.cluster.endpoints.len());
            let protocol = match rng.chance(500) {
                true => {
                    let io = json::every_other(number as u64, io);
                    Protocol::Etcd(EtcdClient::new(io, &endpoints, CLIENT_TIMEOUT))
                }
                false => Protocol::Cairn(Client::new(io, &endpoints, CLIENT_TIMEOUT)),
            };
            let (holders, time, cluster) = (self.clone(), run.time.clone(), run.cluster.clone());
            run.background.start(&node, move |goes_on| async move {
                let tell = |holds: bool| *cluster.holding.lock().unwrap() = holds.then_some(host.id);
                holders.hold(&protocol, number, rng, (&|| time.elapsed(), &tell), &*goes_on).await;
            });
        }
    }

    /// Every lease that no client keeps alive any more ends, and the keys with it.
    async fn healed(&self, run: &Run) -> Result<(), Verdict> {
        if run.cluster.plan.lease_holders == 0 {
            return Ok(());
        }
        let (client, node) = run.client(RECOVERY_MAX);
        let (watch, time) = (run.cluster.watch.clone(), run.time.clone());
        run.ask(node.spawn(async move { key_leases::all_ended(&client, &time, &watch.violations).await })).await
    }
}

impl LeaseHolders {
    /// What each has noted.
    pub fn notes(&self) -> Vec<Vec<Note>> {
        self.notes.lock().unwrap().clone()
    }

    /// Has the holder of a number take and lose leases until `goes_on` says no more. `tell` is told when it counts on having the lock,
    /// and when no more.
    async fn hold(
        &self,
        protocol: &Protocol,
        number: usize,
        mut rng: RngStream,
        (elapsed, tell): (&(dyn Fn() -> Duration + Sync), &(dyn Fn(bool) + Sync)),
        goes_on: &(dyn Fn() -> bool + Sync),
    ) {
        let holder = Holder { protocol, number, elapsed, tell, holders: self };
        let mut value = 0;
        while goes_on() {
            if self.has_long_leases.load(Ordering::Relaxed) {
                holder.abandon_long(&mut rng).await;
                continue;
            }
            let ttl = rng.range(2, 13);
            if let Protocol::Cairn(client) = protocol
                && rng.chance(500)
            {
                let span = Duration::from_millis(rng.range(500, 8_000));
                holder.hold_lock(client, Duration::from_secs(ttl), span).await;
                continue;
            }
            let Some(lease) = holder.grant(ttl).await else {
                protocol.pause(Duration::from_millis(rng.range(50, 1_000))).await;
                continue;
            };
            if rng.chance(400) {
                holder.lock(lease, ttl, rng.range(1, 4)).await;
                continue;
            }
            value += 1;
            let is_put = holder.put(value, lease).await;
            let renewals = *rng.pick(&[0, 1, 3, 6]);
            // Most in good time, some just about when it ends.
            let pauses: [u64; 4] = [ttl * 150, ttl * 350, ttl * 600, ttl * 1_000 - 100];
            for _ in 0..renewals {
                protocol.pause(Duration::from_millis(*rng.pick(&pauses))).await;
                holder.ask(lease, is_put).await;
                holder.keep_alive(lease).await;
                holder.look().await;
            }
            match rng.range(0, 5) {
                0 => {
                    holder.revoke(lease).await;
                    holder.ask(lease, false).await;
                    holder.keep_alive(lease).await;
                }
                // It ends, and the key with it, and no sooner than its holder is told, who asks again and again.
                1 | 3 => {
                    let pause = Duration::from_millis(rng.range(200, 4_000));
                    while goes_on() && holder.ask(lease, is_put).await {
                        protocol.pause(pause).await;
                    }
                    holder.keep_alive(lease).await;
                }
                // It ends, and the key is under none, or soon under the next.
                2 => {
                    value += 1;
                    holder.put(value, LeaseId(0)).await;
                    protocol.pause(Duration::from_millis(rng.range(0, ttl * 1_500))).await;
                }
                _ => {}
            }
            holder.look().await;
        }
    }
}

impl Holder<'_> {
    fn note(&self, from: Duration, what: What) {
        let note = Note { from, to: (self.elapsed)(), what };
        self.holders.notes.lock().unwrap()[self.number].push(note);
    }

    fn key(&self) -> Bytes {
        format!("{PREFIX}{}", self.number).into()
    }

    async fn grant(&self, ttl: u64) -> Option<LeaseId> {
        let from = (self.elapsed)();
        let granted = self.protocol.grant(LeaseGrantRequest { id: 0, ttl: ttl.cast_signed() }).await.ok()?;
        let lease = LeaseId(granted.id);
        self.note(from, What::Lasts(lease, Duration::from_secs(granted.ttl.cast_unsigned())));
        Some(lease)
    }

    /// Puts the key. Says if that was certainly done.
    async fn put(&self, value: u64, lease: LeaseId) -> bool {
        let from = (self.elapsed)();
        let put = PutRequest {
            key: self.key(),
            value: value.to_be_bytes().to_vec().into(),
            lease: lease.0,
            ..PutRequest::default()
        };
        let done = self.protocol.put(put).await;
        match done {
            Ok(_) => self.note(from, What::Put(value, lease)),
            Err(Seen::NotDone | Seen::Full) => {}
            Err(_) => self.note(from, What::MayPut(value, lease)),
        }
        done.is_ok()
    }

    /// Asks what is left of the lease under which the key was put, if it was. Says whether it is there.
    async fn ask(&self, lease: LeaseId, is_put: bool) -> bool {
        let from = (self.elapsed)();
        match self.protocol.time_to_live(lease).await {
            Ok(Some(left)) => {
                self.note(from, What::Lasts(lease, Duration::from_secs(left.ttl.cast_unsigned())));
                if is_put && !left.keys.contains(&self.key()) {
                    self.note(from, What::Found(None));
                }
                return true;
            }
            Ok(None) => self.note(from, What::Gone(lease)),
            Err(_) => {}
        }
        false
    }

    async fn keep_alive(&self, lease: LeaseId) {
        let from = (self.elapsed)();
        match self.protocol.keep_alive(LeaseKeepAliveRequest { id: lease.0 }).await {
            Ok(0) => self.note(from, What::Gone(lease)),
            Ok(ttl) => self.note(from, What::Lasts(lease, Duration::from_secs(ttl))),
            Err(_) => {}
        }
    }

    /// Renews a lease that outlasts the grace of a new term, and follows it to its end.
    async fn abandon_long(&self, rng: &mut RngStream) {
        let lease = self.grant(rng.range(14, 19)).await;
        self.protocol.pause(Duration::from_millis(100)).await;
        let Some(lease) = lease else { return };
        for _ in 0..rng.range(2, 12) {
            self.keep_alive(lease).await;
            self.protocol.pause(Duration::from_secs(2)).await;
        }
        while self.ask(lease, false).await {
            self.protocol.pause(Duration::from_millis(500)).await;
        }
        self.revoke(lease).await;
    }

    /// Takes the lock, and keeps it for a while. Whoever waits in vain keeps the lease until it ends, or not.
    async fn lock(&self, lease: LeaseId, ttl: u64, renewals: u64) {
        let from = (self.elapsed)();
        let mut locked = Err(Seen::Unknown);
        // Who loses patience asks again, under the same lease.
        for _ in 0..4 {
            locked = self.protocol.lock(LOCK, lease.0, Duration::from_millis(ttl * 250)).await;
            if !matches!(locked, Err(Seen::Unknown | Seen::NotDone)) {
                break;
            }
        }
        match locked {
            Ok((_, token)) => self.note(from, What::Locked(lease, token)),
            // While the lease lasts, nobody takes away a place that was not left.
            Err(Seen::Got(None)) => return self.note(from, What::Gone(lease)),
            Err(_) => return,
        }
        for _ in 0..renewals {
            self.protocol.pause(Duration::from_millis(ttl * 300)).await;
            self.keep_alive(lease).await;
        }
        self.revoke(lease).await;
    }

    /// Holds the lock as `cairn lock` does: for a while, or until the lease cannot be kept alive any more.
    async fn hold_lock(&self, client: &Client, ttl: Duration, span: Duration) {
        let Ok(mut lease) = client.hold_lease(ttl).await else { return };
        let id = lease.id();
        let turn = match select(pin!(lease.keep()), pin!(client.wait_turn(LOCK, id, b""))).await {
            Either::Left(_) => None,
            Either::Right((turn, _)) => turn.ok(),
        };
        if let Some(turn) = turn {
            let from = (self.elapsed)();
            (self.tell)(true);
            let is_lost = matches!(select(pin!(lease.keep()), pin!(client.pause(span))).await, Either::Left(_));
            sometimes!(is_lost, "a client gave up a lock under a lease that it could not keep");
            if is_lost {
                lease.end().await; // so long it may take to stop what ran under it
            }
            (self.tell)(false);
            self.note(from, What::Held(id, turn.token.0));
        }
        let _ = lease.revoke().await;
    }

    async fn revoke(&self, lease: LeaseId) {
        // Whatever comes of it, it may have been done as soon as it was asked for.
        self.note((self.elapsed)(), What::Revoked(lease));
        let _ = self.protocol.revoke(LeaseRevokeRequest { id: lease.0 }).await;
    }

    async fn look(&self) {
        let from = (self.elapsed)();
        let range = RangeRequest { key: self.key(), ..RangeRequest::default() };
        if let Ok(reply) = self.protocol.range(range).await {
            self.note(from, What::Found(reply.kvs.first().map(|row| number(&row.value))));
        }
    }
}
