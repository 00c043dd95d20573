//! Sends a volume's files, and receives them: between two workers in a move, to a client in an export, and from one
//! in an import.

use std::io;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use cairn_model::ids::NodeId;
use cairn_model::io::{Channel, Io, Position, Volumes, as_member};
use cairn_model::limits::{FILE_PIECE_BYTES, MESSAGE_BYTES_MAX};
use cairn_model::proto::v1::volumes_client::VolumesClient;
use cairn_model::proto::v1::write_volume::{Piece, Step};
use cairn_model::proto::v1::{
    CopyRole, DescribeVolume, Manifest, Progress, ReadVolume, VolumeContents, VolumeCopy, VolumeFile, VolumePiece,
    WriteVolume,
};
use cairn_model::transfer::{PIECE_TIMEOUT, checksum, next_piece};
use futures_util::stream::{self, BoxStream};
use tonic::{Status, Streaming};
use tower::ServiceExt as _;

use crate::Desired;
use crate::offload::Offload;

/// Pieces between two checkpoints: 64 MiB.
const CHECKPOINT_PIECES: u64 = 128;

/// The metadata of a worker's call that a server is to pass on to another worker.
pub const RELAY: &str = "cairn-relay";

/// Marks the calls on a channel to a server with [`RELAY`].
pub fn relayed(server: Channel) -> Channel {
    Channel::new(server.map_request(|mut request: http::Request<_>| {
        request.headers_mut().insert(RELAY, http::HeaderValue::from_static("1"));
        request
    }))
}

/// A handle to this node's volumes.
pub type VolumeStore = Offload<dyn Volumes>;

/// Starts a thread for the node's volumes; `None` if it has none.
pub fn open_store(io: &Io) -> Option<VolumeStore> {
    Some(Offload::start(&*io.spawn, "volumes", io.launcher.as_ref()?.volume_store()?))
}

fn status(error: io::Error) -> Status {
    match error.kind() {
        io::ErrorKind::NotFound => Status::not_found("the volume is not on this worker"),
        io::ErrorKind::WouldBlock => Status::failed_precondition("the volume is in use; stop its VM or service"),
        io::ErrorKind::InvalidData => Status::invalid_argument(format!("cannot read the volume: {error}")),
        _ => Status::unavailable(format!("cannot read the volume: {error}")),
    }
}

/// Lists a volume's contents; fails with `NotFound` if it is absent, or `FailedPrecondition` if in use.
pub async fn describe(store: &VolumeStore, name: String) -> Result<VolumeContents, Status> {
    store.ask(move |volumes| volumes.contents(&name)).await.map_err(status)
}

/// Deletes the images and artifacts that nothing uses.
pub async fn free_caches(store: &VolumeStore) -> Result<cairn_model::proto::v1::FreeCachesReply, Status> {
    let freed = store.ask(|volumes| volumes.free_caches()).await;
    freed.map_err(|error| Status::unavailable(format!("cannot delete the unused images: {error}")))
}

/// Streams a file. Every change of a volume raises its generation first, so one check at the end covers all pieces.
pub fn pieces(store: VolumeStore, request: ReadVolume) -> BoxStream<'static, Result<VolumePiece, Status>> {
    let piece = |offset, data: Bytes, is_last| VolumePiece { sha256: checksum(offset, &data), offset, data, is_last };
    Box::pin(stream::try_unfold(Some(request.offset), move |from| {
        let (store, ReadVolume { name, file, generation, .. }) = (store.clone(), request.clone());
        async move {
            let Some(from) = from else { return Ok(None) };
            let read = store.ask(move |volumes| match volumes.read(&name, &file, from, FILE_PIECE_BYTES)? {
                Some((offset, data)) => {
                    let end = offset + data.len() as u64;
                    Ok(Ok(match data.iter().all(|byte| *byte == 0) {
                        true => (piece(end, Bytes::new(), false), Some(end)),
                        false => (piece(offset, data, false), Some(end)),
                    }))
                }
                None => Ok(match volumes.manifest(&name)? {
                    Some(manifest) if manifest.generation == generation => Ok((piece(from, Bytes::new(), true), None)),
                    _ => Err(Status::failed_precondition("the volume was used while it was being read")),
                }),
            });
            read.await.map_err(status)?.map(Some)
        }
    }))
}

/// Does one step of an import. The result is a copy that belongs to nothing, until an operator adopts it.
pub async fn write(store: &VolumeStore, request: WriteVolume) -> Result<(), Status> {
    let name = request.name;
    let written = store.ask(move |volumes| match (request.step, volumes.manifest(&name)?) {
        // The answer to an earlier commit was lost.
        (Some(Step::Commit(manifest)), Some(found)) if found.generation == manifest.generation => Ok(()),
        (_, Some(_)) => Err(io::Error::new(io::ErrorKind::AlreadyExists, "this worker has a volume of that name")),
        (Some(Step::Begin(contents)), None) => volumes.begin_receive(&name, &contents).map(drop),
        (Some(Step::Write(Piece { file: Some(file), piece: Some(piece) })), None)
            if piece.sha256 == checksum(piece.offset, &piece.data)
                && piece.offset.saturating_add(piece.data.len() as u64) <= file.bytes =>
        {
            volumes.receive(&name, &file, piece.offset, &piece.data)
        }
        (Some(Step::Commit(manifest)), None) => volumes.commit(&name, &manifest),
        (Some(Step::Write(_)) | None, None) => Err(io::Error::other("a piece is corrupt")),
    });
    // A retry could not tell what a failed write has left.
    written.await.map_err(|error| Status::failed_precondition(error.to_string()))
}

