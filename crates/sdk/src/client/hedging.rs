//! Decides which requests may go to a second member while the first has not answered, and how many.
//!
//! A hedge helps if one member is silent, and harms if all are slow. So each costs a token from a small budget, which
//! only prompt answers and hedges that win fill again. A member whose commands queue also refuses hedges.

use std::time::Duration;

use cairn_model::limits::{HEDGE_BYTES_MAX, HEDGE_DELAY};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{Reply, query_request};
use cairn_model::rules::command::is_uncached_reply;
use cairn_model::rules::kind::traits;

/// A hedge costs what this many prompt answers earn.
const HEDGE_COST: u32 = 10;
/// The hedges that may lose in a row.
const HEDGES_MAX: u32 = 4;

/// How long a member may hold each request of a wait for a result. A held request is hedged only after that time, so the
/// first is short: it finds a member whose state is stalled. The others are shorter than the default attempt timeout.
pub(super) fn long_polls() -> impl FnMut() -> Duration {
    let mut next = HEDGE_DELAY;
    move || std::mem::replace(&mut next, Duration::from_secs(2))
}

/// How a request is hedged.
pub(super) struct Hedging<T> {
    /// How long the first member has for itself.
    pub(super) delay: Duration,
    /// Whether an answer holds whatever the other member does with its copy of the request.
    pub(super) is_conclusive: fn(&T) -> bool,
}

impl<T> Hedging<T> {
    /// For a request without effects, which a member may hold for `wait`.
    pub(super) fn after(wait: Duration) -> Self {
        Self { delay: wait + HEDGE_DELAY, is_conclusive: |_| true }
    }

    pub(super) fn of_query(kind: &query_request::Kind) -> Self {
        Self::after(Duration::from_millis(match kind {
            query_request::Kind::GetRun(get) => get.wait_ms,
            query_request::Kind::GetInvocation(get) => get.wait_ms,
            query_request::Kind::FindTuples(find) => find.wait_ms,
            query_request::Kind::ReadExecutorEvents(read) => read.wait_ms,
            _ => 0,
        }))
    }
}

impl Hedging<Reply> {
    /// For a command that may take effect twice. A large one is slow by itself.
    pub(super) fn of_idempotent(kind: &Kind) -> Option<Self> {
        (kind.encoded_len() <= HEDGE_BYTES_MAX).then(|| Self::after(Duration::ZERO))
    }

    /// For a command of a session. The session may not keep a long reply, so the second copy would get none.
    pub(super) fn of_session(kind: &Kind) -> Option<Self> {
        let hedging = Self::of_idempotent(kind).filter(|_| traits(kind).has_short_reply)?;
        Some(Self { is_conclusive: |reply| !is_uncached_reply(reply), ..hedging })
    }
}

/// The hedges of a client and its clones.
#[derive(Default)]
pub(super) struct Budget {
    spent: u32,
    /// The endpoint that has lost against a hedge, and has not answered since. All calls that wait for it may hedge.
    silent: Option<usize>,
}

impl Budget {
    /// Whether a call that waits for this endpoint may hedge.
    pub(super) fn take(&mut self, slow: usize) -> bool {
        if self.silent == Some(slow) {
            return true;
        }
        let has_token = self.spent + HEDGE_COST <= HEDGES_MAX * HEDGE_COST;
        if has_token {
            self.spent += HEDGE_COST;
        }
        has_token
    }

    /// An endpoint has answered, after `took`.
    pub(super) fn on_answer(&mut self, endpoint: usize, took: Duration) {
        self.silent.take_if(|silent| *silent == endpoint);
        if took < HEDGE_DELAY {
            self.spent = self.spent.saturating_sub(1);
        }
    }

    /// A hedge was answered before the endpoint that had the request first.
    pub(super) fn on_won(&mut self, slow: usize) {
        if self.silent.replace(slow) != Some(slow) {
            self.spent = self.spent.saturating_sub(HEDGE_COST);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hedges_of_slow_calls(budget: &mut Budget, calls: usize) -> usize {
        let mut call = || {
            let is_hedged = budget.take(0);
            budget.on_answer(0, 2 * HEDGE_DELAY);
            is_hedged
        };
        (0..calls).filter(|_| call()).count()
    }

    #[test]
    fn slow_answers_end_the_hedges_until_prompt_ones_have_paid_for_more() {
        let mut budget = Budget::default();
        assert_eq!(hedges_of_slow_calls(&mut budget, 1_000), 4);
        (0..25).for_each(|_| budget.on_answer(0, Duration::ZERO));
        assert_eq!(hedges_of_slow_calls(&mut budget, 1_000), 2);
    }

    #[test]
    fn all_calls_leave_a_silent_endpoint_until_it_answers() {
        let mut budget = Budget::default();
        while budget.take(0) {}
        budget.on_won(0);
        assert!((0..1_000).all(|_| budget.take(0)));
        budget.on_answer(0, 2 * HEDGE_DELAY);
        assert_eq!(hedges_of_slow_calls(&mut budget, 1_000), 1);
    }
}
