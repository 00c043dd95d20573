//! Oracle: the promises of docs/reference/actors.md, checked against a ledger that callers and handlers keep.
//!
//! No letter is handled twice, out of its sender's order, against a permission, or after "not delivered". Every ask
//! ends in time, with its own reply. A monitor fires once. An activation loads the last acknowledged save, and no
//! activation or holder of a global name acts after its successor.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use cairn_sdk::actor::Error;

use super::{Evidence, Oracle, Violations};
use crate::load::actors::Actors;
use crate::record::mark;

/// Holds only while clocks do.
pub const SUCCESSOR: &str = "no actor acts after its successor";
const AT_MOST_ONCE: &str = "a message is handled at most once";
const ORDER: &str = "each sender's messages keep their order";
const ASKS: &str = "every ask ends";
/// Or never, once it is cancelled or unlinked.
pub const MONITORS: &str = "a monitor fires once";
/// Checked by the actor that has set it.
pub const TIMERS: &str = "a timer fires once, and not early";
const SAVES: &str = "an activation loads the last save";

/// A sender, and its count of letters.
pub type LetterId = (u64, u64);

/// How often a letter has left a member of a group so far. In this load, some member nearly always has a cause for that.
/// `oracle/deploys` judges whether a letter leaves only for a cause.
pub fn passes() -> u64 {
    mark::count("a letter was passed on within its group") + mark::count("a member of a group gave a letter back")
}

/// What callers were told and handlers have done, on all nodes.
#[derive(Default)]
pub struct Ledger(Mutex<Seen>);

#[derive(Default)]
struct Seen {
    numbers: u64,
    /// The actors that have handled each letter.
    handled: BTreeMap<LetterId, BTreeSet<String>>,
    /// The last letter of a sender that an actor got under an address.
    last: BTreeMap<(u64, String, String), u64>,
    /// The letters of `tell_one`, each with [`passes`] when it was sent.
    for_any: BTreeMap<LetterId, u64>,
    /// With an actor, not delivered to that one; otherwise to none.
    undelivered: Vec<(LetterId, Option<String>, String)>,
    /// The process of each watcher, whether its call has succeeded, and how often it has fired.
    watches: BTreeMap<u64, (u64, bool, u32)>,
    accounts: BTreeMap<String, Account>,
    /// The candidates for the global name that have begun to lead, in order.
    leaders: Vec<u64>,
    /// How often each node was frozen.
    pauses: BTreeMap<String, u64>,
    faults: Vec<(&'static str, String)>,
}

/// A virtual actor.
#[derive(Default)]
struct Account {
    /// The highest token under which a handler has started.
    token: u64,
    /// By token and letter count: the value, and whether it was saved, if that is known.
    saves: BTreeMap<(u64, u64), (Option<LetterId>, Option<bool>)>,
    loads: Vec<(u64, Option<LetterId>)>,
}

impl Ledger {
    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.0.lock().unwrap()
    }

    /// A number that no process, sender, watcher or candidate has had.
    pub fn number(&self) -> u64 {
        let mut seen = self.seen();
        seen.numbers += 1;
        seen.numbers
    }

    /// Notes a broken promise that only the load can see.
    pub fn fault(&self, promise: &'static str, what: String) {
        self.seen().faults.push((promise, what));
    }

    /// Notes a letter that a stopping or unreachable member of a group leaves to another, where it arrives late.
    pub fn may_pass_on(&self, id: LetterId, passes: u64) {
        self.seen().for_any.insert(id, passes);
    }

    /// An actor's handler has a letter. `via` is the address under which order is promised.
    pub fn handle(&self, id: LetterId, via: Option<&str>, actor: &str, is_for_all: bool) {
        let mut seen = self.seen();
        let before = seen.handled.entry(id).or_default();
        let is_repeat = !before.is_empty() && !is_for_all;
        if !before.insert(actor.into()) || is_repeat {
            let what = format!("{id:?} via {via:?} was handled by {before:?}, last by {actor}");
            seen.faults.push((AT_MOST_ONCE, what));
        }
        let last = via.and_then(|via| seen.last.insert((id.0, via.into(), actor.into()), id.1));
        let is_excused = seen.for_any.get(&id).is_some_and(|before| passes() > *before);
        if let Some(last) = last.filter(|last| *last > id.1 && !is_excused) {
            seen.faults.push((ORDER, format!("{actor} got {id:?} after {last}")));
        }
    }

