//! Load: in some runs, two hosts of a workflow, which are killed, stopped or frozen, and a client that starts runs and
//! signals them. `oracle/workflows` checks the runs.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;

use super::Load;
use crate::client::{Client, ClientError};
use crate::io::{Io, RngStream};
use crate::limits::HOST_LEASE;
use crate::sim::cluster::CLIENT_TIMEOUT;
use crate::sim::host::timer::sleep;
use crate::sim::oracle::workflows::{self, Effects, Started};
use crate::sim::run::{Run, Verdict};
use crate::workflow::Host;

/// The workflow that all runs are of.
pub const NAME: &str = "effects";

/// What the runs do, and how many were started; none if there are no such clients.
#[derive(Default)]
pub struct Workflows {
    is_on: AtomicBool,
    effects: Effects,
    started: Arc<Mutex<Vec<Started>>>,
}

fn host(io: &Io, client: &Client, effects: &Effects) -> Host {
    let effects = effects.clone();
    Host::new(io.clone(), client.clone())
        .workflow(NAME, 1, move |run, input| workflows::work(run, input, effects.clone()))
}

/// Serves for a while, and is then killed or stops. Some hosts freeze for longer than their lease on the way.
async fn live(rng: &mut RngStream, io: &Io, client: &Client, effects: &Effects) {
    let span = Duration::from_millis(rng.range(1_000, 30_000));
    // A host with a short timeout sends records again that the cluster has already applied.
    let host = match rng.chance(500) {
        true => host(io, &client.clone().with_attempt_timeout(Duration::from_millis(rng.range(5, 100))), effects),
        false => host(io, client, effects),
    };
    match rng.range(0, 3) {
        0 => drop(client.within(span, host.serve()).await),
        1 => drop(host.until(sleep(span)).serve().await),
        _ => {
            // The handlers are tasks of their own: they go on, and their records queue until the host is polled again.
            let mut serves = pin!(host.serve());
            if client.within(span / 2, &mut serves).await.is_none() {
                client.pause(HOST_LEASE + Duration::from_millis(rng.range(0, 3_000))).await;
                client.within(span / 2, serves).await;
            }
        }
    }
    client.pause(Duration::from_millis(rng.range(0, 3_000))).await;
}

#[async_trait(?Send)]
impl Load for Workflows {
    fn start(self: Arc<Self>, run: &Run) {
        // Runs put keys that stay, for which a plan's quota has no room: no compaction would end its alarm.
        let plan = &run.cluster.plan;
        if plan.submitters == 0 || plan.keys_quota.is_some() || !run.rng("workflows").chance(250) {
            return;
        }
        self.is_on.store(true, Ordering::Relaxed);
        for number in 0..2 {
            let (io, node) = run.caller();
            let client = Client::new(io.clone(), &run.cluster.endpoints, CLIENT_TIMEOUT);
            let (mut rng, effects) = (run.rng(&format!("host {number} of workflows")), self.effects.clone());
            run.background.start(&node, |goes_on| async move {
                while goes_on() {
                    live(&mut rng, &io, &client, &effects).await;
                }
            });
        }
        let (client, node) = run.client(CLIENT_TIMEOUT);
        let (mut rng, world) = (run.rng("what workflows do"), run.cluster.world.clone());
        let mut sent = 0;
        run.background.start(&node, |goes_on| async move {
            while goes_on() {
                let runs = self.started.lock().unwrap().len();
                let signalled = runs.checked_sub(1).filter(|_| rng.chance(500));
                if let Some(id) = signalled {
                    sent += 1;
                    if client.change_run(NAME, &id.to_string(), workflows::signal(sent)).await.is_ok() {
                        self.started.lock().unwrap()[id].signals.push(sent);
                    }
                } else {
                    let ops = workflows::draw(&mut rng, false);
                    // While members of an older version are there, it is refused, and before a host was there.
                    let started = client.change_run(NAME, &runs.to_string(), workflows::start(&ops)).await;
                    world.trace.event(format_args!("run {runs} of {ops:?} is started: {started:?}"));
                    match started {
                        Err(ClientError::Rejected(_)) => {}
                        // It may have been started; if not, the oracle starts it.
                        _ => self.started.lock().unwrap().push(Started { ops, signals: Vec::new() }),
                    }
                }
                client.pause(Duration::from_millis(rng.range(1, 3_000))).await;
            }
        });
    }

    async fn healed(&self, run: &Run) -> Result<(), Verdict> {
        if !self.is_on.load(Ordering::Relaxed) {
            return Ok(());
        }
        let (io, node) = run.caller();
        let client = Client::new(io.clone(), &run.cluster.endpoints, CLIENT_TIMEOUT);
        let (watch, effects, started) =
            (run.cluster.watch.clone(), self.effects.clone(), self.started.lock().unwrap().clone());
        let check = async move {
            let serves = host(&io, &client, &effects).serve();
            tokio::select! {
                biased;
                checked = workflows::check(&client, &started, &effects, &watch.violations) => checked,
                served = serves => Err(format!("a host ends: {served:?}")),
            }
        };
        run.ask(node.spawn(check)).await
    }
}
