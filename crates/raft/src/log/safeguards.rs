//! The two small files beside the log, by which a member notices a loss of its log and recovers from it.
//!
//! | file | has | is written |
//! |---|---|---|
//! | `log-end` | the number of the log's last frame | after each sync of the log, and is not synced itself |
//! | `log-vote` | a second copy of the identity, the term and the vote | with a sync, when one of them changes |
//!
//! `log-end` may be behind the log, and is never ahead of it. So a log that ends before it has lost a write that was
//! durable, and a torn write is never taken for such a loss.

use std::io;

pub use cairn_model::consensus::LOG_END_FILE as END_FILE;
use cairn_model::io::{Backend, Disk};
use redb::StorageBackend as _;

use super::{HARD_STATE, IDENTITY, INCARNATION, INSTALLED, UUID};
use crate::journal::{Batch, Journal};

/// The file with the second copy of the term and the vote.
pub const VOTE_FILE: &str = "log-vote";

/// The records of the copy that the log itself does not have.
pub(super) const SALT: &str = "salt";
pub(super) const HAS_PEERS: &str = "has peers";
/// The log's last frame when the copy was written, in the format of `log-end`.
const END: &str = "end";
/// The term and the vote are the first bytes of the hard state. The commit index changes with every write.
const TERM_AND_VOTE_BYTES: usize = 16;

/// The open files.
#[derive(Default)]
pub(super) struct Safeguards {
    end: Option<Backend>,
    pub(super) copy: Option<Journal>,
}

impl Safeguards {
    /// Opens the files, and creates those that are missing or damaged. The copy is created only if `wants_copy`.
    pub(super) fn open(&mut self, disk: &dyn Disk, log: &Journal, wants_copy: bool) -> io::Result<()> {
        if self.copy.is_none() {
            self.copy = open_copy(disk)?.filter(|copy| copy.named(UUID) == log.named(UUID));
            if self.copy.is_none() {
                remove(disk, VOTE_FILE)?;
            }
        }
        let is_new = self.end.is_none() || wants_copy && self.copy.is_none();
        if wants_copy && self.copy.is_none() {
            self.copy = Some(Journal::open(disk.open(VOTE_FILE)?)?);
        }
        if self.end.is_none() {
            // A file system may refuse to overwrite a part of a block that it cannot read.
            if read_end(disk, log.salt())?.is_none() {
                remove(disk, END_FILE)?;
            }
            self.end = Some(disk.open(END_FILE)?);
        }
        self.follow(log)?;
        if is_new {
            self.end.iter().try_for_each(Backend::sync_data)?;
            disk.sync_dir()?;
        }
        Ok(())
    }

    /// Updates the files after a commit of the log, and before anything relies on that commit.
    pub(super) fn follow(&mut self, log: &Journal) -> io::Result<()> {
        if let Some(copy) = &mut self.copy {
            let salt = log.salt().to_le_bytes();
            let term_and_vote = log.named(HARD_STATE).and_then(|record| record.get(..TERM_AND_VOTE_BYTES));
            let records = [IDENTITY, UUID, INCARNATION, INSTALLED].map(|name| (name, log.named(name)));
            let mut batch = Batch::default();
            for (name, record) in records.into_iter().chain([(HARD_STATE, term_and_vote), (SALT, Some(&salt[..]))]) {
                if let Some(record) = record.filter(|record| copy.named(name) != Some(record)) {
                    batch.name(name, record);
                }
            }
            if !batch.is_empty() {
                batch.name(END, end_bytes(log.salt(), log.last_frame()));
                copy.commit(&batch)?;
            }
        }
        match &self.end {
            Some(end) => end.write(0, &end_bytes(log.salt(), log.last_frame())),
            None => Ok(()),
        }
    }

    /// Records whether other voters exist, from which this member could get back what it loses.
    pub(super) fn set_has_peers(&mut self, has_peers: bool) -> io::Result<()> {
        let record = [u8::from(has_peers)];
        let Some(copy) = self.copy.as_mut().filter(|copy| copy.named(HAS_PEERS) != Some(&record)) else {
            return Ok(());
        };
        let mut batch = Batch::default();
        batch.name(HAS_PEERS, record);
        copy.commit(&batch)
    }
}

/// The salt ties the file to one log. A node that is reset gets another.
fn end_bytes(salt: u32, frame: u64) -> [u8; 16] {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&frame.to_le_bytes());
    bytes[8..12].copy_from_slice(&salt.to_le_bytes());
    let sum = crc32c::crc32c(&bytes[..12]);
    bytes[12..].copy_from_slice(&sum.to_le_bytes());
    bytes
}

/// A frame that the log with this salt has made durable. `None` if the file is missing, damaged or another log's.
pub(super) fn read_end(disk: &dyn Disk, salt: u32) -> io::Result<Option<u64>> {
    let mut bytes = [0; 16];
    if !exists(disk, END_FILE)? || disk.size(END_FILE)? < bytes.len() as u64 {
        return Ok(None);
    }
    match disk.open(END_FILE)?.read(0, &mut bytes) {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => return Ok(None),
        read => read?,
    }
    Ok(parse_end(&bytes, salt))
}

/// A frame that the log with this salt had made durable before the copy. It is ahead of `log-end` after a power cut.
pub(super) fn end_in_copy(copy: &Journal, salt: u32) -> Option<u64> {
    parse_end(copy.named(END)?, salt)
}

fn parse_end(bytes: &[u8], salt: u32) -> Option<u64> {
    let frame = u64::from_le_bytes(*bytes.first_chunk()?);
    (bytes == end_bytes(salt, frame)).then_some(frame)
}

/// `None` if the copy is missing or damaged.
pub(super) fn open_copy(disk: &dyn Disk) -> io::Result<Option<Journal>> {
    if !exists(disk, VOTE_FILE)? {
        return Ok(None);
    }
    match Journal::open(disk.open(VOTE_FILE)?) {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(None),
        opened => opened.map(Some),
    }
}

pub(super) fn exists(disk: &dyn Disk, name: &str) -> io::Result<bool> {
    Ok(disk.list()?.iter().any(|other| other == name))
}

/// Removes a file, if it exists.
pub(super) fn remove(disk: &dyn Disk, name: &str) -> io::Result<()> {
    if exists(disk, name)? { disk.remove(name) } else { Ok(()) }
}
