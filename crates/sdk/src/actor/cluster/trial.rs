//! A trial shows that this node can start its singletons and kinds, while the nodes of the old version still run.
//!
//! ```text
//!   this node:   reserves ─────────────────────────────────► claims ──► starts the actor ──(fails)──► releases
//!   the holder:      └──► stops the actor, and releases it ────┘                                         └──► has it again
//! ```
//!
//! The claim is an ordinary one, so the actor never runs twice. The reservation only keeps other nodes from being quicker.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cairn_model::io::TaskHandle;
use cairn_model::limits::ACTOR_KINDS_MAX;
use cairn_model::proto::etcdserverpb::RangeRequest;
use cairn_model::proto::v1::TrialResult;
use cairn_model::proto::v1::actor_claim::Kind;
use cairn_model::rules::actor::{ACTIVATIONS, ActorAddress, STATES};
use futures_util::future::{BoxFuture, join, join_all};

use super::publisher::{self, claim_of};
use super::registration::Registration;
use super::{Cluster, activation};
use crate::actor::cell::AnyCell;
use crate::actor::life::{START_TIMEOUT, STOP_TIMEOUT};
use crate::actor::system::Core;
use crate::actor::{Error, ErrorKind, System, supervisor};
use crate::client::with_prefix;

/// How long a holder may take beyond the actor's stop timeout. One that is lost meanwhile has lost its lease by then.
const HAND_OVER_MARGIN: Duration = Duration::from_secs(10);
/// How long a holder waits for a virtual actor's deferred replies, as in a shutdown.
const REPLY_PATIENCE: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(50);
/// The saved states and the activations of a kind among which the actors for its trial are chosen.
const KEYS_READ: i64 = 32;
/// How many inactive actors of a kind are tried. One may fail for its own state, under any version.
const INACTIVE_TRIED: usize = 2;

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
            Trial { core: &self.0, cluster, registration: cluster.registration()? }.run().await
        })
    }
}

struct Trial<'a> {
    core: &'a Arc<Core>,
    cluster: &'a Cluster,
    registration: Arc<Registration>,
}

impl Trial<'_> {
    async fn run(&self) -> Result<TrialResult, Error> {
        let mut result = TrialResult { failures: self.core.applications.failures()?, ..TrialResult::default() };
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
        let mut of_singletons = Vec::new();
        for cell in &singletons {
            of_singletons.push(self.try_singleton(&**cell));
        }
        let of_kinds = join_all(kinds.iter().map(|kind| self.try_kind(kind)));
        let (of_singletons, of_kinds) = join(join_all(of_singletons), of_kinds).await;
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

    async fn try_singleton(&self, cell: &dyn AnyCell) -> Result<Verdict, Error> {
        let control = cell.control();
        let address = format!("{}@global", control.name);
        if control.last_start() == Some(Ok(())) {
            return Ok(Verdict::Proven(address));
        }
        control.forget_failed_start();
        let _reservation = self.reserve(&control.name).await?;
        let clock = &self.core.io.clock;
        let deadline = clock.now() + control.stop_timeout() + HAND_OVER_MARGIN;
        // The standby claims the name by itself, and bounds its own start.
        loop {
            match control.last_start() {
                Some(Ok(())) => return Ok(Verdict::Proven(address)),
                Some(Err(why)) => return Ok(Verdict::Failed(why)),
                None if control.is_closed() => return Err(Error::unavailable(format!("{address} was stopped"))),
                None if clock.now() >= deadline && !control.has_global_name() => return Ok(not_handed_over(&address)),
                None => self.pause().await?,
            }
        }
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
        let client = &self.cluster.client;
        let saved = self.first_addresses(STATES, kind).await?;
        let active = self.first_addresses(ACTIVATIONS, kind).await?;
        if saved.is_empty() {
            return Ok(self.registration.activations.first_active(kind).into_iter().chain(active).take(1).collect());
        }
        let mut chosen = Vec::new();
        for address in &saved {
            if chosen.len() < INACTIVE_TRIED && client.get(format!("{ACTIVATIONS}{address}")).await?.is_none() {
                chosen.push(address.clone());
            }
        }
        for address in active {
            if client.get(format!("{STATES}{address}")).await?.is_some() {
                chosen.push(address);
                break;
            }
        }
        Ok(if chosen.is_empty() { saved[..1].to_vec() } else { chosen })
    }

    async fn first_addresses(&self, prefix: &str, kind: &str) -> Result<Vec<String>, Error> {
        let (key, range_end) = with_prefix(format!("{prefix}{kind}/").as_bytes());
        let range = RangeRequest { key, range_end, limit: KEYS_READ, keys_only: true, ..RangeRequest::default() };
        let rows = self.cluster.client.range(range).await?.kvs;
        let addresses = rows.iter().filter_map(|row| std::str::from_utf8(&row.key).ok()?.strip_prefix(prefix));
        Ok(addresses.filter(|it| ActorAddress::parse(it, None).is_ok()).map(String::from).collect())
    }

    async fn try_actor(&self, address: &str) -> Result<Verdict, Error> {
        let _reservation = self.reserve(address).await?;
        let clock = &self.core.io.clock;
        let deadline = clock.now() + STOP_TIMEOUT + HAND_OVER_MARGIN;
        let key = format!("{ACTIVATIONS}{address}");
        while self.cluster.client.get(&key).await?.is_some_and(|holder| holder.value != self.core.name.as_bytes()) {
            if clock.now() >= deadline {
                return Ok(not_handed_over(address));
            }
            self.pause().await?;
        }
        match activation::activate_here(self.core, &self.registration, address).await {
            Ok(()) => Ok(Verdict::Proven(address.into())),
            Err(error) if error.kind() == ErrorKind::Failed => Ok(Verdict::Failed(error.to_string())),
            Err(error) => Err(error),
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
                Some(cell) => supervisor::hand_over(cell.control()),
                None => registration.activations.give_up(&name, clock.now().since(since) < REPLY_PATIENCE),
            }
        }
        clock.sleep(POLL).await;
    }
}
