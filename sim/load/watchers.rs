//! Load: clients that watch all keys, and note the events that they receive.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::error::{KvReject, Reject};
use cairn_model::io::{Channel, RngStream};
use cairn_model::proto::etcdserverpb::watch_client::WatchClient;
use cairn_model::proto::etcdserverpb::watch_request::RequestUnion;
use cairn_model::proto::etcdserverpb::{WatchCreateRequest, WatchRequest};
use cairn_model::proto::mvccpb::event::EventType;
use cairn_model::proto::mvccpb::{Event, KeyValue};
use cairn_sdk::client::{Client, ClientError};
use futures_util::{StreamExt as _, stream};

use super::keys::{number, number_of_value};
use super::{Load, json};
use crate::cluster::CLIENT_TIMEOUT;
use crate::host::timer::sleep;
use crate::oracle::recovery::RECOVERY_MAX;
use crate::oracle::watches;
use crate::run::{Run, Verdict};

/// An event that a watcher received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Told {
    /// The revision of the change.
    pub revision: u64,
    /// The changed key.
    pub key: u64,
    /// The new value; `None` for a deletion.
    pub now: Option<u64>,
    /// The previous value and revision, if the event includes them.
    pub before: Option<(u64, u64)>,
}

/// The events that one watcher received, in order.
#[derive(Clone, Debug, Default)]
pub struct Log {
    /// The start revision.
    pub from: u64,
    /// The messages.
    pub messages: Vec<Vec<Told>>,
    /// Gaps caused by compaction: the index of the next message, and the revision at which the watch resumed.
    pub gaps: Vec<(usize, u64)>,
}

impl Log {
    /// The last revision that the log covers.
    pub fn last(&self) -> u64 {
        let told = self.messages.last().and_then(|message| message.last()).map_or(0, |told| told.revision);
        told.max(self.gaps.last().map_or(0, |(_, upto)| upto.saturating_sub(1))).max(self.from.saturating_sub(1))
    }
}

/// The logs of all watchers of a run.
#[derive(Default)]
pub struct Watchers {
    logs: Mutex<Vec<Log>>,
    /// The logs of watches that share a stream, by stream and watch id. These watches are not resumed.
    shared: Mutex<BTreeMap<(usize, i64), Log>>,
}

fn all_keys(keys: u64, from: u64) -> WatchCreateRequest {
    WatchCreateRequest {
        key: 0u64.to_be_bytes().to_vec().into(),
        range_end: keys.to_be_bytes().to_vec().into(),
        start_revision: from.cast_signed(),
        prev_kv: true,
        ..WatchCreateRequest::default()
    }
}

fn told(event: &Event) -> Option<Told> {
    let row = event.kv.as_ref()?;
    let value = |row: &KeyValue| number_of_value(&row.value);
    Some(Told {
        revision: row.mod_revision.cast_unsigned(),
        key: number(&row.key),
        now: (event.r#type() == EventType::Put).then(|| value(row)),
        before: event.prev_kv.as_ref().map(|before| (value(before), before.mod_revision.cast_unsigned())),
    })
}

#[async_trait(?Send)]
impl Load for Watchers {
    fn start(self: Arc<Self>, run: &Run) {
        for number in 0..run.cluster.plan.watchers {
            let (io, node) = run.caller();
            let client = Client::new(json::every_other(number as u64, io), &run.cluster.endpoints, CLIENT_TIMEOUT);
            let from = *run.rng(&format!("watcher {number}")).pick(&[0, 1, 1]);
            let (watchers, keys) = (self.clone(), run.cluster.plan.keys);
            let stalls = run.rng(&format!("stalls of watcher {number}"));
            node.spawn(async move { watchers.watch_stalling(&client, keys, from, Some(stalls)).await });
        }
        if run.cluster.plan.watchers > 0 {
            let ((io, node), keys) = (run.caller(), run.cluster.plan.keys);
            let endpoints = run.cluster.endpoints.clone();
            node.spawn(async move {
                for (number, address) in endpoints.iter().enumerate() {
                    self.share(number, io.network.connect(address), keys).await;
                }
            });
        }
    }

    /// Waits until every watcher has received all known changes.
    async fn served(&self, run: &Run) -> Result<(), Verdict> {
        let last = watches::last_change(&run.history.records());
        let told = || {
            let logs = self.logs();
            logs.len() == run.cluster.plan.watchers && logs.iter().all(|log| log.last() >= last)
        };
        run.within("watchers are told of every change", RECOVERY_MAX, told).await
    }
}

impl Watchers {
    /// The log of each watcher.
    pub fn logs(&self) -> Vec<Log> {
        self.logs.lock().unwrap().clone()
    }

    /// The logs of the watches that shared a stream.
    pub fn shared_logs(&self) -> Vec<Log> {
        self.shared.lock().unwrap().values().cloned().collect()
    }

    /// Puts several watches on one stream, as etcd's Go client does, until that breaks. Some begin in the past while others are up to date.
    async fn share(&self, number: usize, channel: Channel, keys: u64) -> Option<()> {
        const STARTS: [u64; 4] = [0, 1, 0, 12];
        let requests = stream::iter(STARTS).then(move |from| async move {
            sleep(Duration::from_millis(400)).await;
            WatchRequest { request_union: Some(RequestUnion::CreateRequest(all_keys(keys, from))) }
        });
        let mut answers = WatchClient::new(channel).watch(requests).await.ok()?.into_inner();
        let mut starts = STARTS.into_iter();
        loop {
            let answer = answers.message().await.ok()??;
            let mut shared = self.shared.lock().unwrap();
            let log = shared.entry((number, answer.watch_id)).or_default();
            if answer.created {
                log.from =
                    starts.next().filter(|from| *from > 0).unwrap_or(answer.header?.revision.cast_unsigned() + 1);
            }
            log.messages.push(answer.events.iter().filter_map(told).collect());
        }
    }

    /// Watches the first `keys` keys from a revision on, or from now on if that is 0, for as long as it is polled.
    pub async fn watch(&self, client: &Client, keys: u64, from: u64) {
        self.watch_stalling(client, keys, from, None).await;
    }

    /// With `stalls`, the client may stop reading once, for more or less than the server's timeout.
    async fn watch_stalling(&self, client: &Client, keys: u64, from: u64, mut stalls: Option<RngStream>) {
        let create = |from| all_keys(keys, from);
        let mut watch = client.watch(create(from));
        let mut place = None;
        loop {
            if let Some(mut rng) = stalls.take_if(|rng| place.is_some() && rng.chance(50)) {
                sleep(Duration::from_secs(*rng.pick(&[2, 10, 35]))).await;
            }
            let next = watch.next().await;
            let mut logs = self.logs.lock().unwrap();
            match next {
                Ok(changes) if changes.events.is_empty() => {
                    place = place.or_else(|| {
                        logs.push(Log { from: changes.revision + 1, ..Log::default() });
                        Some(logs.len() - 1)
                    });
                }
                Ok(changes) => {
                    let place = place.expect("a watch begins before it tells");
                    logs[place].messages.push(changes.events.iter().filter_map(told).collect());
                }
                Err(ClientError::Rejected(Reject::Kv(KvReject::Compacted { compacted, .. }))) => {
                    let number = place.map(|place| (place, logs[place].messages.len()));
                    number.into_iter().for_each(|(place, number)| logs[place].gaps.push((number, compacted)));
                    watch = client.watch(create(compacted));
                }
                // A client with a missing or invalid token gets no events.
                Err(_) => return,
            }
        }
    }
}
