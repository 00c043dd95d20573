//! Floods three members beside a light client, a task and a service. The floods of keys also run on etcd.
//!
//! Each load first runs with enough callers to saturate the cluster, and then with ten times as many. The light client
//! has the flood's identity, and puts a small value through a follower every 20 ms.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::disallowed_types)] // benchmarks are the outside world

#[allow(dead_code)] // the benchmark of etcd uses the rest
#[path = "../etcd/cluster.rs"]
mod cluster;
mod embedded;
mod loads;
#[path = "../../tests/foreign/peer.rs"]
mod peer;
#[path = "../etcd/program.rs"]
mod program;
#[allow(dead_code)] // the tests use the rest
#[path = "../../tests/process/running.rs"]
mod running;

use std::path::Path;
use std::time::{Duration, Instant};

use cairn::proto::etcdserverpb::StatusRequest;
use cairn::proto::etcdserverpb::kv_client::KvClient;
use cairn::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use clap::Parser;
use cluster::Cluster;
use futures_util::future::join_all;
use loads::{Connection, Load, put, txn};
use running::Running;
use tokio::time::sleep;

/// Measures what a flood costs other clients and running work.
#[derive(Parser)]
struct Options {
    /// The loads to run
    #[arg(long, value_delimiter = ',', default_value = "small,large,comparisons,runs,tuples,executors,uploads")]
    loads: Vec<Load>,
    /// Seconds of each flood
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// Leave etcd out; building it needs Go
    #[arg(long)]
    no_etcd: bool,
    /// Be a member with an executor
    #[arg(long, hide = true, num_args = 2..=3)]
    member: Vec<String>,
    /// Passed by cargo
    #[arg(long, hide = true)]
    bench: bool,
}

/// Returns the acknowledged requests a second.
async fn flood(cluster: &Cluster, load: Load, callers: usize, span: Duration) -> f64 {
    let began = Instant::now();
    let connections: Vec<_> = (0..12).map(|number| Connection::to(cluster, number)).collect();
    let each = connections.iter().cycle().take(callers).map(async |connection| {
        let mut done = 0;
        while began.elapsed() < span {
            match load.call(connection).await {
                true => done += 1,
                false => sleep(Duration::from_millis(50)).await,
            }
        }
        done
    });
    f64::from(join_all(each).await.into_iter().sum::<u32>()) / began.elapsed().as_secs_f64()
}

/// The 99th percentile of the light client's puts, with their retries. It has its own thread, so that it does not wait
/// for the flood's.
#[tokio::main(flavor = "current_thread")]
async fn light(address: String, span: Duration) -> Duration {
    let mut client =
        KvClient::new(tonic::transport::Endpoint::from_shared(format!("http://{address}")).unwrap().connect_lazy());
    let end = Instant::now() + span;
    let mut times = Vec::new();
    while Instant::now() < end {
        let began = Instant::now();
        while client.txn(txn(vec![put("light".into(), 100)])).await.is_err() && Instant::now() < end {
            sleep(Duration::from_millis(20)).await;
        }
        times.push(began.elapsed());
        sleep(Duration::from_millis(20)).await;
    }
    times.sort_unstable();
    times[times.len() * 99 / 100]
}

async fn term(cluster: &Cluster) -> u64 {
    MaintenanceClient::new(cluster.channel(0)).status(StatusRequest {}).await.unwrap().into_inner().raft_term
}

/// Prints a row, and returns the elections.
async fn measure(cluster: &Cluster, load: Load, span: Duration) -> u64 {
    load.prepare(&Connection::to(cluster, 0)).await;
    let before = term(cluster).await;
    let peak = flood(cluster, load, load.callers(), span / 4).await;
    let follower = cluster.endpoints[1].clone();
    let light = std::thread::spawn(move || light(follower, span));
    let watch_memory = async {
        let mut most = 0;
        while !light.is_finished() {
            most = cluster.memory().max(most);
            sleep(Duration::from_millis(250)).await;
        }
        most >> 20
    };
    let (rate, memory) = tokio::join!(flood(cluster, load, 10 * load.callers(), span), watch_memory);
    let elections = term(cluster).await - before;
    println!(
        "| {load:?} | {} | {peak:.0} | {:.0} % | {} ms | {elections} | {memory} MiB |",
        cluster.name,
        rate / peak * 100.0,
        light.join().unwrap().as_millis()
    );
    elections
}

fn cairn(cluster: &Cluster, words: &[&str]) -> String {
    let output = running::node().args(words).env("CAIRN_ENDPOINTS", cluster.endpoints.join(",")).output().unwrap();
    assert!(output.status.success(), "{words:?}: {}", running::text(&output.stderr));
    running::text(&output.stdout)
}

async fn on_cairn(dir: &Path, load: Load, span: Duration) {
    let cluster = match load {
        Load::Executors => Cluster::of_members(dir, embedded::start).await,
        _ => Cluster::cairn(dir, &[]).await,
    };
    let _worker = Running::member(dir, "worker", "127.0.0.1:0", &["--role", "worker", "--join", &cluster.endpoints[2]]);
    let job = dir.join("web.toml");
    std::fs::write(
        &job,
        "name = 'web'\nrun = 'always'\ncommand = ['sleep', '3600']\nports = ['http']\nhealth = { exec = ['true'] }",
    )
    .unwrap();
    cairn(&cluster, &["task", "submit", "--name", "long", "--", "sleep", "3600"]);
    cairn(&cluster, &["job", "run", job.to_str().unwrap()]);
    let work = || {
        cairn(&cluster, &["task", "status", "long", "-o", "simple"])
            + &cairn(&cluster, &["kv", "list", "--prefix", "/services/", "-o", "simple"])
    };
    let before = work();
    assert_eq!(measure(&cluster, load, span).await, 0, "the flood has caused an election");
    assert_eq!(work(), before, "the flood has cost a task or an address");
}

fn main() {
    let options = Options::parse();
    if options.member.is_empty() { measure_all(options) } else { embedded::run(&options.member) }
}

#[tokio::main(flavor = "current_thread")]
async fn measure_all(options: Options) {
    let span = Duration::from_secs(options.seconds);
    let directory = || tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    println!(
        "| load | system | saturated, a second | kept in the flood | light p99 | elections | memory |\n|---|---|--:|--:|--:|--:|--:|"
    );
    for load in options.loads {
        on_cairn(directory().path(), load, span).await;
        if load.is_of_keys() && !options.no_etcd {
            measure(&Cluster::etcd(directory().path()).await, load, span).await;
        }
    }
}
