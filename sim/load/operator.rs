//! Load: in some runs, an operator who keeps asking what is wrong, also during faults. `oracle/problems` and
//! `oracle/lists` check the answers.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use super::Load;
use crate::cluster::{CLIENT_TIMEOUT, EXERCISE_TIMEOUT};
use crate::oracle::{lists, problems};
use crate::plan::draws::Extra;
use crate::run::{Run, Verdict};

pub(crate) struct Operator;

fn is_present(run: &Run) -> bool {
    run.has(Extra::Problems)
}

#[async_trait(?Send)]
impl Load for Operator {
    fn start(self: Arc<Self>, run: &Run) {
        if !is_present(run) {
            return;
        }
        let (client, node) = run.client(CLIENT_TIMEOUT);
        let (mut rng, watch) = (run.rng("what the operator asks"), run.cluster.watch.clone());
        run.background.start(&node, |goes_on| async move {
            while goes_on() {
                // Faults make any of these fail. A poll leaves a survey that the next check must not get.
                let _ = match rng.range(0, 7) {
                    0 => client.overview(true).await.map(drop),
                    1 => problems::check_meters(&client, &watch.violations).await,
                    2 => lists::check_tasks(&client, &mut rng, &watch.violations).await,
                    3 => lists::check_runs(&client, &mut rng, &watch.violations).await,
                    _ => problems::check_list(&client, &watch).await.map(drop),
                };
                client.pause(Duration::from_millis(rng.range(1, 6_000))).await;
            }
        });
    }

    async fn healed(&self, run: &Run) -> Result<(), Verdict> {
        if !is_present(run) {
            return Ok(());
        }
        let (client, node) = run.client(EXERCISE_TIMEOUT);
        let watch = run.cluster.watch.clone();
        let asks = async move {
            problems::await_leader_event(&client).await?;
            problems::await_current_list(&client, &watch).await
        };
        run.ask(node.spawn(asks)).await
    }
}
