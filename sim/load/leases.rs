//! Load: clients that put a key of their own under leases, keep the leases alive for a while, and take a common lock.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use cairn_model::ids::LeaseId;
use cairn_model::io::RngStream;
use cairn_model::proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
};
use cairn_sdk::client::Client;
use futures_util::future::{Either, select};

use super::keys::number;
use super::protocol::{EtcdClient, Protocol};
use super::{Load, json};
use crate::cluster::CLIENT_TIMEOUT;
use crate::oracle::key_leases;
use crate::oracle::recovery::RECOVERY_MAX;
use crate::record::history::Seen;
use crate::run::{Run, Verdict};

/// The lock that the holders contend for.
const LOCK: &str = "wanted";
/// The prefix of the holders' keys, which no other load uses.
pub const PREFIX: &str = "held ";

/// An action of a lease holder, with its outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum What {
    /// The lease is valid for this long, counted from when the request was sent.
    Lasts(LeaseId, Duration),
    /// The lease does not exist.
    Gone(LeaseId),
    /// A revocation was sent, so the lease may end from now on.
    Revoked(LeaseId),
    /// The key has this value now, and is under this lease (0: none).
    Put(u64, LeaseId),
    /// A put of this value under this lease had an unknown outcome. It may have been applied, or may be applied later.
    MayPut(u64, LeaseId),
    /// A read returned this value, or found no key.
    Found(Option<u64>),
    /// The lock was acquired under this lease; the number is the lock key's create revision.
    Locked(LeaseId, u64),
    /// Like `Locked`, and the holder relied on the lock for the note's whole interval.
    Held(LeaseId, u64),
}

/// An action, with its start and end in virtual time.
#[derive(Clone, Debug)]
pub struct Note {
    /// The start time.
    pub from: Duration,
    /// The end time.
    pub to: Duration,
    /// The action and its outcome.
    pub what: What,
}

/// The notes of each lease holder of a run, in order.
#[derive(Default)]
pub struct LeaseHolders {
    notes: Mutex<Vec<Vec<Note>>>,
    has_long_leases: AtomicBool,
}

/// One running lease holder.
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
            // Each holder starts with a different member.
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

    /// Checks that every abandoned lease expires, and that its keys are deleted.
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
    /// The notes of each holder.
    pub fn notes(&self) -> Vec<Vec<Note>> {
        self.notes.lock().unwrap().clone()
    }

    /// Runs one holder, which acquires and loses leases until `goes_on` returns false. Calls `tell` when the holder
    /// starts and stops relying on the lock.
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
            // Most renewals are early; some race with the expiry.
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
                // Polls the lease until it expires. Neither it nor its key may vanish before the reported TTL is over.
                1 | 3 => {
                    let pause = Duration::from_millis(rng.range(200, 4_000));
                    while goes_on() && holder.ask(lease, is_put).await {
                        protocol.pause(pause).await;
                    }
                    holder.keep_alive(lease).await;
                }
                // Detaches the key and lets the lease expire. The key may be attached to the next lease by then.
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
        self.note(from, What::Lasts(lease, Duration::from_secs(ttl.max(granted.ttl.cast_unsigned()))));
        Some(lease)
    }

    /// Puts the key. Returns whether the put was acknowledged.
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

    /// Queries a lease's remaining TTL, and returns true if the reply shows that it exists. With `is_put`, the key
    /// should be attached to it.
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

    /// Acquires the lock, and holds it for a while. If acquiring fails, the lease is not revoked here.
    async fn lock(&self, lease: LeaseId, ttl: u64, renewals: u64) {
        let from = (self.elapsed)();
        let mut locked = Err(Seen::Unknown);
        // Retries after a timeout, under the same lease.
        for _ in 0..4 {
            locked = self.protocol.lock(LOCK, lease.0, Duration::from_millis(ttl * 250)).await;
            if !matches!(locked, Err(Seen::Unknown | Seen::NotDone)) {
                break;
            }
        }
        match locked {
            Ok((_, token)) => self.note(from, What::Locked(lease, token)),
            // A waiter's key in the lock queue vanishes only if its lease has ended.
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
                lease.end().await; // stopping the guarded work may take so long
            }
            (self.tell)(false);
            self.note(from, What::Held(id, turn.token.0));
        }
        let _ = lease.revoke().await;
    }

    async fn revoke(&self, lease: LeaseId) {
        // Noted first: whatever the reply, the revocation may take effect as soon as it is sent.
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
