//! An attempt's output, in segments named `log-<offset>`. The shim appends and drops the oldest; the node reads.
//!
//! A record is the stream (1 byte), the length (4 bytes, little-endian) and the data.
//!
//! `time-<offset>` has an entry for the first record of each second: its position in the segment and the Unix time, in 4
//! bytes each, little-endian. The shims of 0.2 write none.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use cairn_model::io::{Clock, LogPiece};
use cairn_model::limits::OUTPUT_BYTES_KEPT;
use cairn_sys::SystemClock;
use cairn_worker::mask::Masks;
use cairn_worker::supervisor::POLL;

use super::{decode_number, encode_number, read_exit};

pub(crate) const STDOUT: u8 = 1;
pub(crate) const STDERR: u8 = 2;

const LOG_PREFIX: &str = "log-";
const TIME_PREFIX: &str = "time-";
/// The file with the position of the reader that applies backpressure. Without it, old output is dropped unread.
const READER: &str = "reader";
/// How long a program waits for its reader to connect or reconnect.
const READER_TIMEOUT: Duration = Duration::from_secs(10);
/// Bytes of standard error that are searched for the last line.
const LAST_LINE_BYTES: usize = 400;
/// The size at which the next segment starts.
const SEGMENT_BYTES: u64 = OUTPUT_BYTES_KEPT / 4;

/// The shim's writer of an attempt's output.
pub(crate) struct Writer {
    dir: PathBuf,
    file: File,
    /// The offset of the current segment.
    start: u64,
    len: u64,
    /// The entries in the segment's time file, and the second of the last.
    times: u64,
    second: u32,
    /// The first write error.
    pub(crate) lost: Option<String>,
    /// The tail of standard error.
    errors: Vec<u8>,
}

impl Writer {
    /// Continues after the output that the attempt already has.
    pub(crate) fn open(dir: &Path) -> io::Result<Self> {
        let start = segments(dir)?.pop().unwrap_or(0);
        let file =
            File::options().write(true).create(true).truncate(false).open(dir.join(format!("{LOG_PREFIX}{start}")))?;
        let len = file.metadata()?.len();
        let times = fs::metadata(dir.join(format!("{TIME_PREFIX}{start}"))).map_or(0, |times| times.len() / 8);
        Ok(Self { dir: dir.to_owned(), file, start, len, times, second: 0, lost: None, errors: Vec::new() })
    }

    /// Appends a record. A failure does not stop the program; the exit reports it.
    pub(crate) fn write(&mut self, stream: u8, data: &[u8]) {
        if stream == STDERR {
            self.errors.extend_from_slice(&data[data.len().saturating_sub(LAST_LINE_BYTES)..]);
            let excess = self.errors.len().saturating_sub(LAST_LINE_BYTES);
            self.errors.drain(..excess);
        }
        let mut record = Vec::with_capacity(5 + data.len());
        record.push(stream);
        record.extend_from_slice(&(data.len() as u32).to_le_bytes());
        record.extend_from_slice(data);
        let written = self.rotate().and_then(|()| {
            // The output matters more than its time.
            let _ = self.note_time((SystemClock.wall().0 / 1_000) as u32);
            self.file.write_all_at(&record, self.len)
        });
        match written {
            Ok(()) => self.len += record.len() as u64,
            Err(error) => {
                // A partial record would corrupt those that follow.
                let _ = self.file.set_len(self.len);
                self.lost.get_or_insert(error.to_string());
            }
        }
    }

    /// The last non-empty line of standard error, or the tail of a long one.
    pub(crate) fn last_error_line(&self, masks: &Masks) -> Option<String> {
        let text = masks.apply(&String::from_utf8_lossy(&self.errors));
        let line = text.lines().map(str::trim).rfind(|line| !line.is_empty())?;
        Some(line.chars().filter(|char| !char.is_control()).collect())
    }

    /// Dates the next record.
    fn note_time(&mut self, second: u32) -> io::Result<()> {
        if self.times == 0 || second != self.second {
            let path = self.dir.join(format!("{TIME_PREFIX}{}", self.start));
            let entry = [self.len as u32, second].map(u32::to_le_bytes).concat();
            File::options()
                .write(true)
                .create(true)
                .truncate(false)
                .open(path)?
                .write_all_at(&entry, self.times * 8)?;
            (self.times, self.second) = (self.times + 1, second);
        }
        Ok(())
    }

