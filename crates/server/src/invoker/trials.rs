//! Finds the call that keeps killing a deployment's process.
//!
//! Calls that were executing at two crashes are on trial, and one invoker has them all. They start in rounds, the likeliest
//! first. A round ends when its attempts have, or with its probation, and the next is twice as large. So a thousand innocent
//! calls go on after ten rounds. A failure begins again with a round of one, and only a call that was alone gets a strike.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use cairn_model::backoff::Backoff;
use cairn_model::limits::RUN_LOSSES_MAX;
use cairn_model::proto::v1::Run;
use cairn_model::proto::v1::attempt_progress::Crash;
use cairn_model::rules::workflow::losses_of;
use cairn_model::time::Monotonic;

/// It doubles with each further crash, because a call may take long to kill its process.
const PROBATION: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(320));

/// Prime suspects come first, then the calls with most crashes, then the oldest.
type Rank = (Reverse<(bool, u32)>, u64);

/// The trials at one deployment.
#[derive(Default)]
pub(super) struct Trials(Mutex<State>);

#[derive(Default)]
struct State {
    waiting: BTreeSet<Rank>,
    /// The attempts under way, of all rounds.
    executing: usize,
    /// Counts the failures. A crash ends many attempts, and the first of them notes what all were beside.
    failures: u64,
    round: Round,
    at_failure: Option<(u64, usize)>,
}

#[derive(Default)]
struct Round {
    number: u64,
    /// How many attempts may start, have started, and have not ended.
    size: usize,
    started: usize,
    executing: usize,
    until: Monotonic,
}

/// A call's place among the trials, until it is dropped.
pub(super) struct Trial<'a> {
    trials: &'a Trials,
    rank: Rank,
    /// Once it has started: its round, and the failures before that.
    started: Option<(u64, u64)>,
}

impl Trials {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no code panics while it holds the trials")
    }

    pub(super) fn enter(&self, run: &Run) -> Trial<'_> {
        let rank = (Reverse((run.is_prime_suspect, losses_of(run))), run.number);
        self.state().waiting.insert(rank);
        Trial { trials: self, rank, started: None }
    }
}

impl Trial<'_> {
    /// Whether it is this call's turn. It then counts as executing.
    pub(super) fn start(&mut self, now: Monotonic) -> bool {
        let State { waiting, executing, failures, round, .. } = &mut *self.trials.state();
        let is_over = round.executing == 0 && round.started > 0 || now >= round.until;
        let free = if is_over { (2 * round.started).max(1) } else { round.size - round.started };
        if !waiting.iter().take(free).any(|rank| *rank == self.rank) {
            return false;
        }
        if is_over {
            let until = now + PROBATION.nth((self.rank.0.0.1 + 1).saturating_sub(RUN_LOSSES_MAX));
            *round = Round { number: round.number + 1, size: free, started: 0, executing: 0, until };
        }
        waiting.remove(&self.rank);
        round.started += 1;
        round.executing += 1;
        *executing += 1;
        self.started = Some((round.number, *failures));
        true
    }

    /// Notes that the attempt has failed, and says what that means if the process has died.
    pub(super) fn fail(&self) -> Crash {
        let Some((own_round, failures)) = self.started else { return Crash::AmongOthers };
        let mut state = self.trials.state();
        if state.failures == failures {
            state.at_failure = Some((state.round.number, state.executing));
            state.failures += 1;
            state.round = Round { number: state.round.number + 1, ..Round::default() };
        }
        match state.at_failure {
            Some((_, 1)) if state.executing == 1 => Crash::Alone,
            Some((round, _)) if round == own_round => Crash::AfterStart,
            _ => Crash::AmongOthers,
        }
    }
}

impl Drop for Trial<'_> {
    fn drop(&mut self) {
        let mut state = self.trials.state();
        let Some((round, _)) = self.started else {
            state.waiting.remove(&self.rank);
            return;
        };
        state.executing -= 1;
        state.round.executing -= usize::from(state.round.number == round);
        if state.executing == 0 && state.waiting.is_empty() {
            state.round = Round { number: state.round.number + 1, ..Round::default() };
        }
    }
}

#[cfg(test)]
mod tests {
    use cairn_model::proto::v1::Invocation;
    use cairn_model::rules::workflow::STRIKES_MAX;

    use super::*;

    /// All calls take longer than any probation, and the culprit kills the process within a second.
    #[test]
    fn only_the_culprit_among_many_long_calls_gets_strikes() {
        for culprit in [0, 1, 77, 199] {
            let invocation = Some(Invocation { crashes: 2, ..Invocation::default() });
            let mut runs: Vec<_> =
                (0..200).map(|number| Run { number, invocation: invocation.clone(), ..Run::default() }).collect();
            let (trials, mut now, mut crashes) = (Trials::default(), Monotonic::default(), 0);
            while runs[culprit].strikes < STRIKES_MAX {
                let mut all: Vec<_> = runs.iter().map(|run| trials.enter(run)).collect();
                while all[culprit].started.is_none() {
                    now = now + Duration::from_secs(1);
                    all.iter_mut().filter(|it| it.started.is_none()).for_each(|it| _ = it.start(now));
                }
                for (run, trial) in runs.iter_mut().zip(all).filter(|(_, trial)| trial.started.is_some()) {
                    let crash = trial.fail();
                    run.invocation.iter_mut().for_each(|it| it.crashes += 1);
                    run.is_prime_suspect = crash != Crash::AmongOthers;
                    run.strikes += u32::from(crash == Crash::Alone);
                }
                crashes += 1;
                assert!(crashes < 12, "call {culprit} is not found");
            }
            assert_eq!(runs.iter().filter(|run| run.strikes > 0).count(), 1);
        }
    }
}
