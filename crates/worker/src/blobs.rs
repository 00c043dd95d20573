//! Async access to a node's blobs.

use std::io as std_io;

use bytes::Bytes;
use cairn_model::headers::NO_SPACE;
use cairn_model::io::{Blobs, Io};
use cairn_model::limits::FILE_PIECE_BYTES;
use cairn_model::proto::v1::{File, FilePiece};
use cairn_model::transfer::hex;
use futures_util::{Stream, StreamExt};
use ring::digest::{Context, SHA256};
use tonic::Status;
use tonic::metadata::MetadataValue;

use crate::offload::Offload;

/// The source of a status when the local store has failed, so that another server would not help.
#[derive(Debug, thiserror::Error)]
#[error("cannot store the blob: {0}")]
pub(crate) struct CannotStore(std_io::Error);

impl From<CannotStore> for Status {
    fn from(error: CannotStore) -> Self {
        let is_full = error.0.kind() == std_io::ErrorKind::StorageFull;
        let mut status = if is_full { no_space(error.to_string()) } else { Self::unavailable(error.to_string()) };
        status.set_source(std::sync::Arc::new(error));
        status
    }
}

/// The refusal of a blob for lack of disk space. A client tries each server only once after it.
pub fn no_space(text: String) -> Status {
    let mut status = Status::unavailable(text);
    status.metadata_mut().insert(NO_SPACE, MetadataValue::from_static("1"));
    status
}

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

    /// Verifies one more piece of a blob against the disk. Returns `None` at the end of an intact blob.
    ///
    /// # Errors
    /// The blob is missing or unreadable, or it was damaged and is discarded.
    #[doc(hidden)]
    pub async fn scrub(&self, mut read: Verification) -> std_io::Result<Option<Verification>> {
        let step = move |files: &dyn Blobs| {
            let piece = files.read_uncached(&read.hash, read.offset, FILE_PIECE_BYTES)?;
            if !read.add(files, &piece) {
                return Err(std_io::ErrorKind::InvalidData.into());
            }
            Ok((!piece.is_empty()).then_some(read))
        };
        self.ask(step).await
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
        let failed = |error| Status::from(CannotStore(error));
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
                _ => Err(Status::data_loss(format!("{name} has another SHA-256, after {offset} of {bytes} bytes"))),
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

/// A read of a whole blob, which compares it with its hash at the end.
pub struct Verification {
    hash: String,
    offset: u64,
    digest: Context,
}

impl Verification {
    /// Starts at the blob's first byte.
    pub fn of(hash: String) -> Self {
        Self { hash, offset: 0, digest: Context::new(&SHA256) }
    }

    /// Takes the next piece, which is empty at the end. Returns false if the blob is damaged, and discards it.
    fn add(&mut self, files: &dyn Blobs, piece: &[u8]) -> bool {
        self.digest.update(piece);
        self.offset += piece.len() as u64;
        if piece.is_empty() && hex(self.digest.clone().finish().as_ref()) != self.hash {
            sometimes!("a damaged blob was discarded");
            tracing::warn!(hash = self.hash, "a damaged blob is discarded");
            files.discard(&self.hash);
            return false;
        }
        true
    }
}

/// Streams a blob in pieces. One that turns out to be damaged is discarded, and fails the receiver's own check.
pub fn pieces(store: BlobStore, hash: String) -> impl Stream<Item = Result<FilePiece, Status>> + Send {
    futures_util::stream::try_unfold(Verification::of(hash), move |mut read| {
        let store = store.clone();
        async move {
            let next = store.ask(move |files| {
                let data = files.read(&read.hash, read.offset, FILE_PIECE_BYTES)?;
                read.add(files, &data);
                Ok((!data.is_empty()).then_some((FilePiece { file: None, data }, read)))
            });
            next.await.map_err(|error| Status::unavailable(error.to_string()))
        }
    })
}
