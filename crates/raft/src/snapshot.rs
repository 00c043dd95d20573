//! Snapshots: the leader copies its state to a file, and streams it in chunks to a member that needs compacted entries.
//! That member builds a new state next to its old one.
//!
//! ```text
//!   leader                                            member that is behind
//!   raft-rs wants one ──► take: a file of chunks
//!   announces it in a Raft message ─────────────────► fetch: asks for the chunks, from where it was if need be
//!   reads chunks from the file ─────────────────────► build: a new state, checked against the digest, durable
//!                                                     the announcement is stepped; the log's write names the state
//!                                                     the state goes over to it, the old file is removed
//! ```
//!
//! The chunk file is temporary: it is never synced, and is removed at startup.
//!
//! The same thread defragments the live state on request, one step at a time between its other jobs.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use cairn_metrics::peers::Traffic;
use cairn_model::backoff::Backoff;
use cairn_model::entry::Step;
use cairn_model::error::{Context, Fault, ImportError};
use cairn_model::ids::{Address, Incarnation, Index, NodeId, Term};
use cairn_model::io::{Backend, Disk, Io, Spawn, Worker};
use cairn_model::limits::{
    MEMBERS_MAX, MESSAGE_BYTES_MAX, RECONNECT_PAUSE_MAX, RECONNECT_PAUSE_MIN, SNAPSHOT_ATTEMPTS_MAX,
    SNAPSHOT_BEGINNINGS_MAX, SNAPSHOT_CHUNK_BYTES, SNAPSHOT_PATIENCE,
};
use cairn_model::proto::v1::peer_client::PeerClient;
use cairn_model::proto::v1::{RaftSnapshot, SnapshotBody, SnapshotChunk, SnapshotRequest};
use cairn_model::time::Monotonic;
use cairn_model::wire::Wire as _;
use tokio::sync::{mpsc, oneshot};
use tonic::{Code, Request};

use crate::codec;
use crate::core::Announced;
use crate::owner::{Done, report};
use crate::transport::Hello;

const FILE_PREFIX: &str = "snapshot-";

/// Exports the state as chunks, and builds a state from them.
pub trait Snapshots: Send + 'static {
    /// Checks that the disk has space for a copy of the state. The inner error says why not.
    ///
    /// # Errors
    /// This member must stop.
    fn room(&self) -> Result<Result<(), String>, Fault>;

    /// Passes the current state to `each`, chunk by chunk, and returns its metadata. The caller fills in the chunks'
    /// count and size.
    ///
    /// # Errors
    /// This member must stop.
    fn export(&self, each: &mut dyn FnMut(&[u8]) -> Result<(), Fault>) -> Result<RaftSnapshot, Fault>;

    /// Checks that the disk has space to build a state from `bytes` of chunks. The inner error says why not.
    ///
    /// # Errors
    /// This member must stop.
    fn room_to_build(&self, bytes: u64) -> Result<Result<(), String>, Fault>;

    /// Starts building a state at `index`, next to the live one. Discards any state under construction.
    ///
    /// # Errors
    /// This member must stop.
    fn begin(&mut self, index: Index) -> Result<(), Fault>;

    /// Adds the next chunk to the state under construction.
    ///
    /// # Errors
    /// The chunk is invalid or out of order, or this member must stop.
    fn add(&mut self, chunk: &[u8]) -> Result<(), ImportError>;

    /// Completes the state under construction, makes it durable, and verifies its digest.
    ///
    /// # Errors
    /// The digest differs, or this member must stop.
    fn finish(&mut self, digest: u64) -> Result<(), ImportError>;

    /// Performs one step of rewriting the live state into a file without free pages.
    ///
    /// # Errors
    /// This member must stop.
    fn defragment(&mut self) -> Result<Step, Fault>;

    /// Removes a state at `index`, finished or under construction, that will not be used.
    ///
    /// # Errors
    /// This member must stop.
    fn discard(&mut self, index: Index) -> Result<(), Fault>;
}

/// The result of a request for a snapshot chunk.
#[derive(Clone, Debug)]
pub enum Chunk {
    /// The requested chunk.
    Data(SnapshotChunk),
    /// The request is past the last chunk.
    End,
    /// This member does not have that snapshot, or has dropped it.
    Gone,
}

