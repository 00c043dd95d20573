//! Noisy neighbours: how one client's large request delays another's sequential puts. Both call the leader.

use std::cell::Cell;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cairn::proto::etcdserverpb::kv_client::KvClient;
use cairn::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use cairn::proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, StatusRequest};
use futures_util::future::join_all;

use super::cluster::Cluster;
use super::load;

/// The number of 1 MB values.
const LARGE_VALUES: usize = 800;

/// Prints a line for each kind of request.
pub async fn measure(cluster: &Cluster, keys: usize) {
    let (leader, _) = leader(cluster).await;
    let (mut kv, address) = (KvClient::new(cluster.channel(leader)), &cluster.endpoints[leader]);
    load::fill(cluster, keys, load::VALUE_BYTES, |number| format!("small/{number:08}").into()).await;
    for number in 0..LARGE_VALUES {
        let put = PutRequest {
            key: format!("big/{number:03}").into(),
            value: vec![b'x'; 1_000_000].into(),
            ..PutRequest::default()
        };
        kv.put(put).await.unwrap();
    }
    let range = |key: &'static str, end: &'static str| RangeRequest {
        key: key.into(),
        range_end: end.into(),
        ..RangeRequest::default()
    };
    println!("{:<36} seconds   longest put in ms   more memory in MiB   elections", cluster.name);
    let keys_only = RangeRequest { keys_only: true, ..range("big/", "big0") };
    beside(cluster, "keys_only over 800 MB", async { drop(kv.range(keys_only).await.unwrap()) }).await;
    beside(cluster, "small keys in pages of 1,000", async {
        let mut page = RangeRequest { limit: 1_000, ..range("small/", "small0") };
        while let answer = kv.range(page.clone()).await.unwrap().into_inner()
            && answer.more
        {
            page.key = [&answer.kvs.last().unwrap().key[..], &[0]].concat().into();
            page.revision = if page.revision > 0 { page.revision } else { answer.header.unwrap().revision };
        }
    })
    .await;
    let slow = (0..40).map(|_| as_json(address, "big/", "big/050", Duration::from_secs(12)));
    beside(cluster, "40 readers of 50 MB stall for 12 s", async { drop(join_all(slow).await) }).await;
    for (what, key, end) in
        [("200 values of 1 MB as JSON", "big/", "big/200"), ("all small keys as JSON", "small/", "small0")]
    {
        beside(cluster, what, async { assert!(as_json(address, key, end, Duration::ZERO).await) }).await;
    }
    let delete = DeleteRangeRequest { key: "big/".into(), range_end: "big0".into(), prev_kv: false };
    let revision = kv.delete_range(delete).await.unwrap().into_inner().header.unwrap().revision;
    let mut compact = tonic::Request::new(CompactionRequest { revision, physical: true });
    compact.set_timeout(Duration::from_secs(200));
    beside(cluster, "compaction of 800 values of 1 MB", async { drop(kv.compact(compact).await.unwrap()) }).await;
}

/// Returns the leader's index and term.
async fn leader(cluster: &Cluster) -> (usize, u64) {
    for number in (0..3).cycle().take(30_000) {
        let status =
            MaintenanceClient::new(cluster.channel(number)).status(StatusRequest {}).await.unwrap().into_inner();
        if status.header.unwrap().member_id == status.leader {
            return (number, status.raft_term);
        }
    }
    panic!("no member of {} leads", cluster.name)
}

async fn beside(cluster: &Cluster, what: &str, request: impl Future<Output = ()>) {
    let ((number, term), memory) = (leader(cluster).await, cluster.memory());
    let (mut longest, mut peak, took) = (Duration::ZERO, memory, Cell::new(None));
    let puts = async {
        let mut kv = KvClient::new(cluster.channel(number));
        while took.get().is_none() {
            let began = Instant::now();
            let _ = kv.put(PutRequest { key: "neighbour".into(), ..PutRequest::default() }).await;
            (longest, peak) = (longest.max(began.elapsed()), peak.max(cluster.memory()));
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let request = async {
        let began = Instant::now();
        request.await;
        took.set(Some(began.elapsed().as_secs_f64()));
    };
    tokio::join!(puts, request);
    let elections = leader(cluster).await.1 - term;
    println!(
        "{what:<36} {:>7.2} {:>19} {:>20} {elections:>11}",
        took.get().unwrap(),
        longest.as_millis(),
        (peak - memory) >> 20
    );
}

/// Requests a range as JSON and reads the response after `pause`. Returns whether it succeeded.
async fn as_json(address: &str, key: &str, end: &str, pause: Duration) -> bool {
    let body = format!(r#"{{"key":"{}","range_end":"{}"}}"#, STANDARD.encode(key), STANDARD.encode(end));
    let mut socket = TcpStream::connect(address).unwrap();
    let head =
        format!("POST /v3/kv/range HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\nContent-Length: {}", body.len());
    socket.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).unwrap();
    tokio::time::sleep(pause).await;
    let read = move || {
        let mut status = [0; 12];
        socket.read_exact(&mut status).is_ok()
            && std::io::copy(&mut socket, &mut std::io::sink()).is_ok()
            && status.ends_with(b"200")
    };
    tokio::task::spawn_blocking(read).await.unwrap()
}
