//! Supervision trees, as in Erlang/OTP: their description. `running` is the actor that carries one out.

mod running;
mod standby;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_model::backoff::Backoff;
use cairn_model::limits::REQUEST_TIMEOUT_MAX;
use tokio::sync::oneshot;

use self::running::{Order, Supervising};
use self::standby::Standby;
use super::cell::{AnyCell, Cell, Control};
use super::context::Owned;
use super::life::{Beginning, START_TIMEOUT, STOP_TIMEOUT, Started};
use super::mailbox::Manner;
use super::reference::Target;
use super::scope::Scope;
use super::system::Core;
use super::{Actor, ActorError, ActorRef, Error, ErrorKind, Exit, Options, Remote, System, life, lock};

/// Which children are restarted when one exits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Strategy {
    /// That child.
    OneForOne,
    /// All children.
    OneForAll,
    /// That child and those after it.
    RestForOne,
}

/// Which exits of a child cause a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Restart {
    /// All. This is the default.
    Permanent,
    /// All but [`Exit::Normal`] and [`Exit::Shutdown`].
    Transient,
    /// None. It is not restarted with its siblings either.
    Temporary,
}

/// An actor that starts children in order, restarts them, and stops them in reverse.
///
/// A restarted child keeps its address, its queued messages, its facets, global names and groups. The message that
/// crashed it is a dead letter. A child that has lost a global name with its node's lease restarts when it has it again.
///
/// ```
/// # use cairn_sdk::actor::*;
/// # use std::time::Duration;
/// # #[derive(Default)] struct Cache;
/// # impl Actor for Cache { type Message = (); type Reply = ();
/// #     async fn handle(&mut self, (): (), _: &mut Context<Self>) -> Result<(), ActorError> { Ok(()) } }
/// # type Mailer = Cache;
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let system = System::local("node1")?;
/// let tree = Supervisor::new("shop", Strategy::RestForOne)
///     .intensity(5, Duration::from_secs(60))
///     .child(Child::new("cache", Cache::default))
///     .child(Child::new("mailer", Mailer::default).restart(Restart::Transient));
/// system.supervise(tree).await?;
/// system.actor::<Cache>("cache")?.ask(()).await?;
/// # Ok(())
/// # }
/// ```
#[must_use]
pub struct Supervisor {
    pub(super) name: String,
    strategy: Strategy,
    restarts_max: usize,
    period: Duration,
    backoff: Backoff,
    children: Vec<Arc<Child>>,
    stops_in_parallel: bool,
}

impl Supervisor {
    /// A supervisor without children. Its name is that of an actor.
    pub fn new(name: &str, strategy: Strategy) -> Self {
        let period = Duration::from_secs(5);
        let backoff = Backoff::new(Duration::ZERO, Duration::ZERO);
        Self {
            name: name.into(),
            strategy,
            restarts_max: 3,
            period,
            backoff,
            children: Vec::new(),
            stops_in_parallel: false,
        }
    }

    /// Sets how many restarts are allowed within a period; the default is 3 in 5 seconds. At one more, the supervisor
    /// stops its children and fails, which its own supervisor handles.
    pub fn intensity(self, restarts: usize, period: Duration) -> Self {
        Self { restarts_max: restarts, period, ..self }
    }

    /// Delays a child's restart by `first`, doubled for each of its restarts within the period of the intensity, up to
    /// `most`. By default there is no delay.
    pub fn backoff(self, first: Duration, most: Duration) -> Self {
        Self { backoff: Backoff::new(first, most.max(first)), ..self }
    }

    /// Stops all children of [`SupervisorRef::start_child`] at the same time, before the others. Use it for children
    /// that do not depend on each other, such as sessions.
    pub fn stop_in_parallel(self) -> Self {
        Self { stops_in_parallel: true, ..self }
    }

    /// Adds a child after the others.
    pub fn child(mut self, child: Child) -> Self {
        self.children.push(Arc::new(child));
        self
    }

