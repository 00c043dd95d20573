//! Durable workflows, and the workflow host that serves them.
//!
//! A workflow is an async function whose progress survives crashes. The cluster records each completed call in the
//! run's journal. When a workflow host dies, another one replays the journal through the function, which then continues
//! where it stopped.
//!
//! | file | owns |
//! |---|---|
//! | `mod` | [`Host`]: registering handlers |
//! | `run`, `step` | [`Run`] and [`StepCall`]: the handler's API |
//! | `object` | [`ObjectType`] and [`Object`]: durable objects, and calls between handlers |
//! | `calls`, `signals` | which call completes next |
//! | `turns` | replaying a journal through a handler |
//! | `records`, `execution` | what a run tells the cluster |
//! | `serve`, `drive` | the host's lease and streams; the task of each run |
//! | `gate`, `suspects` | when a step, and a run that has lost hosts, may start |
//! | `demand` | how many runs a host with a backlog asks for |
//! | `mocks` | mocked steps and virtual time for the test kit, which is `cairn::workflow::testing` |
//! | `history`, `describe` | journals and runs as JSON |

mod calls;
mod demand;
#[doc(hidden)]
pub mod describe;
mod drive;
#[doc(hidden)]
pub mod execution;
mod gate;
pub mod history;
#[doc(hidden)]
pub mod mocks;
mod object;
mod records;
#[doc(hidden)]
pub mod run;
#[doc(hidden)]
pub mod serve;
mod signals;
#[doc(hidden)]
pub mod step;
mod suspects;
#[doc(hidden)]
pub mod turns;

use std::sync::Arc;
use std::time::Duration;

use cairn_model::io::Clock;
use cairn_model::io::Io;
use cairn_model::proto::v1::{self, RunEntry, run_entry};
use cairn_model::rules::workflow::FORCED;
use cairn_model::time::Monotonic;
use cairn_model::time::WallTime;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, select};
use serde::Serialize;
use serde::de::DeserializeOwned;

#[doc(hidden)]
pub use self::gate::LosesResult;
pub use self::object::{HandlerCall, Object, ObjectType, SharedObject};
pub use self::run::{Call, Restart, Run, Stop, TaskResult};
use self::run::{Place, Shared};
use self::serve::{Log, Options};
pub use self::step::{Step, StepCall};
use self::turns::{Ended, Handler, Turns};
use crate::client::{Client, ClientError};
use crate::dependents::Dependents;

/// The default of [`Host::grace`]. Cairn's jobs and Docker kill a process 10 s after SIGTERM.
pub(crate) const GRACE: Duration = Duration::from_secs(8);

/// A workflow host: registers handlers with a cluster and executes their runs.
#[must_use = "a host does nothing until it serves"]
pub struct Host {
    options: Options,
    stop: BoxFuture<'static, ()>,
    dependents: Dependents,
}

impl Host {
    /// Creates a workflow host that reaches its cluster through `client`. Outside simulation, `io` is
    /// [`os::client_io`](cairn_sys::client_io); [`Host::connect`] sets up both.
    pub fn new(io: Io, client: Client) -> Self {
        let (label, handlers, objects, limits, log) = Default::default();
        let options = Options { io, client, label, task: 0, handlers, objects, limits, grace: GRACE, log };
        Self { options, stop: Box::pin(std::future::pending()), dependents: Dependents::default() }
    }

    /// Sets the label under which this workflow host is shown to operators.
    pub fn labelled(mut self, label: impl Into<String>) -> Self {
        self.options.label = label.into();
        self
    }

    /// Names the task that runs the host. If that is an instance of an unproven version, the host gets no runs.
    #[doc(hidden)]
    pub fn in_task(mut self, task: u64) -> Self {
        self.options.task = task;
        self
    }

    /// Lets the host also stop before an embedded node.
    #[doc(hidden)]
    pub fn among(self, dependents: Dependents) -> Self {
        Self { dependents, ..self }
    }

    /// Sets where warnings go while the program has no `tracing` subscriber.
    pub(crate) fn warning_with(mut self, print: Option<fn(&str)>) -> Self {
        self.options.log = Log(print);
        self
    }

    pub(crate) fn losing_results(mut self, loses_result: Option<LosesResult>) -> Self {
        self.options.limits.loses_result = loses_result;
        self
    }

    /// Sets the shutdown signal. When `stop` resolves, the workflow host starts no more steps, and hands each run to
    /// another host as soon as its steps have ended. Then [`Host::serve`] returns.
    pub fn until(self, stop: impl Future<Output = ()> + Send + 'static) -> Self {
        Self { stop: Box::pin(stop), ..self }
    }

    /// Sets how long a shutdown waits for executing steps; the default is 8 seconds. Other hosts repeat those that take
    /// longer.
    pub fn grace(mut self, grace: Duration) -> Self {
        self.options.grace = grace.min(Duration::from_secs(u32::MAX.into()));
        self
    }

    /// Limits the steps that execute on this host at once, from 1. Further runs wait in the cluster for any host with room.
    pub fn max_steps(mut self, steps: usize) -> Self {
        self.options.limits.steps = Some(steps);
        self
    }

    /// Limits the steps of one workflow that execute on this host at once, from 1.
    pub fn max_steps_of(mut self, workflow: &str, steps: usize) -> Self {
        self.options.limits.steps_of.insert(workflow.into(), steps);
        self
    }

