//! Records the panics on a seed's thread. Cairn and tokio catch those of executors, handlers, actors and tasks, so only the
//! panic hook sees them all.

use std::any::Any;
use std::backtrace::{Backtrace, BacktraceStatus};
use std::cell::RefCell;
use std::panic::PanicHookInfo;
use std::sync::Once;

use super::run::Failure;
use crate::host::spawn::is_quiet;
use crate::host::world::message_of;

thread_local! {
    /// `None` on the threads of other tests.
    static PANICS: RefCell<Option<Vec<Failure>>> = const { RefCell::new(None) };
}

/// From now on, the panics of this thread are recorded and not printed. Shrinking would print each many times.
pub(super) fn record_on_this_thread() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if !PANICS
                .try_with(|panics| panics.borrow_mut().as_mut().map(|all| record(all, panic)).is_some())
                .unwrap_or(false)
            {
                before(panic);
            }
        }));
    });
    PANICS.set(Some(Vec::new()));
}

fn record(panics: &mut Vec<Failure>, panic: &PanicHookInfo<'_>) {
    let place = panic.location().map(ToString::to_string).unwrap_or_default();
    // The database may panic after an injected error of its disk. Its member then stops, which is judged by itself.
    if is_quiet() || place.contains("/redb-") {
        return;
    }
    let mut text = format!("panic at {place}: {}", message_of(panic.payload()));
    if text.contains("IO is disabled") {
        text += "\nA simulated machine has no sockets. Use `Machine::serve`, `send` and `connect`.";
    }
    // madsim lets the creation of a thread fail, and the standard library asserts that it has not.
    if place.contains("/sys/thread/") {
        text +=
            "\nA simulated machine has no threads, so it cannot use `thread::spawn`, `spawn_blocking` or `tokio::fs`.";
    }
    // A backtrace is slow, so only a repeated case has one.
    if std::env::var_os(super::CASE_VARIABLE).is_some()
        && let backtrace = Backtrace::capture()
        && backtrace.status() == BacktraceStatus::Captured
    {
        text += &format!("\n{backtrace}");
    }
    panics.push(Failure::new(format!("panic at {place}"), text));
}

/// The panics since the last call.
pub(super) fn take() -> Vec<Failure> {
    PANICS.with_borrow_mut(|panics| panics.as_mut().map(std::mem::take).unwrap_or_default())
}

/// The panic that the caller has just caught.
pub(super) fn take_last() -> Option<Failure> {
    PANICS.with_borrow_mut(|panics| panics.as_mut()?.pop())
}

/// A panic that the hook has not seen, because the program has replaced that, or has resumed the panic.
pub(super) fn unplaced(panic: &(dyn Any + Send)) -> Failure {
    Failure::new("panic", format!("panic: {}", message_of(panic)))
}
