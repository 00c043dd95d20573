//! Ships the output of attempts to a collector, each line at least once.
//!
//! The attempts' own files are the queue, and the shipper is one more reader without backpressure. So a slow collector
//! holds up no task, and what is deleted before it is read becomes the mark of a gap. The cursors are stored only when
//! the collector has everything before them.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use cairn_metrics::Metrics;
use cairn_metrics::logs::{Entry, Exported, LogExporter};
use cairn_model::backoff::Backoff;
use cairn_model::ids::{ClusterId, Token};
use cairn_model::io::{Clock, Io, Launcher};
use cairn_model::limits::{LOG_GAPS_MAX, LOG_LINE_BYTES_MAX, OUTPUT_PIECE_BYTES};
use cairn_model::lines::{Line, assemble};
use prost::Message;
use tokio::sync::Mutex;

use crate::Outputs;
use crate::executor::Listing;
use crate::offload::Offload;

const PERIOD: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(8);
/// The weight of one call. Invalid UTF-8 triples it, and gRPC's servers take 4 MiB by default.
const BATCH_BYTES: usize = 1 << 20;
/// What an entry weighs beside its text.
const ENTRY_BYTES: usize = 200;
/// After so many refusals in a row, a refused call is dropped whole. Halving a batch down to one line takes 14.
const REFUSALS_MAX: u32 = 40;

/// A stored format.
#[derive(Clone, PartialEq, Message)]
struct Cursors {
    /// Another cluster uses the same tokens.
    #[prost(uint64, tag = "1")]
    cluster: u64,
    #[prost(btree_map = "uint64, message", tag = "2")]
    attempts: BTreeMap<u64, Cursor>,
}

#[derive(Clone, PartialEq, Message)]
struct Cursor {
    #[prost(string, tag = "1")]
    task: String,
    #[prost(uint64, tag = "2")]
    offset: u64,
    /// Of the next line. A gap moves it to the offset, which no earlier line has reached.
    #[prost(uint64, tag = "3")]
    position: u64,
    #[prost(message, repeated, tag = "4")]
    unfinished: Vec<Line>,
    #[prost(bool, tag = "5")]
    is_done: bool,
}

/// What is read, and what of that the collector still lacks.
#[derive(Default)]
struct Progress {
    cursors: Cursors,
    stored: Cursors,
    unsent: Vec<Entry>,
    /// The attempt that was read last. The next batch begins after it, so that none starves the others.
    turn: u64,
}

/// A worker's log shipper.
pub struct Shipper {
    clock: Arc<dyn Clock>,
    outputs: Outputs,
    thread: Offload<dyn Launcher>,
    cluster: ClusterId,
    exporter: LogExporter,
    metrics: Arc<Metrics>,
    /// `None` until the cursors are loaded.
    progress: Mutex<Option<Progress>>,
}

impl Shipper {
    /// `None` without a launcher.
    pub fn new(
        io: &Io,
        outputs: Outputs,
        cluster: ClusterId,
        exporter: LogExporter,
        metrics: Arc<Metrics>,
    ) -> Option<Arc<Self>> {
        let thread = Offload::start(&*io.spawn, "logs", io.launcher.clone()?);
        Some(Arc::new(Self {
            clock: io.clock.clone(),
            outputs,
            thread,
            cluster,
            exporter,
            metrics,
            progress: Mutex::default(),
        }))
    }

    /// Ships for as long as it is polled.
    pub async fn run(self: Arc<Self>) {
        let mut backoff = Backoff::new(PERIOD, BACKOFF_MAX);
        loop {
            let pause = match self.flush().await {
                Ok(()) => {
                    backoff.reset();
                    PERIOD
                }
                Err(least) => backoff.fail().max(least),
            };
            self.clock.sleep(pause).await;
        }
    }