pub(crate) enum SnapshotJob {
    Take,
    Copy { reply: oneshot::Sender<Copied> },
    Read { position: (Index, Term), number: u64, reply: oneshot::Sender<Chunk> },
    Forget,
    Begin { index: Index, bytes: u64, reply: oneshot::Sender<Result<(), String>> },
    Add { chunk: Bytes, reply: oneshot::Sender<Result<(), String>> },
    Finish { digest: u64, reply: oneshot::Sender<Result<(), String>> },
    Discard(Index),
    Defragment,
}

/// Chunks, one after the other in a file.
struct Chunks {
    name: String,
    file: Backend,
    /// The end offset of each chunk.
    ends: Vec<u64>,
    /// The CRC32C of each chunk, because the disk may change it before it is sent.
    checksums: Vec<u32>,
}

impl Chunks {
    /// Writes the current state to a file, and aborts once `wanted` returns false. An abort, a failed write
    /// or a corrupt state is the inner error.
    fn write(
        snapshots: &impl Snapshots,
        disk: &dyn Disk,
        name: String,
        wanted: &dyn Fn() -> bool,
    ) -> Result<Result<(Self, RaftSnapshot), Fault>, Fault> {
        let what = || format!("write {name} in {}", disk.describe());
        let file = match disk.open(&name).context(what) {
            Ok(file) => file,
            Err(fault) => return Ok(Err(fault)),
        };
        let (mut ends, mut end, mut is_lost) = (Vec::new(), 0, false);
        let mut checksums = Vec::new();
        let exported = snapshots.export(&mut |chunk| {
            let written = match wanted() {
                true => redb::StorageBackend::write(&file, end, chunk).context(what),
                false => Err(Fault::new("nobody waits for it any more")),
            };
            is_lost = written.is_err();
            end += chunk.len() as u64;
            ends.push(end);
            checksums.push(crc32c::crc32c(chunk));
            written
        });
        let mut snapshot = match exported {
            Ok(snapshot) => snapshot,
            Err(fault) if is_lost || fault.is_corruption() => return Ok(Err(fault)),
            Err(fault) => return Err(fault),
        };
        let body = snapshot.body.get_or_insert_default();
        (body.chunks, body.bytes) = (ends.len() as u64, end);
        Ok(Ok((Self { name, file, ends, checksums }, snapshot)))
    }

    /// Reads a chunk; `None` past the last one.
    fn read(&self, number: usize) -> Result<Option<Bytes>, Fault> {
        let Some(end) = self.ends.get(number) else { return Ok(None) };
        let start = if number == 0 { 0 } else { self.ends[number - 1] };
        let mut data = vec![0; (end - start) as usize];
        redb::StorageBackend::read(&self.file, start, &mut data).context(|| format!("read {}", self.name))?;
        if crc32c::crc32c(&data) != self.checksums[number] {
            return Err(Fault::corruption(format!("chunk {number} of {} has changed on the disk", self.name)));
        }
        Ok(Some(data.into()))
    }
}

/// A snapshot that was taken for members that are behind.
struct Taken {
    position: (Index, Term),
    chunks: Chunks,
}

/// Each follower's progress in fetching the current snapshot.
#[derive(Default)]
pub(crate) struct Served {
    to: BTreeMap<(NodeId, Incarnation), Fetching>,
}

/// The progress of one incarnation of a follower.
struct Fetching {
    /// How often it has restarted from the first chunk.
    again: u32,
    /// The highest chunk served since the last restart.
    upto: u64,
    /// When it last made progress, and whether more chunks may follow.
    last: (Monotonic, bool),
}

impl Served {
    /// Records that a chunk was served.
    pub(crate) fn note(&mut self, whom: (NodeId, Incarnation), number: u64, now: (Monotonic, bool)) {
        let Some(fetching) = self.to.get_mut(&whom) else {
            // Drop the member's earlier incarnations, which will fetch nothing more.
            self.to.retain(|(member, _), _| *member != whom.0);
            if self.to.len() < MEMBERS_MAX {
                self.to.insert(whom, Fetching { again: 0, upto: number, last: now });
            }
            return;
        };
        if number == 0 && fetching.upto > 0 {
            (fetching.again, fetching.upto) = (fetching.again + 1, 0);
        } else if number > fetching.upto {
            (fetching.upto, fetching.last) = (number, now);
        }
    }

