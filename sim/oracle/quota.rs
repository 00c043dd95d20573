//! Oracle 19: keys and their history stay within the quota, and no put succeeds while the `NOSPACE` alarm is active
//! (etcd's documentation, "Space quota").

use super::{Evidence, Oracle, Violations};
use crate::load::compaction::Compaction;
use crate::plan::ACTOR_KEY_BYTES;
use crate::record::history::{Interval, Op, Record, Seen};

const ORACLE: &str = "keys take what they may";
/// The maximum size of a client's row, in bytes. Each write in flight may exceed the quota by this much, as may any
/// deletion.
const ROW_BYTES: u64 = 64;
/// The total size of the rows that one holder's leases may leave when they end, in bytes.
const HOLDER_BYTES: u64 = 12_000;

/// Checks which requests were rejected for lack of space.
pub struct Quota;

impl Oracle for Quota {
    fn at_end(&self, evidence: &Evidence<'_>, violations: &Violations) {
        let alarms = evidence.loads.get::<Compaction>().alarms();
        check(evidence.records, &alarms, evidence.full_disks, evidence.plan.keys_quota, violations);
    }
}

/// Checks that a put is rejected for lack of space only under a quota or while disks were `full`, and that no put
/// succeeds while an alarm was certainly `raised`.
fn check(records: &[Record], raised: &[Interval], full: &[Interval], quota: Option<u64>, violations: &Violations) {
    for record in records {
        let within = |(from, to): &Interval| *from <= record.from && record.to <= *to;
        let touches = |(from, to): &Interval| *from <= record.to && record.from <= *to;
        let what = match (record.op, record.seen) {
            (Op::Put { .. }, Seen::Full) if quota.is_some() || full.iter().any(touches) => continue,
            (_, Seen::Full) => "refused for want of space, and there is no want of it",
            (Op::Put { .. }, Seen::Put(_)) if raised.iter().any(within) => "done while an alarm was raised",
            _ => continue,
        };
        violations.add(ORACLE, format!("{what}: {record:?}"));
    }
}

/// The maximum size of keys and their history at the end of a run, in bytes; `None` without a quota.
pub fn most(evidence: &Evidence<'_>) -> Option<u64> {
    let (records, holders) = (evidence.records, evidence.plan.lease_holders);
    // Deletions free no space at once, and requests of unknown outcome may be applied much later. Lease holders have
    // few keys and locks.
    let is_extra = |seen| matches!(seen, Seen::Deleted(true) | Seen::Unknown);
    let extra = records.iter().filter(|record| is_extra(record.seen)).count();
    let mut clients: Vec<u64> = records.iter().map(|record| record.client).collect();
    clients.sort_unstable();
    clients.dedup();
    // The keys of actors are removed, too, when their nodes' leases end.
    let leased = HOLDER_BYTES * holders as u64 + ACTOR_KEY_BYTES * u64::from(evidence.plan.has_actors);
    evidence.plan.keys_quota.map(|quota| quota + ROW_BYTES * (extra + 2 * clients.len()) as u64 + leased)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// While an alarm is raised from 10 s to 20 s, and a disk is full from 30 s to 40 s.
    fn holds(records: &[Record], quota: Option<u64>) -> bool {
        let at = |second| Duration::from_secs(second);
        let violations = Violations::default();
        check(records, &[(at(10), at(20))], &[(at(30), at(40))], quota, &violations);
        violations.all().is_empty()
    }

    fn put((from, to): (u64, u64), seen: Seen) -> Record {
        let (from, to) = (Duration::from_secs(from), Duration::from_secs(to));
        Record { client: 1, key: 1, op: Op::Put { value: 1, expected: None }, from, to, seen, at: 0 }
    }

    #[test]
    fn an_alarm_keeps_what_adds_from_being_done() {
        assert!(holds(&[put((9, 11), Seen::Put(2)), put((19, 21), Seen::Put(3)), put((12, 13), Seen::Full)], Some(1)));
        assert!(holds(&[put((11, 12), Seen::Unknown), put((11, 12), Seen::Mismatch(4))], Some(1)));
        assert!(!holds(&[put((11, 12), Seen::Put(2))], Some(1)));
    }

    #[test]
    fn want_of_space_has_a_reason() {
        assert!(!holds(&[put((1, 2), Seen::Full)], None));
        assert!(holds(&[put((29, 30), Seen::Full), put((40, 41), Seen::Full)], None), "a disk was full");
        assert!(!holds(&[put((28, 29), Seen::Full)], None) && !holds(&[put((41, 42), Seen::Full)], None));
        let get = Record { op: Op::Get, ..put((11, 12), Seen::Full) };
        assert!(!holds(&[get], Some(1)), "reading takes no space");
    }
}
