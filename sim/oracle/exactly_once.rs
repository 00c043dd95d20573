//! Oracle 6: a command sent under a session takes effect once (Raft dissertation, §6.3).
//!
//! A black-box check: every written value is unique, and every change has its own revision. So a value seen at two
//! revisions was written twice, and two values with the same revision mean that two writes were acknowledged for one
//! effect.

use std::collections::BTreeMap;

use super::{Evidence, Oracle, Violations};
use crate::record::history::Record;

/// Checks the values and revisions that clients saw.
pub struct ExactlyOnce;

impl Oracle for ExactlyOnce {
    fn at_end(&self, evidence: &Evidence<'_>, violations: &Violations) {
        check(evidence.records, violations);
    }
}

/// Checks a history, or a prefix of one.
pub fn check(records: &[Record], violations: &Violations) {
    let mut revision_of: BTreeMap<u64, u64> = BTreeMap::new();
    let mut value_at: BTreeMap<u64, u64> = BTreeMap::new();
    let seen = records.iter().filter_map(|record| record.change().and_then(|(revision, now)| Some((now?, revision))));
    for (value, revision) in seen {
        let first = *revision_of.entry(value).or_insert(revision);
        if first != revision {
            violations
                .add("exactly once", format!("the value {value} was written at revisions {first} and {revision}"));
        }
        let first = *value_at.entry(revision).or_insert(value);
        if first != value {
            violations.add("exactly once", format!("the values {first} and {value} share the revision {revision}"));
        }
    }
}
