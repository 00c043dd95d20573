//! The hosts of the runs that call the executor.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_model::io::RngStream;
use cairn_model::proto::v1::change_run::Change;
use cairn_model::proto::v1::{ListRuns, RunState};
use cairn_model::rules::workflow::is_ended;
use cairn_sdk::client::Client;
use cairn_sdk::workflow::Host;
use madsim::runtime::NodeHandle;

use super::program::{FOLLOW_UP, follow_up};
use crate::host::timer::sleep;
use crate::oracle::jobs::Patience;
use crate::oracle::workflows::{RUNS_MAX, list};
use crate::run::Run;

fn host(client: Client) -> Host {
    Host::new(client.io.clone(), client).workflow(FOLLOW_UP, 1, follow_up)
}

/// Starts a host that is killed or stopped again and again.
pub(super) fn start_host(run: &Run, node: &NodeHandle, client: Client, mut rng: RngStream) {
    run.background.start(node, |goes_on| async move {
        while goes_on() {
            let span = Duration::from_millis(rng.range(1_000, 15_000));
            let mut own = client.clone();
            // A host with a short timeout sends records again that the cluster has already applied.
            if rng.chance(500) {
                own = own.with_attempt_timeout(Duration::from_millis(rng.range(5, 100)));
            }
            if rng.chance(500) {
                client.within(span, host(own).serve()).await;
            } else {
                drop(host(own).until(sleep(span)).serve().await);
            }
            sleep(Duration::from_millis(rng.range(100, 2_000))).await;
        }
    });
}

/// Serves until all runs have ended. Returns the result of each, by its id.
pub(super) async fn finish(client: &Client) -> Result<BTreeMap<u64, Option<usize>>, String> {
    tokio::select! {
        biased;
        results = await_results(client) => results,
        served = host(client.clone()).serve() => Err(format!("the host of the executor's runs ends: {served:?}")),
    }
}

async fn await_results(client: &Client) -> Result<BTreeMap<u64, Option<usize>>, String> {
    let patience = Patience::begin(RUNS_MAX);
    let runs = loop {
        let Ok(runs) = list(client, ListRuns { workflow: FOLLOW_UP.into(), ..ListRuns::default() }).await else {
            patience.pause("the executor's runs cannot be listed").await?;
            continue;
        };
        let Some(live) = runs.iter().find(|run| !is_ended(run)) else { break runs };
        // No cluster can tell a run from poison if the load kills three hosts in a row under it.
        for run in runs.iter().filter(|run| run.state() == RunState::Stuck && run.losses > 0) {
            drop(client.change_run(FOLLOW_UP, &run.id, Change::Retry(Default::default())).await);
        }
        patience.pause(&format!("a run that calls the executor does not end: {live:?}")).await?;
    };
    let mut results = BTreeMap::new();
    for run in runs {
        let result = client.workflow(FOLLOW_UP).run(&run.id).result().await;
        let position = result.map_err(|error| format!("run {} has no result: {error}", run.id))?;
        results.insert(run.id.parse().expect("a run has the id of its command"), position);
    }
    Ok(results)
}
