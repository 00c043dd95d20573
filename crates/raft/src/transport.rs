//! Raft messages to peers: two streams per peer, each opened again when it breaks, with a bounded queue in front.
//!
//! One stream carries the entries, and the other everything else. Each has its own connection, so that heartbeats and
//! votes do not wait behind megabytes in a socket's buffer.
//!
//! Raft tolerates message loss. Messages queued for a broken stream are dropped, because newer ones supersede them by
//! the time the peer is back. A loss of entries is reported to Raft as an unreachable peer.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use cairn_metrics::peers::{Peers, Traffic};
use cairn_model::backoff::Backoff;
use cairn_model::error::Repeats;
pub use cairn_model::headers::{CLUSTER, TO};
use cairn_model::ids::{Address, ClusterId, Incarnation, NodeId};
use cairn_model::io::{ChannelError, Clock, Io, TaskHandle};
use cairn_model::limits::{
    APPEND_BYTES_MAX, COMPRESSED_FRAME_BYTES_MIN, FORMAT_FIRST, FRAME_MESSAGES_MAX, MEMBERS_MAX, PEER_QUEUE_MAX,
    RECONNECT_PAUSE_MAX, RECONNECT_PAUSE_MIN,
};
use cairn_model::proto::v1;
use cairn_model::proto::v1::peer_client::PeerClient;
use cairn_model::wire::Wire as _;
use futures_util::future::{Either, select};
use raft::eraftpb::{Message, MessageType};
use tokio::sync::mpsc;
use tonic::Request;
use tonic::codegen::http;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataMap;

use crate::codec;
use crate::log::Identity;

const FROM: &str = "cairn-from";
const ADDRESS: &str = "cairn-address";
const INCARNATION: &str = "cairn-incarnation";
const FORMAT: &str = "cairn-format";

/// A peer stream's metadata, which identifies the sender and the receiver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The sender's cluster.
    pub cluster: ClusterId,
    /// The sender.
    pub from: NodeId,
    /// The sender's incarnation.
    pub incarnation: Incarnation,
    /// The intended receiver.
    pub to: NodeId,
    /// The sender's advertised address.
    pub address: Address,
    /// The newest state format that the sender supports.
    pub format: u32,
}

impl Hello {
    pub(crate) fn write(&self, metadata: &mut MetadataMap) {
        metadata.insert(CLUSTER, self.cluster.0.into());
        metadata.insert(FROM, self.from.0.into());
        metadata.insert(INCARNATION, self.incarnation.0.into());
        metadata.insert(TO, self.to.0.into());
        // Omitted for the first format, as by versions that predate this key.
        if self.format > FORMAT_FIRST {
            metadata.insert(FORMAT, self.format.into());
        }
        metadata.insert(ADDRESS, self.address.as_str().parse().expect("an address is plain text"));
    }

    /// The member that a stream's headers name as its sender.
    pub fn sender(headers: &http::HeaderMap) -> Option<NodeId> {
        Some(NodeId(headers.get(FROM)?.to_str().ok()?.parse().ok()?))
    }

    /// Reads the metadata of a stream.
    ///
    /// # Errors
    /// The metadata key that is missing or invalid.
    pub fn read(metadata: &MetadataMap) -> Result<Self, &'static str> {
        fn read<T: FromStr>(metadata: &MetadataMap, name: &'static str) -> Result<T, &'static str> {
            metadata.get(name).and_then(|value| value.to_str().ok()?.parse().ok()).ok_or(name)
        }
        Ok(Self {
            cluster: ClusterId(read(metadata, CLUSTER)?),
            from: NodeId(read(metadata, FROM)?),
            incarnation: Incarnation(read(metadata, INCARNATION)?),
            to: NodeId(read(metadata, TO)?),
            address: read(metadata, ADDRESS)?,
            format: if metadata.contains_key(FORMAT) { read(metadata, FORMAT)? } else { FORMAT_FIRST },
        })
    }
}

