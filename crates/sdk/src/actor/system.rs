//! An actor node: its registry of names, and what all its actors share.

use std::any::Any;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Bound;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_model::error::{Repeats, lacks_subscriber};
use cairn_model::io::Io;
use cairn_model::rules::actor::{ActorAddress, check_name};
use cairn_model::time::Monotonic;
use futures_util::future::BoxFuture;

use super::cell::{AnyCell, Cell};
use super::dead_letter::DeadLetters;
use super::ending::Ending;
use super::failed_starts::FailedStarts;
use super::reply::Nudger;
use super::stuck::Stuck;
use super::tracker::Totals;
use super::{Actor, Error, ErrorKind, Metrics, Options, lock};

/// An actor node: the `node` of `name@node`. Clones are handles to the same node, which runs until
/// [`shutdown`](Self::shutdown) or the end of its runtime.
#[derive(Clone)]
pub struct System(pub(super) Arc<Core>);

pub(super) struct Core {
    pub(super) name: Arc<str>,
    pub(super) io: Io,
    /// The default of asks, and how long a message waits for a route.
    pub(super) timeout: Duration,
    pub(super) began: Monotonic,
    pub(super) nudger: Nudger,
    pub(super) membership: Option<Box<dyn Membership>>,
    pub(super) parts: Box<dyn Parts>,
    pub(super) totals: Totals,
    pub(super) ending: Ending,
    registry: Mutex<Registry>,

    numbers: AtomicU64,
    /// Tells the generated names of this process from those of an earlier one.
    salt: u32,
    pub(super) dead_letters: DeadLetters,
    /// Replies that are deferred, and not sent yet.
    pub(super) deferred: AtomicU64,
    pub(super) metrics: Metrics,
    pub(super) failed_starts: FailedStarts,
    pub(super) stuck: Stuck,
    warnings: Repeats,
    print: Option<fn(&str)>,
}

/// What a node's own actors need to know of its cluster. The layers that call the cluster use `Core::cluster`.
pub(super) trait Membership: Any + Send + Sync {
    /// The actor of this node that has a global name.
    fn holder(&self, name: &str) -> Option<Arc<dyn AnyCell>>;
    /// Whether an outbox of this node has letters for an address.
    fn has_letters(&self, address: &ActorAddress) -> bool;
    /// Runs `action` when the letters that this node has sent to itself are in their mailboxes.
    fn after_own_letters(&self, core: &Arc<Core>, action: Box<dyn FnOnce() + Send>);
    /// Whether each of these groups has a member.
    fn have_members(&self, groups: &[String]) -> bool;
}

/// What the layers below applications need to know of a node's applications.
pub(super) trait Parts: Any + Send + Sync {
    /// Why they keep the node from being ready.
    fn troubles(&self) -> Vec<String>;
    /// Why they have failed. It is an error while one is starting, because that may still add actors.
    fn failures(&self) -> Result<Vec<String>, Error>;
    fn has_failing_check(&self) -> bool;
    /// Whether a stop waits for an application's start.
    fn is_interrupted(&self, name: &str) -> bool;
}

/// What a node is made of.
pub(super) struct Settings {
    pub(super) name: String,
    pub(super) timeout: Duration,
    pub(super) stop: Option<BoxFuture<'static, ()>>,
    pub(super) print: Option<fn(&str)>,
    pub(super) membership: Option<Box<dyn Membership>>,
    pub(super) parts: Box<dyn Parts>,
}

#[derive(Default)]
struct Registry {
    cells: BTreeMap<Arc<str>, Arc<dyn AnyCell>>,
    is_closed: bool,
}

impl System {
    /// The node's name.
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// Waits on the node's clock, which is virtual in a simulation.
    pub async fn sleep(&self, span: Duration) {
        self.0.io.clock.sleep(span).await;
    }
}

impl Core {
    pub(super) fn new(io: Io, settings: Settings) -> Arc<Self> {
        let began = io.clock.now();
        let (nudger, totals, registry, numbers, dead_letters) = Default::default();
        Arc::new(Self {
            salt: io.rng.draw(&settings.name, began.as_nanos(), 0) as u32,
            name: settings.name.into(),
            io,
            timeout: settings.timeout,
            began,
            nudger,
            membership: settings.membership,
            parts: settings.parts,
            totals,
            ending: Ending::new(settings.stop),
            registry,
            numbers,
            dead_letters,
            deferred: AtomicU64::new(0),
            metrics: Metrics::default(),
            failed_starts: FailedStarts::default(),
            stuck: Stuck::default(),
            warnings: Repeats::new(),
            print: settings.print,
        })
    }