    /// Starts a root supervisor, and waits for its children.
    pub(super) async fn start(self, core: &Arc<Core>, scope: Option<Arc<Scope>>) -> Result<SupervisorRef, Error> {
        let cell = core.create(&self.name, &Options::local())?;
        cell.control.set_scope(scope);
        let (started, outcome) = oneshot::channel();
        life::start(cell.clone(), Supervising::new(Arc::new(self)), Some(Owned::new(Some(started), None)));
        let failed = |exit| Error::new(ErrorKind::Failed, format!("supervisor {} {exit}", cell.control.name));
        life::await_start(&*cell, outcome, None).await.map_err(failed)?;
        Ok(SupervisorRef(cell))
    }
}

impl System {
    /// Starts a supervision tree, and returns when all its children have started.
    ///
    /// # Errors
    /// `Failed` if a child's name is taken or its start fails. Those that had started are stopped again.
    pub async fn supervise(&self, supervisor: Supervisor) -> Result<SupervisorRef, Error> {
        let root = supervisor.start(&self.0, None).await?;
        self.0.ending.add_root(root.cell());
        Ok(root)
    }

    /// The running supervisor of this name, at any depth.
    ///
    /// # Errors
    /// See [`Self::local_actor`].
    pub fn supervisor(&self, name: &str) -> Result<SupervisorRef, Error> {
        self.local_actor::<Supervising>(name)?.local("supervised").map(SupervisorRef)
    }
}

/// How a [`Supervisor`] starts, restarts and stops one actor.
#[must_use]
pub struct Child {
    name: String,
    restart: Restart,
    /// Supervisors have none: their children's bound them.
    start_timeout: Option<Duration>,
    stop_timeout: Option<Duration>,
    starter: Box<dyn Starter>,
    is_singleton: bool,
}

impl Child {
    /// A child that `factory` creates for each start. An empty name stands for a generated one.
    pub fn new<A: Remote>(name: &str, factory: impl FnMut() -> A + Send + 'static) -> Self {
        Self::with(name, factory, Options::new())
    }

    /// A child with a mailbox capacity or facets; [`Options::local`] needs no serde.
    pub fn with<A: Actor>(name: &str, factory: impl FnMut() -> A + Send + 'static, options: Options<A>) -> Self {
        let starter = Box::new(Typed { factory: Arc::new(Mutex::new(factory)), options, cell: Mutex::new(None) });
        let (start_timeout, stop_timeout) = (Some(START_TIMEOUT), Some(STOP_TIMEOUT));
        Self {
            name: name.into(),
            restart: Restart::Permanent,
            start_timeout,
            stop_timeout,
            starter,
            is_singleton: false,
        }
    }

    /// A child that runs on one of the nodes that supervise it, as `name@global`. On the others it is a standby:
    /// `factory` is not called until that node has the name. It is killed when its node's lease ends, before another node
    /// can get the name, and is then a standby again.
    pub fn singleton<A: Remote>(name: &str, factory: impl FnMut() -> A + Send + 'static) -> Self {
        Self::singleton_with(name, factory, Options::new())
    }

    /// A [singleton](Self::singleton) with a mailbox capacity or facets.
    pub fn singleton_with<A: Remote>(
        name: &str,
        factory: impl FnMut() -> A + Send + 'static,
        options: Options<A>,
    ) -> Self {
        Self { is_singleton: true, ..Self::with(name, factory, options) }
    }

    /// A nested supervisor.
    pub fn supervisor(supervisor: Supervisor) -> Self {
        let (name, supervisor) = (supervisor.name.clone(), Arc::new(supervisor));
        let child = Self::with(&name, move || Supervising::new(supervisor.clone()), Options::local());
        Self { start_timeout: None, stop_timeout: None, ..child }
    }

    /// Sets which exits cause a restart.
    pub fn restart(self, restart: Restart) -> Self {
        Self { restart, ..self }
    }

    /// Sets how long [`Actor::started`] may take; the default is 30 seconds.
    pub fn start_timeout(self, timeout: Duration) -> Self {
        Self { start_timeout: Some(timeout), ..self }
    }

