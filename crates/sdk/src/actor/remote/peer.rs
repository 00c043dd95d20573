//! One incarnation of a node that this one calls: the connection to it, and the monitors and links on its actors.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_model::backoff::Backoff;
use cairn_model::io::{Channel, ChannelError, TaskHandle};
use cairn_model::limits::RECONNECT_PAUSE_MIN;
use cairn_model::proto::v1::actor_node_client::ActorNodeClient;
use cairn_model::proto::v1::caller_frame::{Kind, Watch};
use cairn_model::proto::v1::{ActorTicket, CallerFrames, GetActorTicket, NodeFrames, node_frame};
use cairn_model::rules::actor::{INBOXES, NodeEntry};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryFutureExt as _};
use tokio::sync::{Notify, oneshot};
use tonic::{Code, Status};

use super::stream::Outbound;
use super::{fence, inbound};
use crate::actor::cell::Notice;
use crate::actor::cluster::directory::no_node;
use crate::actor::cluster::registration::Registration;
use crate::actor::frames::BATCH_BYTES_MAX;
use crate::actor::system::Core;
use crate::actor::watch::Subject;
use crate::actor::{Error, ErrorKind, Exit, lock, until};
use crate::client::ClientError;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(6);
const RECONNECT_PAUSE_MAX: Duration = Duration::from_secs(1);
/// After this, a ticket is asked of any member, without a leader.
const TICKET_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(in crate::actor) struct Peers(Mutex<BTreeMap<String, Arc<Peer>>>);

pub(in crate::actor) struct Peer {
    pub(in crate::actor) core: Arc<Core>,
    node: NodeEntry,
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    stream: Option<Arc<Outbound>>,
    /// Each is sent on every new stream, until its answer has come.
    watches: BTreeMap<u64, (Watch, Notice)>,
    /// How often connecting has failed, and why it last did.
    failures: u64,
    trouble: Option<Error>,
    /// It was looked up since the last sweep.
    is_used: bool,
    has_ended: bool,
    task: Option<TaskHandle>,
}

impl Peers {
    /// The peer for a node's current incarnation. Its connection is made in the background.
    pub(super) async fn get(core: &Arc<Core>, name: &str) -> Result<Arc<Peer>, Error> {
        let cluster = core.cluster()?;
        let registration = cluster.registration()?;
        if let Some(peer) = registration.peers.find(name) {
            return Ok(peer);
        }
        let node = cluster.directory.node(&cluster.client, name).await?;
        let ticket = ticket(core, &registration, name).await?;
        if ticket.target != node.incarnation {
            return Err(Error::unavailable(format!("node {name} has just registered again")));
        }
        let mut peers = lock(&registration.peers.0);
        if registration.lease.is_lost() || cluster.directory.read(|cache| cache.is_lost(name, node.incarnation)) {
            return Err(Error::unavailable(format!("node {name}, or this one, was just lost")));
        }
        let peer = peers.entry(name.into()).or_insert_with(|| {
            let state = Mutex::new(State { is_used: true, ..State::default() });
            let peer = Arc::new(Peer { core: core.clone(), node, state, changed: Notify::new() });
            let task = core.io.spawn.spawn("actor peer", Box::pin(peer.clone().connect(registration.clone(), ticket)));
            lock(&peer.state).task = Some(task);
            peer
        });
        Ok(peer.clone())
    }

    pub(super) fn find(&self, name: &str) -> Option<Arc<Peer>> {
        lock(&self.0).get(name).inspect(|peer| lock(&peer.state).is_used = true).cloned()
    }

    /// The nodes whose connections have failed, and have not been made again.
    pub(in crate::actor) fn unreachable(&self) -> Vec<String> {
        let has_failed = |peer: &&Arc<Peer>| matches!(*lock(&peer.state), State { stream: None, failures: 1.., .. });
        lock(&self.0).values().filter(has_failed).map(|peer| peer.node.name.clone()).collect()
    }

    /// Fires the monitors and breaks the links on lost incarnations.
    pub(in crate::actor) fn lose(&self, is_lost: impl Fn(&str, u64) -> bool) {
        self.remove(|peer| is_lost(&peer.node.name, peer.node.incarnation));
    }

    /// Closes the connections that nothing has used since the last sweep.
    pub(in crate::actor) fn sweep(&self) {
        self.remove(|peer| {
            let mut state = lock(&peer.state);
            let is_idle = state.watches.is_empty() && state.stream.as_ref().is_none_or(|stream| stream.is_idle());
            !std::mem::take(&mut state.is_used) && is_idle
        });
    }

