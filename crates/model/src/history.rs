//! The setting of automatic compaction.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The bytes of superseded versions and tombstones, which a compaction would free.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Superseded {
    /// Of the keys that Cairn writes: actors' states, their directory, and services' addresses.
    pub own: u64,
    /// Of all other keys.
    pub others: u64,
}

/// How much of the keys' history automatic compaction keeps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum History {
    /// All of it, until a client compacts.
    #[default]
    All,
    /// This many revisions before the newest, and up to a tenth more.
    Revisions(u64),
    /// This much time, and up to a tenth more, by the leader's clock and since the leader's node started.
    Age(Duration),
}