    /// When any follower last made progress, or `taken` if that is later.
    pub(crate) fn since(&self, taken: Monotonic) -> Monotonic {
        self.to.values().map(|fetching| fetching.last.0).fold(taken, Monotonic::max)
    }

    /// Whether a transfer is in progress that may still succeed.
    pub(crate) fn is_under_way(&self, now: Monotonic) -> bool {
        self.to.values().any(|Fetching { again, last: (at, more), .. }| {
            *again < SNAPSHOT_BEGINNINGS_MAX && *more && now.since(*at) <= SNAPSHOT_PATIENCE
        })
    }

    /// Whether a follower has restarted too often to expect success, and no other transfer is in progress.
    pub(crate) fn is_vain(&self, now: Monotonic) -> bool {
        self.to.values().any(|fetching| fetching.again >= SNAPSHOT_BEGINNINGS_MAX) && !self.is_under_way(now)
    }
}

/// A copy of the state for one caller, as for a backup. Its file is removed on drop.
pub struct Copied {
    /// The copy's metadata.
    pub of: RaftSnapshot,
    chunks: Option<Chunks>,
    disk: Arc<dyn Disk>,
}

impl Copied {
    /// The bytes of all its chunks.
    pub fn bytes(&self) -> u64 {
        self.chunks.as_ref().and_then(|chunks| chunks.ends.last().copied()).unwrap_or_default()
    }

    /// Reads a chunk, numbered from 0; `None` past the last one.
    ///
    /// # Errors
    /// The disk failed.
    pub fn chunk(&self, number: usize) -> Result<Option<Bytes>, Fault> {
        self.chunks.as_ref().map_or(Ok(None), |chunks| chunks.read(number))
    }
}

impl Drop for Copied {
    fn drop(&mut self) {
        let Some(Chunks { name, file, .. }) = self.chunks.take() else { return };
        drop(file);
        // The next start removes any leftover file.
        if let Err(error) = self.disk.remove(&name) {
            tracing::warn!(%error, "cannot remove a copy of the state file");
        }
    }
}

/// Asks the snapshot thread for a copy of the current state. `None` if its queue is full or the copy fails.
pub(crate) async fn copy(jobs: &mpsc::Sender<SnapshotJob>) -> Option<Copied> {
    let (reply, copied) = oneshot::channel();
    jobs.try_send(SnapshotJob::Copy { reply }).ok()?;
    copied.await.ok()
}

/// Owns the exported snapshot and the state under construction.
pub(crate) struct SnapshotOwner<S> {
    /// `None` after a failure: the node is stopping.
    snapshots: Option<S>,
    disk: Arc<dyn Disk>,
    taken: Option<Taken>,
    /// Copies made so far.
    copies: u64,
    /// The last snapshot for which there was no room.
    refused: Option<Index>,
    done: mpsc::Sender<Done>,
    spawn: Arc<dyn Spawn>,
}

impl<S: Snapshots> SnapshotOwner<S> {
    /// Creates the owner, and removes snapshot files left by an earlier incarnation.
    pub(crate) fn new(snapshots: S, io: &Io, done: mpsc::Sender<Done>) -> Result<Self, Fault> {
        let what = || format!("remove old snapshots from {}", io.disk.describe());
        for name in io.disk.list().context(what)?.iter().filter(|name| name.starts_with(FILE_PREFIX)) {
            io.disk.remove(name).context(what)?;
        }
        Ok(Self {
            snapshots: Some(snapshots),
            disk: io.disk.clone(),
            refused: None,
            taken: None,
            copies: 0,
            done,
            spawn: io.spawn.clone(),
        })
    }

