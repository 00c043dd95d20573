//! Lets a member measure what commands cost. The state reads no clock, and no result depends on a measurement.

use cairn_model::proto::v1::Command;
use cairn_model::time::Monotonic;

/// Is called on the state's thread around each command.
pub trait Meter: Send + Sync {
    /// The time at which a command begins.
    fn begin(&self) -> Monotonic;
    /// A command with this encoded size was applied or refused.
    fn end(&self, began: Monotonic, command: &Command, bytes: usize);
}