    /// Ships the output so far. The error is the least pause before the next call.
    pub async fn flush(&self) -> Result<(), Duration> {
        let mut held = self.progress.lock().await;
        if let Some(progress) = &mut *held
            && let Err(pause) = self.send(&mut progress.unsent).await
        {
            self.note_attempts(progress).await;
            return Err(pause);
        }
        loop {
            let listing = self.outputs.list().await.ok_or(PERIOD)?;
            let (progress, cluster) = (held.take(), self.cluster);
            let read = self.thread.ask(move |launcher| {
                let mut progress = progress.unwrap_or_else(|| Progress::load(launcher, cluster));
                progress.read(launcher, listing);
                Ok(progress)
            });
            let progress = held.insert(read.await.map_err(|_| PERIOD)?);
            let is_all = progress.unsent.iter().map(weight).sum::<usize>() < BATCH_BYTES;
            self.send(&mut progress.unsent).await?;
            let bytes = (progress.cursors != progress.stored).then(|| progress.cursors.encode_to_vec());
            // On a full disk, a restart only repeats more.
            if let Some(bytes) = bytes
                && self.thread.ask(move |launcher| launcher.store_log_cursors(&bytes)).await.is_ok()
            {
                progress.stored = progress.cursors.clone();
            }
            if is_all {
                return Ok(());
            }
        }
    }

    /// Stores which attempts wait for the collector, so that their deletion is marked even after a restart.
    async fn note_attempts(&self, progress: &mut Progress) {
        if progress.cursors.attempts.len() >= LOG_GAPS_MAX {
            return;
        }
        let Some(listing) = self.outputs.list().await else { return };
        let (mut cursors, mut stored) = (progress.cursors.clone(), progress.stored.clone());
        let noted = self.thread.ask(move |launcher| {
            let before = stored.attempts.len();
            cursors.add(launcher, &listing);
            stored.add(launcher, &listing);
            if stored.attempts.len() > before {
                _ = launcher.store_log_cursors(&stored.encode_to_vec());
            }
            Ok((cursors, stored))
        });
        if let Ok(noted) = noted.await {
            (progress.cursors, progress.stored) = noted;
        }
    }

    async fn send(&self, unsent: &mut Vec<Entry>) -> Result<(), Duration> {
        // A refused call is halved until the lines that cause it stand alone.
        let (mut count_max, mut refusals) = (usize::MAX, 0);
        while !unsent.is_empty() {
            let sums = unsent.iter().scan(0, |sum, entry| {
                *sum += weight(entry);
                Some(*sum)
            });
            let count = sums.take_while(|sum| *sum <= BATCH_BYTES).count().min(count_max);
            let rejected = match self.exporter.export(&unsent[..count], &self.metrics.log_trouble).await {
                Exported::Later(pause) => {
                    self.metrics.log_export_failures.inc();
                    return Err(pause);
                }
                Exported::Refused if count > 1 && refusals < REFUSALS_MAX => {
                    refusals += 1;
                    count_max = count / 2;
                    continue;
                }
                Exported::Refused => count,
                Exported::Taken(rejected) => {
                    refusals = 0;
                    rejected
                }
            };
            count_max = count_max.saturating_mul(2);
            let lines: Vec<Entry> = unsent.drain(..count).filter(|entry| entry.position.is_some()).collect();
            self.metrics.log_lines_shipped.inc_by(lines.len().saturating_sub(rejected) as u64);
            self.metrics.log_lines_dropped.inc_by(rejected.min(lines.len()) as u64);
            self.metrics.log_gaps.inc_by((count - lines.len()) as u64);
            // The collector does not say which lines. A mark that it rejects gets no further one.
            for same in lines.chunk_by(|a, b| a.attempt == b.attempt).filter(|_| rejected > 0) {
                let text = format!("the collector has rejected up to {} lines", rejected.min(same.len()));
                unsent.push(gap(same[0].attempt, &same[0].task, &text));
            }
        }
        Ok(())
    }
}

fn weight(entry: &Entry) -> usize {
    ENTRY_BYTES + entry.line.bytes.len()
}

fn gap(attempt: u64, task: &str, why: &str) -> Entry {
    Entry {
        attempt,
        task: task.into(),
        position: None,
        line: Line { bytes: format!("cairn: gap in the output: {why}").into(), ..Line::default() },
    }
}