/// The streams to all peers.
pub struct Transport {
    io: Io,
    identity: Identity,
    incarnation: Incarnation,
    /// This member's advertised address.
    address: Address,
    /// The newest state format that this member supports.
    format: u32,
    /// The members' addresses according to the state.
    known: BTreeMap<NodeId, Address>,
    /// The addresses that peers advertise themselves, kept even if the state agrees. A delayed move request from an
    /// earlier incarnation may overwrite the state's address, and an unreachable member could not correct that.
    introduced: BTreeMap<NodeId, Address>,
    links: BTreeMap<NodeId, Link>,
    news: mpsc::Sender<News>,
    /// Where the links count their traffic.
    pub(crate) traffic: Arc<Peers>,
    pub(crate) report: Arc<Report>,
}

/// What a member tells its peers about itself with every frame, and which of them can read a compressed one.
#[derive(Default)]
pub(crate) struct Report {
    apply_lag_ms: AtomicU64,
    disk_space: Mutex<Option<v1::DiskSpace>>,
    accepting_zstd: Mutex<BTreeSet<NodeId>>,
}

impl Report {
    pub(crate) fn accepting_zstd(&self) -> MutexGuard<'_, BTreeSet<NodeId>> {
        self.accepting_zstd.lock().expect("no code panics while it holds the peers")
    }

    pub(crate) fn disk_space(&self) -> MutexGuard<'_, Option<v1::DiskSpace>> {
        self.disk_space.lock().expect("no code panics while it holds the disk space")
    }
}

/// An event that the transport reports to the manager.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum News {
    /// A member could not be reached; messages to it may be lost.
    Unreachable(NodeId),
    /// A member says that this one was removed from the cluster.
    Removed,
}

/// The metadata of a refusal that tells the caller that it was removed.
pub const REMOVED: &str = "cairn-removed";

struct Link {
    /// Tried in turn: the address that the peer advertises, then the one in the state.
    addresses: Vec<Address>,
    control: Stream,
    entries: Stream,
}

/// What a stream carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Content {
    /// Heartbeats, votes, reads and all answers.
    Control,
    /// Appends and announcements of snapshots, which must keep their order.
    Entries,
}

struct Stream {
    queue: mpsc::Sender<Message>,
    /// The last call has failed because the peer's port refused the connection.
    is_refused: Arc<AtomicBool>,
    _task: TaskHandle,
}

impl Transport {
    /// Creates a transport without peers, which reports stream events to `news`.
    pub fn new(
        io: Io,
        identity: Identity,
        incarnation: Incarnation,
        (address, format): (Address, u32),
        news: mpsc::Sender<News>,
    ) -> Self {
        let (known, introduced, links, report) = Default::default();
        Self {
            io,
            identity,
            incarnation,
            address,
            format,
            known,
            introduced,
            links,
            news,
            traffic: Arc::default(),
            report,
        }
    }

    pub(crate) fn set_apply_lag(&self, lag: Duration) {
        self.report.apply_lag_ms.store(lag.as_millis() as u64, Relaxed);
    }

    /// Updates the peers from the state: opens streams to new members, and closes those to members that left or moved.
    /// Introduced peers that the state does not have yet are kept.
    pub fn set_peers(&mut self, peers: &BTreeMap<NodeId, Address>) {
        self.introduced.retain(|id, _| peers.contains_key(id) || !self.known.contains_key(id));
        self.known.clone_from(peers);
        self.relink();
    }

    /// Records the address that a peer advertises when it opens a stream. The state may lack it, or have a different one.
    pub fn introduce(&mut self, id: NodeId, address: Address) {
        let known = self.known.get(&id);
        let room = known.is_some() || self.introduced.contains_key(&id) || self.strangers() < MEMBERS_MAX;
        if id == self.identity.id || !room {
            return;
        }
        sometimes!(known.is_some_and(|at| *at != address), "a member said that it is elsewhere than the state has it");
        self.introduced.insert(id, address);
        self.reopen_refused(id);
        self.relink();
    }

    /// Opens the streams again that a peer's port has refused. The peer is back, so they need not wait out their backoff.
    fn reopen_refused(&mut self, id: NodeId) {
        let Some(mut link) = self.links.remove(&id) else { return };
        for (stream, content) in [(&mut link.control, Content::Control), (&mut link.entries, Content::Entries)] {
            if stream.is_refused.load(Relaxed) {
                *stream = self.open(id, content, link.addresses.clone());
            }
        }
        self.links.insert(id, link);
    }

