//! The kinds of flood.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cairn::client::Client;
use cairn::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use cairn::proto::etcdserverpb::kv_client::KvClient;
use cairn::proto::etcdserverpb::request_op::Request;
use cairn::proto::etcdserverpb::{Compare, PutRequest, RequestOp, TxnRequest};
use cairn::proto::v1::change_run::Change;
use cairn::proto::v1::command::Kind;
use cairn::proto::v1::{File, KeepHost, Served, StartRun};
use clap::ValueEnum;
use tonic::transport::Channel;

use super::cluster::Cluster;
use super::embedded::Counters;

static ZEROS: [u8; 1 << 20] = [0; _];
const PIECE_BYTES: usize = 512 << 10;
const PIECES: usize = 8;
/// The SHA-256 of that many pieces of zeros.
const BLOB_HASH: &str = "bb9f8df61474d25e71fa00722318cd387396ca1736605e1248821cc0de3d3af8";

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
pub enum Load {
    /// Values of 100 bytes
    Small,
    /// Values of 1 MB
    Large,
    /// Transactions that compare the values of 100,000 keys
    Comparisons,
    /// Starts of workflow runs
    Runs,
    /// A tuple is written and taken
    Tuples,
    /// Commands of an executor that each change 500 rows
    Executors,
    /// A blob of 4 MiB, again and again
    Uploads,
}

/// A connection to one member, for etcd's API and for Cairn's.
pub struct Connection {
    channel: Channel,
    client: Client,
}

impl Connection {
    pub fn to(cluster: &Cluster, number: usize) -> Self {
        let address = cluster.endpoints[number % cluster.endpoints.len()].parse().unwrap();
        let client = Client::new(cairn::os::client_io(None).unwrap(), &[address], Duration::from_secs(10));
        Self { channel: cluster.channel(number), client }
    }

    async fn txn(&self, request: TxnRequest) -> bool {
        KvClient::new(self.channel.clone()).txn(request).await.is_ok()
    }
}

pub fn put(key: String, bytes: usize) -> RequestOp {
    let put = PutRequest { key: key.into(), value: Bytes::from_static(&ZEROS[..bytes]), ..Default::default() };
    RequestOp { request: Some(Request::RequestPut(put)) }
}

pub fn txn(success: Vec<RequestOp>) -> TxnRequest {
    TxnRequest { success, ..Default::default() }
}

impl Load {
    pub fn is_of_keys(self) -> bool {
        matches!(self, Self::Small | Self::Large | Self::Comparisons)
    }

    /// How many callers saturate the cluster.
    pub fn callers(self) -> usize {
        match self {
            Self::Small | Self::Runs | Self::Tuples => 200,
            Self::Large | Self::Comparisons | Self::Executors | Self::Uploads => 12,
        }
    }

    pub async fn prepare(self, connection: &Connection) {
        match self {
            Self::Comparisons => {
                for batch in 0..1_000 {
                    let puts = (0..100).map(|key| put(format!("fill/{batch}/{key}"), 100));
                    assert!(connection.txn(txn(puts.collect())).await);
                }
            }
            // The cluster starts only workflows that a host has served.
            Self::Runs => {
                let serves = vec![Served { workflow: "flood".into(), version: 1 }];
                let host = KeepHost { id: 1, serves, protocol: 1, ..KeepHost::default() };
                connection.client.execute(Kind::KeepHost(host)).await.unwrap();
            }
            _ => {}
        }
    }

    /// Returns whether the request was acknowledged.
    pub async fn call(self, connection: &Connection) -> bool {
        static RUNS: AtomicU64 = AtomicU64::new(0);
        let client = &connection.client;
        match self {
            Self::Small => connection.txn(txn(vec![put("flood".into(), 100)])).await,
            Self::Large => connection.txn(txn(vec![put("flood".into(), 1_000_000)])).await,
            Self::Comparisons => {
                let compare = Compare {
                    key: "fill/".into(),
                    range_end: "fill0".into(),
                    target: CompareTarget::Value.into(),
                    result: CompareResult::NotEqual.into(),
                    target_union: Some(TargetUnion::Value("y".into())),
                };
                connection.txn(TxnRequest { compare: vec![compare], ..txn(vec![put("flood".into(), 100)]) }).await
            }
            Self::Runs => {
                let id = RUNS.fetch_add(1, Ordering::Relaxed).to_string();
                client.change_run("flood", &id, Change::Start(StartRun { input: "1".into() })).await.is_ok()
            }
            Self::Tuples => {
                let space = client.tuples("flood");
                space.write(("job",)).await.is_ok() && space.take(("job",), Duration::ZERO).await.is_ok()
            }
            Self::Executors => client.executor::<Counters>().propose(500).await.is_ok(),
            Self::Uploads => {
                let file = File { hash: BLOB_HASH.into(), bytes: (PIECES * PIECE_BYTES) as u64, name: "zeros".into() };
                let pieces = || (0..PIECES).map(|_| Ok(Bytes::from_static(&ZEROS[..PIECE_BYTES])));
                client.send_file(&file, pieces).await.is_ok()
            }
        }
    }
}
