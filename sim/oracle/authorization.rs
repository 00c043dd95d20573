//! Oracle 21: users can do exactly what their permissions allow, from the moment a permission change is acknowledged
//! (etcd's documentation, "Role-based access control").

use std::time::Duration;

use super::formats::Formats;
use super::{Evidence, Oracle, Violations};
use crate::load::users::{May, Permissions, Step, Told, Users};
use crate::record::history::{Op, Record, Seen};

const ORACLE: &str = "users do what they may";

/// Checks the users' operations and watch events.
pub struct Authorization;

impl Oracle for Authorization {
    fn at_end(&self, evidence: &Evidence<'_>, violations: &Violations) {
        let users = evidence.loads.get::<Users>();
        let tokens_since = evidence.oracles.get::<Formats>().newest_since().map(|(_, at)| at);
        let said = (&users.steps()[..], &users.told()[..], tokens_since);
        check(evidence.records, &users.numbers(), said, violations);
    }
}

/// A user's permissions, the interval in which they may have applied, and the store's revision when they took effect.
struct Interval {
    rights: Permissions,
    from: Duration,
    until: Duration,
    since: u64,
}

/// A user's successive permissions, and the time from which they are unknown.
fn intervals(steps: &[Step], user: u64) -> (Vec<Interval>, Duration) {
    let first = Interval { rights: Permissions::default(), from: Duration::ZERO, until: Duration::MAX, since: 0 };
    let mut intervals = vec![first];
    for step in steps.iter().filter(|step| step.user == user) {
        let Some((rights, since)) = &step.then else { return (intervals, step.from) };
        intervals.last_mut().expect("there is a first one").until = step.to;
        intervals.push(Interval { rights: rights.clone(), from: step.from, until: Duration::MAX, since: *since });
    }
    (intervals, Duration::MAX)
}

/// The permissions that an operation needs for its key.
fn needs(op: Op) -> Option<May> {
    match op {
        Op::Get | Op::GetAt { .. } => Some(May { read: true, write: false }),
        Op::Put { expected: None, .. } | Op::Delete => Some(May { read: false, write: true }),
        Op::Put { expected: Some(_), .. } => Some(May { read: true, write: true }),
        // A compaction has no key.
        Op::Compact { .. } => None,
    }
}

