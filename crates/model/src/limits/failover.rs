//! How soon the cluster and its clients turn away from a peer that may be gone. No safety property depends on these.

use std::time::Duration;

/// A peer that has sent nothing for this long after its next message was due is a suspect.
pub const SUSPICION_SILENCE: Duration = Duration::from_millis(700);
/// The peers in one command that changes suspicions.
pub const SUSPICIONS_MAX: usize = 64;
/// How long a replaced leader may still answer the commands that it was sent, counted from its last Raft message.
pub const HAND_OVER_PATIENCE: Duration = Duration::from_secs(1);
/// How long a client waits for a member before it also asks another.
pub const HEDGE_DELAY: Duration = Duration::from_millis(300);
/// The largest command that a client sends to two members at once, in bytes.
pub const HEDGE_BYTES_MAX: usize = 64 * 1024;
