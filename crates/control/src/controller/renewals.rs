//! The renewals of leases that a leader has acknowledged from their reserves, without a write.
//!
//! One lock orders renewals and expiry. The leader first closes the time up to now, and then looks
//! for leases that have ended by then. From there on only the log can renew those.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::ids::{LeaseId, Term};
use cairn_model::limits::RENEWALS_KEPT;
use cairn_model::proto::v1::{ExpireLeases, Head, LeaseRow};
use cairn_model::table::Read;
use cairn_model::time::ClusterTime;
use cairn_state::lease;

/// The lease renewals that the leader has acknowledged in its term without a write to the log.
#[derive(Default)]
pub struct Renewals(Mutex<OfTerm>);

#[derive(Default)]
struct OfTerm {
    term: Term,
    closed: ClusterTime,
    /// The time of each lease's last renewal, and its TTL.
    renewed: BTreeMap<LeaseId, (ClusterTime, Duration)>,
}

impl OfTerm {
    /// The TTL is the row's: the id may have been revoked and granted again.
    fn is_open(&self, lease: LeaseId, row: &LeaseRow) -> bool {
        let renewed = self.renewed.get(&lease).map(|(at, _)| *at + Duration::from_secs(row.ttl_s));
        renewed.unwrap_or_default().max(ClusterTime(row.end_ms)) > self.closed
    }
}

impl Renewals {
    /// Whether a lease's reserve covers a renewal by the leader of `term` at `now`.
    pub fn is_covered(row: &LeaseRow, term: Term, now: ClusterTime) -> bool {
        row.reserved_term == term.0 && (now + Duration::from_secs(row.ttl_s)).0 <= row.reserved_ms
    }

    /// Notes a renewal, and returns whether the leader may acknowledge it.
    pub fn renew(&self, lease: LeaseId, row: &LeaseRow, term: Term, now: ClusterTime) -> bool {
        let Some(mut own) = self.of(term).filter(|own| Self::is_covered(row, term, now) && own.is_open(lease, row))
        else {
            return false;
        };
        let before = own.renewed.get(&lease).map(|(at, _)| *at);
        if before.is_none() && own.renewed.len() >= limit!(RENEWALS_KEPT) {
            return false;
        }
        own.renewed.insert(lease, (now.max(before.unwrap_or_default()), Duration::from_secs(row.ttl_s)));
        true
    }

    /// When a lease was last renewed here, if that still counts.
    pub fn last(&self, lease: LeaseId, term: Term) -> Option<ClusterTime> {
        self.of(term)?.renewed.get(&lease).map(|(at, _)| *at)
    }

    /// The command that ends the leases which are over at `now`.
    pub fn expiry(&self, head: &Head, rows: &impl Read, term: Term, now: ClusterTime) -> Result<ExpireLeases, Fault> {
        self.close(term, now);
        lease::expiry(head, rows, term, now, |lease, row| self.of(term).is_none_or(|own| own.is_open(lease, row)))
    }

    fn close(&self, term: Term, now: ClusterTime) {
        if let Some(mut own) = self.of(term) {
            own.closed = own.closed.max(now);
            own.renewed.retain(|_, (at, ttl)| *at + *ttl > now);
        }
    }

    /// `None` if this member has led a later term since.
    fn of(&self, term: Term) -> Option<MutexGuard<'_, OfTerm>> {
        let mut own = self.0.lock().expect("no code panics while it holds the renewals");
        if own.term < term {
            *own = OfTerm { term, ..OfTerm::default() };
        }
        (own.term == term).then_some(own)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_renewal_needs_its_term_its_reserve_and_an_end_that_is_not_closed() {
        let row = LeaseRow { ttl_s: 4, end_ms: 4_000, reserved_term: 2, reserved_ms: 7_000 };
        let renewals = Renewals::default();
        let renews = |lease, term, now| renewals.renew(LeaseId(lease), &row, Term(term), ClusterTime(now));
        assert!(!renews(1, 1, 1_000) && !renews(1, 2, 3_001) && renews(1, 2, 3_000));
        renewals.close(Term(2), ClusterTime(4_000));
        // Both calls read the clock before the expiry did.
        assert!(renews(1, 2, 2_000) && !renews(2, 2, 2_000));
        assert_eq!(renewals.last(LeaseId(1), Term(2)), Some(ClusterTime(3_000)));
        assert!(!renews(1, 3, 3_000) && !renews(1, 2, 3_000));
    }
}
