//! Async access to a node's blobs, and a worker's downloads of missing ones.
//!
//! A client uploads blobs to the servers, outside the log. A worker fetches them from there before it starts a VM.

use std::collections::BTreeMap;
use std::io as std_io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use ring::digest::{Context, SHA256};
use tonic::Status;

use super::offload::Offload;
use super::{Desired, Shared};
use crate::io::{Blobs, Io, TaskHandle, as_member};
use crate::limits::MESSAGE_BYTES_MAX;
use crate::proto::v1::files_client::FilesClient;
use crate::proto::v1::{FetchFile, File, FilePiece, Task, TaskPhase};

/// How long the worker's reconciliation waits for the blob thread.
const PATIENCE: Duration = Duration::from_millis(100);

/// A handle to this node's blobs. Cheap to clone.
#[derive(Clone)]
pub struct BlobStore(Offload<dyn Blobs>);

/// Removes a partial blob whose transfer is cancelled. The node's next start removes any that this misses.
struct Partial<'a>(&'a BlobStore, Option<u64>);

impl Drop for Partial<'_> {
    fn drop(&mut self) {
        if let Self(store, Some(part)) = *self {
            store.0.try_tell(move |files| drop(files.keep(part, None)));
        }
    }
}

impl BlobStore {
    /// Starts the blob thread. Returns `None` if the node has no blob storage.
    pub fn open(io: &Io) -> Option<Self> {
        Some(Self(Offload::start(&*io.spawn, "files", io.launcher.as_ref()?.files()?)))
    }

    /// Runs `ask` on the blob thread.
    ///
    /// # Errors
    /// The error from `ask`, or the thread has stopped.
    pub async fn ask<T: Send + 'static>(
        &self,
        ask: impl FnOnce(&dyn Blobs) -> std_io::Result<T> + Send + 'static,
    ) -> std_io::Result<T> {
        self.0.ask(move |files| ask(files)).await
    }

    /// Stores a streamed blob, described by `wanted` or else by the first piece. Discards it if its length or SHA-256
    /// does not match.
    ///
    /// # Errors
    /// The stream failed, the data does not match, or it cannot be stored.
    pub async fn take(
        &self,
        mut pieces: impl Stream<Item = Result<FilePiece, Status>> + Unpin,
        wanted: Option<&File>,
    ) -> Result<(), Status> {
        let failed = |error: std_io::Error| Status::unavailable(format!("cannot store the blob: {error}"));
        let (file, mut data) = match wanted {
            Some(file) => (file.clone(), Bytes::new()),
            None => match pieces.next().await {
                Some(Ok(FilePiece { file: Some(file), data })) => (file, data),
                Some(Err(status)) => return Err(status),
                Some(Ok(_)) | None => return Err(Status::invalid_argument("the first piece names no file")),
            },
        };
        let File { hash, bytes, name } = file;
        let part = self.ask(move |files| files.begin(bytes)).await.map_err(failed)?;
        let mut partial = Partial(self, Some(part));
        let taken = async {
            let (mut offset, mut digest) = (0_u64, Context::new(&SHA256));
            loop {
                let (at, len) = (offset, data.len() as u64);
                if at + len > bytes {
                    return Err(Status::invalid_argument(format!("{name} is longer than {bytes} bytes")));
                }
                digest.update(&data);
                self.ask(move |files| files.write(part, at, &data)).await.map_err(failed)?;
                offset += len;
                match pieces.next().await {
                    Some(piece) => data = piece?.data,
                    None => break,
                }
            }
            match hex(digest.finish().as_ref()) {
                found if found == hash && offset == bytes => Ok(found),
                _ => Err(Status::data_loss(format!("{name} is corrupt or was truncated: {offset} of {bytes} bytes"))),
            }
        };
        let taken = taken.await;
        let hash = taken.as_ref().ok().cloned();
        let kept = self.ask(move |files| files.keep(part, hash.as_deref())).await.map_err(failed);
        if kept.is_ok() {
            partial.1 = None;
        }
        taken.and(kept)
    }
}

/// Bytes as hexadecimal digits.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// This worker's running and failed downloads, by hash.
#[derive(Default)]
pub(super) struct Fetches(Mutex<BTreeMap<String, Fetch>>);

enum Fetch {
    UnderWay { _task: TaskHandle },
    Failed(String),
}

impl Fetches {
    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<String, Fetch>> {
        self.0.lock().expect("no code panics while it holds the list of files")
    }
}

/// Checks that an assigned VM has its blobs, and starts to download a missing one. Returns `None` if none is missing,
/// an empty string while the check or download is pending, and otherwise the error.
pub(super) async fn lacks(shared: &Arc<Shared>, task: &Task) -> Option<String> {
    let guest = task.options.as_ref().filter(|_| task.phase() == TaskPhase::Assigned)?.guest.clone()?;
    let (store, volume) = (shared.files.as_ref()?, task.instance.as_ref()?.volume.clone());
    let asked = store.ask(move |files| files.lacks(&guest, &volume));
    // A busy disk must not delay the supervision of running tasks.
    let file = match shared.io.clock.timeout(PATIENCE, asked).await {
        Err(_) => return Some(String::new()),
        Ok(Ok(file)) => file?,
        Ok(Err(error)) => return Some(format!("cannot check for the VM's blobs: {error}")),
    };
    let mut fetches = shared.fetches.lock();
    match fetches.remove(&file.hash) {
        Some(Fetch::Failed(why)) => return Some(why),
        Some(under_way) => drop(fetches.insert(file.hash.clone(), under_way)),
        None => {
            let (all, store, fetched) = (shared.clone(), store.clone(), file.clone());
            let fetch = async move {
                let result = fetch(&all.io, &*all.desired, &store, &fetched).await;
                let mut fetches = all.fetches.lock();
                match result {
                    Ok(()) => drop(fetches.remove(&fetched.hash)),
                    Err(why) => drop(fetches.insert(fetched.hash.clone(), Fetch::Failed(why))),
                }
            };
            let handle = shared.io.spawn.spawn("fetch", Box::pin(fetch));
            fetches.insert(file.hash.clone(), Fetch::UnderWay { _task: handle });
        }
    }
    Some(String::new())
}

/// Downloads a blob from the first server that has it.
pub(crate) async fn fetch(io: &Io, desired: &dyn Desired, store: &BlobStore, file: &File) -> Result<(), String> {
    let mut said = Vec::new();
    for address in desired.servers() {
        let mut client = FilesClient::new(io.network.connect(&address)).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let taken = match client.fetch(as_member(FetchFile { hash: file.hash.clone() })).await {
            Ok(pieces) => store.take(pieces.into_inner(), Some(file)).await,
            Err(status) => Err(status),
        };
        match taken {
            Ok(()) => return Ok(()),
            Err(status) => said.push(format!("{address}: {}", status.message())),
        }
    }
    Err(format!(
        "no server has {} any more, which the VM needs; put the job again from a machine that has the file ({})",
        file.name,
        said.join("; ")
    ))
}

/// Streams a blob in pieces.
pub(crate) fn pieces(store: BlobStore, hash: String) -> impl Stream<Item = Result<FilePiece, Status>> + Send {
    futures_util::stream::try_unfold(0_u64, move |offset| {
        let (store, hash) = (store.clone(), hash.clone());
        async move {
            let read = store.ask(move |files| files.read(&hash, offset, crate::limits::FILE_PIECE_BYTES)).await;
            let data: Bytes = read.map_err(|error| Status::unavailable(error.to_string()))?;
            let next = offset + data.len() as u64;
            Ok((!data.is_empty()).then_some((FilePiece { file: None, data }, next)))
        }
    })
}
