//! Oracle 2: every index has one canonical entry and one set of replies, forever (Raft paper, §5.4, State Machine
//! Safety).
//!
//! Every incarnation of every member is compared with the first that applied the index. That is as strong as a hash
//! chain: members that agree at every index agree on every prefix.

use std::collections::BTreeMap;

use bytes::Bytes;
use cairn_model::entry::{Body, Entry, Outcome};
use cairn_model::ids::{Index, NodeId, Term};
use xxhash_rust::xxh3::Xxh3;

use super::{Applied, Disks, Oracle, Violations};

/// More entries in a row with the same commands and the same stamp show a leader that is caught in a loop.
const REPEATS_MAX: u32 = 50;

/// For each index, the first member that applied it and the hash of its entry and replies.
#[derive(Default)]
pub struct Canonical {
    applied: BTreeMap<Index, (NodeId, u64)>,
    last: (Index, Term),
    /// The body of the last entry, and how many entries in a row have had it.
    repeated: Option<(Body, u32)>,
}

impl Oracle for Canonical {
    fn on_applied(&mut self, applied: &Applied<'_>, _: &mut dyn Disks, violations: &Violations) {
        let Applied { member, entry, outcome, .. } = *applied;
        let hash = hash(entry, outcome);
        let (first, canonical) = *self.applied.entry(entry.index).or_insert((member, hash));
        if entry.index > self.last.0 && matches!(entry.body, Body::Commands { .. }) {
            let before = self.repeated.take().filter(|(body, _)| *body == entry.body).map_or(0, |(_, count)| count);
            self.repeated = Some((entry.body.clone(), before + 1));
            if before == REPEATS_MAX {
                violations
                    .add("a leader does not repeat itself", format!("the entries up to {} are equal", entry.index));
            }
        }
        self.last = self.last.max((entry.index, entry.term));
        if canonical != hash {
            let what = format!("members {first} and {member} applied different entries at {}", entry.index);
            violations.add("one entry per index", what);
        }
    }
}

impl Canonical {
    /// The highest index that any member has applied, and its term.
    pub fn last(&self) -> (Index, Term) {
        self.last
    }
}

/// Hashes an entry and its replies.
fn hash(entry: &Entry, outcome: &Outcome) -> u64 {
    let (kind, stamp, parts): (u64, u64, Vec<&Bytes>) = match &entry.body {
        Body::Empty => (0, 0, Vec::new()),
        Body::Commands { stamp, commands } => (1, stamp.0, commands.iter().collect()),
        Body::Members { conf_state, change } => (2, 0, vec![conf_state, change]),
    };
    let mut hash = Xxh3::new();
    for number in [entry.index.0, entry.term.0, kind, stamp, parts.len() as u64] {
        hash.update(&number.to_le_bytes());
    }
    for part in parts.into_iter().chain(&outcome.replies) {
        hash.update(&(part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    hash.digest()
}

#[cfg(test)]
mod tests {
    use cairn_model::time::ClusterTime;

    use super::*;
    use crate::oracle::HeldBy;

    #[test]
    fn entries_and_answers_are_the_same_to_the_last_byte() {
        let commands = |stamp, commands: &[&'static str]| Body::Commands {
            stamp: ClusterTime(stamp),
            commands: commands.iter().map(|command| Bytes::from_static(command.as_bytes())).collect(),
        };
        let applied = |term, body, replies: &[&'static str]| {
            let entry = Entry { index: Index(7), term: Term(term), body };
            let replies = replies.iter().map(|reply| Bytes::from_static(reply.as_bytes())).collect();
            (entry, Outcome { replies, digest: 0 })
        };
        let members = |conf_state, change| Body::Members {
            conf_state: Bytes::from_static(conf_state),
            change: Bytes::from_static(change),
        };
        let all = [
            applied(2, commands(5, &["ab", "c"]), &["x", "yz"]),
            applied(3, commands(5, &["ab", "c"]), &["x", "yz"]),
            applied(2, commands(6, &["ab", "c"]), &["x", "yz"]),
            applied(2, commands(5, &["a", "bc"]), &["x", "yz"]),
            applied(2, commands(5, &["c", "ab"]), &["x", "yz"]),
            applied(2, commands(5, &["ab", "c"]), &["xy", "z"]),
            applied(2, commands(5, &["ab"]), &["c", "x", "yz"]),
            applied(2, Body::Empty, &[]),
            applied(2, members(b"ab", b"c"), &[]),
            applied(2, members(b"a", b"bc"), &[]),
        ];
        for (one, first) in all.iter().enumerate() {
            for (other, second) in all.iter().enumerate() {
                let (mut canonical, violations) = (Canonical::default(), Violations::default());
                for (member, (entry, outcome)) in [(1, first), (2, second)] {
                    canonical.on_applied(&Applied::by(NodeId(member), entry, outcome), &mut HeldBy(&[]), &violations);
                }
                assert_eq!(violations.all().is_empty(), one == other, "{first:?} and {second:?}");
            }
        }
    }
}
