//! A trial shows that this node can start its singletons and kinds, while the nodes of the old version still run.
//!
//! ```text
//!   this node:   reserves ─────────────────────────────────► claims ──► starts the actor ──(fails)──► releases
//!   the holder:      └──► stops the actor, and releases it ────┘                                         └──► has it again
//! ```
//!
//! The claim is an ordinary one, so the actor never runs twice. The reservation only keeps other nodes from being quicker.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_model::io::TaskHandle;
use cairn_model::limits::ACTOR_KINDS_MAX;
use cairn_model::proto::etcdserverpb::RangeRequest;
use cairn_model::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use cairn_model::proto::v1::TrialResult;
use cairn_model::proto::v1::actor_claim::Kind;
use cairn_model::rules::actor::{ACTIVATIONS, ActorAddress, RESERVATIONS, STATES};
use cairn_model::time::Monotonic;
use futures_util::future::{BoxFuture, join_all};

use super::publisher::{self, claim_of};
use super::registration::Registration;
use super::{Cluster, activation};
use crate::actor::cell::AnyCell;
use crate::actor::life::{START_TIMEOUT, STOP_TIMEOUT};
use crate::actor::system::Core;
use crate::actor::{Error, ErrorKind, Exit, System, lock};
use crate::client::with_prefix;

/// How long a holder may take beyond the actor's stop timeout. One that is lost meanwhile has lost its lease by then.
const HAND_OVER_MARGIN: Duration = Duration::from_secs(10);
/// How long a holder waits for a virtual actor's deferred replies, as in a shutdown.
const REPLY_PATIENCE: Duration = Duration::from_secs(1);
/// How long a singleton that has started is watched. Its first timer or message may make its supervisor give up.
const WATCH: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(50);
/// The actors for a kind's trial are chosen among so many that have saved last.
const KEYS_READ: i64 = 32;
/// How many inactive actors of a kind are tried. One may fail for its own state, under any version.
const INACTIVE_TRIED: usize = 3;

enum Verdict {
    /// With the actor's address.
    Proven(String),
    Unproven(String),
    Failed(String),
}

impl System {
    /// Takes over this node's singletons, and an existing actor of each of its kinds, and says whether they have started.
    ///
    /// # Errors
    /// There is no verdict yet, as when the cluster does not answer or an application is still starting.
    #[doc(hidden)]
    pub fn trial(&self) -> BoxFuture<'_, Result<TrialResult, Error>> {
        Box::pin(async {
            let cluster = self.0.cluster()?;
            let _turn = cluster.trial.lock().await;
            let last_hand_over = Mutex::new(self.0.io.clock.now());
            Trial { core: &self.0, cluster, registration: cluster.registration()?, last_hand_over }.run().await
        })
    }
}

struct Trial<'a> {
    core: &'a Arc<Core>,
    cluster: &'a Cluster,
    registration: Arc<Registration>,
    /// A supervisor hands its singletons over one at a time, so each arrival gives the others more time.
    last_hand_over: Mutex<Monotonic>,
}

