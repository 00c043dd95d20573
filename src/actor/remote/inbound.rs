//! One stream that a node serves.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::task::Poll;

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use tonic::Status;

use super::callers::Caller;
use super::inlet::{Inlet, Replies};
use crate::actor::cluster::activation;
use crate::actor::cluster::registration::Registration;
use crate::actor::system::Core;
use crate::actor::{Error, ErrorKind, lock};
use crate::io::TaskHandle;
use crate::limits::ACTOR_ROUTES_MAX;
use crate::proto::v1::caller_frame::{Kind, Open};
use crate::proto::v1::{ActorTicket, CallerFrames, NodeFrames};
use crate::state::actor::ActorAddress;

/// Batches that are read before the answers get their turn.
const READS_MAX: usize = 8;

pub(super) struct Inbound {
    core: Arc<Core>,
    registration: Arc<Registration>,
    is_local: bool,
    pub(super) replies: Arc<Replies>,
    /// `None` once the stream has ended. A batch is handled under this lock, so a fenced stream delivers nothing more.
    routes: Mutex<Option<BTreeMap<u64, Arc<Inlet>>>>,
}

/// Serves a caller whose ticket was verified. Requests are read as the answers are, so an unread answer stops them.
pub(super) fn serve(
    core: &Arc<Core>,
    registration: &Arc<Registration>,
    (ticket, number): (&ActorTicket, u64),
    mut requests: BoxStream<'static, Result<CallerFrames, Status>>,
) -> Result<BoxStream<'static, Result<NodeFrames, Status>>, Status> {
    let (core, registration, is_local) = (core.clone(), registration.clone(), *ticket.node == *core.name);
    let routes = Mutex::new(Some(BTreeMap::new()));
    let inbound = Arc::new(Inbound { core, registration, is_local, replies: Arc::default(), routes });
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
    pub(super) fn end(&self) {
        let routes = lock(&self.routes).take();
        self.replies.close();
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
                (Kind::Open(Open { route, address }), _) => {
                    if routes.len() >= ACTOR_ROUTES_MAX {
                        return Err(Status::failed_precondition(format!("more than {ACTOR_ROUTES_MAX} routes")));
                    }
                    let inlet = Inlet::new(self.core.number(), route, self.replies.clone());
                    routes.insert(route, inlet.clone()).iter().for_each(|before| before.orphan());
                    self.open(&address, inlet);
                }
                (Kind::Close(route), _) => routes.remove(&route).iter().for_each(|inlet| inlet.orphan()),
                (Kind::Watch(watch), Some(caller)) => caller.watch(&self.core, watch)?,
                (Kind::Unwatch(id), Some(caller)) => caller.unwatch(id),
                (Kind::Synced(_), Some(caller)) => caller.forget_unconfirmed(),
                (Kind::Watch(_) | Kind::Unwatch(_) | Kind::Synced(_), None) => {}
            }
        }
        Ok(())
    }

    fn open(&self, address: &str, inlet: Arc<Inlet>) {
        let core = &self.core;
        let failure = match ActorAddress::parse(address, None) {
            Err(why) => Error::new(ErrorKind::Invalid, why),
            Ok(ref parsed @ ActorAddress::Virtual { ref kind, .. }) => {
                let own = core.cluster.as_ref().filter(|_| self.is_local).and_then(|it| it.outboxes.factory(parsed));
                return activation::open(core, &self.registration, (kind, address.into()), own, inlet);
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

#[cfg(all(test, feature = "sim"))]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::actor::testing::{Simulation, simulate};
    use crate::actor::{Activation, Actor, ActorError, Context, System};
    use crate::proto::v1::CallerFrame;
    use crate::proto::v1::caller_frame::{Letter, Watch};

    struct Echo;

    impl Actor for Echo {
        type Message = u64;
        type Reply = u64;

        async fn handle(&mut self, number: u64, _: &mut Context<Self>) -> Result<u64, ActorError> {
            Ok(number)
        }
    }

    /// Any frame but the abnormal exit of a link, which may kill.
    fn frame(sim: &Simulation) -> CallerFrame {
        let pick = |texts: &[&str]| texts[sim.random(0..texts.len() as u64) as usize].to_owned();
        let address = pick(&["echo@n", "echo@n", "echo/1", "echo@global", "echo@m", "other/1", "", "@", "/", "\0"]);
        let (id, seq) = (sim.random(0..4), [0, 1, 2, u64::MAX][sim.random(0..4) as usize]);
        let (mode, json) = (sim.random(0..4) as i32, pick(&["1", "1", "", "[", "-1"]).into());
        let watch = |address| Watch { id, address, linked_from: String::new(), has_ended: seq == 0, exit: None };
        let kind = match sim.random(0..12) {
            0..3 => Kind::Open(Open { route: id, address }),
            3 => Kind::Close(id),
            4 | 5 => Kind::Watch(watch(address)),
            6 => Kind::Unwatch(id),
            7 => Kind::Synced(true),
            _ => Kind::Letter(Letter { route: id, seq, mode, json }),
        };
        CallerFrame { kind: Some(kind) }
    }

    #[test]
    fn frames_in_any_order_harm_no_actor() {
        simulate(0..2, |sim| async move {
            let boot = |system: System| async move {
                system.spawn("echo", Echo)?;
                system.register_kind("echo", |_: Activation| async { Ok(Echo) }).await
            };
            let (node, shared) = (sim.node("n", boot).await, sim.clone());
            let test = node.run(|system| async move {
                let (core, mut answers) = (&system.0, 0);
                let registration = core.cluster().unwrap().registration().unwrap();
                let ticket = ActorTicket { node: "m".into(), incarnation: u64::MAX, ..ActorTicket::default() };
                for number in 1..=100 {
                    let batch =
                        |_| CallerFrames { frames: (0..8).map(|_| frame(&shared)).collect(), ..Default::default() };
                    let requests = stream::iter((0..4).map(batch).map(Ok).collect::<Vec<_>>()).chain(stream::pending());
                    let mut served = serve(core, &registration, (&ticket, number), requests.boxed()).unwrap();
                    while let Ok(Some(Ok(_))) = core.io.clock.timeout(Duration::from_millis(50), served.next()).await {
                        answers += 1;
                    }
                }
                assert!(answers >= 100);
                for address in ["echo", "echo/1"] {
                    assert_eq!(system.actor::<Echo>(address).unwrap().ask(7).await, Ok(7));
                }
            });
            test.await;
        });
    }
}
