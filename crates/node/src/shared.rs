//! The handle through which the parts of a program share its node.

use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cairn_model::ids::{Address, NodeId, Term};
use cairn_model::io::{Channel, Io, NoDisk, Shown};
use cairn_sdk::actor::SystemBuilder;
use cairn_sdk::client::Client;
use cairn_server::Server;
use cairn_server::forward::not_done;
use futures_util::FutureExt as _;
use futures_util::future::{Either, select};
use futures_util::stream::{self, BoxStream};
use tower::service_fn;

use crate::api::Health;
use crate::{Identity, Life, Membership, Node, Status};

/// The leader as one member knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leadership {
    /// `None` while the member knows no leader.
    pub leader: Option<NodeId>,
    /// The member's Raft term. A term has at most one leader, and later leaders have higher terms.
    pub term: Term,
}

/// A handle to a running [`Node`], which can be cloned and sent to other tasks and threads.
///
/// It keeps neither the node running nor its data directory locked. Once the node has stopped, calls fail and streams end.
#[derive(Clone)]
pub struct SharedNode {
    /// Without the node's disk.
    io: Io,
    identity: Identity,
    address: Address,
    advertised: Address,
    channel: Channel,
    health: Health,
    /// Empty on a worker-only node.
    server: Weak<Server>,
}

impl Node {
    /// A handle for the other parts of a program. The owner keeps the node itself, to [stop](Self::stop) it.
    pub fn shared(&self) -> SharedNode {
        let handler = Arc::downgrade(&self.handler);
        let channel = Channel::new(service_fn(move |mut request: http::Request<_>| {
            // In-process callers have the full permissions of the cluster token.
            request.extensions_mut().insert(Shown::Token);
            let response = match handler.upgrade() {
                Some(handler) => handler(request),
                None => {
                    Box::pin(async { not_done(tonic::Code::Unavailable, "the node has stopped".into()).into_http() })
                }
            };
            response.map(Ok)
        }));
        SharedNode {
            io: Io { disk: Arc::new(NoDisk), launcher: None, ..self.io.clone() },
            identity: self.identity,
            address: self.address.clone(),
            advertised: self.advertised.clone(),
            channel,
            health: self.health.clone(),
            server: match &self.life {
                Life::Member { server, .. } => Arc::downgrade(server),
                Life::Worker(_) => Weak::new(),
            },
        }
    }
}

impl SharedNode {
    /// A handle whose clients run on `io`, and call the node through `channel`.
    #[doc(hidden)]
    pub fn through(self, io: Io, channel: Channel) -> Self {
        Self { io, channel, ..self }
    }

    /// Lets an actor node listen on a free port beside this node, unless it has an address.
    #[doc(hidden)]
    pub fn place_beside(&self, settings: &mut SystemBuilder) {
        let listen = settings.listen.get_or_insert_with(|| self.address.with_port(0));
        if listen.host() == self.address.host() {
            settings.advertise.get_or_insert_with(|| self.advertised.with_port(0));
        }
    }

    /// See [`Node::identity`].
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// See [`Node::address`].
    pub fn address(&self) -> &Address {
        &self.address
    }

    /// See [`Node::advertised`].
    pub fn advertised(&self) -> &Address {
        &self.advertised
    }

    /// The node's Raft status. `None` on a worker-only node, and once the node has stopped.
    pub fn status(&self) -> Option<Arc<Status>> {
        let server = self.server.upgrade()?;
        let has_stopped = server.raft.ended().now_or_never().is_some();
        (!has_stopped).then(|| server.raft.status())
    }

    /// Whether the node is a member that can serve now, as its health service reports it. That is false while it is cut off, lags far behind
    /// or has a full disk, and once it stops.
    pub fn is_ready(&self) -> bool {
        // A node that has failed has had no chance to change its health.
        self.health.is_serving() && self.status().is_some()
    }

    /// See [`Node::client`].
    pub fn client(&self, timeout: Duration) -> Client {
        Client::over(self.io.clone(), vec![(self.address.clone(), self.channel())], timeout)
    }

    /// See [`Node::channel`].
    pub fn channel(&self) -> Channel {
        self.channel.clone()
    }

    /// See [`Node::leader_changes`].
    pub fn leader_changes(&self) -> BoxStream<'static, Option<NodeId>> {
        self.changes(|status| status.leader)
    }

    /// See [`Node::leadership_changes`].
    pub fn leadership_changes(&self) -> BoxStream<'static, Leadership> {
        self.changes(|status| Leadership { leader: status.leader, term: status.term })
    }

    /// See [`Node::membership_changes`].
    pub fn membership_changes(&self) -> BoxStream<'static, Membership> {
        self.changes(|status| Membership { voters: status.voters.clone(), learners: status.learners.clone() })
    }

    pub(crate) fn changes<T: Clone + PartialEq + Send + Sync + 'static>(
        &self,
        of: fn(&Status) -> T,
    ) -> BoxStream<'static, T> {
        let Some(server) = self.server.upgrade() else { return Box::pin(stream::empty()) };
        let raft = server.raft.clone();
        Box::pin(stream::unfold(None, move |last: Option<T>| {
            let raft = raft.clone();
            async move {
                let other = |status: &Status| Some(of(status)).filter(|now| last.as_ref() != Some(now));
                match select(pin!(raft.wait(other)), pin!(raft.ended())).await {
                    Either::Left((now, _)) => Some((now.clone(), Some(now))),
                    Either::Right(_) => None,
                }
            }
        }))
    }
}
