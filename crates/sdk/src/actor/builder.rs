//! The settings of an actor node, and its start.

use std::time::Duration;

use cairn_model::ids::Address;
use cairn_model::io::Io;
use cairn_model::limits::ACTOR_NODES_MAX;
use cairn_model::rules::actor::check_node;
use futures_util::future::BoxFuture;

use super::application::Applications;
use super::cluster::Cluster;
use super::shutdown::Owner;
use super::system::{Core, Settings};
use super::{Error, System, cluster, server};
use crate::client::Client;

/// Configures an actor node. Start it with [`connect`](Self::connect), [`start`](Self::start), [`local`](Self::local)
/// or `cairn::node::Node::actors_with`.
#[must_use]
pub struct SystemBuilder {
    pub(super) name: String,
    #[doc(hidden)]
    pub listen: Option<Address>,
    #[doc(hidden)]
    pub advertise: Option<Address>,
    pub(super) max_connections: usize,
    pub(super) heartbeat: Duration,
    pub(super) timeout: Duration,
    /// The task in which the node runs; 0: none.
    pub(super) task: u64,
    pub(crate) stop: Option<BoxFuture<'static, ()>>,
    /// Where warnings go while the program has no `tracing` subscriber.
    pub(crate) print: Option<fn(&str)>,
}

impl SystemBuilder {
    pub(super) fn new(name: &str) -> Self {
        Self {
            name: name.into(),
            listen: None,
            advertise: None,
            max_connections: ACTOR_NODES_MAX,
            heartbeat: Duration::from_secs(1),
            timeout: Duration::from_secs(10),
            task: 0,
            stop: None,
            print: None,
        }
    }

    /// Sets where the node listens for other nodes and for members. The default is a free port on the address that
    /// reaches the cluster; with [`start`](Self::start), on 127.0.0.1.
    pub fn listen(self, address: Address) -> Self {
        Self { listen: Some(address), ..self }
    }

    /// Sets the address at which others reach the node. Port 0 means the bound port. Default: the listen address; with
    /// [`connect`](Self::connect), a wildcard there becomes the address that reaches the cluster.
    pub fn advertise(self, address: Address) -> Self {
        Self { advertise: Some(address), ..self }
    }

    /// Sets how many other nodes may be connected to this one at once, from 1 to 1,000, the default.
    pub fn max_connections(self, max_connections: usize) -> Self {
        Self { max_connections, ..self }
    }

    /// Sets how often the node renews its lease, from 100 to 60,000 ms; the default is 1,000. It is lost after five
    /// missed renewals, and not before two seconds.
    pub fn heartbeat_interval_ms(self, millis: u64) -> Self {
        Self { heartbeat: Duration::from_millis(millis), ..self }
    }

    /// Sets the timeout of [`ActorRef::ask`](super::ActorRef::ask), and how long a message waits for a route to its
    /// actor, from 1 ms to an hour. The default is 10 seconds.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Sets the signal on which [`System::wait_for_shutdown`] shuts the node down. With [`connect`](Self::connect) the
    /// default is SIGINT or SIGTERM.
    pub fn until(self, stop: impl Future<Output = ()> + Send + 'static) -> Self {
        Self { stop: Some(Box::pin(stop)), ..self }
    }

    /// Names the task that runs the node.
    #[doc(hidden)]
    pub fn in_task(self, task: u64) -> Self {
        Self { task, ..self }
    }

    /// Appends to the node's name.
    #[doc(hidden)]
    pub fn name_suffix(self, suffix: &str) -> Self {
        Self { name: self.name + suffix, ..self }
    }

    #[doc(hidden)]
    pub fn check(&self) -> Result<(), Error> {
        check_node(&self.name).map_err(Error::invalid)?;
        let why = match &self.advertise {
            _ if !(1..=ACTOR_NODES_MAX).contains(&self.max_connections) => {
                format!("max_connections is {}; from 1 to {ACTOR_NODES_MAX}", self.max_connections)
            }
            _ if !(100..=60_000).contains(&self.heartbeat.as_millis()) => {
                format!("heartbeat_interval_ms is {}; from 100 to 60000", self.heartbeat.as_millis())
            }
            _ if !(1..=3_600_000).contains(&self.timeout.as_millis()) => {
                format!("the timeout is {:?}; from 1 ms to an hour", self.timeout)
            }
            Some(told) if told.is_unspecified() => {
                format!("{told} is a wildcard address, which others cannot connect to: set an address to advertise")
            }
            _ => return Ok(()),
        };
        Err(Error::invalid(why))
    }

    /// Starts a node without a cluster, on the given I/O.
    pub(crate) fn start_alone(self, io: Io) -> Result<System, Error> {
        self.check()?;
        Ok(System(self.begin(io, None)))
    }

    /// Starts a node that reaches its cluster through `client`, and returns when it is registered. If a killed process
    /// had its name, that takes until the old lease has ended.
    ///
    /// # Errors
    /// `Taken` if a running node has the name. `Invalid` for a bad setting, or an address that cannot be bound. `Denied`
    /// without permission for `/cairn/actors/`. `Unavailable` if the cluster does not answer, or does not reach the node at
    /// the address that it advertises.
    pub async fn start(self, io: Io, client: Client) -> Result<System, Error> {
        self.start_boxed(io, client).await
    }

    /// An `async fn` is compiled in each crate that polls it. The box keeps the actor node's code in this crate.
    fn start_boxed(self, io: Io, client: Client) -> BoxFuture<'static, Result<System, Error>> {
        Box::pin(self.join(io, client))
    }

    async fn join(mut self, io: Io, client: Client) -> Result<System, Error> {
        self.advertise = self.advertise.or_else(|| self.listen.clone());
        self.check()?;
        let listen = self.listen.clone().unwrap_or_else(|| "127.0.0.1:0".parse().expect("it is an address"));
        let bound = io.network.bind_pinned(&listen).await;
        let (listener, certificate) = bound.map_err(|error| Error::invalid(error.to_string()))?;
        let address = match &self.advertise {
            Some(advertised) if advertised.port() == 0 => advertised.with_port(listener.address().port()),
            advertised => advertised.clone().unwrap_or_else(|| listener.address()),
        };
        let is_advertised = address != listener.address();
        let cluster = Cluster::new(client, address, certificate, self.heartbeat, self.max_connections, self.task);
        let core = self.begin(io, Some(cluster));
        // Also if this future is dropped.
        let owner = Owner::of(System(core.clone()));
        core.detach("actor listener", server::serve(core.clone(), listener));
        cluster::registration::join(&core).await?;
        if is_advertised && let Err(error) = core.cluster()?.check_reached(&core).await {
            System(core).shutdown().await;
            return Err(error);
        }
        Ok(owner.release())
    }

    fn begin(self, io: Io, cluster: Option<Cluster>) -> std::sync::Arc<Core> {
        let Self { name, timeout, stop, print, .. } = self;
        let membership = cluster.map(|cluster| Box::new(cluster) as _);
        let parts = Box::new(Applications::default());
        let core = Core::new(io, Settings { name, timeout, stop, print, membership, parts });
        // Actors and their node refer to each other. When the runtime drops this task, the halt undoes that.
        let (owner, shared) = (Owner::of(System(core.clone())), core.clone());
        core.own("actor node", async move {
            let _owner = owner;
            shared.nudger.run(&*shared.io.clock).await;
        });
        core
    }
}

impl System {
    /// Starts to configure a node; see [`SystemBuilder`].
    pub fn builder(name: &str) -> SystemBuilder {
        SystemBuilder::new(name)
    }
}