    /// Sets after how long a stopping child is killed; the default is 5 seconds.
    pub fn stop_timeout(self, timeout: Duration) -> Self {
        Self { stop_timeout: Some(timeout), ..self }
    }
}

/// Starts a child of any type.
trait Starter: Send + Sync {
    /// The child's cell: the one that it has, or a new one if that is closed.
    fn cell(&self, core: &Arc<Core>, name: &str) -> Result<Arc<dyn AnyCell>, Error>;

    /// Begins a life in that cell.
    fn start(&self, started: Started, timeout: Option<Duration>) -> Result<(), ActorError>;
}

struct Typed<A: Actor> {
    factory: Arc<Mutex<dyn FnMut() -> A + Send>>,
    options: Options<A>,
    cell: Mutex<Option<Arc<Cell<A>>>>,
}

impl<A: Actor> Starter for Typed<A> {
    fn cell(&self, core: &Arc<Core>, name: &str) -> Result<Arc<dyn AnyCell>, Error> {
        let mut kept = lock(&self.cell);
        match kept.clone().filter(|cell| !cell.control.is_closed()) {
            Some(cell) => Ok(cell),
            None => Ok(kept.insert(core.create(name, &self.options)?).clone()),
        }
    }

    fn start(&self, started: Started, timeout: Option<Duration>) -> Result<(), ActorError> {
        let cell = lock(&self.cell).clone().expect("the cell is made first");
        let owned = Some(Owned::new(Some(started), None));
        if cell.control.is_singleton() || !cell.control.awaited_names().is_empty() {
            let standby = Standby { factory: self.factory.clone(), timeout: timeout.unwrap_or(START_TIMEOUT) };
            life::begin(cell, Beginning::Later(Box::new(standby)), owned);
            return Ok(());
        }
        let made = catch_unwind(AssertUnwindSafe(|| lock(&self.factory)()));
        life::start(cell.clone(), made.map_err(|panic| ActorError::of_panic(&*panic))?, owned);
        // A kill for the loss of a name may have come just before this life.
        if !cell.control.awaited_names().is_empty() {
            cell.stop(None, Exit::NodeLost, Manner::Kill);
        }
        Ok(())
    }
}

/// Asks the supervisor of a singleton to make it a standby, because another node has reserved its name.
fn hand_over(singleton: &Control) {
    if singleton.is_singleton()
        && let Some((supervisor, place)) = singleton.supervisor()
        && let Some(cell) = singleton.core.find(&supervisor).and_then(Core::typed::<Supervising>)
    {
        // If the mailbox is full, the caller asks again.
        let _ = ActorRef(Target::Local { cell, follows_name: false }).try_tell(Order::HandOver(place));
    }
}

/// A running supervisor.
#[derive(Clone)]
pub struct SupervisorRef(Arc<Cell<Supervising>>);

impl SupervisorRef {
    /// Starts a child after the others, and returns its name. It is forgotten when the supervisor itself restarts.
    ///
    /// # Errors
    /// `Taken` if its name is in use; `Failed` if its start fails.
    pub async fn start_child(&self, child: Child) -> Result<String, Error> {
        self.order(Order::Start(child)).await
    }

    /// Stops a child after its queued messages, and removes it.
    ///
    /// # Errors
    /// `NotFound` if there is no such child.
    pub async fn stop_child(&self, name: &str) -> Result<(), Error> {
        self.order(Order::Stop(name.into())).await.map(drop)
    }

    /// Stops the children in reverse order, each after its queued messages, and then the supervisor.
    pub async fn stop(&self) -> Exit {
        self.cell().stop_within(Exit::Shutdown, Manner::Drain, None).await
    }

    /// Waits until the supervisor has stopped, or has given up.
    pub async fn exited(&self) -> Exit {
        self.0.control.ended().await
    }

    async fn order(&self, order: Order) -> Result<String, Error> {
        let actor = ActorRef(Target::Local { cell: self.0.clone(), follows_name: false });
        actor.ask_within(order, REQUEST_TIMEOUT_MAX).await?
    }

    pub(super) fn cell(&self) -> Arc<dyn AnyCell> {
        self.0.clone()
    }
}
