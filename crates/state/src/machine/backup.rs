//! The backup format: the whole state as a byte stream that can be stored and verified outside the cluster.
//!
//! ```text
//!   frame = length of the payload (4 bytes, little-endian) ‖ crc32c of number and payload (4 bytes) ‖ payload
//!   backup = frame of the encoded BackupHead ‖ frames of the chunks of a snapshot ‖ an empty frame
//!            ‖ zeros up to a multiple of 512 bytes ‖ sha256 of all before
//! ```
//!
//! etcd's client requires the padding and the SHA-256 trailer when it saves a snapshot.
//!
//! Input is untrusted: malformed, truncated or corrupt data is reported with its position.

use std::io::{self, Read};

use cairn_model::error::{Fault, ImportError};
use cairn_model::limits::MESSAGE_BYTES_MAX;
use cairn_model::proto::mvccpb::KeyValue;
use cairn_model::proto::v1;
use cairn_model::rules::actor::{ACTIVATIONS, STATES};
use cairn_model::rules::format;
use cairn_model::table::TABLES;
use cairn_model::wire::Wire as _;
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};

use super::head_digest;
use crate::rows::tuple;
use crate::storage::row_digest;

/// The magic string at the start of the head.
const MAGIC: &str = "cairn backup";
/// Bytes of a frame besides its payload.
const FRAME_BYTES: u64 = 8;
/// The frames together are padded to a multiple of this many bytes.
const BLOCK_BYTES: u64 = 512;

fn checksum(number: u64, payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&number.to_le_bytes()), payload)
}

/// Encodes frame `number`. The head is frame 0.
fn frame(number: u64, payload: &[u8]) -> Vec<u8> {
    let mut frame = (payload.len() as u32).to_le_bytes().to_vec();
    frame.extend_from_slice(&checksum(number, payload).to_le_bytes());
    frame.extend_from_slice(payload);
    frame
}

/// Encodes a backup, frame by frame.
pub struct Writer {
    frames: u64,
    bytes: u64,
    sha: Context,
}

impl Writer {
    /// Starts a backup.
    pub fn new() -> Self {
        Self { frames: 0, bytes: 0, sha: Context::new(&SHA256) }
    }

    /// Encodes the next frame: first the head, then the chunks.
    ///
    /// # Errors
    /// The payload exceeds the message size limit. Only sessions' cached replies can cause that; all other rows are
    /// bounded.
    pub fn frame(&mut self, payload: &[u8]) -> Result<Vec<u8>, Fault> {
        if payload.len() > MESSAGE_BYTES_MAX {
            let bytes = payload.len();
            return Err(Fault::new(format!(
                "a part of the backup has {bytes} bytes, at most {MESSAGE_BYTES_MAX}: a client has not acknowledged a long answer yet; \
                 try again in a minute"
            )));
        }
        Ok(self.add(payload))
    }

    fn add(&mut self, payload: &[u8]) -> Vec<u8> {
        let frame = frame(self.frames, payload);
        self.frames += 1;
        self.bytes += frame.len() as u64;
        self.sha.update(&frame);
        frame
    }

    /// Returns the trailer: the empty frame, the padding and the SHA-256.
    pub fn end(mut self) -> Vec<u8> {
        let mut end = self.add(&[]);
        let zeros = vec![0; padding(self.bytes) as usize];
        self.sha.update(&zeros);
        end.extend_from_slice(&zeros);
        end.extend_from_slice(self.sha.finish().as_ref());
        end
    }
}

impl Default for Writer {
    fn default() -> Self {
        Self::new()
    }
}

/// The length of the padding after `bytes` bytes.
fn padding(bytes: u64) -> u64 {
    bytes.next_multiple_of(BLOCK_BYTES) - bytes
}

/// The total length of a backup with `chunks` chunks, whose head and chunks have `payload_bytes` together.
pub fn length(payload_bytes: u64, chunks: u64) -> u64 {
    let frames = payload_bytes + (chunks + 2) * FRAME_BYTES;
    frames.next_multiple_of(BLOCK_BYTES) + SHA256_OUTPUT_LEN as u64
}

/// Adds the magic string to a head.
pub fn head(head: v1::BackupHead) -> v1::BackupHead {
    v1::BackupHead { magic: MAGIC.into(), ..head }
}

/// Reads a backup.
pub struct Reader<R> {
    from: R,
    head: v1::BackupHead,
    /// Frames read.
    frames: u64,
    /// Bytes read.
    bytes: u64,
    sha: Context,
    digest: Digest,
}

/// The state digest of the data read so far.
#[derive(Default)]
struct Digest {
    head: Option<v1::Head>,
    rows: u64,
    count: u64,
    has_actors: bool,
}

fn invalid(why: impl Into<String>) -> ImportError {
    ImportError::Invalid(why.into())
}

impl<R: Read> Reader<R> {
    /// Opens a backup and reads its head.
    ///
    /// # Errors
    /// The input is not a backup, or cannot be read.
    pub fn open(from: R) -> Result<Self, ImportError> {
        let mut reader = Self {
            from,
            head: v1::BackupHead::default(),
            frames: 0,
            bytes: 0,
            sha: Context::new(&SHA256),
            digest: Digest::default(),
        };
        let none = || invalid("it is not a Cairn backup");
        let payload = reader.frame().map_err(|error| match error {
            ImportError::Invalid(_) => none(),
            fault => fault,
        })?;
        reader.head = v1::BackupHead::decode(&*payload).map_err(|_| none())?;
        if reader.head.magic == MAGIC { Ok(reader) } else { Err(none()) }
    }