    /// A number that this node has not used before, from 1.
    pub(super) fn number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Creates the cell of a plain actor.
    pub(super) fn create<A: Actor>(self: &Arc<Self>, name: &str, options: &Options<A>) -> Result<Arc<Cell<A>>, Error> {
        options.check(false)?;
        let name = match name {
            "" => format!("_{:x}.{}", self.salt, self.number()).into(),
            name => check_name("actor name", name).map(|()| name.into()).map_err(Error::invalid)?,
        };
        Cell::create(self, name, options)
    }

    pub(super) fn register(&self, cell: Arc<dyn AnyCell>) -> Result<(), Error> {
        let mut registry = lock(&self.registry);
        if registry.is_closed {
            return Err(self.stopping());
        }
        match registry.cells.entry(cell.control().name.clone()) {
            Entry::Occupied(_) => Err(Error::new(ErrorKind::Taken, format!("{} exists", cell.control().address()))),
            Entry::Vacant(free) => {
                free.insert(cell);
                Ok(())
            }
        }
    }

    pub(super) fn unregister(&self, name: &str) {
        let mut registry = lock(&self.registry);
        let cell = registry.cells.remove(name);

        drop(registry);
        drop(cell);
    }

    /// Refuses further actors, and returns those that there are.
    pub(super) fn close_registry(&self) -> Vec<Arc<dyn AnyCell>> {
        let mut registry = lock(&self.registry);
        registry.is_closed = true;
        registry.cells.values().cloned().collect()
    }

    pub(super) fn is_closed(&self) -> bool {
        lock(&self.registry).is_closed
    }

    pub(super) fn cells(&self) -> Vec<Arc<dyn AnyCell>> {
        self.cells_after("", usize::MAX)
    }

    pub(super) fn count(&self) -> usize {
        lock(&self.registry).cells.len()
    }

    /// Up to `most` cells, in the order of their names.
    pub(super) fn cells_after(&self, after: &str, most: usize) -> Vec<Arc<dyn AnyCell>> {
        let registry = lock(&self.registry);
        let rest = registry.cells.range::<str, _>((Bound::Excluded(after), Bound::Unbounded));
        rest.take(most).map(|(_, cell)| cell.clone()).collect()
    }

    pub(super) fn find(&self, name: &str) -> Option<Arc<dyn AnyCell>> {
        lock(&self.registry).cells.get(name).cloned()
    }

    /// The actor of this node that has an address now.
    pub(super) fn resolve(&self, address: &ActorAddress) -> Option<Arc<dyn AnyCell>> {
        match address {
            ActorAddress::Named { name, node } => (**node == *self.name).then(|| self.find(name))?,
            ActorAddress::Global(name) => self.membership.as_ref()?.holder(name),
            ActorAddress::Virtual { .. } => self.find(&address.to_string()),
        }
    }

    pub(super) fn typed<A: Actor>(cell: Arc<dyn AnyCell>) -> Option<Arc<Cell<A>>> {
        (cell as Arc<dyn Any + Send + Sync>).downcast().ok()
    }

    pub(super) fn no_actor(&self, name: &str) -> Error {
        Error::new(ErrorKind::NotFound, format!("node {} has no actor named {name:?}", self.name))
    }

    pub(super) fn stopping(&self) -> Error {
        Error::unavailable(format!("node {} is shutting down, or has shut down", self.name))
    }

    /// Runs a task to its end, unless the node has halted.
    pub(super) fn detach(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        if !self.is_halted() {
            self.io.spawn.spawn(name, Box::pin(task)).detach();
        }
    }

    /// Logs a warning, at most once a minute for each text. Without a `tracing` subscriber it is printed.
    pub(super) fn warn(&self, text: &str) {
        if self.is_halted() || !self.warnings.is_news(text, self.io.clock.now()) {
            return tracing::debug!(node = &*self.name, "{text}");
        }
        match self.print.filter(|_| lacks_subscriber()) {
            Some(print) => print(text),
            None => tracing::warn!(node = &*self.name, "{text}"),
        }
    }
}
