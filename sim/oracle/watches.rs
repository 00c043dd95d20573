//! Oracle 17: a watch delivers every change from its start revision on, exactly once, in revision order and without
//! splitting a revision, whichever members serve it (etcd's documentation, "Watch APIs": ordered, unique, reliable,
//! atomic, resumable).

use std::collections::{BTreeMap, BTreeSet};

use super::auto_compaction::AutoCompaction;
use super::{Evidence, Oracle, Violations};
use crate::load::watchers::{Log, Told, Watchers};
use crate::record::history::Record;

const ORACLE: &str = "watches tell everything once";

/// Checks the events that watchers received.
pub struct Watches;

impl Oracle for Watches {
    fn at_end(&self, evidence: &Evidence<'_>, violations: &Violations) {
        let watchers = evidence.loads.get::<Watchers>();
        let compacted = evidence.oracles.get::<AutoCompaction>().compacted();
        check(&[watchers.logs(), watchers.shared_logs()].concat(), evidence.records, compacted, violations);
    }
}

/// Checks the watchers' events against each other, and against the clients' history. Only the history before the
/// revision `compacted` may be missing.
fn check(logs: &[Log], records: &[Record], compacted: u64, violations: &Violations) {
    let known = changes(records);
    let mut story: BTreeMap<(u64, u64), Option<u64>> = BTreeMap::new();
    for log in logs {
        for told in log.messages.iter().flatten() {
            let first = *story.entry((told.revision, told.key)).or_insert(told.now);
            if first != told.now {
                violations.add(ORACLE, format!("somebody was told {first:?}, and somebody {told:?}"));
            }
            if let Some(change) = known.get(&(told.revision, told.key)).filter(|change| **change != told.now) {
                violations.add(ORACLE, format!("{told:?}, but it was {change:?}"));
            }
        }
    }
    let all: BTreeSet<(u64, u64)> = story.keys().chain(known.keys()).copied().collect();
    for log in logs {
        if let Err(what) = check_log(log, &all, compacted) {
            violations.add(ORACLE, what);
        }
    }
}

/// The changes that clients have observed: the new value, by revision and key.
fn changes(records: &[Record]) -> BTreeMap<(u64, u64), Option<u64>> {
    let change = |record: &Record| record.change().map(|(revision, now)| ((revision, record.key), now));
    records.iter().filter_map(change).collect()
}

/// The last revision at which clients know a key to have changed.
pub fn last_change(records: &[Record]) -> u64 {
    changes(records).last_key_value().map_or(0, |((revision, _), _)| *revision)
}

fn check_log(log: &Log, all: &BTreeSet<(u64, u64)>, compacted: u64) -> Result<(), String> {
    if let Some((_, upto)) = log.gaps.iter().find(|(_, upto)| *upto > compacted) {
        return Err(format!("refused as compacted at {upto}, and the last compaction was at {compacted}"));
    }
    let mut next = log.from;
    let mut keys: BTreeMap<u64, (Option<u64>, u64)> = BTreeMap::new();
    let mut gaps = log.gaps.iter().peekable();
    for (number, message) in log.messages.iter().enumerate() {
        while let Some((_, upto)) = gaps.next_if(|(before, _)| *before <= number) {
            if *upto <= next {
                return Err(format!("refused as compacted at {upto}, and {next} came next"));
            }
            next = *upto;
            keys.clear();
        }
        let (Some(first), Some(last)) = (message.first(), message.last()) else { continue };
        if first.revision < next {
            return Err(format!("{first:?} came when {next} was next"));
        }
        if !message.is_sorted_by_key(|told| told.revision) {
            return Err(format!("out of order: {message:?}"));
        }
        let told: BTreeSet<(u64, u64)> = message.iter().map(|told| (told.revision, told.key)).collect();
        if told.len() < message.len() {
            return Err(format!("a key twice at one revision: {message:?}"));
        }
        if let Some(missing) = all.range((next, 0)..=(last.revision, u64::MAX)).find(|change| !told.contains(change)) {
            return Err(format!("nothing was told of {missing:?} before {last:?}"));
        }
        for Told { revision, key, now, before } in message {
            let known = keys.insert(*key, (*now, *revision));
            let expected = known.map(|(value, at)| value.map(|value| (value, at)));
            // The previous value is omitted if it has been compacted.
            let is_omitted = before.is_none() && *revision <= compacted;
            if !is_omitted && expected.is_some_and(|expected| *before != expected) {
                return Err(format!(
                    "{before:?} is said to be what {key} was before {revision}, but it was {expected:?}"
                ));
            }
        }
        next = last.revision + 1;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told(revision: u64, key: u64, now: Option<u64>, before: Option<(u64, u64)>) -> Told {
        Told { revision, key, now, before }
    }

    fn holds(logs: &[Log]) -> bool {
        holds_after_compaction(logs, 3)
    }

    fn holds_after_compaction(logs: &[Log], compacted: u64) -> bool {
        let violations = Violations::default();
        check(logs, &[], compacted, &violations);
        violations.all().is_empty()
    }

    fn log(messages: &[&[&Told]], gaps: &[(usize, u64)]) -> Log {
        Log {
            from: 2,
            messages: messages.iter().map(|message| message.iter().map(|told| (*told).clone()).collect()).collect(),
            gaps: gaps.to_vec(),
        }
    }

    #[test]
    fn what_is_told_is_whole_and_in_order() {
        let [a, b, c] = [told(2, 0, Some(7), None), told(3, 0, Some(8), Some((7, 2))), told(3, 1, Some(8), None)];
        let whole = log(&[&[&a], &[&b, &c]], &[]);
        assert!(holds(&[whole.clone(), log(&[&[&a, &b, &c]], &[])]));
        assert!(!holds(&[whole.clone(), log(&[&[&b, &c]], &[])]), "one is missing");
        assert!(!holds(&[whole.clone(), log(&[&[&a], &[&b], &[&c]], &[])]), "a revision in two");
        assert!(!holds(&[log(&[&[&b, &c], &[&a]], &[])]), "out of order");
        assert!(!holds(&[log(&[&[&a], &[&a, &b, &c]], &[])]), "twice");
        assert!(!holds(&[whole.clone(), log(&[&[&told(2, 0, Some(9), None)]], &[])]), "another story");
        assert!(!holds(&[log(&[&[&a], &[&told(3, 0, Some(8), Some((6, 2)))]], &[])]), "it was not that before");
        assert!(holds(&[whole.clone(), log(&[&[&b, &c]], &[(0, 3)])]), "it came too late, and was told so");
        let refused = log(&[&[&a], &[&b, &c]], &[(1, 3)]);
        assert!(!holds(&[whole, refused]), "nothing was lost by it");
    }

    #[test]
    fn only_a_compaction_excuses_a_gap_or_a_missing_previous_value() {
        let [a, b] = [told(2, 0, Some(7), None), told(3, 0, Some(8), None)];
        for logs in [[log(&[&[&b]], &[(0, 3)])], [log(&[&[&a], &[&b]], &[])]] {
            assert!(holds_after_compaction(&logs, 3) && !holds_after_compaction(&logs, 2), "{logs:?}");
        }
    }
}