/// Checks the users' operations and watch events. From `tokens_since` on, all members validate tokens, so no request of
/// a locked-out user may succeed.
fn check(
    records: &[Record],
    users: &[u64],
    (steps, told, tokens_since): (&[Step], &[Told], Option<Duration>),
    violations: &Violations,
) {
    for user in users {
        let (intervals, unknown) = intervals(steps, *user);
        for record in records.iter().filter(|record| record.client == *user && record.to < unknown) {
            let is_denied = match record.seen {
                Seen::NotDone | Seen::Unknown | Seen::Full => continue,
                seen => seen == Seen::Denied,
            };
            let meanwhile =
                || intervals.iter().filter(|interval| interval.from <= record.to && record.from <= interval.until);
            let are_looked_at = tokens_since.is_some_and(|since| since < record.from);
            if !are_looked_at && meanwhile().any(|interval| interval.rights.is_locked_out) {
                continue;
            }
            let might = |interval: &Interval| {
                let may = interval.rights.may(record.key);
                needs(record.op).is_some_and(|needs| may.read >= needs.read && may.write >= needs.write)
            };
            if !meanwhile().any(|interval| !interval.rights.is_locked_out && might(interval) != is_denied) {
                let what = match is_denied {
                    _ if meanwhile().all(|interval| interval.rights.is_locked_out) => {
                        "was answered, and was locked out"
                    }
                    true => "was refused what it might do",
                    false => "did what it might not do",
                };
                violations.add(ORACLE, format!("a user {what}: {record:?}"));
            }
        }
        for told in told.iter().filter(|told| told.user == *user && told.at < unknown) {
            // Read permission at the change or later suffices, because it also covers the key's history.
            let first = intervals.iter().rposition(|interval| interval.since < told.revision).unwrap_or(0);
            let mut since = intervals[first..].iter().filter(|interval| interval.from <= told.at);
            if !since.any(|interval| interval.rights.may(told.key).read) {
                violations.add(ORACLE, format!("a user was told what it might not see: {told:?}"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::users::FIRST_USER;

    fn at(second: u64) -> Duration {
        Duration::from_secs(second)
    }

    fn step((from, to): (u64, u64), says: &[(Option<u64>, bool, bool)], since: u64) -> Step {
        let says = says.iter().map(|(key, read, write)| (*key, May { read: *read, write: *write })).collect();
        let then = Some((Permissions { has_role: true, says, ..Permissions::default() }, since));
        Step { user: FIRST_USER, from: at(from), to: at(to), then }
    }

    fn record((from, to): (u64, u64), key: u64, op: Op, seen: Seen) -> Record {
        Record { client: FIRST_USER, key, op, from: at(from), to: at(to), seen, at: 0 }
    }

    fn holds(records: &[Record], steps: &[Step], told: &[Told]) -> bool {
        let violations = Violations::default();
        check(records, &[FIRST_USER], (steps, told, Some(Duration::ZERO)), &violations);
        violations.all().is_empty()
    }

    #[test]
    fn what_is_given_is_had_from_its_answer_on() {
        let steps = [step((10, 12), &[(Some(1), true, false)], 5), step((20, 22), &[(None, true, true)], 9)];
        let get = |times, key, seen| record(times, key, Op::Get, seen);
        let put = |times, seen| record(times, 1, Op::Put { value: 1, expected: None }, seen);
        assert!(holds(&[get((1, 2), 1, Seen::Denied), get((11, 11), 1, Seen::Denied)], &steps, &[]));
        assert!(holds(&[get((11, 11), 1, Seen::Got(None)), get((13, 14), 1, Seen::Got(None))], &steps, &[]));
        assert!(holds(
            &[put((13, 14), Seen::Denied), put((21, 23), Seen::Put(10)), put((23, 24), Seen::Unknown)],
            &steps,
            &[]
        ));
        assert!(!holds(&[get((1, 9), 1, Seen::Got(None))], &steps, &[]));
        assert!(!holds(&[get((13, 14), 1, Seen::Denied)], &steps, &[]));
        assert!(!holds(&[get((13, 14), 2, Seen::Got(None))], &steps, &[]));
        assert!(!holds(&[put((13, 14), Seen::Put(7))], &steps, &[]));
        assert!(!holds(&[record((23, 24), 1, Op::Compact { revision: 2 }, Seen::Done)], &steps, &[]));
    }

    #[test]
    fn nobody_is_told_what_is_not_theirs() {
        let steps = [step((10, 12), &[(Some(1), true, false)], 5), step((20, 22), &[], 9)];
        let told = |second, revision| [Told { user: FIRST_USER, at: at(second), key: 1, revision }];
        assert!(holds(&[], &steps, &told(13, 4)), "the past of what may be seen");
        assert!(holds(&[], &steps, &told(30, 9)), "on its way for long");
        assert!(!holds(&[], &steps, &told(30, 10)));
        assert!(!holds(&[], &steps, &told(9, 4)));
    }

    #[test]
    fn whoever_is_locked_out_is_answered_nothing() {
        let out = Permissions { is_locked_out: true, has_role: true, ..Permissions::default() };
        let steps = [Step { user: FIRST_USER, from: at(10), to: at(12), then: Some((out, 5)) }];
        let get = |times, seen| record(times, 1, Op::Get, seen);
        assert!(holds(&[get((11, 13), Seen::Denied), get((13, 14), Seen::Unknown)], &steps, &[]));
        assert!(!holds(&[get((13, 14), Seen::Denied)], &steps, &[]));
        let violations = Violations::default();
        let before = (&steps[..], &[][..], Some(at(13)));
        check(&[get((13, 14), Seen::Denied)], &[FIRST_USER], before, &violations);
        assert!(violations.all().is_empty(), "not all look at tokens yet");
    }

    #[test]
    fn what_nobody_knows_is_not_judged() {
        let open = Step { user: FIRST_USER, from: at(10), to: at(12), then: None };
        let get = |times| record(times, 1, Op::Get, Seen::Got(None));
        assert!(holds(&[get((9, 11)), get((50, 51))], std::slice::from_ref(&open), &[]));
        assert!(!holds(&[get((8, 9))], &[open], &[]));
    }
}