    fn remove(&self, is_meant: impl Fn(&Peer) -> bool) {
        let removed: Vec<_> = lock(&self.0).extract_if(.., |_, peer| is_meant(peer)).collect();
        for (name, peer) in removed {
            let state = std::mem::replace(&mut *lock(&peer.state), State { has_ended: true, ..State::default() });
            peer.changed.notify_waiters();
            drop(state.task);
            let why = match peer.core.is_stopping() {
                true => peer.core.stopping().to_string(),
                false => format!("node {name} was lost"),
            };
            state.stream.iter().for_each(|stream| stream.break_off(&why));
            state.watches.into_values().for_each(|(_, notice)| notice(Some(Exit::NodeLost)));
        }
    }

    /// Whether all exits of linked actors are acknowledged.
    pub(in crate::actor) fn are_flushed(&self) -> bool {
        lock(&self.0).values().all(|peer| lock(&peer.state).watches.values().all(|(watch, _)| !watch.has_ended))
    }
}

async fn ticket(core: &Core, registration: &Registration, target: &str) -> Result<ActorTicket, Error> {
    let (node, incarnation) = (core.name.to_string(), registration.incarnation);
    if node == target {
        return Ok(ActorTicket { node, incarnation, target: incarnation, ..ActorTicket::default() });
    }
    let asked = GetActorTicket { node, secret: registration.secret.clone(), target: target.into() };
    let client = &core.cluster()?.client;
    let ticket = match client.with_timeout(TICKET_TIMEOUT).actor_ticket(asked.clone(), false).await {
        Err(ClientError::Unavailable(_)) => client.actor_ticket(asked, true).await,
        ticket => ticket,
    };
    ticket.map_err(|error| match Error::from(error) {
        error if error.lacks_permission() => {
            Error::new(ErrorKind::Denied, format!("calling node {target} needs write permission for {INBOXES}{target}"))
        }
        // The member may lag, or this node may be the one that is lost.
        error if error.kind() == ErrorKind::NotFound => Error::unavailable(error.to_string()),
        error => error,
    })
}

impl Peer {
    /// The stream, or the error of the next attempt to connect.
    pub(super) async fn stream(&self) -> Result<Arc<Outbound>, Error> {
        let failures = lock(&self.state).failures;
        until(&self.changed, || match &*lock(&self.state) {
            State { has_ended: true, .. } => Some(Err(Error::unavailable(no_node(&self.node.name).to_string()))),
            State { stream: Some(stream), .. } => Some(Ok(stream.clone())),
            state => state.trouble.clone().filter(|_| state.failures > failures).map(Err),
        })
        .await
    }

    pub(in crate::actor) fn watch(&self, id: u64, address: String, linked_from: String, notice: Notice) {
        let mut state = lock(&self.state);
        if state.has_ended {
            drop(state);
            return notice(Some(Exit::NodeLost));
        }
        let watch = Watch { id, address, linked_from, has_ended: false, exit: None };
        state.stream.iter().for_each(|stream| stream.push(Kind::Watch(watch.clone())));
        state.watches.insert(id, (watch, notice));
    }

    pub(in crate::actor) fn unwatch(&self, id: u64) -> Option<Notice> {
        let mut state = lock(&self.state);
        let (_, notice) = state.watches.remove(&id)?;
        state.stream.iter().for_each(|stream| stream.push(Kind::Unwatch(id)));
        Some(notice)
    }

    /// Waits until the node has read all that was sent, or the stream has broken. It answers a watch of no address at once.
    pub(super) async fn has_read(self: Arc<Self>) {
        let (sender, answered) = oneshot::channel();
        let _watch = Subject::Remote(self.clone(), String::new()).monitor(|_| _ = sender.send(()));
        tokio::select! {
            biased;
            _ = answered => {}
            () = until(&self.changed, || lock(&self.state).stream.is_none().then_some(())) => {}
        }
    }

    /// The local end of a link has exited, or without an exit has unlinked.
    pub(in crate::actor) fn end_link(self: &Arc<Self>, id: u64, exit: Option<Exit>) {
        let peer = self.clone();
        match exit {
            Some(_) => fence::after_messages(&self.core, &self.node.name, move || peer.send_end(id, exit)),
            None => self.send_end(id, None),
        }
    }

