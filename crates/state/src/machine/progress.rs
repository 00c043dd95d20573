//! Names the entry that is being applied in the [disk's note](Disk::set_note). A process that runs out of memory cannot
//! log anything, so its next start tells where it ended.

use std::fmt;
use std::num::NonZeroU64;
use std::str::FromStr;

use cairn_model::ids::Index;
use cairn_model::io::Disk;

/// An entry of the log, or one of its commands. It is written `INDEX` or `INDEX:NUMBER`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    /// The entry's index.
    pub index: Index,
    /// The command's number in the entry, from 1.
    pub command: Option<NonZeroU64>,
}

impl Position {
    /// The position of an entry's command, counted from 0.
    pub fn of(index: Index, at: usize) -> Self {
        Self { index, command: NonZeroU64::new(at as u64 + 1) }
    }

    /// What was being applied when the last process on this disk ended, if anything.
    pub fn noted(disk: &dyn Disk) -> Option<Self> {
        let note = u128::from_be_bytes(disk.note());
        (note > 0).then(|| Self { index: Index((note >> 64) as u64), command: NonZeroU64::new(note as u64) })
    }

    pub(crate) fn note(self, disk: &dyn Disk) {
        disk.set_note((u128::from(self.index.0) << 64 | u128::from(self.command.map_or(0, u64::from))).to_be_bytes());
    }

    /// Whether this is that command, or its whole entry.
    pub fn covers(self, command: Self) -> bool {
        self == command || self == Self { command: None, ..command }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.index)?;
        self.command.map_or(Ok(()), |number| write!(f, ":{number}"))
    }
}

impl FromStr for Position {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let number = |text: &str| text.parse::<NonZeroU64>().map_err(|_| "write INDEX or INDEX:NUMBER, both from 1");
        let (index, command) = text.split_once(':').map_or((text, None), |(index, command)| (index, Some(command)));
        Ok(Self { index: Index(number(index)?.get()), command: command.map(number).transpose()? })
    }
}