    /// The number of introduced peers that are not in the state.
    fn strangers(&self) -> usize {
        self.introduced.keys().filter(|id| !self.known.contains_key(id)).count()
    }

    /// Opens missing streams, and closes those with outdated addresses.
    fn relink(&mut self) {
        let mut wanted: BTreeMap<NodeId, Vec<Address>> = BTreeMap::new();
        let others = self.introduced.iter().chain(&self.known).filter(|(id, _)| **id != self.identity.id);
        for (id, address) in others {
            let addresses = wanted.entry(*id).or_default();
            if !addresses.contains(address) {
                addresses.push(address.clone());
            }
        }
        self.report.accepting_zstd().retain(|id| wanted.contains_key(id));
        self.links.retain(|id, link| wanted.get(id).is_some_and(|addresses| *addresses == link.addresses));
        for (id, addresses) in wanted {
            if !self.links.contains_key(&id) {
                let control = self.open(id, Content::Control, addresses.clone());
                let entries = self.open(id, Content::Entries, addresses.clone());
                self.links.insert(id, Link { addresses, control, entries });
            }
        }
    }

    /// This member's stream metadata for a peer.
    pub fn hello(&self, to: NodeId) -> Hello {
        let Identity { cluster, id: from } = self.identity;
        let (incarnation, address, format) = (self.incarnation, self.address.clone(), self.format);
        Hello { cluster, from, incarnation, to, address, format }
    }

    /// A peer's preferred address.
    pub fn address_of(&self, id: NodeId) -> Option<&Address> {
        self.links.get(&id).and_then(|link| link.addresses.first())
    }

    fn open(&self, to: NodeId, content: Content, addresses: Vec<Address>) -> Stream {
        let (sender, queue) = mpsc::channel(PEER_QUEUE_MAX);
        let is_refused = Arc::<AtomicBool>::default();
        let shared = StreamShared {
            to,
            content,
            is_refused: is_refused.clone(),
            report: self.report.clone(),
            traffic: self.traffic.of(to),
        };
        let task = run_stream(self.io.clone(), self.hello(to), addresses, queue, self.news.clone(), shared);
        Stream { queue: sender, is_refused, _task: self.io.spawn.spawn("peer stream", Box::pin(task)) }
    }

    /// Whether the last [`News::Unreachable`] of a peer was for a refused connection.
    pub(crate) fn is_refused(&self, id: NodeId) -> bool {
        self.links.get(&id).is_some_and(|link| link.entries.is_refused.load(Relaxed))
    }

    /// Queues a message; false if it was dropped, because the peer is unknown or its queue is full.
    pub fn send(&self, message: Message) -> bool {
        let Some(link) = self.links.get(&NodeId(message.to)) else { return false };
        let queue = match message.get_msg_type() {
            MessageType::MsgAppend | MessageType::MsgSnapshot | MessageType::MsgPropose => &link.entries.queue,
            _ => return link.control.queue.try_send(message).is_ok(),
        };
        // raft-rs sends an empty append for each answer to a heartbeat. Behind a large entry they would fill the queue,
        // which counts as a loss, and the entry would be sent again.
        let is_empty = message.get_msg_type() == MessageType::MsgAppend && message.entries.is_empty();
        if is_empty && queue.max_capacity() - queue.capacity() >= FRAME_MESSAGES_MAX {
            return true;
        }
        queue.try_send(message).is_ok()
    }
}

/// What a stream's task shares with the transport.
struct StreamShared {
    to: NodeId,
    content: Content,
    traffic: Arc<Traffic>,
    is_refused: Arc<AtomicBool>,
    report: Arc<Report>,
}

/// A stream that lasts this long was not refused, so the next one follows without a long pause. Otherwise a link that
/// breaks every second would be silent for longer than an election timeout.
const STREAM_WORKED_AFTER: Duration = Duration::from_millis(250);