    /// Takes a snapshot; `None` if the disk lacks space or the write fails. Neither is fatal: the lagging follower can
    /// wait, and the cluster needs this member.
    fn take(&mut self, snapshots: &S) -> Result<Option<RaftSnapshot>, Fault> {
        self.forget();
        let room = snapshots.room().unwrap_or_else(|fault| Err(fault.to_string()));
        sometimes!(room.is_err(), "there was no room for a snapshot");
        // A fixed name: the index is known only after the export, and there is one snapshot at a time.
        let name = format!("{FILE_PREFIX}taken");
        let written = match room.map_err(Fault::new) {
            Ok(()) => Chunks::write(snapshots, &*self.disk, name.clone(), &|| true)?,
            Err(fault) => Err(fault),
        };
        match written {
            Ok((chunks, snapshot)) => {
                let position = (Index(snapshot.index), Term(snapshot.term));
                self.taken = Some(Taken { position, chunks });
                Ok(Some(snapshot))
            }
            Err(fault) => {
                tracing::error!(%fault, "cannot take a snapshot for a lagging member");
                let _ = self.disk.remove(&name);
                Ok(None)
            }
        }
    }

    /// Deletes the current snapshot. If that fails, the next snapshot overwrites the file, or the next start removes
    /// it.
    fn forget(&mut self) {
        let Some(Taken { chunks: Chunks { name, file, .. }, .. }) = self.taken.take() else { return };
        drop(file);
        if let Err(error) = self.disk.remove(&name) {
            tracing::warn!(%error, "cannot remove an old snapshot");
        }
    }

    fn read(&mut self, position: (Index, Term), number: u64) -> Result<Chunk, Fault> {
        let Some(taken) = self.taken.as_ref().filter(|taken| taken.position == position) else {
            return Ok(Chunk::Gone);
        };
        match taken.chunks.read(number as usize) {
            Ok(Some(data)) => Ok(Chunk::Data(codec::chunk_to_wire(number, data))),
            Ok(None) => Ok(Chunk::End),
            Err(fault) if fault.is_corruption() => {
                tracing::error!(%fault, "a snapshot is damaged, and is taken again");
                self.forget();
                report(&self.done, Done::NotTaken);
                Ok(Chunk::Gone)
            }
            Err(fault) => Err(fault),
        }
    }

    /// Copies the state for a caller. A failure affects only that caller: the file is removed and `reply` is dropped.
    fn copy(&mut self, snapshots: &S, reply: oneshot::Sender<Copied>) {
        self.copies += 1;
        let name = format!("{FILE_PREFIX}copy-{}", self.copies);
        let wanted = || !reply.is_closed();
        // Check again: free space may have shrunk since the request.
        let room = snapshots.room().and_then(|room| room.map_err(Fault::new));
        match room.and_then(|()| Chunks::write(snapshots, &*self.disk, name.clone(), &wanted)?) {
            // If the caller has gone, dropping the copy removes its file.
            Ok((chunks, of)) => drop(reply.send(Copied { of, chunks: Some(chunks), disk: self.disk.clone() })),
            Err(fault) => {
                tracing::warn!(%fault, "cannot copy the state file");
                let _ = self.disk.remove(&name);
            }
        }
    }

    fn run_one(&mut self, snapshots: &mut S, job: SnapshotJob) -> Result<(), Fault> {
        match job {
            SnapshotJob::Take => {
                let taken = self.take(snapshots)?;
                report(&self.done, taken.map_or(Done::NotTaken, Done::Taken));
            }
            SnapshotJob::Copy { reply } => self.copy(snapshots, reply),
            SnapshotJob::Read { position, number, reply } => {
                let _ = reply.send(self.read(position, number)?);
            }
            SnapshotJob::Forget => self.forget(),
            SnapshotJob::Begin { index, bytes, reply } => {
                let room = snapshots.room_to_build(bytes)?;
                match &room {
                    Ok(()) => snapshots.begin(index)?,
                    // The leader offers it again every second.
                    Err(_) if self.refused.replace(index) == Some(index) => {}
                    Err(why) => tracing::warn!(%index, why, "not enough disk space for the leader's snapshot"),
                }
                let _ = reply.send(room);
            }
            SnapshotJob::Add { chunk, reply } => {
                let _ = reply.send(said(snapshots.add(&chunk))?);
            }
            SnapshotJob::Finish { digest, reply } => {
                let _ = reply.send(said(snapshots.finish(digest))?);
            }
            SnapshotJob::Discard(index) => snapshots.discard(index)?,
            SnapshotJob::Defragment => report(&self.done, Done::Defragmented(snapshots.defragment()?)),
        }
        Ok(())
    }
}

