//! Durable workflows, and the workflow host that serves them.
//!
//! A workflow is an async function whose progress survives crashes. The cluster records each completed call in the
//! run's journal. When a workflow host dies, another one replays the journal through the function, which then continues
//! where it stopped.
//!
//! | file | owns |
//! |---|---|
//! | `mod` | [`Host`]: registering handlers |
//! | `run` | [`Run`]: the handler's API |
//! | `calls` | which call is answered next |
//! | `turns` | replaying a journal through a handler |
//! | `testing` | the test kit |
//! | `history` | journals as JSON |
//! | `serve` | the host's lease, receiving entries and sending records |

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

/// A workflow host: registers handlers with a cluster and executes their runs.
#[must_use = "a host does nothing until it serves"]
pub struct Host {
    io: Io,
    client: Client,
    label: String,
    handlers: serve::Handlers,
    stop: BoxFuture<'static, ()>,
}

impl Host {
    /// Creates a workflow host that reaches its cluster through `client`. Outside simulation, `io` is
    /// [`os::client_io`](crate::os::client_io); [`Host::connect`] sets up both.
    pub fn new(io: Io, client: Client) -> Self {
        let (label, handlers) = Default::default();
        Self { io, client, label, handlers, stop: Box::pin(std::future::pending()) }
    }

    /// Sets the label under which this workflow host is shown to operators.
    pub fn labelled(self, label: impl Into<String>) -> Self {
        Self { label: label.into(), ..self }
    }

    /// Sets the shutdown signal. When `stop` resolves, the workflow host hands its runs over to other hosts and
    /// [`Host::serve`] returns.
    pub fn until(self, stop: impl Future<Output = ()> + Send + 'static) -> Self {
        Self { stop: Box::pin(stop), ..self }
    }

    /// Registers `handler` as one version of the workflow `name`. New runs use the newest version, and each run keeps
    /// the version that it started with. Change a version's code only if its runs would still make the same calls;
    /// [`Host::replay`] checks that.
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

    /// Serves the registered workflows until stopped, retrying across member failures and leader changes.
    ///
    /// # Errors
    /// The cluster rejects the registration; see [`ClientError`].
    pub async fn serve(self) -> Result<(), ClientError> {
        serve::serve(self.io, self.client, self.label, Arc::new(self.handlers), self.stop).await
    }

    /// Checks that `handler` can replay a history from `cairn workflow history -o json` or [`Client::get_run`]. No step
    /// is executed.
    ///
    /// # Errors
    /// The handler panics or diverges from the history. The message compares the recorded call with the handler's.
    pub fn replay<I, O, F, Fut>(history: &[RunEntry], handler: F) -> Result<(), String>
    where
        I: DeserializeOwned + Send + 'static,
        O: Serialize,
        F: Fn(Run, I) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<O, Stop>> + Send + 'static,
    {
        // Claiming one extra entry keeps the run in replay, so nothing executes.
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

/// Wraps a typed handler in one that takes and returns JSON.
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

/// A stopped clock, for handlers that only replay.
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
