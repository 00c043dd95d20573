//! Load: in runs with a small quota, a client that compacts the store and disarms the alarm when `NOSPACE` is raised.

use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::io::RngStream;
use cairn_sdk::client::{Client, ClientError};
use madsim::time::TimeHandle;

use super::Load;
use super::keys::{Ask, Notes};
use super::protocol::Protocol;
use crate::cluster::CLIENT_TIMEOUT;
use crate::record::history::{Interval, Op};
use crate::run::Run;

/// This client's number in histories.
const COMPACTOR: u64 = 98;

/// Compacts on alarms, and notes when one was raised.
#[derive(Default)]
pub struct Compaction {
    alarms: Mutex<Vec<Interval>>,
    /// When it has found an alarm.
    sightings: Mutex<Vec<Duration>>,
}

#[async_trait(?Send)]
impl Load for Compaction {
    async fn prepare(self: Arc<Self>, run: &Run) {
        if run.cluster.plan.keys_quota.is_some() {
            let (client, node) = run.client(CLIENT_TIMEOUT);
            let (rng, notes) = (run.rng("janitor"), run.notes(COMPACTOR));
            node.spawn(async move { self.watch(&client, rng, notes).await });
        }
    }
}

impl Compaction {
    /// The intervals in which an alarm was certainly active: from the reply that listed it to the request that disarmed
    /// it.
    pub fn alarms(&self) -> Vec<Interval> {
        self.alarms.lock().unwrap().clone()
    }

    /// Whether it has found an alarm during `span`. It looks about once a second.
    pub(crate) fn has_seen_alarm(&self, span: &RangeInclusive<Duration>) -> bool {
        self.sightings.lock().unwrap().iter().any(|at| span.contains(at))
    }

    /// Polls for alarms forever. Leaves each active for a while, then compacts and disarms it.
    async fn watch(&self, client: &Client, mut rng: RngStream, notes: Notes) {
        let protocol = Protocol::Cairn(client.clone());
        // A disarm request with an unknown outcome may take effect at any later time.
        let mut doubtful = false;
        loop {
            client.pause(Duration::from_millis(rng.range(200, 1_500))).await;
            let Ok(alarms) = client.alarms().await else { continue };
            let raised = (notes.elapsed)();
            if alarms.is_empty() {
                continue;
            }
            self.sightings.lock().unwrap().push(TimeHandle::current().elapsed());
            client.pause(Duration::from_millis(rng.range(0, 2_000))).await;
            let newest = notes.perform(&protocol, Ask::One(0, Op::Get)).await.first().map_or(0, |record| record.at);
            if newest > 0 {
                notes.perform(&protocol, Ask::One(0, Op::Compact { revision: newest })).await;
            }
            if !doubtful {
                self.alarms.lock().unwrap().push((raised, (notes.elapsed)()));
            }
            for alarm in alarms {
                // A failed request is retried in the next round.
                doubtful |= matches!(client.disarm(alarm).await, Err(ClientError::Unknown(_)));
            }
        }
    }
}
