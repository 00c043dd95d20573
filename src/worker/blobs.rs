//! The way to the files that virtual machines are made from, and how a worker gets those that it lacks.
//!
//! A client sends them to a server, outside the log; whoever is to start a machine fetches them from there.

use std::collections::BTreeMap;
use std::io as std_io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use ring::digest::{Context, SHA256};
use tokio::sync::{mpsc, oneshot};
use tonic::{Request, Status};

use super::{Desired, Shared};
use crate::io::{Blobs, Io, TaskHandle, Worker, own};
use crate::limits::MESSAGE_BYTES_MAX;
use crate::proto::v1::files_client::FilesClient;
use crate::proto::v1::{FetchFile, File, FilePiece, Task, TaskPhase};

type Job = Box<dyn FnOnce(&dyn Blobs) + Send>;

/// How long a look at what runs waits for the owner of the files.
const PATIENCE: Duration = Duration::from_millis(100);
/// Waiting questions to the owner of the files.
const JOBS_MAX: usize = 16;

struct Owner(Arc<dyn Blobs>);

impl Worker for Owner {
    type Job = Job;

    fn run(&mut self, jobs: &mut Vec<Job>) {
        jobs.drain(..).for_each(|job| job(&*self.0));
    }
}

/// The files of this machine. Cheap to copy.
#[derive(Clone)]
pub struct BlobStore(mpsc::Sender<Job>);

impl BlobStore {
    /// Starts their owner; `None` where there is none.
    pub fn open(io: &Io) -> Option<Self> {
        let files = io.launcher.as_ref()?.files()?;
        Some(Self(own(&*io.spawn, "files", Owner(files), JOBS_MAX)))
    }

    /// Asks the owner something.
    ///
    /// # Errors
    /// What it says.
    pub async fn ask<T: Send + 'static>(
        &self,
        ask: impl FnOnce(&dyn Blobs) -> std_io::Result<T> + Send + 'static,
    ) -> std_io::Result<T> {
        let gone = || std_io::Error::other("the files of this machine are not looked after any more");
        let (reply, answer) = oneshot::channel();
        let job: Job = Box::new(move |files| drop(reply.send(ask(files))));
        self.0.send(job).await.map_err(|_| gone())?;
        answer.await.map_err(|_| gone())?
    }

    /// Takes a file whose first piece says which it is, unless it is `wanted` as another. What is not that file is given up.
    ///
    /// # Errors
    /// Why it is not here now.
    pub async fn take(
        &self,
        mut pieces: impl Stream<Item = Result<FilePiece, Status>> + Unpin,
        wanted: Option<&File>,
    ) -> Result<(), Status> {
        let failed = |error: std_io::Error| Status::unavailable(format!("the file cannot be kept: {error}"));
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
                _ => {
                    Err(Status::data_loss(format!("{name} changed on its way, or was cut: {offset} of {bytes} bytes")))
                }
            }
        };
        let taken = taken.await;
        let hash = taken.as_ref().ok().cloned();
        let kept = self.ask(move |files| files.keep(part, hash.as_deref())).await.map_err(failed);
        taken.and(kept)
    }
}

/// Bytes as hexadecimal digits.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Files on their way to this worker, and those that could not be had: why.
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

/// What a virtual machine lacks that is to begin; `None` if it lacks nothing, an empty text if that is on its way.
pub(super) async fn lacks(shared: &Arc<Shared>, task: &Task) -> Option<String> {
    let guest = task.options.as_ref().filter(|_| task.phase() == TaskPhase::Assigned)?.guest.clone()?;
    let (store, volume) = (shared.files.as_ref()?, task.instance.as_ref()?.volume.clone());
    let asked = store.ask(move |files| files.lacks(&guest, &volume));
    // What runs has to be looked after, however busy the disk is.
    let file = match shared.io.clock.timeout(PATIENCE, asked).await {
        Err(_) => return Some(String::new()),
        Ok(Ok(file)) => file?,
        Ok(Err(error)) => return Some(format!("what it is made from cannot be looked for: {error}")),
    };
    let mut fetches = shared.fetches.lock();
    match fetches.remove(&file.hash) {
        Some(Fetch::Failed(why)) => return Some(why),
        Some(under_way) => drop(fetches.insert(file.hash.clone(), under_way)),
        None => {
            let (all, fetched) = (shared.clone(), file.clone());
            let fetch = async move {
                let result = fetch(&all.io, &*all.desired, all.files.as_ref(), &fetched).await;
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

async fn fetch(io: &Io, desired: &dyn Desired, store: Option<&BlobStore>, file: &File) -> Result<(), String> {
    let Some(store) = store else { return Err("this worker keeps no files".into()) };
    let mut said = Vec::new();
    for address in desired.servers() {
        let mut client = FilesClient::new(io.network.connect(&address)).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let taken = match client.fetch(Request::new(FetchFile { hash: file.hash.clone() })).await {
            Ok(pieces) => store.take(pieces.into_inner(), Some(file)).await,
            Err(status) => Err(status),
        };
        match taken {
            Ok(()) => return Ok(()),
            Err(status) => said.push(format!("{address}: {}", status.message())),
        }
    }
    Err(format!(
        "no server has {} any more, which it is made from; put the job again from where that file is ({})",
        file.name,
        said.join("; ")
    ))
}

/// A file in pieces, as it is sent.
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
