//! The program's handle to its node.

use std::ops::Deref;
use std::path::PathBuf;
use std::sync::Arc;

use cairn_node::SharedNode;
use cairn_sdk::actor::{self, System, SystemBuilder};
use cairn_sdk::dependents::Dependents;
use cairn_sdk::error::Fault;
use cairn_sdk::ids::Address;
use cairn_sdk::io::Io;
use cairn_sdk::limits::REQUEST_TIMEOUT;
use cairn_sdk::machine::Machine;
use cairn_sdk::workflow::Host;
use futures_util::FutureExt as _;
use futures_util::future::Shared;
use tokio::sync::oneshot;

use crate::builder::EmbeddedBuilder;
use crate::calls;
use crate::thread::{self, Started};

/// A node that is a guest in a program.
///
/// It runs on threads of its own, so a busy program causes no election. It handles no signal, and never exits the process.
/// Dropping it stops the node in the background.
///
/// Clients, the status and the streams of changes come from the [`SharedNode`] that it dereferences to.
pub struct EmbeddedNode {
    shared: SharedNode,
    /// The I/O of clients, workflows and actors, which run on the program's runtime.
    io: Io,
    dependents: Dependents,
    stop: oneshot::Sender<()>,
    ready: Shared<oneshot::Receiver<()>>,
    ended: Ended,
}

/// Resolves when the node's threads have ended, with the text of its failure, if any.
#[derive(Clone)]
struct Ended(Shared<oneshot::Receiver<Result<(), String>>>);

impl Ended {
    async fn result(self) -> Result<(), Fault> {
        self.0.await.unwrap_or_else(|_| Err("the node's thread panicked".into())).map_err(Fault::new)
    }

    async fn failure(self) -> Fault {
        self.result().await.err().unwrap_or_else(|| Fault::new("the node has stopped"))
    }
}

impl EmbeddedNode {
    /// Begins a node with the data directory `dir`, which is created if needed. It listens for peers and clients on `listen`.
    pub fn builder(dir: impl Into<PathBuf>, listen: Address) -> EmbeddedBuilder {
        EmbeddedBuilder::new(dir.into(), listen)
    }

    pub(crate) async fn start(builder: EmbeddedBuilder, io: Io) -> Result<Self, Fault> {
        let thread::Ends { stop, started, ended } = thread::spawn(builder)?;
        let ended = Ended(ended.shared());
        let Ok(Started { shared, guest, ready }) = started.await else { return Err(ended.failure().await) };
        let io = Io { spawn: Arc::new(guest.on_current_runtime()), ..io };
        let channel = calls::on_runtime_of(Arc::new(guest), shared.channel());
        let shared = shared.through(io.clone(), channel);
        Ok(Self { shared, io, dependents: Dependents::default(), stop, ready: ready.shared(), ended })
    }

    /// A handle for other tasks and threads. It does not keep the node running.
    pub fn shared(&self) -> SharedNode {
        self.shared.clone()
    }

    /// Waits until a quorum has confirmed for the first time that this node is up to date. It has no timeout. For a
    /// readiness check, call [`SharedNode::is_ready`].
    ///
    /// # Errors
    /// The node has [failed](Self::failed) before that.
    pub async fn wait_ready(&self) -> Result<(), Fault> {
        match self.ready.clone().await {
            Ok(()) => Ok(()),
            Err(_) => Err(self.failed().await),
        }
    }

    /// Resolves if the node cannot go on: its disk has failed, its state differs from that of the others, or it was removed
    /// from the cluster. By then it has closed its port, refuses calls, and has freed its data directory.
    pub async fn failed(&self) -> Fault {
        self.ended.clone().failure().await
    }

    /// Creates a workflow host that calls this node, and runs its handlers on the program's runtime. It handles no signal,
    /// and [stops](Self::stop) with the node.
    pub fn host(&self) -> Host {
        Host::new(self.io.clone(), self.client(REQUEST_TIMEOUT)).among(self.dependents.clone())
    }

    /// Starts an actor node on the program's runtime, which listens on a free port beside this node. It first
    /// [waits for a quorum](Self::wait_ready). It handles no signal, and [stops](Self::stop) with the node.
    ///
    /// # Errors
    /// See [`SystemBuilder::start`].
    pub async fn actors(&self, mut settings: SystemBuilder) -> Result<System, actor::Error> {
        // If the node has failed, the start says so.
        let _ = self.ready.clone().await;
        self.place_beside(&mut settings);
        let system = settings.start(self.io.clone(), self.client(REQUEST_TIMEOUT)).await?;
        self.dependents.add_system(&system);
        Ok(system)
    }

    /// Creates a [`Machine`] whose client calls this node, for a program that also runs in the simulator. It handles no
    /// signal; give it one with [`Machine::until`]. Its hosts and actor nodes [stop](Self::stop) with the node.
    ///
    /// # Errors
    /// The operating system has no randomness.
    pub fn machine(&self) -> Result<Machine, Fault> {
        let (shared, ready) = (self.shared(), self.ready.clone());
        let place_actors = move |mut settings| {
            shared.place_beside(&mut settings);
            ready.clone().map(|_| Ok(settings)).boxed()
        };
        Machine::of_process(
            self.io.clone(),
            self.client(REQUEST_TIMEOUT),
            Box::new(place_actors),
            self.dependents.clone(),
        )
    }

    /// Stops the node gracefully:
    ///
    /// 1. Its workflow hosts finish their steps, within their [grace](Host::grace), and hand their runs over.
    /// 2. Its actor nodes [shut down](System::shutdown).
    /// 3. It transfers leadership, and finishes the calls in progress.
    ///
    /// When this returns, its port and its data directory are free, also if its clients are still held. Their calls then
    /// fail at once. Its threads have ended, or are closing the last connections.
    ///
    /// # Errors
    /// The node had [failed](Self::failed).
    pub async fn stop(self) -> Result<(), Fault> {
        self.dependents.stop(&self.io).await;
        drop(self.stop);
        self.ended.result().await
    }
}

impl Deref for EmbeddedNode {
    type Target = SharedNode;

    fn deref(&self) -> &SharedNode {
        &self.shared
    }
}