impl Trial<'_> {
    async fn run(&self) -> Result<TrialResult, Error> {
        let mut result = TrialResult { failures: self.core.parts.failures()?, ..TrialResult::default() };
        if !result.failures.is_empty() {
            return Ok(result);
        }
        let kinds = self.cluster.kinds.names();
        let mut singletons = self.core.cells();
        singletons.retain(|cell| cell.control().is_singleton());
        if singletons.len() > ACTOR_KINDS_MAX {
            result.unproven.push(format!("only {ACTOR_KINDS_MAX} of {} singletons are tried", singletons.len()));
            singletons.truncate(ACTOR_KINDS_MAX);
        }
        let stop_timeout = singletons.iter().map(|cell| cell.control().stop_timeout()).max().unwrap_or_default();
        let mut of_singletons = Vec::new();
        for cell in &singletons {
            of_singletons.push(self.try_singleton(&**cell, stop_timeout + HAND_OVER_MARGIN));
        }
        let of_kinds = join_all(kinds.iter().map(|kind| self.try_kind(kind))).await;
        // A version that has failed already must not get the singletons, because it would keep those that start.
        if of_kinds.iter().any(|verdict| matches!(verdict, Ok(Verdict::Failed(_)) | Err(_))) {
            of_singletons.clear();
        }
        let of_singletons = join_all(of_singletons).await;
        let mut undecided = None;
        for verdict in of_singletons.into_iter().chain(of_kinds) {
            match verdict {
                Ok(Verdict::Proven(address)) => result.proven.push(address),
                Ok(Verdict::Unproven(why)) => result.unproven.push(why),
                Ok(Verdict::Failed(why)) => result.failures.push(why),
                Err(error) => undecided = Some(error),
            }
        }
        // A kind may have no actors because all have failed, and a supervisor may have given a singleton up.
        if result.failures.is_empty() {
            result.failures.extend(self.core.failed_starts().into_iter().map(|(_, check)| check.failure));
        }
        match undecided {
            Some(error) if result.failures.is_empty() => Err(error),
            _ => Ok(result),
        }
    }

    async fn try_singleton(&self, cell: &dyn AnyCell, patience: Duration) -> Result<Verdict, Error> {
        let control = cell.control();
        let address = format!("{}@global", control.name);
        if control.last_start() == Some(Ok(())) {
            return Ok(Verdict::Proven(address));
        }
        control.forget_failed_start();
        let _reservation = self.reserve(&control.name).await?;
        let clock = &self.core.io.clock;
        *lock(&self.last_hand_over) = clock.now();
        // The standby claims the name by itself, and bounds its own start.
        loop {
            let outcome = control.last_start();
            if outcome.is_some() || control.has_global_name() {
                *lock(&self.last_hand_over) = clock.now();
            }
            let is_late = clock.now() >= *lock(&self.last_hand_over) + patience;
            match outcome {
                Some(Ok(())) => return self.watch(cell, address).await,
                Some(Err(why)) => return Ok(Verdict::Failed(why)),
                None if control.is_closed() => return Err(Error::unavailable(format!("{address} was stopped"))),
                None if is_late => return Ok(not_handed_over(&address)),
                None => self.pause().await?,
            }
        }
    }

    /// A failure that the supervisor repairs does not count, because a caller's message may be at fault.
    async fn watch(&self, cell: &dyn AnyCell, address: String) -> Result<Verdict, Error> {
        let until = self.core.io.clock.now() + WATCH;
        while self.core.io.clock.now() < until {
            if let Some(exit) = cell.control().final_exit() {
                if matches!(exit, Exit::Failed(_)) {
                    return Ok(Verdict::Failed(format!(
                        "{address} has started, and its supervisor has given up: {exit}"
                    )));
                }
                break;
            }
            self.pause().await?;
        }
        Ok(Verdict::Proven(address))
    }

    async fn try_kind(&self, kind: &str) -> Result<Verdict, Error> {
        if let Some(address) = self.cluster.kinds.first_restored(kind) {
            return Ok(Verdict::Proven(address));
        }
        let clock = &self.core.io.clock;
        let began = clock.now();
        let mut verdict = Verdict::Unproven(format!("the kind {kind} has no actors"));
        for address in self.candidates(kind).await? {
            match self.try_actor(&address).await? {
                Verdict::Unproven(_) if matches!(verdict, Verdict::Failed(_)) => {}
                next => verdict = next,
            }
            // A version that hangs must not hold up the callers of an active actor, too.
            if matches!(verdict, Verdict::Proven(_)) || clock.now().since(began) >= START_TIMEOUT {
                break;
            }
        }
        Ok(verdict)
    }

    /// The actors to try, in order. An inactive one comes first, because no caller notices its trial. One without a saved
    /// state proves less, so it counts only in a kind that has saved nothing.
    async fn candidates(&self, kind: &str) -> Result<Vec<String>, Error> {
        // The old version runs the actors that have saved last. A state that this node has created would prove nothing.
        let recent = RangeRequest {
            sort_target: SortTarget::Mod.into(),
            sort_order: SortOrder::Descend.into(),
            max_create_revision: self.registration.incarnation.cast_signed(),
            ..RangeRequest::default()
        };
        let saved = self.addresses(STATES, kind, recent).await?;
        if saved.is_empty() {
            let anywhere = self.addresses(ACTIVATIONS, kind, RangeRequest::default()).await?;
            let active = self.registration.activations.first_active(kind).into_iter().chain(anywhere);
            return Ok(active.chain(self.cluster.kinds.first_failed(kind)).take(1).collect());
        }
        let mut inactive = Vec::new();
        let mut active = None;
        for address in saved {
            match self.cluster.client.get(format!("{ACTIVATIONS}{address}")).await? {
                Some(_) => active = Some(address),
                None => inactive.push(address),
            }
        }
        Ok(inactive.into_iter().take(INACTIVE_TRIED).chain(active).collect())
    }

    async fn addresses(&self, prefix: &str, kind: &str, choice: RangeRequest) -> Result<Vec<String>, Error> {
        let (key, range_end) = with_prefix(format!("{prefix}{kind}/").as_bytes());
        let range = RangeRequest { key, range_end, limit: KEYS_READ, keys_only: true, ..choice };
        let rows = self.cluster.client.range(range).await?.kvs;
        let addresses = rows.iter().filter_map(|row| std::str::from_utf8(&row.key).ok()?.strip_prefix(prefix));
        Ok(addresses.filter(|it| ActorAddress::parse(it, None).is_ok()).map(String::from).collect())
    }

    async fn try_actor(&self, address: &str) -> Result<Verdict, Error> {
        let key = format!("{ACTIVATIONS}{address}");
        let was_active = self.cluster.client.get(&key).await?.is_some();
        let _reservation = self.reserve(address).await?;
        let clock = &self.core.io.clock;
        let deadline = clock.now() + STOP_TIMEOUT + HAND_OVER_MARGIN;
        loop {
            let holder = self.cluster.client.get(&key).await?;
            let is_late = clock.now() >= deadline;
            if holder.is_none_or(|holder| holder.value == self.core.name.as_bytes()) {
                match activation::activate_here(self.core, &self.registration, address).await {
                    Ok(()) => return Ok(Verdict::Proven(address.into())),
                    Err(error) if error.kind() == ErrorKind::Failed => {
                        if was_active {
                            activation::wake_successor(self.core, address);
                        }
                        return Ok(Verdict::Failed(error.to_string()));
                    }
                    Err(error) if is_late => return Err(error),
                    Err(_) => {}
                }
            } else if is_late {
                return Ok(not_handed_over(address));
            }
            // A caller's activation on this node may have used up the reservation, and failed.
            if self.cluster.client.get(format!("{RESERVATIONS}{address}")).await?.is_none() {
                let again = self.registration.publisher.submit(Some(claim_of(Kind::Reservation, address, "")));
                publisher::within(self.core, again).await?;
            }
            self.pause().await?;
        }
    }

    /// Reserves a global name or an activation until this node claims it, or the result is dropped.
    async fn reserve(&self, name: &str) -> Result<TaskHandle, Error> {
        let claim = claim_of(Kind::Reservation, name, "");
        let reserved = self.registration.publisher.submit(Some(claim.clone()));
        let registration = self.registration.clone();
        let guard = TaskHandle::new(move || drop(registration.publisher.release(claim)));
        publisher::within(self.core, reserved).await?;
        Ok(guard)
    }

    /// Fails if the node could start no actor anyway.
    async fn pause(&self) -> Result<(), Error> {
        self.core.io.clock.sleep(POLL).await;
        if self.core.is_stopping() {
            return Err(self.core.stopping());
        }
        if self.registration.lease.holds(&*self.core.io.clock) { Ok(()) } else { Err(publisher::lost()) }
    }
}

fn not_handed_over(address: &str) -> Verdict {
    Verdict::Unproven(format!("{address} was not handed over; its node may have an SDK older than 0.5"))
}

/// Hands over what other nodes have reserved. It never returns.
pub(super) async fn serve_reservations(core: &Core, cluster: &Cluster, registration: &Registration) -> String {
    let clock = &core.io.clock;
    let mut first_seen = BTreeMap::new();
    loop {
        let mut reserved = cluster.directory.read(|cache| cache.reservations.clone());
        first_seen.retain(|name, _| reserved.contains_key(name));
        if reserved.is_empty() {
            cluster.directory.wait(|cache| !cache.reservations.is_empty()).await;
            continue;
        }
        reserved.retain(|_, node| **node != *core.name);
        for name in reserved.into_keys() {
            let since = *first_seen.entry(name.clone()).or_insert(clock.now());
            match registration.names.holder(&name) {
                Some(cell) => cell.control().hand_over(),
                None => registration.activations.give_up(&name, clock.now().since(since) < REPLY_PATIENCE),
            }
        }
        clock.sleep(POLL).await;
    }
}
