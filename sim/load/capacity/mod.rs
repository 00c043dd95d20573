//! Loads and oracles: in some runs, applications on a small cluster of their own, under brief faults. Their deploys fail,
//! their hosts come and go, and their callers ask for more than they can do.
//!
//! | file | promise |
//! |---|---|
//! | `releases` | a release that is rolled back has had no work, and leaves none behind |
//! | `backlog` | no host is idle while runs wait |
//! | `poison` | only the call that kills its deployment is set aside |
//! | `hot_actor` | an overloaded actor answers nearly as many callers as it can handle |

mod backlog;
mod hot_actor;
mod poison;
mod releases;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::ids::Address;
use cairn_model::io::{BoxError, Io, RngStream};
use cairn_node::{NodeBuilder, Origin};
use cairn_sdk::client::Client;

use super::Load;
use crate::host::timer::sleep;
use crate::host::world::{CLEAN_CUT, Down, Host, World};
use crate::plan::draws::Extra;
use crate::run::{Run, Verdict};

/// Longer than a brief fault and the election after it.
const CALL_MAX: Duration = Duration::from_secs(30);

pub(crate) struct Capacity;

#[async_trait(?Send)]
impl Load for Capacity {
    async fn converged(&self, run: &Run) -> Result<(), Verdict> {
        if !run.has(Extra::Capacity) {
            return Ok(());
        }
        let (world, ledger) = (run.cluster.world.clone(), Arc::default());
        let servers = Vec::from_iter((0..3).map(|_| world.host_with(Arc::clone(&ledger))));
        let endpoints = Vec::from_iter(servers.iter().map(|host| host.address(0)));
        let (io, node) = world.host().boot();
        let client = Client::new(io, &endpoints, CALL_MAX);
        let stage =
            Stage { world, servers: servers.clone(), endpoints, client, delay_max: run.cluster.plan.weather.delay_max };
        let drill = node.spawn(stage.run(run.rng("loads above capacity")));
        run.cluster.drill_under_brief_faults(&servers, run.ask(drill)).await
    }
}

/// The cluster.
struct Stage {
    world: Arc<World>,
    servers: Vec<Arc<Host>>,
    endpoints: Vec<Address>,
    client: Client,
    /// The longest time that a message takes over the network.
    delay_max: Duration,
}

impl Stage {
    async fn run(self, mut rng: RngStream) -> Result<(), String> {
        let shop = releases::Shop::install(&self);
        for (at, host) in self.servers.iter().enumerate() {
            let (io, node) = host.boot();
            let origin = if at == 0 { Origin::Bootstrap } else { Origin::Join(vec![self.endpoints[0].clone()]) };
            let builder = NodeBuilder::new(io, host.address(0)).origin(origin);
            node.spawn(async move {
                let _node = builder.start().await.expect("a node of the drill starts");
                std::future::pending::<()>().await;
            });
        }
        sleep(Duration::from_secs(10)).await;
        let result: Result<(), BoxError> = match rng.range(0, 4) {
            0 => releases::run(&self, &shop, &mut rng).await,
            1 => backlog::run(&self, &mut rng).await,
            2 => poison::run(&self, &mut rng).await,
            _ => hot_actor::run(&self, &mut rng).await,
        };
        shop.close();
        self.servers.iter().for_each(|host| host.down(Down::Power(CLEAN_CUT)));
        result.map_err(|why| why.to_string())
    }

    fn start<F>(&self, main: impl FnOnce(Io, Client, Address) -> F) -> Process
    where
        F: Future<Output = ()> + Send + 'static,
    {
        Process::start(&self.world, &self.endpoints, main)
    }
}

/// A program on a machine of its own. Dropping this kills it.
struct Process(Arc<Host>);

impl Process {
    fn start<F>(world: &Arc<World>, endpoints: &[Address], main: impl FnOnce(Io, Client, Address) -> F) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let host = world.host();
        let (io, node) = host.boot();
        node.spawn(main(io.clone(), Client::new(io, endpoints, CALL_MAX), host.address(0)));
        Self(host)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The simulation has ended if its executor is dropping what is left.
        if madsim::time::TimeHandle::try_current().is_some() {
            self.0.down(Down::Kill);
        }
    }
}

/// The simulator's own time.
fn now() -> Duration {
    madsim::time::TimeHandle::current().elapsed()
}