    fn send_end(&self, id: u64, exit: Option<Exit>) {
        let State { stream, watches, .. } = &mut *lock(&self.state);
        if let Some((watch, _)) = watches.get_mut(&id) {
            (watch.has_ended, watch.exit) = (true, exit.as_ref().map(Exit::encode));
            stream.iter().for_each(|stream| stream.push(Kind::Watch(watch.clone())));
        }
    }

    /// Keeps a stream open until the peer is removed.
    async fn connect(self: Arc<Self>, registration: Arc<Registration>, known: ActorTicket) {
        let (core, NodeEntry { name, record, .. }) = (&self.core, &self.node);
        let address = record.address.parse().ok().filter(|_| **name != *core.name);
        let channel = address.map(|address| core.io.network.connect_pinned(&address, &record.certificate));
        let channel = channel.map(|channel| cairn_model::headers::within(registration.cluster, channel));
        let mut backoff = Backoff::new(RECONNECT_PAUSE_MIN, RECONNECT_PAUSE_MAX);
        loop {
            let outbound = Arc::new(Outbound::default());
            let opened = core.io.clock.timeout(CONNECT_TIMEOUT, self.open(&registration, &channel, &known, &outbound));
            let status = match opened.await.unwrap_or_else(|_| Err(Status::unavailable("no answer in time"))) {
                Ok(answers) => {
                    backoff.reset();
                    self.read(&outbound, answers).await
                }
                Err(status) => status,
            };
            let why = format!(
                "the connection to node {name} at {} failed: {}",
                record.address,
                ChannelError::explain(&status)
            );
            let kind = if status.code() == Code::ResourceExhausted { ErrorKind::Full } else { ErrorKind::Unavailable };
            self.fail(Error::new(kind, &why));
            outbound.break_off(&why);
            loop {
                core.io.clock.sleep(backoff.fail()).await;
                // Only to see whether the permission still stands. The first ticket is kept, because a later incarnation at
                // the same address must refuse this peer.
                match core.io.clock.timeout(TICKET_TIMEOUT, ticket(core, &registration, name)).await {
                    Ok(Err(error)) if error.kind() == ErrorKind::Denied => self.fail(error),
                    _ => break,
                }
            }
        }
    }

    fn fail(&self, error: Error) {
        let mut state = lock(&self.state);
        (state.stream, state.trouble, state.failures) = (None, Some(error), state.failures + 1);
        self.changed.notify_waiters();
    }

    async fn open(
        &self,
        registration: &Arc<Registration>,
        channel: &Option<Channel>,
        ticket: &ActorTicket,
        outbound: &Arc<Outbound>,
    ) -> Result<BoxStream<'static, Result<NodeFrames, Status>>, Status> {
        let (number, requests) = (self.core.number(), outbound.clone().requests());
        let Some(channel) = channel.clone() else {
            return inbound::serve(&self.core, registration, (ticket, number), requests.map(Ok).boxed());
        };
        let hello = CallerFrames { ticket: Some(ticket.clone()), stream: number, frames: Vec::new() };
        let mut client = ActorNodeClient::new(channel).max_decoding_message_size(BATCH_BYTES_MAX);
        let requests: BoxStream<'static, CallerFrames> = Box::pin(stream::iter([hello]).chain(requests));
        let connected: futures_util::future::BoxFuture<'_, _> = Box::pin(client.connect(requests));
        connected.map_ok(|answers| answers.into_inner().boxed()).await
    }

    async fn read(
        &self,
        outbound: &Arc<Outbound>,
        mut answers: BoxStream<'static, Result<NodeFrames, Status>>,
    ) -> Status {
        {
            let mut state = lock(&self.state);
            if state.has_ended {
                return Status::unavailable("the node is lost");
            }
            sometimes!(state.failures > 0 && !state.watches.is_empty(), "monitors were sent again on a new stream");
            state.watches.values().for_each(|(watch, _)| outbound.push(Kind::Watch(watch.clone())));
            outbound.push(Kind::Synced(true));
            state.stream = Some(outbound.clone());
        }
        self.changed.notify_waiters();
        loop {
            let batch = match answers.next().await {
                Some(Ok(batch)) => batch,
                Some(Err(status)) => return status,
                None => return Status::unavailable("the stream has ended"),
            };
            for frame in batch.frames.into_iter().filter_map(|frame| frame.kind) {
                match frame {
                    node_frame::Kind::Down(down) => {
                        if let Some(notice) = self.unwatch(down.id) {
                            notice(down.exit.map(Exit::decode));
                        }
                    }
                    frame => outbound.receive(frame),
                }
            }
        }
    }
}