/// Keeps one stream open for as long as the link exists.
async fn run_stream(
    io: Io,
    hello: Hello,
    addresses: Vec<Address>,
    mut queue: mpsc::Receiver<Message>,
    news: mpsc::Sender<News>,
    shared: StreamShared,
) {
    let StreamShared { content, is_refused, traffic, .. } = &shared;
    let mut jitter = io.rng.stream(&format!("reconnect to {}", hello.to));
    let mut backoff = Backoff::new(RECONNECT_PAUSE_MIN, RECONNECT_PAUSE_MAX);
    let failures = Repeats::new();
    for address in addresses.iter().cycle() {
        let opened = io.clock.now();
        is_refused.store(false, Relaxed);
        // Frames wait here only while the connection takes them slower than they come.
        let (frames, outgoing) = mpsc::channel(1);
        let mut request = Request::new(ReceiverStream::new(outgoing));
        hello.write(request.metadata_mut());
        let mut client = PeerClient::new(io.network.connect(address));
        {
            let call = std::pin::pin!(client.raft(request));
            let feed = std::pin::pin!(feed(&*io.clock, &shared, &mut queue, frames));
            match select(call, feed).await {
                Either::Left((Err(status), _)) => {
                    if status.metadata().contains_key(REMOVED) {
                        let _ = news.try_send(News::Removed);
                    }
                    is_refused.store(ChannelError::is_refused(&status), Relaxed);
                    let why = ChannelError::explain(&status);
                    // Both streams usually fail together, and one warning is enough.
                    if *content == Content::Control && failures.is_news(&why, io.clock.now()) {
                        tracing::warn!(%address, why, "member {} is unreachable", hello.to);
                    }
                }
                Either::Left((Ok(_), _)) => tracing::debug!(to = %hello.to, "peer closed the stream"),
                Either::Right((Feed::QueueClosed, _)) => return,
                Either::Right((Feed::StreamClosed, _)) => {}
            }
        }
        traffic.send_errors.inc();
        // The report makes a leader send its entries again, which only their own loss needs.
        if *content == Content::Entries {
            // If the queue is full, this report is redundant.
            let _ = news.try_send(News::Unreachable(hello.to));
        }
        if io.clock.now().since(opened) > STREAM_WORKED_AFTER {
            backoff.reset();
        }
        io.clock.sleep(backoff.fail_with_jitter(&mut jitter)).await;
        while queue.try_recv().is_ok() {}
    }
}

enum Feed {
    /// The link is no longer wanted.
    QueueClosed,
    /// The stream has closed.
    StreamClosed,
}

/// Packs queued messages into frames. They leave at once while the connection keeps up, and in batches when it does
/// not.
async fn feed(
    clock: &dyn Clock,
    StreamShared { to, content, traffic, report, .. }: &StreamShared,
    queue: &mut mpsc::Receiver<Message>,
    frames: mpsc::Sender<v1::RaftFrame>,
) -> Feed {
    let mut messages = Vec::new();
    loop {
        // Reserve capacity first, so that the messages queued in the meantime share a frame.
        let Ok(room) = frames.reserve().await else { return Feed::StreamClosed };
        let Some(first) = queue.recv().await else { return Feed::QueueClosed };
        let mut bytes = size(&first);
        messages.push(codec::message_to_wire(&first));
        while messages.len() < limit!(FRAME_MESSAGES_MAX) && bytes < APPEND_BYTES_MAX as usize {
            let Ok(message) = queue.try_recv() else { break };
            bytes += size(&message);
            messages.push(codec::message_to_wire(&message));
        }
        let mut frame = v1::RaftFrame {
            messages: std::mem::take(&mut messages),
            // Entries may travel for seconds, so a time beside them would look like a slow clock.
            wall_ms: if *content == Content::Control { clock.wall().0 } else { 0 },
            apply_lag_ms: report.apply_lag_ms.load(Relaxed),
            disk_space: *report.disk_space(),
            accepts_zstd: true,
            compressed: Default::default(),
        };
        if bytes >= COMPRESSED_FRAME_BYTES_MIN && report.accepting_zstd().contains(to) {
            codec::compress_frame(&mut frame);
            sometimes!(!frame.compressed.is_empty(), "a frame of entries was compressed");
        }
        traffic.sent_bytes.inc_by(frame.encoded_len() as u64);
        room.send(frame);
    }
}

/// The approximate size of a message's entries on the wire.
pub(crate) fn size(message: &Message) -> usize {
    message.entries.iter().map(|entry| entry.data.len() + entry.context.len() + 32).sum()
}
