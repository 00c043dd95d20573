//! The `Peer` service: Raft messages and snapshots between members.

use std::sync::Arc;

use bytes::Bytes;
use cairn_metrics::peers::Traffic;
use cairn_model::error::Repeats;
use cairn_model::ids::{Index, NodeId, Term};
use cairn_model::limits::RECONNECT_PAUSE_MAX;
use cairn_model::proto::v1::{self, RaftFrame, RaftFrameReply, SnapshotChunk, SnapshotRequest};
use cairn_model::time::WallTime;
use cairn_model::wire::Wire as _;
use cairn_raft::codec;
use cairn_raft::snapshot::Chunk;
use cairn_raft::transport::{Hello, REMOVED};
use cairn_server::{Server, internal};
use cairn_state::member;
use futures_util::TryStreamExt as _;
use futures_util::stream::{self, BoxStream};
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};

/// A piece of a request's body of this size is a part of entries. Other messages of Raft are much smaller, even in batches.
const BULK_PIECE_BYTES_MIN: usize = 8 * 1024;

/// Tells Raft whenever a part of a large message arrives on a peer's stream. tonic hands over only whole messages.
pub(crate) fn note_arrivals(server: &Server, request: http::Request<Body>) -> http::Request<Body> {
    let Some(from) = Hello::sender(request.headers()) else { return request };
    let raft = server.raft.clone();
    let note = move |piece: http_body::Frame<Bytes>| {
        if piece.data_ref().is_some_and(|data| data.len() >= BULK_PIECE_BYTES_MIN) {
            raft.note_receiving(from);
        }
        piece
    };
    request.map(|body| Body::new(http_body_util::BodyExt::map_frame(body, note)))
}

/// The service for peers.
pub struct PeerService(pub Arc<Server>, pub(crate) Repeats);

impl PeerService {
    /// Identifies and validates the calling peer, and logs refusals.
    fn greet(&self, metadata: &MetadataMap) -> Result<Hello, Status> {
        self.check_hello(metadata).inspect_err(|status| {
            if self.1.is_news(status.message(), self.0.io.clock.now()) {
                let from = Hello::read(metadata).map(|hello| hello.address.to_string()).unwrap_or_default();
                tracing::warn!(from, why = status.message(), "refused a peer request");
            }
        })
    }

    fn check_hello(&self, metadata: &MetadataMap) -> Result<Hello, Status> {
        let me = self.0.identity;
        let hello = Hello::read(metadata)
            .map_err(|name| Status::invalid_argument(format!("the metadata {name} is missing or invalid")))?;
        if hello.cluster != me.cluster {
            return Err(Status::failed_precondition(format!(
                "this member belongs to cluster {}, not {}",
                me.cluster.hex(),
                hello.cluster.hex()
            )));
        }
        if hello.to != me.id {
            return Err(Status::failed_precondition(format!("this is member {}, not {}", me.id, hello.to)));
        }
        self.check_member(hello.from)?;
        Ok(hello)
    }

    /// Refuses a removed member with an error that says so. An unknown sender is accepted, because it may be joining.
    fn check_member(&self, id: NodeId) -> Result<(), Status> {
        // A corrupt state cannot tell, and the sender may be the leader that will replace it.
        if self.0.raft.knows(id) || self.0.reader.check().is_err() {
            return Ok(());
        }
        let (_, rows) = self.0.reader.view().map_err(internal)?;
        if member::is_removed(&rows, id).map_err(internal)? {
            sometimes!("a removed member was told so");
            let mut status = Status::failed_precondition(format!("member {id} was removed"));
            status.metadata_mut().insert(REMOVED, "1".parse().expect("plain text"));
            return Err(status);
        }
        Ok(())
    }

    /// Passes the messages of a peer's stream to Raft, until it ends.
    async fn receive(&self, hello: &Hello, mut frames: Streaming<RaftFrame>, traffic: &Traffic) -> Result<(), Status> {
        let clock = &self.0.io.clock;
        loop {
            // Check on an idle stream too: a removed learner receives no messages, so it sends none.
            let next = clock.timeout(RECONNECT_PAUSE_MAX, frames.message()).await;
            self.check_member(hello.from)?;
            let frame = match next {
                Err(_) => continue,
                Ok(frame) => frame?,
            };
            let Some(frame) = frame else { return Ok(()) };
            traffic.received_bytes.inc_by(frame.encoded_len() as u64);
            self.0.raft.note_heard(hello, WallTime(frame.wall_ms));
            self.0.raft.note_apply_lag(hello.from, std::time::Duration::from_millis(frame.apply_lag_ms));
            self.0.raft.note_disk_space(hello.from, frame.disk_space);
            self.0.raft.note_accepts_zstd(hello.from, frame.accepts_zstd);
            let messages = codec::messages_of_frame(frame).map_err(|error| Status::invalid_argument(error.to_string()));
            sometimes!(messages.is_err(), "a corrupt message was refused");
            let messages = messages?;
            if let Some(other) = messages.iter().find(|message| message.from != hello.from.0) {
                let text = format!("member {} sent a message as member {}", hello.from, other.from);
                return Err(Status::invalid_argument(text));
            }
            if !self.0.raft.deliver(messages) {
                tracing::warn!(from = %hello.from, "too many frames are queued: dropped one");
                traffic.receive_errors.inc();
            }
        }
    }
}

#[tonic::async_trait]
impl v1::peer_server::Peer for PeerService {
    async fn raft(&self, request: Request<Streaming<RaftFrame>>) -> Result<Response<RaftFrameReply>, Status> {
        // Refuse a removed member before its first frame: it may never send one.
        let hello = self.greet(request.metadata())?;
        let _hearing = self.0.raft.hear(&hello);
        let traffic = self.0.metrics.peers.of(hello.from);
        if let Err(status) = self.receive(&hello, request.into_inner(), &traffic).await {
            traffic.receive_errors.inc();
            return Err(status);
        }
        Ok(Response::new(RaftFrameReply {}))
    }

    type SnapshotStream = BoxStream<'static, Result<SnapshotChunk, Status>>;

    async fn snapshot(&self, request: Request<SnapshotRequest>) -> Result<Response<Self::SnapshotStream>, Status> {
        let Hello { from, incarnation, .. } = self.greet(request.metadata())?;
        let raft = self.0.raft.clone();
        let SnapshotRequest { index, term, first_chunk, accepts_zstd } = request.into_inner();
        let chunks = stream::try_unfold(first_chunk, move |number| {
            let raft = raft.clone();
            async move {
                match raft.snapshot_chunk((from, incarnation), (Index(index), Term(term)), number).await {
                    Chunk::Data(chunk) if accepts_zstd => Ok(Some((codec::compress_chunk(chunk), number + 1))),
                    Chunk::Data(chunk) => Ok(Some((chunk, number + 1))),
                    Chunk::End => Ok(None),
                    Chunk::Gone => Err(Status::not_found(format!("the snapshot at {index} is not kept here any more"))),
                }
            }
        });
        let traffic = self.0.metrics.peers.of(from);
        let chunks = chunks.inspect_ok(move |chunk| _ = traffic.sent_bytes.inc_by(chunk.encoded_len() as u64));
        Ok(Response::new(Box::pin(chunks)))
    }
}
