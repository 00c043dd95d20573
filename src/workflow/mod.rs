//! Hosts: programs that serve durable workflows.
//!
//! A workflow is a function that survives everything. What it has done is in a journal that the cluster keeps; when its host dies, another
//! host calls the function again and hands it the journal, so that it goes on where it was.
//!
//! | file | owns |
//! |---|---|
//! | `mod` | what a program says that it serves |
//! | `run` | what a handler can do |
//! | `calls` | which call is answered next |
//! | `turns` | handing a journal to a handler |
//! | `testing` | the test kit |
//! | `history` | journals as JSON |
//! | `serve` | the host's lease, and the way of entries and records |

mod calls;
pub mod history;
mod run;
mod serve;
pub mod testing;
mod turns;

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures_util::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use run::{Call, Restart, Run, Step, StepCall, Stop};

use self::turns::{Ended, Handler, Turns};
use crate::client::{Client, ClientError};
use crate::io::Io;
use crate::proto::v1;
use crate::proto::v1::{RunEntry, run_entry};

/// A program that serves workflows.
#[must_use = "a host does nothing until it serves"]
pub struct Host {
    io: Io,
    client: Client,
    label: String,
    handlers: serve::Handlers,
    stop: BoxFuture<'static, ()>,
}

impl Host {
    /// A host that speaks to its cluster through `client`, and lives in `io`: [`os::client_io`](crate::os::client_io) in the real world,
    /// where [`Host::connect`] does all of this.
    pub fn new(io: Io, client: Client) -> Self {
        let (label, handlers) = Default::default();
        Self { io, client, label, handlers, stop: Box::pin(std::future::pending()) }
    }

    /// The same, which people know as `label`.
    pub fn labelled(self, label: impl Into<String>) -> Self {
        Self { label: label.into(), ..self }
    }

    /// The same, which hands its runs over to other hosts when `stop` resolves, and then serves no more.
    pub fn until(self, stop: impl Future<Output = ()> + Send + 'static) -> Self {
        Self { stop: Box::pin(stop), ..self }
    }

    /// Serves a workflow: runs that begin from now on get its newest version, and each keeps the one that it began with. Change the code of a
    /// version only as far as its runs would do the same steps; [`Host::replay`] tries that.
    pub fn workflow<I, O, F, Fut>(mut self, name: &str, version: u32, handler: F) -> Self
    where
        I: DeserializeOwned + Send + 'static,
        O: Serialize,
        F: Fn(Run, I) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<O, Stop>> + Send + 'static,
    {
        self.handlers.insert((name.into(), version), untyped(handler));
        self
    }

    /// Serves until it is stopped, whatever becomes of members and leaders meanwhile.
    ///
    /// # Errors
    /// The cluster refuses this host: see [`ClientError`].
    pub async fn serve(self) -> Result<(), ClientError> {
        serve::serve(self.io, self.client, self.label, Arc::new(self.handlers), self.stop).await
    }

    /// Tries whether a handler would go on from a history, as `cairn workflow history -o json` prints it, or
    /// [`Client::get_run`] gives it. No step is carried out.
    ///
    /// # Errors
    /// The handler does not do what was recorded: what, and what it does instead.
    pub fn replay<I, O, F, Fut>(history: &[RunEntry], handler: F) -> Result<(), String>
    where
        I: DeserializeOwned + Send + 'static,
        O: Serialize,
        F: Fn(Run, I) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<O, Stop>> + Send + 'static,
    {
        // One more than there are: it never comes to carrying anything out.
        let run = v1::Run { entries: history.len() as u64 + 1, ..v1::Run::default() };
        let mut turns = Turns::new(&run, untyped(handler), Arc::new(NoTime));
        let has_ended = history.last().is_some_and(|last| last.kind() == run_entry::Kind::End);
        turns.push(history.iter().cloned());
        let mut turned = pin!(std::future::poll_fn(|cx| turns.poll(cx)));
        match turned.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Ended::Stuck(why)) => Err(why),
            Poll::Pending if has_ended => {
                let waits = turns.shared.calls().waits().0;
                Err(format!("the run had ended, and this code waits for {waits}"))
            }
            Poll::Pending | Poll::Ready(Ended::With(_)) => Ok(()),
        }
    }
}

/// A handler that takes and gives JSON.
fn untyped<I, O, F, Fut>(handler: F) -> Handler
where
    I: DeserializeOwned + Send + 'static,
    O: Serialize,
    F: Fn(Run, I) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<O, Stop>> + Send + 'static,
{
    let handler = Arc::new(handler);
    Arc::new(move |run, input| {
        let handler = handler.clone();
        Box::pin(async move {
            let input = run::decode(&input)?;
            let result = handler(run, input).await?;
            run::encode(&result).map_err(Stop::Failed)
        })
    })
}

/// For handlers that are never let do anything.
struct NoTime;

impl crate::io::Clock for NoTime {
    fn now(&self) -> crate::time::Monotonic {
        crate::time::Monotonic::default()
    }

    fn wall(&self) -> crate::time::WallTime {
        crate::time::WallTime(0)
    }

    fn sleep_until(&self, _: crate::time::Monotonic) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }
}
