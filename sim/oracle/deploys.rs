//! Oracle: what the customers of an application of actors expect while it is deployed.
//!
//! In every run, no message is handled twice or out of order, a singleton runs once, and a helper ends with its
//! activation. No call fails or hangs, and every accepted message is handled, in a run without faults and in the deploys
//! on a healed cluster, also under brief faults. A message may be lost there only around the moment at which a connection
//! between two actor nodes broke, or while the store is full.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use madsim::time::TimeHandle;

use super::actors::SUCCESSOR;
use super::{Evidence, Oracle, Violations};
use crate::load::deploys::{Deploys, POOL};

/// Does not hold during the plan's faults.
pub const GRACEFUL: &str = "a deploy fails no call and loses no message";
/// Holds in every run.
pub const TRIAL: &str = "a version that cannot start an actor fails its trial, or is reported as unproven";
const ONCE_IN_ORDER: &str = "a message is handled at most once, and in order";

/// What senders and handlers have noted, on all nodes.
#[derive(Default)]
pub struct Ledger(Mutex<Seen>);

#[derive(Default)]
struct Seen {
    numbers: u64,
    /// Messages up to this number may be lost.
    excused_up_to: u64,
    /// The last number that was drawn while a node was stopping.
    last_stop: u64,
    /// The sender, the address and the time of each message that no handler has had.
    unhandled: BTreeMap<u64, (u64, String, Duration)>,
    /// The last message that was handled, by sender and address.
    last: BTreeMap<(u64, String), u64>,
    /// The newest life that has acted under an address.
    lives: BTreeMap<String, u64>,
    faults: Vec<(&'static str, String, Duration)>,
}

impl Seen {
    fn fault(&mut self, promise: &'static str, what: String) {
        self.faults.push((promise, what, TimeHandle::current().elapsed()));
    }
}

impl Ledger {
    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.0.lock().unwrap()
    }

    /// A number above all earlier ones.
    pub fn number(&self) -> u64 {
        let mut seen = self.seen();
        seen.numbers += 1;
        seen.numbers
    }

    /// Notes a broken promise.
    pub fn fault(&self, promise: &'static str, what: String) {
        self.seen().fault(promise, what);
    }

    /// Returns the id of a new message.
    pub fn send(&self, sender: u64, address: &str) -> u64 {
        let id = self.number();
        self.seen().unhandled.insert(id, (sender, address.into(), TimeHandle::current().elapsed()));
        id
    }

    /// A node begins to stop, or has stopped.
    pub fn set_stopping(&self, is_stopping: bool) {
        let mut seen = self.seen();
        seen.last_stop = if is_stopping { u64::MAX } else { seen.numbers };
    }

    /// The handler of `actor` has a message.
    pub fn handle(&self, id: u64, actor: &str) {
        let mut seen = self.seen();
        let Some((sender, address, _)) = seen.unhandled.remove(&id) else {
            return seen.fault(ONCE_IN_ORDER, format!("{actor} got message {id} twice"));
        };
        // What a stopping or unreachable member of a group leaves goes to another.
        let is_for_any = address == POOL;
        let is_late = seen.last.insert((sender, if is_for_any { actor.into() } else { address }), id) > Some(id);
        if is_late && !(is_for_any && id <= seen.last_stop) {
            seen.fault(if is_for_any { GRACEFUL } else { ONCE_IN_ORDER }, format!("{actor} got message {id} late"));
        }
    }

    /// A singleton, a virtual actor or its helper does something.
    pub fn act(&self, address: &str, life: u64) {
        let mut seen = self.seen();
        let newest = seen.lives.entry(address.into()).or_default();
        *newest = life.max(*newest);
        if life < *newest {
            seen.fault(SUCCESSOR, format!("life {life} of {address} acts after a later one"));
        }
    }

    /// Forgets the failed calls and the lost messages so far, which the plan's faults explain.
    pub(crate) fn excuse_losses(&self) {
        let mut seen = self.seen();
        seen.faults.retain(|(promise, ..)| *promise != GRACEFUL);
        seen.excused_up_to = seen.numbers;
    }

    /// Demands that all messages so far were handled.
    pub fn demand_all(&self) {
        let seen = &mut *self.seen();
        for (id, (_, address, sent)) in seen.unhandled.range(seen.excused_up_to + 1..) {
            seen.faults.push((GRACEFUL, format!("message {id} to {address} was never handled"), *sent));
        }
    }

    /// Forgets the failed calls and the lost messages of the moments that have an excuse.
    pub(crate) fn excuse_moments(&self, has_excuse: impl Fn(Duration) -> bool) {
        self.seen().faults.retain(|(promise, _, at)| *promise != GRACEFUL || !has_excuse(*at));
    }
}

/// Reports what the ledger has found.
pub struct Promises;

impl Oracle for Promises {
    fn at_end(&self, evidence: &Evidence<'_>, violations: &Violations) {
        for (promise, what, at) in &evidence.loads.get::<Deploys>().ledger.seen().faults {
            if *promise != GRACEFUL || !evidence.plan.beyond_budget {
                violations.add(promise, format!("{what}, at {at:.1?}"));
            }
        }
    }
}
