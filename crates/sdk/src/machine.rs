//! A program's access to the world outside it, so that one function is its `main` in production and in the simulator.
//!
//! ```no_run
//! use cairn_sdk::machine::Machine;
//! use cairn_sdk::workflow::{Run, Stop};
//!
//! async fn greet(_: Run, name: String) -> Result<String, Stop> {
//!     Ok(format!("hello, {name}"))
//! }
//!
//! /// A test passes this function to `sim.machine`.
//! async fn serve(machine: Machine) -> Result<(), String> {
//!     machine.host().workflow("greet", 1, greet).serve().await.map_err(|error| error.to_string())
//! }
//!
//! #[tokio::main(flavor = "current_thread")]
//! async fn main() -> Result<(), String> {
//!     let machine = Machine::from_env().map_err(|error| error.to_string())?;
//!     serve(machine.until(cairn_sdk::os::stop_signal())).await
//! }
//! ```
//!
//! `docs/guides/testing.md` has a whole application with its test.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use cairn_model::error::{Context as _, Fault};
use cairn_model::ids::Address;
use cairn_model::io::{Channel, ChannelError, Io, Network, RngStream};
use cairn_model::time::WallTime;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use http_body_util::{BodyExt as _, Full, Limited};
use tonic::body::Body;
use tonic::service::Routes;
use tower::ServiceExt as _;

use crate::actor::{self, System, SystemBuilder};
use crate::client::Client;
use crate::connection::{Overrides, of_environment, warn};
use crate::dependents::Dependents;
use crate::workflow::{GRACE, Host, LosesResult};

/// The largest body of a response that [`Machine::send`] reads.
const RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The servers to which [`Machine::send`] keeps connections.
const SERVERS_KEPT: usize = 64;

/// One process of a program: its cluster, its network, its clock and its stop signal. Clones refer to the same.
#[derive(Clone)]
pub struct Machine {
    name: Arc<str>,
    stop: Shared<BoxFuture<'static, ()>>,
    inner: Arc<Inner>,
}

struct Inner {
    parts: Parts,
    rng: Mutex<RngStream>,
    /// By scheme and authority.
    servers: Mutex<BTreeMap<String, Channel>>,
}

/// What differs between a client's process, one that embeds a node, and a simulated one.
#[doc(hidden)]
pub struct Parts {
    pub io: Io,
    pub client: Client,
    /// The network of the program's own services, without the cluster's token and certificates.
    pub web: Arc<dyn Network>,
    pub place_actors: PlaceActors,
    pub dependents: Dependents,
    pub arguments: Vec<String>,
    pub variables: BTreeMap<String, String>,
    pub loses_result: Option<LosesResult>,
    /// Where warnings go while the program has no `tracing` subscriber.
    pub print: Option<fn(&str)>,
}

/// Gives an actor node its address.
#[doc(hidden)]
pub type PlaceActors =
    Box<dyn Fn(SystemBuilder) -> BoxFuture<'static, Result<SystemBuilder, actor::Error>> + Send + Sync>;

impl Machine {
    /// Connects to the cluster that the environment names, as [`Host::connect`] does. It handles no signal; see
    /// [`Self::until`]. Call it within a tokio runtime. Warnings go to standard error, unless the program has a `tracing`
    /// subscriber.
    ///
    /// # Errors
    /// A variable is invalid, or names a file that cannot be read.
    pub fn from_env() -> Result<Self, Fault> {
        let (io, client, endpoints) = of_environment(Overrides::default())?;
        let place_actors = move |settings: SystemBuilder| {
            let endpoints = endpoints.clone();
            async move { settings.placed_for(&endpoints).await }.boxed()
        };
        Self::of_process(io, client, Box::new(place_actors), Dependents::default())
    }

    #[doc(hidden)]
    pub fn of_process(
        io: Io,
        client: Client,
        place_actors: PlaceActors,
        dependents: Dependents,
    ) -> Result<Self, Fault> {
        let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
        let parts = Parts {
            io,
            client,
            web: cairn_sys::client_io(None)?.network,
            place_actors,
            dependents,
            arguments: std::env::args_os().skip(1).map(text).collect(),
            variables: std::env::vars_os().map(|(name, value)| (text(name), text(value))).collect(),
            loses_result: None,
            print: Some(warn),
        };
        let name = format!("{:016x}", parts.io.rng.stream("machine name").bits());
        Ok(Self::of_parts(&name, parts))
    }

    #[doc(hidden)]
    pub fn of_parts(name: &str, parts: Parts) -> Self {
        let rng = Mutex::new(parts.io.rng.stream("program"));
        let inner = Arc::new(Inner { parts, rng, servers: Mutex::default() });
        Self { name: name.into(), stop: std::future::pending().boxed().shared(), inner }
    }

    /// Sets the stop signal, such as [`os::stop_signal`](crate::os::stop_signal). Without one, the machine never stops.
    #[must_use]
    pub fn until(self, stop: impl Future + Send + 'static) -> Self {
        Self { stop: stop.map(drop).boxed().shared(), ..self }
    }

    /// Sets the [name](Self::name).
    #[must_use]
    pub fn named(self, name: &str) -> Self {
        Self { name: name.into(), ..self }
    }

