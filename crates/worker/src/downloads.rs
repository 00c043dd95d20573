//! Downloads of the blobs that a worker's attempts lack. Clients upload blobs to the servers, outside the log.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_model::ids::{Address, Token};
use cairn_model::io::{Io, TaskHandle, as_member};
use cairn_model::limits::{DOWNLOAD_PATIENCE, DOWNLOAD_STALL, DOWNLOADS_MAX, MESSAGE_BYTES_MAX};
use cairn_model::proto::v1::files_client::FilesClient;
use cairn_model::proto::v1::{FetchFile, File};
use futures_util::{StreamExt, stream};
use tonic::{Code, Status};

use crate::Desired;
use crate::blobs::{BlobStore, CannotStore};

const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The downloads of one worker, by hash.
#[derive(Default)]
pub(crate) struct Downloads(BTreeMap<String, Download>);

struct Download {
    state: Arc<State>,
    _task: TaskHandle,
}

#[derive(Default)]
struct State {
    received_bytes: AtomicU64,
    result: Mutex<Option<Result<(), String>>>,
}

impl State {
    fn result(&self) -> std::sync::MutexGuard<'_, Option<Result<(), String>>> {
        self.result.lock().expect("no code panics while it holds the result")
    }
}

impl Downloads {
    /// Forgets the downloads that have succeeded, and returns why others have failed, by hash.
    pub(crate) fn failures(&mut self) -> BTreeMap<String, String> {
        self.0.retain(|_, download| *download.state.result() != Some(Ok(())));
        self.0.iter().filter_map(|(hash, it)| Some((hash.clone(), it.state.result().clone()?.err()?))).collect()
    }

    /// Starts the downloads that attempts need, and cancels all others. Returns the progress of each attempt.
    pub(crate) fn follow(
        &mut self,
        (io, desired, store): (&Io, &Arc<dyn Desired>, &BlobStore),
        lacking: &BTreeMap<Token, Vec<File>>,
    ) -> BTreeMap<Token, String> {
        self.0.retain(|hash, _| lacking.values().flatten().any(|file| file.hash == *hash));
        for file in lacking.values().flatten() {
            if self.0.len() < limit!(DOWNLOADS_MAX) && !self.0.contains_key(&file.hash) {
                self.0.insert(file.hash.clone(), start(io.clone(), desired.clone(), store.clone(), file.clone()));
            }
        }
        let received =
            |file: &File| self.0.get(&file.hash).map_or(0, |it| it.state.received_bytes.load(Ordering::Relaxed));
        let describe = |files: &[File]| {
            let left: u64 = files.iter().map(|file| file.bytes.saturating_sub(received(file))).sum();
            let more = if files.len() > 1 { format!(" and {} more", files.len() - 1) } else { String::new() };
            let name = files.first().map_or("", |file| &file.name);
            format!("fetching {name}{more}, {} MiB left", left.div_ceil(1 << 20))
        };
        lacking.iter().map(|(token, files)| (*token, describe(files))).collect()
    }
}

fn start(io: Io, desired: Arc<dyn Desired>, store: BlobStore, file: File) -> Download {
    let (state, spawn) = (Arc::<State>::default(), io.spawn.clone());
    let shared = state.clone();
    let download = async move {
        let until = io.clock.now() + DOWNLOAD_PATIENCE;
        let result = loop {
            match fetch(&io, &*desired, &store, &file, &shared.received_bytes).await {
                Err(failure) if failure.may_pass && io.clock.now() < until => {
                    sometimes!("a download was retried");
                    io.clock.sleep(RETRY_PAUSE).await;
                }
                result => break result.map_err(|failure| failure.text),
            }
        };
        *shared.result() = Some(result);
    };
    Download { state, _task: spawn.spawn("fetch", Box::pin(download)) }
}

/// Why a blob was not fetched.
pub struct Unfetched {
    /// The error message, with the cause.
    pub text: String,
    /// A server that may have it did not answer.
    may_pass: bool,
    /// All servers have answered that they lack it.
    pub is_lost: bool,
}

/// Downloads a blob from the first server that has it.
pub async fn fetch(
    io: &Io,
    desired: &dyn Desired,
    store: &BlobStore,
    file: &File,
    received_bytes: &AtomicU64,
) -> Result<(), Unfetched> {
    let (mut causes, mut may_pass) = (String::new(), false);
    for address in desired.servers() {
        let Err(status) = fetch_from(io, &address, store, file, received_bytes).await else { return Ok(()) };
        if status.source().is_some_and(|source| source.is::<CannotStore>()) {
            return Err(Unfetched {
                text: format!("{}: {}", file.name, status.message()),
                may_pass: false,
                is_lost: false,
            });
        }
        may_pass |= !matches!(status.code(), Code::NotFound | Code::DataLoss | Code::Unimplemented);
        causes += &format!("; {address}: {}", status.message());
    }
    let text = match may_pass {
        true => format!("cannot fetch {}{causes}", file.name),
        false => format!("no server has {} any more; run the job again from a machine that has it{causes}", file.name),
    };
    Err(Unfetched { text, may_pass, is_lost: !may_pass })
}

async fn fetch_from(
    io: &Io,
    address: &Address,
    store: &BlobStore,
    file: &File,
    received_bytes: &AtomicU64,
) -> Result<(), Status> {
    let stalled = |_| Status::unavailable(format!("no data within {DOWNLOAD_STALL:?}"));
    let mut client = FilesClient::new(io.network.connect(address)).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let opened = client.fetch(as_member(FetchFile { hash: file.hash.clone() }));
    let pieces = io.clock.timeout(DOWNLOAD_STALL, opened).await.map_err(stalled)??.into_inner();
    received_bytes.store(0, Ordering::Relaxed);
    let pieces = stream::try_unfold(pieces, |mut pieces| async move {
        let piece = io.clock.timeout(DOWNLOAD_STALL, pieces.message()).await.map_err(stalled)??;
        received_bytes.fetch_add(piece.as_ref().map_or(0, |piece| piece.data.len() as u64), Ordering::Relaxed);
        Ok(piece.map(|piece| (piece, pieces)))
    });
    store.take(pieces.boxed(), Some(file)).await
}
