//! Actor nodes on the real operating system.

use cairn_model::error::Fault;
use cairn_model::ids::Address;

use crate::actor::{Error, System, SystemBuilder};
use crate::connection::{Overrides, of_environment, own_task, stop_signal, warn, with_advice};

fn invalid(fault: Fault) -> Error {
    Error::invalid(fault.to_string())
}

impl System {
    /// Starts an actor node as a client of a cluster, with the defaults; see [`SystemBuilder::connect`].
    ///
    /// # Errors
    /// See [`SystemBuilder::start`].
    pub async fn connect(name: &str) -> Result<Self, Error> {
        Self::builder(name).connect().await
    }

    /// Starts an actor node without a cluster, with the defaults; see [`SystemBuilder::local`].
    ///
    /// # Errors
    /// The name is invalid.
    pub fn local(name: &str) -> Result<Self, Error> {
        Self::builder(name).local()
    }
}

impl SystemBuilder {
    /// Starts the node as a client of the cluster that the environment names, as for the commands of `cairn`:
    /// `CAIRN_ENDPOINTS`, `CAIRN_TOKEN` and so on, which a job with a `role` has. The default is that of `cairn dev`.
    /// Warnings go to standard error, unless the program has a `tracing` subscriber.
    ///
    /// # Errors
    /// A variable is invalid; see also [`Self::start`].
    pub async fn connect(self) -> Result<System, Error> {
        self.connect_with(Overrides::default()).await
    }

    /// Starts a node that has no cluster, and so no remote, global or virtual actors. Call it within a tokio runtime.
    ///
    /// # Errors
    /// A setting is invalid.
    pub fn local(self) -> Result<System, Error> {
        self.of_program().start_alone(cairn_sys::client_io(None).map_err(invalid)?)
    }

    #[doc(hidden)]
    pub async fn connect_with(self, overrides: Overrides) -> Result<System, Error> {
        self.check()?;
        let (io, client, endpoints) = of_environment(overrides).map_err(invalid)?;
        let started = self.placed_for(&endpoints).await?.of_program().start(io, client.clone()).await;
        started.map_err(|error| Error::new(error.kind(), with_advice(&error, &client)))
    }

    /// Fills in an address at which the nodes of this cluster reach this process, and its task if it is one.
    pub(crate) async fn placed_for(mut self, endpoints: &[Address]) -> Result<Self, Error> {
        match &self.listen {
            None => self.listen = Some(own_address(endpoints).await?),
            Some(listen) if listen.is_unspecified() && self.advertise.is_none() => {
                self.advertise = Some(own_address(endpoints).await?.with_port(0));
            }
            Some(_) => {}
        }
        self.task = own_task();
        Ok(self)
    }

    #[doc(hidden)]
    pub fn of_program(mut self) -> Self {
        self.stop.get_or_insert_with(|| Box::pin(stop_signal()));
        self.print = Some(warn);
        self
    }
}

/// The local address from which a member is reached.
async fn own_address(endpoints: &[Address]) -> Result<Address, Error> {
    let mut why = String::new();
    for endpoint in endpoints {
        match cairn_sys::route_to(endpoint).await {
            Ok(address) => return Ok(address),
            Err(error) => why = format!("find the route to {endpoint}: {error}"),
        }
    }
    Err(Error::invalid(why))
}