/// The target's half of a move.
pub(crate) struct Pull {
    pub(crate) io: Io,
    pub(crate) store: VolumeStore,
    pub(crate) name: String,
    /// The move's token.
    pub(crate) generation: u64,
    /// The volume's home, and its address as the state gives it.
    pub(crate) source: (u64, String),
    pub(crate) desired: Arc<dyn Desired>,
    pub(crate) progress: Arc<Mutex<Progress>>,
}

/// Why a pull has stopped.
pub(crate) struct PullError {
    /// The source has failed, and not this worker.
    pub(crate) is_remote: bool,
    /// Otherwise another try may succeed, and starts at the last checkpoint.
    pub(crate) is_fatal: bool,
    pub(crate) why: String,
}

impl From<Status> for PullError {
    fn from(status: Status) -> Self {
        Self { is_remote: true, is_fatal: status.code() == tonic::Code::InvalidArgument, why: status.message().into() }
    }
}

impl From<io::Error> for PullError {
    fn from(error: io::Error) -> Self {
        let is_fatal = matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::InvalidData);
        Self { is_remote: false, is_fatal, why: error.to_string() }
    }
}

impl Pull {
    /// Runs a call on the volume's thread, with the volume's name.
    async fn local<T: Send + 'static>(
        &self,
        call: impl FnOnce(&dyn Volumes, &str) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let name = self.name.clone();
        self.store.ask(move |volumes| call(volumes, &name)).await
    }

    /// Succeeds once this worker has a durable incoming copy.
    pub(crate) async fn run(&self) -> Result<(), PullError> {
        if let Some(found) = self.local(|volumes, name| volumes.manifest(name)).await? {
            let copy = VolumeCopy {
                name: self.name.clone(),
                generation: found.generation,
                role: found.role,
                is_directory: false,
            };
            if found.role() == CopyRole::Incoming && found.generation == self.generation {
                return Ok(());
            }
            if !copy.is_of_move() || found.generation > self.generation {
                return Err(PullError {
                    is_remote: false,
                    is_fatal: true,
                    why: "it has another copy; see: cairn volume list".into(),
                });
            }
            self.local(move |volumes, _| volumes.remove(&copy)).await?;
        }
        let (worker, address) = &self.source;
        let channel = self.desired.volume_source(&self.io, NodeId(*worker), address);
        let channel = channel.ok_or_else(|| Status::unavailable("its address is not known"))?;
        let mut client = VolumesClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let late = |_| Status::unavailable(format!("no answer within {PIECE_TIMEOUT:?}"));
        let asked = client.describe(as_member(DescribeVolume { worker: *worker, name: self.name.clone() }));
        let contents = self.io.clock.timeout(PIECE_TIMEOUT, asked).await.map_err(late)??.into_inner();
        let manifest = contents.manifest.clone().filter(|manifest| manifest.generation == self.generation);
        let manifest = manifest.ok_or_else(|| Status::failed_precondition("its copy has another generation"))?;
        let files = contents.files.clone();
        let (first, mut offset) = self.local(move |volumes, name| volumes.begin_receive(name, &contents)).await?;
        sometimes!((first, offset) != (0, 0), "a move went on from its checkpoint");
        for (index, file) in files.iter().enumerate().skip(first) {
            let (name, generation) = (self.name.clone(), self.generation);
            let asked = client.read(as_member(ReadVolume {
                worker: *worker,
                name,
                generation,
                file: file.name.clone(),
                offset,
            }));
            let pieces = self.io.clock.timeout(PIECE_TIMEOUT, asked).await.map_err(late)??.into_inner();
            self.receive(pieces, &files, index).await?;
            offset = 0;
        }
        let manifest = Manifest { role: CopyRole::Incoming.into(), ..manifest };
        Ok(self.local(move |volumes, name| volumes.commit(name, &manifest)).await?)
    }

    async fn receive(
        &self,
        mut pieces: Streaming<VolumePiece>,
        files: &[VolumeFile],
        index: usize,
    ) -> Result<(), PullError> {
        let bytes = |files: &[VolumeFile]| files.iter().map(|file| file.bytes).sum::<u64>();
        let checkpoint = |position: Position| self.local(move |volumes, name| volumes.checkpoint(name, position));
        let mut count = 0;
        while let Some(VolumePiece { offset, data, .. }) =
            next_piece(&*self.io.clock, &mut pieces, &files[index]).await?
        {
            let (file, end) = (files[index].clone(), offset + data.len() as u64);
            self.local(move |volumes, name| volumes.receive(name, &file, offset, &data)).await?;
            count += 1;
            if count % CHECKPOINT_PIECES == 0 {
                checkpoint((index, end)).await?;
            }
            *self.progress.lock().expect("no code panics while it holds the progress") = Progress {
                done_bytes: bytes(&files[..index]) + end,
                total_bytes: bytes(files),
                trouble: String::new(),
            };
        }
        Ok(checkpoint((index + 1, 0)).await?)
    }
}
