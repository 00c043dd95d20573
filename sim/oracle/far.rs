//! Oracle: if high latency is the only fault, a client gets a reply to every request after its first reply.

use super::{Evidence, Oracle, Violations};
use crate::load::readers::FIRST_READER;
use crate::record::history::{Record, Seen};

/// Checks for requests that got no reply.
pub struct Far;

impl Oracle for Far {
    fn after_load(&self, evidence: &Evidence<'_>, violations: &Violations) {
        let records = evidence.records;
        let is_open = |record: &Record| matches!(record.seen, Seen::Unknown | Seen::NotDone);
        let was_answered = |record: &Record| {
            records.iter().any(|other| other.client == record.client && other.to <= record.from && !is_open(other))
        };
        // Readers are exempt, because their timeout is short.
        let of_clients = records.iter().filter(|record| record.client < FIRST_READER);
        if evidence.plan.is_only_far()
            && let Some(open) = of_clients.filter(|record| is_open(record)).find(|record| was_answered(record))
        {
            let what = format!("client {} was not answered: {:?} on {}", open.client, open.op, open.key);
            violations.add("far is not away", what);
        }
    }
}
