//! Whether a shim starts a crashed instance again by itself.
//!
//! Restarts are the cluster's decision whenever it can be asked. So the shim does not end the attempt at once, but pauses,
//! and tells its worker. The worker confirms the crash as soon as it has reached the cluster, and the attempt ends as usual.
//! Without that confirmation the shim starts the program again at the end of the pause, as part of the same attempt.
//!
//! ```text
//!   runs ──(exits)──► pauses ──(confirmed, or told to stop)──► ended
//!    ▲                  │
//!    └──(pause is over)─┘
//! ```
//!
//! The cluster hears of an exit only once the attempt has ended. It therefore never gives a volume to another attempt while
//! this one may still start again.

use std::time::Duration;

use cairn_model::backoff::Backoff;
use cairn_model::limits::LEASE_KILL_GRACE;
use cairn_model::proto::v1::Exit;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::task::LocalRestart;
use cairn_model::time::Monotonic;

use super::{Orders, health};

/// The first pause outlasts an ordinary election.
const PAUSE_MIN: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// After a program has run for this long, the pauses begin again with the shortest.
const RESET_AFTER: Duration = Duration::from_secs(600);

/// The wait between a program's exit and its next start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pause {
    ends: Monotonic,
    /// The restarts that count for the backoff, with the coming one.
    pub restarts: u32,
}

/// What a shim does during a pause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Look again after [`POLL`](super::POLL).
    Wait,
    /// End the attempt with the program's exit.
    Finish,
    /// Start the program again.
    Restart,
}

impl Pause {
    /// The pause after an exit, or `None` if the attempt ends at once. `restarts` is that of the previous pause.
    pub fn after(exit: &Exit, policy: LocalRestart, restarts: u32, ran: Duration, now: Monotonic) -> Option<Self> {
        let is_wanted = match policy {
            LocalRestart::Always => true,
            LocalRestart::OnFailure => exit.code != Some(0),
            LocalRestart::Never => false,
        };
        if !is_wanted || exit.reason() != Reason::Exited {
            return None;
        }
        let restarts = if ran >= RESET_AFTER { 0 } else { restarts };
        let ends = now + Backoff::new(PAUSE_MIN, PAUSE_MAX).nth(restarts);
        Some(Self { ends, restarts: restarts.saturating_add(1) })
    }

    /// Decides by the worker's current orders, and by whether it has confirmed the crash.
    pub fn next(&self, orders: &Orders, is_confirmed: bool, now: Monotonic) -> Next {
        let is_lease_ending = orders.deadline.is_some_and(|deadline| now + LEASE_KILL_GRACE >= deadline);
        if is_confirmed || orders.stop.is_some() || !orders.is_listed || is_lease_ending {
            Next::Finish
        } else if now < self.ends {
            Next::Wait
        } else {
            sometimes!("a shim restarted its program without the cluster");
            Next::Restart
        }
    }

    /// The health of an attempt during a pause.
    pub fn health() -> health::Status {
        health::Status { is_healthy: false, error: "its program has exited".into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Monotonic {
        Monotonic::default() + Duration::from_secs(seconds)
    }

    fn exit(reason: Reason, code: Option<i32>) -> Exit {
        Exit { reason: reason.into(), code, ..Exit::default() }
    }

    #[test]
    fn only_an_exit_that_the_policy_names_is_followed_by_a_pause() {
        for (policy, reason, code, pauses) in [
            (LocalRestart::Always, Reason::Exited, Some(0), true),
            (LocalRestart::Always, Reason::Stopped, Some(1), false),
            (LocalRestart::Always, Reason::Drained, None, false),
            (LocalRestart::Always, Reason::NotStarted, None, false),
            (LocalRestart::OnFailure, Reason::Exited, Some(0), false),
            (LocalRestart::OnFailure, Reason::Exited, None, true),
            (LocalRestart::Never, Reason::Exited, Some(1), false),
        ] {
            let pause = Pause::after(&exit(reason, code), policy, 0, Duration::ZERO, at(0));
            assert_eq!(pause.is_some(), pauses, "{policy:?}, {reason:?}, {code:?}");
        }
    }

    #[test]
    fn the_pauses_double_up_to_a_minute_and_a_long_run_resets_them() {
        let crash = exit(Reason::Exited, Some(1));
        let end = |restarts, ran| Pause::after(&crash, LocalRestart::Always, restarts, ran, at(0)).unwrap().ends;
        assert_eq!([0, 1, 2, 4, u32::MAX].map(|restarts| end(restarts, Duration::ZERO)), [5, 10, 20, 60, 60].map(at));
        assert_eq!(end(9, RESET_AFTER), at(5));
    }

    #[test]
    fn a_confirmation_or_an_order_prevents_the_restart() {
        let pause = Pause { ends: at(5), restarts: 1 };
        let orders = Orders { is_listed: true, deadline: Some(at(100)), stop: None, files: None };
        assert_eq!(
            [4, 5, 99].map(|now| pause.next(&orders, false, at(now))),
            [Next::Wait, Next::Restart, Next::Finish]
        );
        assert_eq!(pause.next(&orders, true, at(5)), Next::Finish);
        assert_eq!(pause.next(&Orders { stop: Some(Reason::Stopped), ..orders }, false, at(5)), Next::Finish);
        assert_eq!(pause.next(&Orders { is_listed: false, ..orders }, false, at(5)), Next::Finish);
    }
}