    /// Limits the runs that execute steps on this host at once, from 1. Runs that sleep or wait do not count.
    /// [`Client::configure_workflow`] limits a workflow's runs in the whole cluster.
    pub fn max_runs(mut self, runs: usize) -> Self {
        self.options.limits.runs = Some(runs);
        self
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
        self.options.handlers.insert((name.into(), version), untyped(handler));
        self
    }

    /// Registers one version of a kind of durable objects.
    pub fn object(mut self, object: ObjectType) -> Self {
        let service = object.service.clone();
        self.options.handlers.insert((service.name.clone(), service.version), object.dispatcher());
        self.options.objects.retain(|other| (&other.name, other.version) != (&service.name, service.version));
        self.options.objects.push(service);
        self
    }

    /// Serves the registered workflows until stopped, retrying across member failures and leader changes.
    ///
    /// # Errors
    /// The host has no workflow or a limit of 0, or the cluster will never accept it: its credentials are wrong, or it
    /// lacks a permission or has lost one. See [`ClientError`].
    pub async fn serve(self) -> Result<(), ClientError> {
        self.check().map_err(ClientError::Invalid)?;
        self.serve_boxed().await
    }

    /// An `async fn` is compiled in each crate that polls it. The box keeps the host's code in this crate.
    fn serve_boxed(self) -> BoxFuture<'static, Result<(), ClientError>> {
        Box::pin(async move {
            let Self { options, stop, dependents } = self;
            let (node_stops, _guard) = dependents.add_host(options.grace);
            serve::serve(options, select(stop, node_stops).map(drop)).await
        })
    }

    fn check(&self) -> Result<(), String> {
        let Options { handlers, limits, .. } = &self.options;
        if handlers.is_empty() {
            return Err("this workflow host serves nothing: call Host::workflow, or Host::object".into());
        }
        if limits.steps_of.values().chain(&limits.steps).chain(&limits.runs).any(|limit| *limit == 0) {
            return Err("a limit of this workflow host is 0; at least 1".into());
        }
        match limits.steps_of.keys().find(|name| !handlers.keys().any(|(served, _)| served == *name)) {
            Some(name) => Err(format!("max_steps_of names {name:?}, which this workflow host does not serve")),
            None => Ok(()),
        }
    }

    /// Checks that `handler` can replay a history from `cairn workflow history -o json` or [`Client::get_run`]. No step
    /// is executed. The handler sees the run's id, times and random numbers, unless the history is from version 0.2.
    ///
    /// # Errors
    /// The handler panics, cannot decode a recorded value, or diverges from the history. The message compares the
    /// recorded call with the handler's.
    pub fn replay<I, O, F, Fut>(history: &[RunEntry], handler: F) -> Result<(), String>
    where
        I: DeserializeOwned + Send + 'static,
        O: Serialize,
        F: Fn(Run, I) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<O, Stop>> + Send + 'static,
    {
        let first = history.first().filter(|first| first.kind() == run_entry::Kind::Start);
        let origin = first.ok_or("a history begins with an entry of the kind \"start\"")?.origin.clone();
        let v1::RunOrigin { name, key, generation, protocol, started_at_ms, mut pending, entries, has_small_limits } =
            origin.unwrap_or_default();
        // The first part of a history says nothing about the calls at its end.
        pending.retain(|_| entries == history.len() as u64);
        let v1::RunName { workflow, id } = name.unwrap_or_default();
        let run = v1::Run {
            workflow,
            id,
            key,
            generation,
            protocol,
            started_at_ms,
            pending,
            has_large_limits: !has_small_limits,
            ..v1::Run::default()
        };
        let mut turns = Turns::new(&run, untyped(handler), Shared::new(&run, Arc::new(NoTime), Place::Replay));
        turns.push(history.iter().cloned());
        let has_ended = history.last().is_some_and(|last| last.kind() == run_entry::Kind::End && last.error != FORCED);
        let replayed = turns.replay();
        let calls = turns.shared.calls();
        match (replayed, calls.signals.rejection()) {
            (Err(Ended::Stuck(why)), _) | (Ok(()), Some(why)) => Err(why),
            (Ok(()), None) if has_ended => {
                Err(format!("the run had ended, and this code waits for {}", calls.waits().what))
            }
            (Ok(()) | Err(Ended::With(_)), _) => Ok(()),
        }
    }
}

/// Wraps a typed handler in one that takes and returns JSON.
#[doc(hidden)]
pub fn untyped<I, O, F, Fut>(handler: F) -> Handler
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
            // A fault of the code must not end the run, because a deploy can repair it. A caller's bad input does.
            let shared = run.0.clone();
            let stuck = |why: String| {
                shared.be_stuck(why.clone());
                Stop::Failed(why)
            };
            let input = run::decode(&input).map_err(|why| {
                match matches!(shared.place, Place::Replay) || shared.calls().was_input_accepted {
                    true => stuck(format!("its input does not decode: {why}")),
                    // A parent may pass this error on as its own.
                    false => {
                        Stop::Failed(format!("the input of {}/{} does not decode: {why}", run.workflow(), run.id()))
                    }
                }
            })?;
            let result = handler(run, input).await?;
            let encoded = shared.encode(&result).map_err(|why| format!("its result cannot be recorded: {why}"));
            // A stuck call would hold its object.
            encoded.map_err(|why| if shared.invocation.handler.is_empty() { stuck(why) } else { Stop::Failed(why) })
        })
    })
}

/// A stopped clock, for handlers that only replay.
struct NoTime;

impl Clock for NoTime {
    fn now(&self) -> Monotonic {
        Monotonic::default()
    }

    fn wall(&self) -> WallTime {
        WallTime(0)
    }

    fn sleep_until(&self, _: Monotonic) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }
}