    /// A call has returned, with the reply if it was an ask. `actor` is one of several receivers.
    pub fn returned(&self, id: LetterId, actor: Option<&str>, result: &Result<Option<LetterId>, Error>) {
        let mut seen = self.seen();
        match result {
            Ok(Some(reply)) if *reply != id || !seen.handled.contains_key(&id) => {
                seen.faults.push((ASKS, format!("{id:?} got the reply {reply:?}")));
            }
            Err(error) if !error.may_have_run() => {
                seen.undelivered.push((id, actor.map(Into::into), error.to_string()))
            }
            _ => {}
        }
    }

    /// Notes that a node is frozen, and returns nothing to its callers meanwhile.
    pub fn pause(&self, node: &str) {
        *self.seen().pauses.entry(node.into()).or_default() += 1;
    }

    /// How often a node was frozen.
    pub fn pauses(&self, node: &str) -> u64 {
        self.seen().pauses.get(node).copied().unwrap_or_default()
    }

    /// An ask of a node that was not frozen has taken so long.
    pub fn asked(&self, id: LetterId, took: Duration, timeout: Duration) {
        if took > timeout * 11 / 10 + Duration::from_millis(100) {
            self.fault(ASKS, format!("{id:?} took {took:?}, with a timeout of {timeout:?}"));
        }
    }

    /// A watcher may fire once from now on, or not at all.
    pub fn watch(&self, watcher: u64, process: u64, is_set: bool) {
        self.seen().watches.insert(watcher, (process, is_set, 0));
    }

    /// A watcher's hook `down` runs.
    pub fn fire(&self, watcher: u64) {
        let mut seen = self.seen();
        let (_, is_set, count) = seen.watches.entry(watcher).or_default();
        *count += 1;
        if *count > u32::from(*is_set) {
            let what = format!("watcher {watcher} fired {count} times");
            seen.faults.push((MONITORS, what));
        }
    }

    /// The watchers of a process that have yet to fire.
    pub fn silent(&self, process: u64) -> Vec<u64> {
        let seen = self.seen();
        seen.watches.iter().filter(|(_, watch)| **watch == (process, true, 0)).map(|(watcher, _)| *watcher).collect()
    }

    /// A factory has the saved state.
    pub fn load(&self, account: &str, token: u64, value: Option<LetterId>) {
        self.seen().accounts.entry(account.into()).or_default().loads.push((token, value));
    }

    /// A handler of an activation starts.
    pub fn act(&self, account: &str, token: u64) {
        let mut seen = self.seen();
        let newest = &mut seen.accounts.entry(account.into()).or_default().token;
        *newest = token.max(*newest);
        if token < *newest {
            let what = format!("{account} starts a handler under the token {token}, after one under {newest}");
            seen.faults.push((SUCCESSOR, what));
        }
    }

    /// A save begins, or has its outcome. `place` is the token, and a number that grows within the activation.
    pub fn save(&self, account: &str, place: (u64, u64), value: Option<LetterId>, is_saved: Option<bool>) {
        self.seen().accounts.entry(account.into()).or_default().saves.insert(place, (value, is_saved));
    }

    /// A candidate acts as the holder of the global name.
    pub fn lead(&self, candidate: u64) {
        let mut seen = self.seen();
        if !seen.leaders.contains(&candidate) {
            seen.leaders.push(candidate);
        } else if seen.leaders.last() != Some(&candidate) {
            let what = format!("candidate {candidate} still leads, after {:?}", seen.leaders);
            seen.faults.push((SUCCESSOR, what));
        }
    }
}