    /// Tells this process from the others of its program. In production it is random, unless [`Self::named`] has set it.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Resolves when the program is asked to stop.
    pub fn stopping(&self) -> impl Future<Output = ()> + Send + 'static + use<> {
        self.stop.clone()
    }

    /// A client of the cluster, for keys, executors, runs and tasks.
    pub fn client(&self) -> Client {
        self.inner.parts.client.clone()
    }

    /// A workflow host, which hands its runs over when the machine stops.
    pub fn host(&self) -> Host {
        let Parts { io, loses_result, print, dependents, .. } = &self.inner.parts;
        let host =
            Host::new(io.clone(), self.client()).labelled(self.name()).in_task(self.task()).until(self.stopping());
        host.losing_results(loses_result.clone()).warning_with(*print).among(dependents.clone())
    }

    /// The id of the task that runs this machine's program; 0: none.
    fn task(&self) -> u64 {
        self.inner.parts.variables.get("CAIRN_TASK_ID").and_then(|id| id.parse().ok()).unwrap_or(0)
    }

    /// Starts an actor node, as in `machine.actors(System::builder(machine.name()))`. Unless its settings have a stop
    /// signal, it gets the machine's.
    ///
    /// # Errors
    /// See [`SystemBuilder::start`].
    pub async fn actors(&self, mut settings: SystemBuilder) -> Result<System, actor::Error> {
        settings.stop.get_or_insert_with(|| self.stopping().boxed());
        let Parts { io, place_actors, print, dependents, .. } = &self.inner.parts;
        settings.print = *print;
        let system = place_actors(settings).await?.in_task(self.task()).start(io.clone(), self.client()).await?;
        dependents.add_system(&system);
        Ok(system)
    }

    /// Serves an axum router or tonic's routes in HTTP/1.1 and HTTP/2, without TLS, until the machine stops. The
    /// requests under way then have eight seconds to end. In the simulator only the port of `address` counts, and others
    /// call the machine by its name.
    ///
    /// # Errors
    /// The address is not `HOST:PORT`, or it cannot be bound.
    pub async fn serve(&self, address: &str, routes: impl Into<Routes>) -> Result<(), Fault> {
        let (routes, what) = (routes.into(), || format!("serve on {address}"));
        let listener = self.inner.parts.web.bind(&address.parse().context(what)?).await.context(what)?;
        let grace = self.stopping().then(|()| self.inner.parts.io.clock.sleep(GRACE));
        tokio::select! {
            biased;
            served = listener.serve(routes, self.stopping().boxed()) => served.map_err(|error| Fault::because(what(), error)),
            // A stream may never end by itself.
            () = grace => Ok(()),
        }
    }

    /// Sends an HTTP/1.1 request to an absolute `http` or `https` URL, and reads the whole response, of at most 64 MiB.
    /// It has no timeout, and does not retry.
    ///
    /// # Errors
    /// After [`ChannelError::Connect`] no server has seen the request. After [`ChannelError::Broken`] one may have.
    pub async fn send(&self, request: http::Request<impl Into<Bytes>>) -> Result<http::Response<Bytes>, ChannelError> {
        let request = request.map(|body| Body::new(Full::new(body.into())));
        let (head, body) = self.channel_to(request.uri())?.oneshot(request).await?.into_parts();
        let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await.map_err(ChannelError::Broken)?;
        Ok(http::Response::from_parts(head, body.to_bytes()))
    }

    fn channel_to(&self, url: &http::Uri) -> Result<Channel, ChannelError> {
        let (Some(scheme @ ("http" | "https")), Some(authority)) = (url.scheme_str(), url.authority()) else {
            return Err(ChannelError::Connect(format!("the URL {url} does not begin with http:// or https://").into()));
        };
        let mut servers = self.inner.servers.lock().expect("no code panics while it holds the servers");
        let server = format!("{scheme}://{authority}");
        if servers.len() >= SERVERS_KEPT && !servers.contains_key(&server) {
            servers.pop_first();
        }
        Ok(servers.entry(server).or_insert_with(|| self.inner.parts.web.connect_url(url, true)).clone())
    }

    /// A channel for a client that tonic has generated, in HTTP/2 without TLS. It connects when it is used.
    pub fn connect(&self, address: &Address) -> Channel {
        self.inner.parts.web.connect(address)
    }

    /// This machine's wall clock. In the simulator it may jump, and differ from those of other machines.
    pub fn now(&self) -> WallTime {
        self.inner.parts.io.clock.wall()
    }

    /// A random number in the range. In the simulator it follows from the seed.
    ///
    /// # Panics
    /// If the range is empty.
    pub fn random(&self, range: Range<u64>) -> u64 {
        assert!(!range.is_empty(), "a random number in {range:?}: the range is empty");
        self.inner.rng.lock().expect("no code panics while it holds the stream").range(range.start, range.end)
    }

    /// The program's arguments, without its name. A simulated task has those of its command.
    pub fn arguments(&self) -> &[String] {
        &self.inner.parts.arguments
    }

    /// A variable of the environment at the machine's creation. A simulated task has those of its specification.
    pub fn variable(&self, name: &str) -> Option<&str> {
        self.inner.parts.variables.get(name).map(String::as_str)
    }
}
