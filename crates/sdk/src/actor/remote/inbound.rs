//! One stream that a node serves.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::task::Poll;

use cairn_model::io::TaskHandle;
use cairn_model::limits::ACTOR_ROUTES_MAX;
use cairn_model::proto::v1::caller_frame::{Kind, Open};
use cairn_model::proto::v1::{ActorTicket, CallerFrames, NodeFrames, node_frame};
use cairn_model::rules::actor::ActorAddress;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use tokio::sync::Notify;
use tonic::Status;

use super::callers::Caller;
use crate::actor::cluster::activation;
use crate::actor::cluster::registration::Registration;
use crate::actor::inlet::{Inlet, Replies, Source};
use crate::actor::system::Core;
use crate::actor::{Error, ErrorKind, lock};

/// Batches that are read before the answers get their turn.
const READS_MAX: usize = 8;

pub(super) struct Inbound {
    core: Arc<Core>,
    registration: Arc<Registration>,
    is_local: bool,
    pub(super) replies: Arc<Replies>,
    /// Notified when the caller closes route 0, or the stream ends.
    echoed: Notify,
    /// `None` once the stream has ended. A batch is handled under this lock, so a fenced stream delivers nothing more.
    routes: Mutex<Option<BTreeMap<u64, Arc<Inlet>>>>,
}

/// Serves a caller whose ticket was verified. Requests are read as the answers are, so an unread answer stops them.
pub(in crate::actor) fn serve(
    core: &Arc<Core>,
    registration: &Arc<Registration>,
    (ticket, number): (&ActorTicket, u64),
    mut requests: BoxStream<'static, Result<CallerFrames, Status>>,
) -> Result<BoxStream<'static, Result<NodeFrames, Status>>, Status> {
    let (core, registration, is_local) = (core.clone(), registration.clone(), *ticket.node == *core.name);
    let routes = Mutex::new(Some(BTreeMap::new()));
    let inbound =
        Arc::new(Inbound { core, registration, is_local, replies: Arc::default(), echoed: Notify::new(), routes });
    // A member's stream carries one message, and no watches.
    let admit = || inbound.registration.callers.admit(&inbound.core, ticket, number, &inbound);
    let caller = (!ticket.node.is_empty()).then(admit).transpose()?;
    let (ended, left) = (inbound.clone(), caller.clone());
    let end = TaskHandle::new(move || {
        ended.end();
        left.iter().for_each(|caller| caller.disconnect(&ended));
    });
    Ok(Box::pin(stream::poll_fn(move |context| {
        let _until_dropped = &end;
        for read in 1..=READS_MAX {
            match requests.poll_next_unpin(context) {
                Poll::Pending => break,
                Poll::Ready(Some(Ok(batch))) => inbound.handle(batch, caller.as_ref())?,
                Poll::Ready(_) => return Poll::Ready(None),
            }
            if read == READS_MAX {
                context.waker().wake_by_ref();
            }
        }
        inbound.replies.poll_batch(context).map(|batch| batch.map(Ok))
    })))
}

impl Inbound {
    /// Waits until the caller has read all answers so far. It acknowledges the closing of any route, and uses no route 0.
    pub(super) async fn has_read(self: Arc<Self>) {
        self.replies.push(node_frame::Kind::Closed(node_frame::Closed::default()));
        self.echoed.notified().await;
    }

    pub(super) fn end(&self) {
        let routes = lock(&self.routes).take();
        self.replies.close();
        self.echoed.notify_one();
        routes.into_iter().flatten().for_each(|(_, inlet)| inlet.orphan());
    }

    fn handle(&self, batch: CallerFrames, caller: Option<&Arc<Caller>>) -> Result<(), Status> {
        let mut routes = lock(&self.routes);
        let routes = routes.as_mut().filter(|_| !self.registration.lease.is_lost());
        let routes = routes.ok_or_else(|| Status::unavailable("the stream is fenced"))?;
        for frame in batch.frames.into_iter().filter_map(|frame| frame.kind) {
            match (frame, caller) {
                (Kind::Letter(letter), _) => {
                    if routes.get(&letter.route).is_some_and(|inlet| !inlet.receive(&letter)) {
                        return Err(Status::failed_precondition("a message came without credit"));
                    }
                }
                (Kind::Open(Open { route, address, may_decline }), _) => {
                    if routes.len() >= ACTOR_ROUTES_MAX {
                        return Err(Status::failed_precondition(format!("more than {ACTOR_ROUTES_MAX} routes")));
                    }
                    let source = match ActorAddress::parse(&address, None) {
                        _ if self.is_local => Source::Local,
                        Ok(ActorAddress::Named { .. }) => Source::Direct,
                        _ => Source::Movable,
                    };
                    let inlet = Inlet::new(self.core.number(), route, source, self.replies.clone());
                    routes.insert(route, inlet.clone()).iter().for_each(|before| before.orphan());
                    self.open(&address, may_decline, inlet);
                }
                (Kind::Close(0), _) if !routes.contains_key(&0) => self.echoed.notify_one(),
                (Kind::Close(route), _) => routes.remove(&route).iter().for_each(|inlet| inlet.orphan()),
                (Kind::Watch(watch), Some(caller)) => caller.watch(&self.core, watch)?,
                (Kind::Unwatch(id), Some(caller)) => caller.unwatch(id),
                (Kind::Synced(_), Some(caller)) => caller.forget_unconfirmed(),
                (Kind::Watch(_) | Kind::Unwatch(_) | Kind::Synced(_), None) => {}
            }
        }
        Ok(())
    }

    fn open(&self, address: &str, may_decline: bool, inlet: Arc<Inlet>) {
        let core = &self.core;
        let failure = match ActorAddress::parse(address, None) {
            Err(why) => Error::new(ErrorKind::Invalid, why),
            Ok(ref parsed @ ActorAddress::Virtual { ref kind, .. }) => {
                let own = core.joined().filter(|_| self.is_local).and_then(|it| it.outboxes.factory(parsed));
                let opener = activation::Opener { is_local: self.is_local, may_decline, factory: own };
                return activation::open(core, &self.registration, (kind, address.into()), opener, inlet);
            }
            Ok(parsed) if let Some(cell) = core.resolve(&parsed) => return inlet.open(&cell),
            Ok(ActorAddress::Named { name, .. }) => core.no_actor(&name),
            Ok(ActorAddress::Global(name)) if self.registration.names.is_pending(&name) => {
                Error::unavailable(format!("node {} is still registering {address}", core.name))
            }
            Ok(ActorAddress::Global(_)) => Error::unavailable(format!("node {} does not have {address}", core.name)),
        };
        inlet.close(Some(failure));
    }
}

impl crate::actor::System {
    /// Serves frames as stream `number` of a caller, without verifying its ticket. For tests of the protocol.
    #[doc(hidden)]
    pub fn serve_frames(
        &self,
        ticket: &ActorTicket,
        number: u64,
        requests: BoxStream<'static, Result<CallerFrames, Status>>,
    ) -> Option<BoxStream<'static, Result<NodeFrames, Status>>> {
        let registration = self.0.cluster().ok()?.registration().ok()?;
        serve(&self.0, &registration, (ticket, number), requests).ok()
    }
}