impl Account {
    /// A load has the last save of earlier activations that took effect, or a later save that was not refused. A save
    /// has taken effect if it was acknowledged, or if any load has it.
    fn wrong_load(&self) -> Option<&(u64, Option<LetterId>)> {
        let is_loaded = |value: &Option<LetterId>| value.is_some() && self.loads.iter().any(|load| load.1 == *value);
        self.loads.iter().find(|(token, loaded)| {
            let mut earlier = self.saves.range(..(*token, 0));
            let last = earlier.rfind(|(_, (value, is_saved))| *is_saved == Some(true) || is_loaded(value));
            let mut later = self.saves.range(last.map_or((0, 0), |(place, _)| *place)..).map(|(_, save)| save);
            let is_first = last.is_none() && loaded.is_none();
            !is_first && !later.any(|(value, is_saved)| value == loaded && *is_saved != Some(false))
        })
    }
}

/// Reports what the ledger has found, and compares what it could not while calls were under way.
pub struct Promises;

impl Oracle for Promises {
    fn after_load(&self, evidence: &Evidence<'_>, violations: &Violations) {
        for (promise, what) in std::mem::take(&mut evidence.loads.get::<Actors>().ledger.seen().faults) {
            violations.add(promise, what);
        }
    }

    fn at_end(&self, evidence: &Evidence<'_>, violations: &Violations) {
        self.after_load(evidence, violations);
        let seen = evidence.loads.get::<Actors>().ledger.seen();
        for (id, actor, error) in &seen.undelivered {
            let is_meant = |by: &&String| actor.as_ref().is_none_or(|actor| actor == *by);
            if let Some(by) = seen.handled.get(id).into_iter().flatten().find(is_meant) {
                violations.add(AT_MOST_ONCE, format!("{by} handled {id:?}, and its sender was told: {error}"));
            }
        }
        for (name, account) in &seen.accounts {
            if let Some(load) = account.wrong_load() {
                violations.add(SAVES, format!("{name} loaded {load:?}, and its saves are {:?}", account.saves));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn broken(history: impl FnOnce(&Ledger)) -> Vec<&'static str> {
        let ledger = Ledger::default();
        history(&ledger);
        ledger.seen().faults.iter().map(|(promise, _)| *promise).collect()
    }

    #[test]
    fn a_broken_promise_is_noticed() {
        let handle = |ledger: &Ledger, count, actor| ledger.handle((1, count), Some("a"), actor, false);
        assert_eq!(
            broken(|it| [(1, "p"), (3, "p"), (2, "q")].into_iter().for_each(|(n, by)| handle(it, n, by))),
            [""; 0]
        );
        assert_eq!(broken(|it| [(2, "p"), (1, "p")].into_iter().for_each(|(n, by)| handle(it, n, by))), [ORDER]);
        assert_eq!(broken(|it| [(1, "p"), (1, "q")].into_iter().for_each(|(n, by)| handle(it, n, by))), [AT_MOST_ONCE]);
        assert_eq!(broken(|it| it.returned((1, 1), None, &Ok(Some((1, 1))))), [ASKS]);
        assert_eq!(broken(|it| it.asked((1, 1), Duration::from_secs(2), Duration::from_secs(1))), [ASKS]);
        assert_eq!(broken(|it| [1, 2, 1].into_iter().for_each(|candidate| it.lead(candidate))), [SUCCESSOR]);
        let fires_twice = |ledger: &Ledger| {
            ledger.watch(1, 0, true);
            (0..2).for_each(|_| ledger.fire(1));
        };
        assert_eq!(broken(fires_twice), [MONITORS]);
    }

    #[test]
    fn a_save_of_unknown_outcome_takes_effect_before_the_next_load_or_never() {
        let (old, late) = (Some((1, 1)), Some((1, 2)));
        let is_wrong = |is_saved, loads: &[(u64, Option<LetterId>)]| {
            let saves = [((1, 1), (old, Some(true))), ((1, 2), (late, is_saved))].into();
            Account { token: 0, saves, loads: loads.into() }.wrong_load().is_some()
        };
        assert!(!is_wrong(None, &[(2, old), (3, old)]) && !is_wrong(None, &[(2, late), (3, late)]));
        assert!(is_wrong(None, &[(2, old), (3, late)]) && is_wrong(None, &[(2, None)]));
        assert!(is_wrong(Some(true), &[(2, old)]) && is_wrong(Some(false), &[(2, late)]));
    }
}
