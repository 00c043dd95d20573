//! Lets a member measure what commands cost. The state reads no clock, and no result depends on a measurement.

use std::sync::OnceLock;

use cairn_model::proto::v1::Command;
use cairn_model::time::Monotonic;

/// Is called on the state's thread around each command.
pub trait Meter: Send + Sync {
    /// The time at which a command begins.
    fn begin(&self) -> Monotonic;
    /// A command with this encoded size was applied or refused.
    fn end(&self, began: Monotonic, command: &Command, bytes: usize);
}

static WORK_OBSERVER: OnceLock<fn(u64)> = OnceLock::new();

/// Has `observer` called with the bytes that each command carries and reads. Code takes no time in the simulator, which
/// advances its clocks by this instead.
pub fn observe_work(observer: fn(u64)) {
    WORK_OBSERVER.get_or_init(|| observer);
}

pub(crate) fn note_work(bytes: u64) {
    if let Some(observer) = WORK_OBSERVER.get() {
        observer(bytes);
    }
}