    fn rotate(&mut self) -> io::Result<()> {
        if self.len < SEGMENT_BYTES {
            return Ok(());
        }
        let start = self.start + self.len;
        self.file = File::create(self.dir.join(format!("{LOG_PREFIX}{start}")))?;
        (self.start, self.len, self.times) = (start, 0, 0);
        let starts = segments(&self.dir)?;
        for old in starts.iter().filter(|old| **old + OUTPUT_BYTES_KEPT <= start) {
            let end = starts.iter().find(|next| *next > old).copied().unwrap_or(start);
            self.await_reader(end);
            fs::remove_file(self.dir.join(format!("{LOG_PREFIX}{old}")))?;
            let _ = fs::remove_file(self.dir.join(format!("{TIME_PREFIX}{old}")));
        }
        Ok(())
    }

    /// Waits until the reader, if one is expected, has passed `offset`.
    fn await_reader(&self, offset: u64) {
        let (mut before, mut changed) = (None, SystemClock.now());
        loop {
            let reader = read_reader(&self.dir);
            let now = SystemClock.now();
            if reader != before {
                (before, changed) = (reader, now);
            }
            match reader {
                Some(reader) if reader.offset >= offset => return,
                Some(reader) if reader.is_connected => {}
                // The file is torn, or the reader may be about to reconnect.
                _ if now.since(changed) < READER_TIMEOUT && self.dir.join(READER).exists() => {}
                _ => return,
            }
            std::thread::sleep(POLL);
        }
    }
}

