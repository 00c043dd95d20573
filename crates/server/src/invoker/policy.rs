//! A handler's timeouts and retry policy, and what a failed attempt leads to.

use std::time::Duration;

use cairn_model::backoff::Backoff;
use cairn_model::limits::{RUN_ERROR_BYTES_MAX, RUN_KEPT_MAX, RUN_LOSSES_CEILING, STACK_TRACE_BYTES_MAX};
use cairn_model::proto::restate as wire;
use cairn_model::proto::restate::error::Behavior;
use cairn_model::proto::v1::attempt_progress::{Crash, End, Failure};
use cairn_model::proto::v1::{DurableHandler, Run};
use cairn_model::rules::task::cut;
use cairn_model::rules::workflow::{STRIKES_MAX, losses_of};
use cairn_state::workflow::object;

const INACTIVITY: Duration = Duration::from_secs(60);
const ABORT: Duration = Duration::from_secs(600);
/// The default pause after the first failed attempt.
pub const RETRY_FIRST_MS: u64 = 100;
/// The default factor by which it grows, in thousandths.
pub const RETRY_FACTOR: u64 = 2_000;
/// The default longest pause.
pub const RETRY_MOST_MS: u64 = 60_000;
/// The default number of attempts without progress.
pub const ATTEMPTS: u64 = 70;

/// How long a handler may send no frame before it is asked to suspend, and how much later its attempt fails.
pub fn timeouts(handler: &DurableHandler) -> (Duration, Duration) {
    let span = |ms: Option<u64>, usual| ms.map_or(usual, Duration::from_millis).min(RUN_KEPT_MAX);
    (span(handler.inactivity_ms, INACTIVITY), span(handler.abort_ms, ABORT))
}

pub(super) fn short(text: &str) -> String {
    cut(text, RUN_ERROR_BYTES_MAX).into()
}

/// What the handler's retry policy makes of a failed attempt.
pub(super) fn next_attempt(run: &Run, handler: &DurableHandler, has_progressed: bool, why: String) -> End {
    let before = run.invocation.as_ref().filter(|_| !has_progressed).map_or(0, |it| it.failures);
    let (failed, why) = (u64::from(before) + 1, short(&why));
    if failed >= handler.attempts.unwrap_or(ATTEMPTS) {
        return match handler.gives_up {
            true => End::Result(object::failure(500, why)),
            false => End::Stuck(short(&format!("{failed} attempts have failed, the last with: {why}"))),
        };
    }
    let factor = handler.retry_factor.unwrap_or(RETRY_FACTOR) as f64 / 1_000.0;
    let first = Duration::from_millis(handler.retry_first_ms.unwrap_or(RETRY_FIRST_MS));
    let cap = Duration::from_millis(handler.retry_most_ms.unwrap_or(RETRY_MOST_MS));
    let pause_ms = Backoff::new(first, cap).nth_by(factor, before).as_millis() as u64;
    End::Failed(Failure { why, pause_ms, ..Failure::default() })
}

/// The end of an attempt during which the deployment's process has died. A step that has returned erases earlier crashes.
pub(super) fn after_crash(run: &Run, end: End, crash: Crash, has_finished_step: bool) -> End {
    let End::Failed(mut failure) = end else { return end };
    let crashes = losses_of(run) + 1;
    let strikes = if crash == Crash::Alone { run.strikes + 1 } else { 0 };
    if !has_finished_step && (strikes >= STRIKES_MAX || crashes >= RUN_LOSSES_CEILING) {
        sometimes!("a call that kills its deployment was quarantined");
        let why = failure.why;
        return End::Stuck(short(&format!(
            "the deployment's process has died {crashes} times while it ran this call, last at {why}"
        )));
    }
    failure.set_crash(if has_finished_step { Crash::AmongOthers } else { crash });
    End::Failed(failure)
}

/// The end of an attempt whose SDK has reported an error.
pub(super) fn on_error(run: &Run, handler: &DurableHandler, has_progressed: bool, error: &wire::Error) -> End {
    let within = error.command_name.as_ref().filter(|name| !name.is_empty()).map(|name| format!("{name}: "));
    let why = short(&format!("[{}] {}{}", error.code, within.unwrap_or_default(), error.message));
    match (error.behavior(), error.retry_in_ms) {
        (Behavior::Pause, _) => End::Stuck(why),
        (Behavior::Fail, _) => End::Result(object::failure(error.code.max(1), &error.message)),
        // The SDK counts the attempts of a step that has its own policy.
        (Behavior::Retry, Some(pause_ms)) => End::Failed(Failure { why, pause_ms, ..Failure::default() }),
        (Behavior::Retry, None) => next_attempt(run, handler, has_progressed, why),
    }
}

/// Keeps both ends of a long stack trace: Python has the innermost frame last, and the other languages first.
pub(super) fn abridged(trace: &str) -> String {
    const HALF: usize = STACK_TRACE_BYTES_MAX / 2 - 4;
    if trace.len() <= STACK_TRACE_BYTES_MAX {
        return trace.into();
    }
    let tail = (trace.len() - HALF..).find_map(|at| trace.get(at..)).unwrap_or_default();
    format!("{}\n…\n{tail}", cut(trace, HALF))
}

#[cfg(test)]
mod tests {
    use cairn_model::proto::v1::Invocation;

    use super::*;

    #[test]
    fn pauses_double_up_to_a_minute_until_the_call_is_stuck() {
        let pause_after = |failures| {
            let run = Run { invocation: Some(Invocation { failures, ..Invocation::default() }), ..Run::default() };
            match next_attempt(&run, &DurableHandler::default(), false, String::new()) {
                End::Failed(failure) => Some(failure.pause_ms),
                End::Stuck(_) => None,
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(
            [0, 2, 68, 69].map(pause_after),
            [Some(RETRY_FIRST_MS), Some(4 * RETRY_FIRST_MS), Some(60_000), None]
        );
    }
}
