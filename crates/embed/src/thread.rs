//! The thread that owns an embedded node and its runtime.
//!
//! It ends in one way, whether the node is stopped or has failed:
//!
//! 1. The data directory is closed. A failure does this at once, so that nothing is written after it.
//! 2. The runtime is dropped, and with it all tasks, connections and the listener.
//! 3. The node's other threads are told to end, and are joined.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // this module starts threads

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{Builder, JoinHandle};

use cairn_node::SharedNode;
use cairn_node::storage::disk::NodeDisk;
use cairn_sdk::error::{Context as _, Fault};
use cairn_sdk::io::{BlockingLoop, Process, Spawn, TaskHandle};
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Either, Shared, select};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::builder::EmbeddedBuilder;

/// The program's ends of the channels to the thread.
pub(crate) struct Ends {
    /// Dropping it stops the node.
    pub(crate) stop: oneshot::Sender<()>,
    pub(crate) started: oneshot::Receiver<Started>,
    pub(crate) ended: oneshot::Receiver<Result<(), String>>,
}

pub(crate) struct Started {
    pub(crate) shared: SharedNode,
    pub(crate) guest: Guest,
    pub(crate) ready: oneshot::Receiver<()>,
}

pub(crate) fn spawn(builder: EmbeddedBuilder) -> Result<Ends, Fault> {
    let (stop, stopped) = oneshot::channel();
    let (report_start, started) = oneshot::channel();
    let (report_end, ended) = oneshot::channel();
    let body = move || {
        let _ = report_end.send(run(builder, stopped, report_start).map_err(|fault| fault.to_string()));
    };
    Builder::new().name("cairn".into()).spawn(body).context(|| "start the node's thread".into())?;
    Ok(Ends { stop, started, ended })
}

fn run(builder: EmbeddedBuilder, stop: oneshot::Receiver<()>, started: oneshot::Sender<Started>) -> Result<(), Fault> {
    let runtime = cairn_sys::runtime().context(|| "start the node's runtime".into())?;
    let mut io = runtime.block_on(async { builder.node_io() })?;
    let (halt, halted) = oneshot::channel();
    let inner = Arc::new(Inner {
        host: io.spawn.clone(),
        disk: NodeDisk::install(&mut io),
        halted: halted.shared(),
        state: Mutex::new(State { halt: Some(halt), failure: None, threads: Vec::new() }),
    });
    let guest = Guest { runtime: runtime.handle().clone(), inner };
    io.spawn = Arc::new(guest.clone());

    let life = AssertUnwindSafe(async {
        let mut stop = pin!(stop);
        let node = tokio::select! {
            biased;
            _ = &mut stop => return Ok(()),
            node = builder.into_node(io)?.start() => node?,
        };
        let (report_ready, ready) = oneshot::channel();
        let _ = started.send(Started { shared: node.shared(), guest: guest.clone(), ready });
        let serve = async {
            node.wait_ready().await;
            let _ = report_ready.send(());
            std::future::pending().await
        };
        let result = tokio::select! {
            biased;
            _ = stop => Ok(()),
            () = node.removed() => Err(Fault::new(format!(
                "member {} was removed from its cluster; to join again, start with an empty data directory",
                node.identity().id
            ))),
            never = serve => never,
        };
        node.stop().await;
        result
    });
    let result = runtime.block_on(async {
        tokio::select! {
            biased;
            _ = guest.inner.halted.clone() => Ok(()),
            result = life.catch_unwind() => result.unwrap_or_else(|_| Err(Fault::new("the node panicked"))),
        }
    });

    guest.halt(result.err());
    drop(runtime);
    // A thread may start another before it ends.
    while let Some(thread) = guest.next_thread() {
        let _ = thread.join();
    }
    guest.state().failure.take().map_or(Ok(()), Err)
}

/// Starts the node's tasks and threads. Its fail-stop ends the node, and not the process.
#[derive(Clone)]
pub(crate) struct Guest {
    runtime: Handle,
    inner: Arc<Inner>,
}

struct Inner {
    /// Only asked for the process's use of resources.
    host: Arc<dyn Spawn>,
    disk: Arc<NodeDisk>,
    halted: Shared<oneshot::Receiver<()>>,
    state: Mutex<State>,
}

struct State {
    /// Dropped to halt the node.
    halt: Option<oneshot::Sender<()>>,
    failure: Option<Fault>,
    threads: Vec<JoinHandle<()>>,
}

impl Guest {
    /// Starts tasks on the caller's runtime instead. Their panics end the same node.
    pub(crate) fn on_current_runtime(&self) -> Self {
        Self { runtime: Handle::current(), inner: self.inner.clone() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.inner.state.lock().expect("no code panics while it holds the threads")
    }

    fn next_thread(&self) -> Option<JoinHandle<()>> {
        self.state().threads.pop()
    }

    /// Only the first call has an effect: later failures are its consequences.
    fn halt(&self, failure: Option<Fault>) {
        let mut state = self.state();
        if let Some(_halt) = state.halt.take() {
            state.failure = failure;
            drop(state);
            let _ = self.inner.disk.close();
        }
    }
}

impl Spawn for Guest {
    fn spawn(&self, name: &'static str, future: BoxFuture<'static, ()>) -> TaskHandle {
        let guest = self.clone();
        let task = self.runtime.spawn(async move {
            if AssertUnwindSafe(future).catch_unwind().await.is_err() {
                guest.fail_stop(Fault::new(format!("the task {name} panicked")));
            }
        });
        TaskHandle::new(move || task.abort())
    }

    fn blocking(&self, name: &'static str, mut work: Box<dyn BlockingLoop>) {
        let guest = self.clone();
        let body = move || {
            let mut halted = guest.inner.halted.clone();
            let run = AssertUnwindSafe(|| {
                while matches!(guest.runtime.block_on(select(&mut halted, work.ready())), Either::Right((true, _))) {
                    work.run();
                }
            });
            if catch_unwind(run).is_err() {
                guest.fail_stop(Fault::new(format!("the thread {name} panicked")));
            }
        };
        match Builder::new().name(name.into()).spawn(body) {
            Ok(thread) => {
                let threads = &mut self.state().threads;
                threads.retain(|other| !other.is_finished());
                threads.push(thread);
            }
            Err(error) => self.fail_stop(Fault::because(format!("start the thread {name}"), error)),
        }
    }

    fn process(&self) -> Option<Process> {
        self.inner.host.process()
    }

    fn fail_stop(&self, fault: Fault) {
        if self.state().halt.is_some() {
            tracing::error!(%fault, "this node cannot go on safely and stops");
        }
        self.halt(Some(fault));
    }
}