/// Reads about `bytes` of output from `offset` on.
pub(crate) fn read(dir: &Path, offset: u64, bytes: usize) -> io::Result<LogPiece> {
    // Checked first: after the exit, the output is complete.
    let ended = read_exit(dir)?.is_some();
    let mut piece = LogPiece { begin: offset, next: offset, records: Vec::new(), ended };
    let (file, segment, following) = loop {
        let starts = segments(dir)?;
        // Dropped segments are skipped.
        let Some(oldest) = starts.first() else { return Ok(piece) };
        piece.begin = offset.max(*oldest);
        let segment = *starts.iter().rev().find(|start| **start <= piece.begin).unwrap_or(oldest);
        match File::open(dir.join(format!("{LOG_PREFIX}{segment}"))) {
            Ok(file) => break (file, segment, starts.into_iter().find(|start| *start > segment)),
            // The shim has just dropped it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    };
    let len = file.metadata()?.len().min(following.map_or(u64::MAX, |next| next - segment));
    let mut at = piece.begin - segment;
    let mut taken = 0;
    while at.saturating_add(5) <= len && taken < bytes {
        let mut head = [0; 5];
        file.read_exact_at(&mut head, at)?;
        let size = u64::from(u32::from_le_bytes([head[1], head[2], head[3], head[4]]));
        if at + 5 + size > len {
            break;
        }
        let mut data = vec![0; size as usize];
        file.read_exact_at(&mut data, at + 5)?;
        taken += data.len();
        piece.records.push((head[0] == STDERR, Bytes::from(data)));
        at += 5 + size;
    }
    piece.next = segment.saturating_add(at);
    piece.ended = ended && following.is_none() && taken < bytes;
    if let Some(next) = following.filter(|_| taken < bytes) {
        // The rest of this segment is not a whole record.
        piece.next = next;
    }
    Ok(piece)
}

/// The Unix time of each record of a piece, in seconds.
pub(crate) fn times(dir: &Path, piece: &LogPiece) -> io::Result<Vec<u32>> {
    let segment = segments(dir)?.into_iter().rfind(|start| *start <= piece.begin).ok_or(io::ErrorKind::NotFound)?;
    let bytes = fs::read(dir.join(format!("{TIME_PREFIX}{segment}")))?;
    let entries = bytes.as_chunks::<4>().0.as_chunks::<2>().0;
    let mut at = piece.begin - segment;
    let time = |(_, data): &(bool, Bytes)| {
        let after = entries.partition_point(|[position, _]| u64::from(u32::from_le_bytes(*position)) <= at);
        at += 5 + data.len() as u64;
        entries[..after].last().map_or(0, |[_, second]| u32::from_le_bytes(*second))
    };
    Ok(piece.records.iter().map(time).collect())
}

/// The offsets of the segments, in order.
fn segments(dir: &Path) -> io::Result<Vec<u64>> {
    let mut starts = Vec::new();
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        starts.extend(name.to_str().and_then(|name| name.strip_prefix(LOG_PREFIX)?.parse::<u64>().ok()));
    }
    starts.sort_unstable();
    Ok(starts)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Reader {
    /// The reader has consumed all output before this offset.
    offset: u64,
    is_connected: bool,
}

/// Makes the program wait for a reader instead of dropping unread output.
pub(crate) fn expect_reader(dir: &Path) -> io::Result<()> {
    fs::write(dir.join(READER), encode_reader(Reader { offset: 0, is_connected: false }))
}

/// Records the position of an expected reader; `None` if it has disconnected.
pub(crate) fn move_reader(dir: &Path, offset: Option<u64>) -> io::Result<()> {
    let Ok(file) = File::options().write(true).open(dir.join(READER)) else { return Ok(()) };
    let before = read_reader(dir).map_or(0, |reader| reader.offset);
    let reader = Reader { offset: offset.unwrap_or(before), is_connected: offset.is_some() };
    file.write_all_at(encode_reader(reader).as_bytes(), 0)
}

fn encode_reader(reader: Reader) -> String {
    encode_number(reader.offset * 2 + u64::from(reader.is_connected))
}

/// Returns `None` if no reader is expected, or the file is torn.
fn read_reader(dir: &Path) -> Option<Reader> {
    let number = decode_number(&fs::read_to_string(dir.join(READER)).ok()?)?;
    Some(Reader { offset: number / 2, is_connected: number % 2 == 1 })
}

#[cfg(test)]
mod tests {
    use cairn_model::proto::v1::Exit;

    use super::*;
    use crate::attempt::write_exit;

    #[test]
    fn a_record_has_the_time_of_the_last_entry_before_it() {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = Writer::open(dir.path()).unwrap();
        for second in [7, 7, 9] {
            writer.note_time(second).unwrap();
            writer.file.write_all_at(&[STDOUT, 1, 0, 0, 0, b'x'], writer.len).unwrap();
            writer.len += 6;
        }
        let from = |offset| times(dir.path(), &read(dir.path(), offset, 100).unwrap()).unwrap();
        assert_eq!((from(0), from(6), writer.times), (vec![7, 7, 9], vec![7, 9], 2));
    }

    #[test]
    fn a_damaged_segment_hides_no_later_one() {
        let dir = tempfile::tempdir().unwrap();
        let attempt = dir.path().join("1");
        fs::create_dir(&attempt).unwrap();
        let record = |text: &str| [&[1], &(text.len() as u32).to_le_bytes()[..], text.as_bytes()].concat();
        let (first, second) = (record("first"), record("second"));
        // The first segment is too long, the second ends within a record, and the third is too short.
        let cut = [&second[..], &record("third")[..7]].concat();
        let files = [
            (0, [&first[..], &[7, 255, 255]].concat()),
            (first.len(), cut.clone()),
            (first.len() + cut.len(), record("fourth")),
            (first.len() + cut.len() + 100, record("fifth")),
        ];
        for (start, bytes) in files {
            fs::write(attempt.join(format!("log-{start}")), bytes).unwrap();
        }
        write_exit(&attempt, &Exit::default()).unwrap();
        let (mut read, mut offset) = (Vec::new(), 0);
        loop {
            let piece = super::read(&attempt, offset, 1).unwrap();
            read.extend(piece.records.into_iter().map(|(_, bytes)| String::from_utf8(bytes.to_vec()).unwrap()));
            if piece.ended {
                break;
            }
            assert!(piece.next > offset, "it stays at {offset}");
            offset = piece.next;
        }
        assert_eq!(read, ["first", "second", "fourth", "fifth"]);
    }
}
