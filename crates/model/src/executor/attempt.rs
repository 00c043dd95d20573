//! Compares two applications of one command, for the tests that look for an executor that is not deterministic.

use super::rows::Changes;
use crate::error::Reject;
use crate::proto::v1::ExecutorReply;

/// A reply with the changes that it would make, or a refusal.
pub type Attempt = Result<(ExecutorReply, Changes), Reject>;

/// The first thing that the cluster would store differently.
pub struct Difference {
    /// Such as "the reply".
    pub what: String,
    /// What it is in each of the two attempts.
    pub values: [String; 2],
}

/// `None` if both attempts have the same effect.
pub fn difference(attempts: [&Attempt; 2]) -> Option<Difference> {
    let differ =
        |what: &str, values: [String; 2]| (values[0] != values[1]).then(|| Difference { what: what.into(), values });
    let replies = attempts.map(|attempt| match attempt {
        Ok((reply, _)) if reply.is_error => format!("the error {}", text(&reply.body)),
        Ok((reply, _)) => text(&reply.body),
        Err(reject) => format!("a refusal ({reject})"),
    });
    // A row says more than a reply that was computed from it.
    if let [Ok((reply, one)), Ok((other_reply, other))] = attempts
        && !reply.is_error
        && !other_reply.is_error
    {
        for key in one.writes.keys().chain(other.writes.keys()) {
            let values = [one, other].map(|changes| match changes.writes.get(key) {
                Some(Some(value)) => text(value),
                Some(None) => "deleted".into(),
                None => "not written".into(),
            });
            // The stored key begins with the executor's name and a separator.
            let row = format!("the row `{}`", text(&key[one.totals.name.len() + 1..]));
            if let Some(difference) = differ(&row, values) {
                return Some(difference);
            }
        }
        let events = [one, other].map(|changes| list(changes.events.iter().map(|event| text(event))));
        let starts = [one, other].map(|changes| {
            list(changes.starts.iter().map(|start| format!("{}/{} {}", start.workflow, start.id, text(&start.input))))
        });
        if let Some(difference) = differ("the list of events", events).or(differ("the list of new runs", starts)) {
            return Some(difference);
        }
    }
    differ("the reply", replies)
}

fn text(bytes: &[u8]) -> String {
    std::str::from_utf8(bytes).map_or_else(|_| bytes.escape_ascii().to_string(), String::from)
}

fn list(items: impl Iterator<Item = String>) -> String {
    format!("[{}]", Vec::from_iter(items).join(", "))
}