/// Splits an import error: invalid input is reported to the fetch task, and a fault stops this member.
fn said(result: Result<(), ImportError>) -> Result<Result<(), String>, Fault> {
    match result {
        Ok(()) => Ok(Ok(())),
        Err(ImportError::Invalid(why)) => Ok(Err(why)),
        // Only the new file is damaged, so the transfer can begin again.
        Err(ImportError::Fault(fault)) if fault.is_corruption() => Ok(Err(fault.to_string())),
        Err(ImportError::Fault(fault)) => Err(fault),
    }
}

impl<S: Snapshots> Worker for SnapshotOwner<S> {
    type Job = SnapshotJob;

    fn run(&mut self, jobs: &mut Vec<SnapshotJob>) {
        for job in jobs.drain(..) {
            let Some(mut snapshots) = self.snapshots.take() else { return };
            match self.run_one(&mut snapshots, job) {
                Ok(()) => self.snapshots = Some(snapshots),
                Err(fault) => self.spawn.fail_stop(fault),
            }
        }
    }
}

/// Reads a chunk of the current snapshot on the snapshot thread.
pub(crate) async fn read(jobs: &mpsc::Sender<SnapshotJob>, position: (Index, Term), number: u64) -> Chunk {
    let (reply, answer) = oneshot::channel();
    match jobs.send(SnapshotJob::Read { position, number, reply }).await {
        Ok(()) => answer.await.unwrap_or(Chunk::Gone),
        Err(_) => Chunk::Gone,
    }
}

/// Fetches an announced snapshot from `address` and builds a state from it. Returns whether that is complete and
/// durable.
pub(crate) async fn fetch(
    io: Io,
    hello: Hello,
    traffic: Arc<Traffic>,
    address: Address,
    announced: Announced,
    jobs: mpsc::Sender<SnapshotJob>,
) -> bool {
    let Announced { from, position: (index, _), body } = &announced;
    tracing::info!(%from, %index, chunks = body.chunks, "fetching a snapshot");
    // An older version does not report the size in bytes.
    let bytes = if body.bytes == 0 { body.chunks.saturating_mul(SNAPSHOT_CHUNK_BYTES as u64) } else { body.bytes };
    let begun = ask(&jobs, |reply| SnapshotJob::Begin { index: *index, bytes, reply }).await;
    if let Err(why) = begun {
        tracing::info!(%from, %index, why, "a snapshot cannot be taken in as yet");
        return false;
    }
    let mut next = 0;
    let mut failures = 0;
    loop {
        let before = next;
        match fetch_from(&io, &hello, &traffic, &address, &announced, &jobs, &mut next).await {
            Ok(()) => break,
            Err(Broken::ForGood(why)) => {
                tracing::warn!(%from, %index, why, "a snapshot could not be fetched");
                return false;
            }
            Err(Broken::ForNow(why)) => {
                sometimes!(next > 0, "the stream of a snapshot broke and went on where it was");
                tracing::info!(%from, %index, next, why, "the stream of a snapshot broke");
                traffic.receive_errors.inc();
                failures = if next > before { 0 } else { failures + 1 };
                if failures == SNAPSHOT_ATTEMPTS_MAX {
                    return false;
                }
                io.clock.sleep(Backoff::new(RECONNECT_PAUSE_MIN, RECONNECT_PAUSE_MAX).nth(failures)).await;
            }
        }
    }
    let SnapshotBody { digest, chunks, .. } = *body;
    let finished = ask(&jobs, |reply| SnapshotJob::Finish { digest, reply }).await;
    match finished {
        Ok(()) => tracing::info!(%from, %index, chunks, "a snapshot is here"),
        Err(ref why) => tracing::warn!(%from, %index, why, "a received snapshot has failed its verification"),
    }
    finished.is_ok()
}

enum Broken {
    ForNow(String),
    ForGood(String),
}

