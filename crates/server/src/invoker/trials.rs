//! Finds the call that keeps killing a deployment's process.
//!
//! Calls that were executing at two crashes are on trial, and one invoker has them all. They start in rounds. A round ends when
//! its attempts have, or with its probation, and the next is twice as large. So a thousand innocent calls go on after ten rounds.
//!
//! If the process dies during a probation, the calls of that round are the prime suspects. They go first next time, in small
//! rounds of their own. A call gets a strike if it was alone in its round.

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

/// It doubles with each further crash that came after all probations, because a call may take long to kill its process.
const PROBATION: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(320));
/// If a crash has come during a probation, the next ones are twice as long as that took, and this much longer.
const PROBATION_MARGIN: Duration = Duration::from_secs(1);
/// The prime suspects start in at most so many rounds.
const PRIME_ROUNDS_MAX: usize = 16;

/// The calls of a lower rank start first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_prime: Reverse<bool>,
    crashes: Reverse<u32>,
    run: u64,
}

/// The trials at one deployment.
#[derive(Default)]
pub(super) struct Trials(Mutex<State>);

#[derive(Default)]
struct State {
    waiting: BTreeSet<Rank>,
    /// Counts the rounds.
    rounds: u64,
    /// There is none after a failure.
    round: Option<Round>,
    /// The round that was on probation at the last crash.
    blamed: Option<Round>,
    /// How long after its beginning that was.
    crash_delay: Option<Duration>,
}

#[derive(Clone, Copy)]
struct Round {
    number: u64,
    is_prime: bool,
    /// How many attempts may start, have started, and have not ended.
    size: usize,
    started: usize,
    executing: usize,
    began: Monotonic,
    until: Monotonic,
}

/// A call's place among the trials, until it is dropped.
pub(super) struct Trial<'a> {
    trials: &'a Trials,
    rank: Rank,
    /// The number of its round, once it has started.
    round: Option<u64>,
}

impl Trials {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no code panics while it holds the trials")
    }

    pub(super) fn enter(&self, run: &Run) -> Trial<'_> {
        let rank = Rank { is_prime: Reverse(run.is_prime_suspect), crashes: Reverse(losses_of(run)), run: run.number };
        self.state().waiting.insert(rank);
        Trial { trials: self, rank, round: None }
    }
}

impl State {
    /// The round that would begin now.
    fn next_round(&self, now: Monotonic) -> Option<Round> {
        let first = self.waiting.first()?;
        let is_prime = first.is_prime.0;
        let last_size = self.round.filter(|last| last.is_prime == is_prime).map_or(0, |last| last.started);
        let size = if is_prime {
            // Those of earlier crashes do not count, or the same few would start together again.
            let primes = self.waiting.iter().take_while(|it| it.is_prime.0 && it.crashes == first.crashes).count();
            primes.div_ceil(PRIME_ROUNDS_MAX).max(last_size).min(primes)
        } else {
            (2 * last_size).max(1)
        };
        let probation = match self.crash_delay {
            Some(delay) => delay * 2 + PROBATION_MARGIN,
            None => PROBATION.nth((first.crashes.0 + 1).saturating_sub(RUN_LOSSES_MAX)),
        };
        Some(Round {
            number: self.rounds + 1,
            is_prime,
            size,
            started: 0,
            executing: 0,
            began: now,
            until: now + probation,
        })
    }
}

impl Trial<'_> {
    /// Whether it is this call's turn. It then counts as executing.
    pub(super) fn start(&mut self, now: Monotonic) -> bool {
        let mut state = self.trials.state();
        let current = state.round.filter(|round| round.executing > 0 && now < round.until);
        let Some(round) = current.or_else(|| state.next_round(now)) else { return false };
        if !state.waiting.iter().take(round.size - round.started).any(|rank| *rank == self.rank) {
            return false;
        }
        state.waiting.remove(&self.rank);
        state.rounds = round.number;
        state.round = Some(Round { started: round.started + 1, executing: round.executing + 1, ..round });
        self.round = Some(round.number);
        true
    }

    /// Notes that the deployment is down. The rounds must not grow meanwhile.
    pub(super) fn on_undelivered(&self) {
        self.trials.state().round = None;
    }

    /// Notes that the attempt's connection has broken, and says what that means if the process has died.
    pub(super) fn on_cut(&self, now: Monotonic) -> Crash {
        let mut state = self.trials.state();
        // A crash ends many attempts, and the first of them ends the round.
        if let Some(round) = state.round.take() {
            state.blamed = (round.executing > 0 && now < round.until).then_some(round);
            state.crash_delay = state.blamed.map(|round| now.since(round.began));
        }
        match state.blamed.filter(|blamed| Some(blamed.number) == self.round) {
            Some(blamed) if blamed.executing == 1 => Crash::Alone,
            Some(_) => Crash::AfterStart,
            None => Crash::AmongOthers,
        }
    }
}

impl Drop for Trial<'_> {
    fn drop(&mut self) {
        let State { waiting, round, .. } = &mut *self.trials.state();
        if self.round.is_none() {
            waiting.remove(&self.rank);
        }
        if let Some(own) = round.as_mut().filter(|round| Some(round.number) == self.round) {
            own.executing -= 1;
            // The trials of a later crash begin with one call again.
            if own.executing == 0 && waiting.is_empty() {
                (own.size, own.started) = (0, 0);
            }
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
                while all[culprit].round.is_none() {
                    now = now + Duration::from_secs(1);
                    all.iter_mut().filter(|it| it.round.is_none()).for_each(|it| _ = it.start(now));
                }
                for (run, trial) in runs.iter_mut().zip(all).filter(|(_, trial)| trial.round.is_some()) {
                    let crash = trial.on_cut(now);
                    run.invocation.iter_mut().for_each(|it| it.crashes += 1);
                    run.is_prime_suspect = crash != Crash::AmongOthers;
                    run.strikes = if crash == Crash::Alone { run.strikes + 1 } else { 0 };
                }
                crashes += 1;
                assert!(crashes <= 4, "call {culprit} is not found");
            }
            assert_eq!(runs.iter().filter(|run| run.strikes > 0).count(), 1);
        }
    }
}