    /// The backup's metadata.
    pub fn head(&self) -> &v1::BackupHead {
        &self.head
    }

    /// The head of its state, once the first chunk is read.
    #[doc(hidden)]
    pub fn state(&self) -> Option<&v1::Head> {
        self.digest.head.as_ref()
    }

    /// The executors that its state needs, once the first chunk is read.
    pub fn executors(&self) -> &[v1::ExecutorRow] {
        self.digest.head.as_ref().map_or(&[], |head| &head.executors)
    }

    /// The public halves of the keys that its secrets need, once the first chunk is read.
    pub fn sealing_keys(&self) -> &[String] {
        self.digest.head.as_ref().map_or(&[], |head| &head.sealing_keys)
    }

    /// Whether the chunks so far have virtual actors, whose fencing tokens are revisions.
    pub fn has_actors(&self) -> bool {
        self.digest.has_actors
    }

    /// Whether a plain restore keeps the ids of its tuples, and so reuses their receipts. The first chunk must be read.
    pub fn reuses_receipts(&self) -> bool {
        self.digest
            .head
            .as_ref()
            .is_some_and(|head| head.format < format::TUPLE_QUEUES && tuple::counters(head).spaces > 0)
    }

    /// Rows and bytes read so far.
    pub fn read(&self) -> (u64, u64) {
        (self.digest.count, self.bytes)
    }

    /// Reads the next chunk. Returns `None` at the end, after verifying the contents against the head.
    ///
    /// # Errors
    /// The backup is corrupt or truncated, or cannot be read.
    pub fn chunk(&mut self) -> Result<Option<Vec<u8>>, ImportError> {
        let payload = self.frame()?;
        if payload.is_empty() {
            self.check_sum()?;
            return self.check_whole().map(|()| None);
        }
        let what = |error| invalid(format!("frame {}: {error}", self.frames - 1));
        let part = v1::SnapshotPart::decode(&*payload).map_err(what)?;
        self.digest.head = self.digest.head.take().or(part.head);
        for row in &part.rows {
            let table = TABLES.get(row.table as usize);
            let table = table.ok_or_else(|| invalid(format!("table {} is unknown to this version", row.table)))?;
            self.digest.rows = self.digest.rows.wrapping_add(row_digest(*table, &row.key, &row.value));
            self.digest.count += 1;
            if *table == cairn_model::table::Table::Versions && !self.digest.has_actors {
                self.digest.has_actors = KeyValue::decode(&*row.value).is_ok_and(|it| {
                    it.key.starts_with(STATES.as_bytes()) || it.key.starts_with(ACTIVATIONS.as_bytes())
                });
            }
        }
        Ok(Some(payload))
    }

    fn check_sum(&mut self) -> Result<(), ImportError> {
        self.fill(&mut vec![0; padding(self.bytes) as usize])?;
        let expected = self.sha.clone().finish();
        let mut found = [0; SHA256_OUTPUT_LEN];
        self.fill(&mut found)?;
        let more = self.from.read(&mut [0]).map_err(|error| self.unread(error))?;
        match found[..] == *expected.as_ref() {
            true if more == 0 => Ok(()),
            true => Err(invalid(format!("trailing data after its end at byte {}", self.bytes))),
            false => Err(invalid("it is damaged: its sha256 does not match")),
        }
    }

    fn check_whole(&mut self) -> Result<(), ImportError> {
        let found = self.digest.head.as_ref().map(|head| {
            let rows_digest = self.digest.rows;
            head_digest(&v1::Head { rows_digest, ..head.clone() })
        });
        match found {
            Some(digest) if digest == self.head.digest => Ok(()),
            _ => Err(invalid(format!("its state does not match the digest {:016x}", self.head.digest))),
        }
    }

    fn frame(&mut self) -> Result<Vec<u8>, ImportError> {
        let number = self.frames;
        let mut lead = [0; FRAME_BYTES as usize];
        self.fill(&mut lead)?;
        let word = |at: usize| u32::from_le_bytes([lead[at], lead[at + 1], lead[at + 2], lead[at + 3]]);
        let length = word(0) as usize;
        let expected = word(4);
        if length > MESSAGE_BYTES_MAX {
            return Err(invalid(format!(
                "frame {number} is damaged: it has {length} bytes, at most {MESSAGE_BYTES_MAX}"
            )));
        }
        let mut payload = vec![0; length];
        self.fill(&mut payload)?;
        if checksum(number, &payload) != expected {
            return Err(invalid(format!("frame {number} is damaged, before byte {}", self.bytes)));
        }
        self.frames += 1;
        Ok(payload)
    }

    fn fill(&mut self, out: &mut [u8]) -> Result<(), ImportError> {
        match self.from.read_exact(out) {
            Ok(()) => {
                self.bytes += out.len() as u64;
                self.sha.update(out);
                Ok(())
            }
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Err(invalid(format!("it is truncated after byte {}", self.bytes)))
            }
            Err(error) => Err(self.unread(error)),
        }
    }

    /// Reports an I/O error as a fault, because it does not mean that the backup is invalid.
    fn unread(&self, error: io::Error) -> ImportError {
        ImportError::Fault(Fault::because(format!("read after byte {}", self.bytes), error))
    }
}