/// Fetches the chunks from `next` to the last over one stream.
async fn fetch_from(
    io: &Io,
    hello: &Hello,
    traffic: &Traffic,
    address: &Address,
    announced: &Announced,
    jobs: &mpsc::Sender<SnapshotJob>,
    next: &mut u64,
) -> Result<(), Broken> {
    let broken = |status: tonic::Status| match status.code() {
        Code::NotFound => Broken::ForGood(status.message().into()),
        _ => Broken::ForNow(status.to_string()),
    };
    let stalled = |_| Broken::ForNow(format!("nothing came within {SNAPSHOT_PATIENCE:?}"));
    let (index, term) = announced.position;
    let mut request =
        Request::new(SnapshotRequest { index: index.0, term: term.0, first_chunk: *next, accepts_zstd: true });
    hello.write(request.metadata_mut());
    // Use a separate connection, so that a large body does not delay heartbeats.
    let mut client = PeerClient::new(io.network.connect(address)).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let call = io.clock.timeout(SNAPSHOT_PATIENCE, client.snapshot(request)).await.map_err(stalled)?;
    let mut chunks = call.map_err(broken)?.into_inner();
    while *next < announced.body.chunks {
        let chunk = io.clock.timeout(SNAPSHOT_PATIENCE, chunks.message()).await.map_err(stalled)?.map_err(broken)?;
        // A stream that was cut short may look like one that ended.
        let chunk = chunk.ok_or_else(|| Broken::ForNow(format!("it ended at chunk {next}")))?;
        traffic.received_bytes.inc_by(chunk.encoded_len() as u64);
        let chunk = codec::chunk_from_wire(*next, chunk).map_err(|error| Broken::ForNow(error.to_string()))?;
        ask(jobs, |reply| SnapshotJob::Add { chunk, reply }).await.map_err(Broken::ForGood)?;
        *next += 1;
    }
    Ok(())
}

async fn ask(
    jobs: &mpsc::Sender<SnapshotJob>,
    job: impl FnOnce(oneshot::Sender<Result<(), String>>) -> SnapshotJob,
) -> Result<(), String> {
    let (reply, answer) = oneshot::channel();
    let stopping = || "this member is stopping".to_string();
    jobs.send(job(reply)).await.map_err(|_| stopping())?;
    answer.await.map_err(|_| stopping())?
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const LIFE: (NodeId, Incarnation) = (NodeId(1), Incarnation(1));
    const OTHER: (NodeId, Incarnation) = (NodeId(2), Incarnation(1));

    fn at(secs: u64) -> Monotonic {
        Monotonic::default() + Duration::from_secs(secs)
    }

    /// Serves chunks to an incarnation, one per second starting at `from`. Returns the time for the next one.
    fn give(served: &mut Served, whom: (NodeId, Incarnation), numbers: std::ops::Range<u64>, from: u64) -> u64 {
        let end = from + numbers.end - numbers.start;
        numbers.zip(from..).for_each(|(number, now)| served.note(whom, number, (at(now), true)));
        end
    }

    #[test]
    fn who_gets_on_keeps_a_snapshot() {
        let mut served = Served::default();
        assert!(!served.is_under_way(at(0)) && !served.is_vain(at(0)));
        let now = give(&mut served, LIFE, 0..30, 0);
        assert!(served.is_under_way(at(now)));
        assert_eq!(served.since(at(5)), at(now - 1));
        assert!(!served.is_under_way(at(now) + SNAPSHOT_PATIENCE), "it asks no more");
        served.note(LIFE, 30, (at(now), false));
        assert!(!served.is_under_way(at(now)), "it has it");
    }

    #[test]
    fn who_begins_anew_gets_no_further() {
        let mut served = Served::default();
        let mut now = 0;
        for again in 0..=SNAPSHOT_BEGINNINGS_MAX {
            assert!(!served.is_vain(at(now)), "{again}");
            now = give(&mut served, LIFE, 0..5, now);
        }
        assert!(served.is_vain(at(now)) && !served.is_under_way(at(now)));
        // The snapshot stays while another follower may still complete it.
        now = give(&mut served, OTHER, 0..5, now);
        assert!(!served.is_vain(at(now)));
        assert!(served.is_vain(at(now) + SNAPSHOT_PATIENCE));
        // A new incarnation resets the restart count.
        give(&mut served, (LIFE.0, Incarnation(2)), 0..5, now);
        assert!(!served.is_vain(at(now) + SNAPSHOT_PATIENCE));
    }

    #[test]
    fn a_stream_that_breaks_before_anything_came_is_no_beginning() {
        let mut served = Served::default();
        (0..100).for_each(|now| served.note(LIFE, 0, (at(now), true)));
        assert!(!served.is_vain(at(100)));
        assert_eq!(served.since(at(0)), at(0), "nor is it getting on");
    }
}
