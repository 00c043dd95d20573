//! Actors: in-memory processes with a mailbox, on one node or across a cluster.
//!
//! ```
//! use cairn_sdk::actor::{Actor, ActorError, Context, System};
//!
//! struct Counter(u64);
//!
//! impl Actor for Counter {
//!     type Message = u64;
//!     type Reply = u64;
//!
//!     async fn handle(&mut self, add: u64, _: &mut Context<Self>) -> Result<u64, ActorError> {
//!         self.0 += add;
//!         Ok(self.0)
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let system = System::local("node1")?;
//! system.spawn("counter", Counter(0))?.tell(1).await?;
//! assert_eq!(system.actor::<Counter>("counter")?.ask(2).await?, 3);
//! # Ok(())
//! # }
//! ```
//!
//! | to | use |
//! |---|---|
//! | start a node | [`System::connect`] beside a cluster, [`System::local`] without one |
//! | spawn and message actors | [`System::spawn`], [`System::actor`], [`ActorRef`] |
//! | set timers, monitor and link | [`Context`] |
//! | restart what fails | [`Supervisor`] |
//! | find actors across nodes | [`Child::singleton`], [`System::register_global`], [`Group`] |
//! | keep state across failures | [`System::register_kind`], [`Context::save`] |
//! | intercept messages | [`Facet`] |
//! | start and stop whole parts of a program | [`Application`] |
//! | test under partitions and kills | `cairn::actor::testing`, with the feature `sim` |
//!
//! Delivery is at most once, and in order for each sender and address. Messages never enter the log. `docs/reference/actors.md`
//! is the manual, and `docs/internals/actors.md` maps the code.

mod application;
mod builder;
mod burst;
mod cell;
mod cluster;
mod connect;
mod context;
mod dead_letter;
mod deferred;
mod drain;
mod ending;
mod error;
mod facet;
mod failed_starts;
mod frames;
mod inlet;
mod lease;
mod life;
mod mailbox;
mod options;
mod pace;
mod reference;
#[doc(hidden)]
pub mod remote;
mod reply;
mod report;
mod saved;
mod scope;
mod server;
mod shutdown;
mod spawn;
mod stuck;
mod supervisor;
mod system;
mod tie;
mod tracker;
mod watch;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use self::application::{Application, ApplicationState, Setup};
pub use self::builder::SystemBuilder;
#[doc(hidden)]
pub use self::burst::Burst;
pub use self::cluster::activation::Activation;
#[doc(hidden)]
pub use self::cluster::directory::nowhere;
pub use self::cluster::group::Group;
pub use self::context::{Context, Timer};
pub use self::dead_letter::DeadLetter;
pub use self::deferred::Deferred;
pub use self::error::{ActorError, Down, Error, ErrorKind, Exit, Monitor, OrFail};
pub use self::facet::{Facet, Metrics, Next, Tracing};
pub use self::options::{Options, Remote};
pub use self::reference::ActorRef;
pub use self::report::Readiness;
#[doc(hidden)]
pub use self::shutdown::Owner;
pub use self::supervisor::{Child, Restart, Strategy, Supervisor, SupervisorRef};
pub use self::system::System;
pub use self::tracker::{Report, Tracker};

/// State with a handler that processes one message at a time.
///
/// An error or a panic in any method ends the actor, and nothing else; its [`Supervisor`] may restart it. A handler
/// shares its thread with other tasks, so it must not block.
pub trait Actor: Sized + Send + 'static {
    /// What it receives. Locally it is moved; see [`Remote`] for other nodes.
    type Message: Send + 'static;
    /// What [`ActorRef::ask`] returns.
    type Reply: Send + 'static;

    /// Handles one message. To fail one message and keep running, return [`ActorError::refuse`].
    fn handle(
        &mut self,
        message: Self::Message,
        context: &mut Context<Self>,
    ) -> impl Future<Output = Result<Self::Reply, ActorError>> + Send;

    /// Runs before the first message.
    fn started(&mut self, _context: &mut Context<Self>) -> impl Future<Output = Result<(), ActorError>> + Send {
        async { Ok(()) }
    }

    /// Runs after the last message, or after a handler's error. It does not run after a panic, a kill, the exit of a
    /// linked actor, or a failed start.
    fn stopped(&mut self, _exit: &Exit, _context: &mut Context<Self>) -> impl Future<Output = ()> + Send {
        async {}
    }

    /// Runs when a monitor fires, and for a linked actor's exit after [`Context::trap_exits`].
    fn down(
        &mut self,
        _down: Down,
        _context: &mut Context<Self>,
    ) -> impl Future<Output = Result<(), ActorError>> + Send {
        async { Ok(()) }
    }
}

/// Locks a mutex even if it is poisoned: a user's panic must end one actor only.
fn lock<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Waits until `check` gives a value. Writers of the state that it reads must call `notify_waiters`.
async fn until<T>(changed: &tokio::sync::Notify, mut check: impl FnMut() -> Option<T>) -> T {
    loop {
        let notified = changed.notified();
        if let Some(found) = check() {
            return found;
        }
        notified.await;
    }
}
