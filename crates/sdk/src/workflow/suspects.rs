//! Orders the start of runs that were executing when hosts were lost, so that another loss points at one of them.
//!
//! Runs on trial start one at a time, the likeliest first. Each has the host to itself among the suspects until its
//! steps have returned, or its probation is over; then it goes on beside the next. Other suspects start together, after
//! a short wait for a trial. `state::workflow::quarantine` draws the conclusions.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use cairn_model::backoff::Backoff;
use cairn_model::io::Clock;
use cairn_model::limits::RUN_LOSSES_MAX;
use cairn_model::proto::v1::Run;
use cairn_model::rules::workflow::is_on_trial;
use tokio::sync::{Notify, oneshot};

/// How long the runs of a lost host take to arrive, so that the likeliest can go first.
const GATHER: Duration = Duration::from_millis(200);
/// The first probation, and the longest that a trial holds other suspects back. It doubles with each further loss.
const PROBATION: Duration = Duration::from_secs(5);

/// Ends a run's probation when it is dropped.
pub(super) struct Turn {
    _over: Option<oneshot::Sender<()>>,
}

#[derive(Default)]
struct Waiting {
    /// By whether it is the prime suspect, its losses, and its number. The last goes first.
    on_trial: BTreeMap<(bool, u32, u64), oneshot::Sender<Turn>>,
    others: Vec<oneshot::Sender<Turn>>,
}

#[derive(Default)]
pub(super) struct Suspects {
    waiting: Mutex<Waiting>,
    arrived: Notify,
}

impl Suspects {
    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().expect("no code panics while it holds the suspects")
    }

    /// Waits until a suspect may execute.
    pub(super) async fn await_turn(&self, run: &Run) -> Turn {
        let (sender, turn) = oneshot::channel();
        match is_on_trial(run) {
            true => drop(self.waiting().on_trial.insert((run.is_prime_suspect, run.losses, run.number), sender)),
            false => self.waiting().others.push(sender),
        }
        self.arrived.notify_one();
        turn.await.unwrap_or(Turn { _over: None })
    }

    /// Hands out turns for as long as it is polled.
    pub(super) async fn arbitrate(&self, clock: &(dyn Clock + 'static)) {
        loop {
            self.arrived.notified().await;
            clock.sleep(GATHER).await;
            let mut release_at = clock.now() + PROBATION;
            while let Some(((_, losses, _), next)) = self.next_on_trial() {
                sometimes!("a run went on alone after hosts were lost with it");
                let (over, mut is_over) = oneshot::channel();
                drop(next.send(Turn { _over: Some(over) }));
                let until = clock.now() + Backoff::new(PROBATION, PROBATION * 512).nth(losses + 1 - RUN_LOSSES_MAX);
                while clock.now() < until && clock.deadline(until.min(release_at), &mut is_over).await.is_err() {
                    if clock.now() >= release_at {
                        self.release_others();
                        release_at = clock.now() + PROBATION;
                    }
                }
            }
            self.release_others();
        }
    }

    fn next_on_trial(&self) -> Option<((bool, u32, u64), oneshot::Sender<Turn>)> {
        self.waiting().on_trial.pop_last()
    }

    fn release_others(&self) {
        self.waiting().others.drain(..).for_each(|other| drop(other.send(Turn { _over: None })));
    }
}