impl Cursors {
    /// Gives new attempts a cursor at their start.
    fn add(&mut self, launcher: &dyn Launcher, listing: &Listing) {
        let new = |task| Cursor { task, ..Cursor::default() };
        for (token, task) in &listing.deleted {
            self.attempts.entry(token.0).or_insert_with(|| new(task.clone()));
        }
        for token in &listing.present {
            self.attempts.entry(token.0).or_insert_with(|| new(launcher.task_name(*token).unwrap_or_default()));
        }
    }
}

impl Progress {
    fn load(launcher: &dyn Launcher, cluster: ClusterId) -> Self {
        let found = Cursors::decode(&launcher.log_cursors()[..]).ok().filter(|it| it.cluster == cluster.0);
        let stored = found.unwrap_or(Cursors { cluster: cluster.0, ..Cursors::default() });
        Self { cursors: stored.clone(), stored, ..Self::default() }
    }

    /// Reads about one batch.
    fn read(&mut self, launcher: &dyn Launcher, listing: Listing) {
        self.cursors.add(launcher, &listing);
        let Listing { present, deleted } = listing;
        let (attempts, unsent) = (&mut self.cursors.attempts, &mut self.unsent);
        if deleted.len() == LOG_GAPS_MAX {
            unsent.push(gap(0, "", &format!("over {LOG_GAPS_MAX} attempts were deleted; only the last are marked")));
        }
        for (token, mut cursor) in
            attempts.extract_if(.., |token, _| !present.contains(&Token(*token))).filter(|(_, it)| !it.is_done)
        {
            unsent.extend(cursor.finish_lines(token));
            unsent.push(gap(
                token,
                &cursor.task,
                &format!("the attempt was deleted after {} bytes were sent", cursor.offset),
            ));
        }
        let mut open: Vec<_> = attempts.iter_mut().filter(|(_, cursor)| !cursor.is_done).collect();
        open.sort_by_key(|(token, _)| **token <= self.turn);
        let mut open = std::collections::VecDeque::from(open);
        let mut bytes = 0;
        while bytes < BATCH_BYTES
            && let Some((token, cursor)) = open.pop_front()
        {
            let before = cursor.offset;
            // An attempt that cannot be read is tried again, until it is deleted.
            let entries = cursor.read(launcher, *token).unwrap_or_default();
            bytes += entries.iter().map(weight).sum::<usize>();
            unsent.extend(entries);
            self.turn = *token;
            open.extend((cursor.offset > before && !cursor.is_done).then_some((token, cursor)));
        }
    }
}

impl Cursor {
    /// Reads one piece.
    fn read(&mut self, launcher: &dyn Launcher, token: u64) -> io::Result<Vec<Entry>> {
        let piece = launcher.read_log(Token(token), self.offset, OUTPUT_PIECE_BYTES)?;
        let times = if piece.records.is_empty() { Vec::new() } else { launcher.log_times(Token(token), &piece) };
        let mut entries = Vec::new();
        if piece.begin > self.offset {
            entries = self.finish_lines(token);
            entries.push(gap(
                token,
                &self.task,
                &format!("about {} bytes were deleted before they were sent", piece.begin - self.offset),
            ));
            self.position = piece.begin;
        }
        for ((is_error, bytes), at_s) in piece.records.into_iter().zip(times.into_iter().chain(std::iter::repeat(0))) {
            let lines =
                assemble(&mut self.unfinished, &Line { is_error, at_s, bytes: bytes.into() }, LOG_LINE_BYTES_MAX);
            entries.extend(self.number(token, lines));
        }
        (self.offset, self.is_done) = (piece.next, piece.ended);
        if piece.ended {
            entries.extend(self.finish_lines(token));
        }
        Ok(entries)
    }

    fn finish_lines(&mut self, token: u64) -> Vec<Entry> {
        let lines = std::mem::take(&mut self.unfinished);
        self.number(token, lines)
    }

    fn number(&mut self, attempt: u64, lines: Vec<Line>) -> Vec<Entry> {
        let (task, first) = (Arc::<str>::from(&*self.task), self.position);
        self.position += lines.len() as u64;
        (first..).zip(lines).map(|(at, line)| Entry { attempt, task: task.clone(), position: Some(at), line }).collect()
    }
}
