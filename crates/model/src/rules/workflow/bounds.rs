//! The limits of a run's values and journal, which depend on the format and on the host that has begun the run.

use super::object::is_deployed;
use crate::limits::{RUN_BYTES_MAX, RUN_ENTRIES_MAX, RUN_VALUE_BYTES_MAX};
use crate::proto::v1::Run;
use crate::rules::format;

/// The limits of one run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// Bytes of one value.
    pub value: usize,
    /// Entries of the journal.
    pub entries: u64,
    /// Bytes of the journal.
    pub bytes: u64,
}

impl Bounds {
    /// Before format 8, and for the runs that a host of that time has begun.
    pub const SMALL: Self = Self { value: 1024 * 1024, entries: 10_000, bytes: 32 * 1024 * 1024 };
    /// For all other runs.
    pub const LARGE: Self = Self { value: RUN_VALUE_BYTES_MAX, entries: RUN_ENTRIES_MAX, bytes: RUN_BYTES_MAX };

    /// The largest limits of a format.
    pub fn of_format(format: u32) -> Self {
        if format >= format::LARGE_RUNS { Self::LARGE } else { Self::SMALL }
    }

    /// The limits of a Rust handler's run. They last until its restart: a value that was refused is refused in each replay.
    pub fn of_hosted(run: &Run) -> Self {
        if run.has_large_limits { Self::LARGE } else { Self::SMALL }
    }

    /// The limits of any run.
    pub fn of(run: &Run, format: u32) -> Self {
        if is_deployed(run) { Self::of_format(format) } else { Self::of_hosted(run) }
    }

    /// From this size of a journal on, the results of other runs are replaced by errors.
    pub fn ceiling(self) -> u64 {
        2 * self.bytes
    }
}
