//! Compares Cairn with etcd: three members of each get the same load over the same protocol, in alternating turns on
//! one machine.
//!
//! `cargo bench --bench etcd` runs the default loads. Select loads by name, as in
//! `cargo bench --bench etcd -- put get --clients 1,256`. etcd is built first, which needs Go (see
//! `tests/foreign/peer.rs`). Both systems store their data under `target` and sync every write.
//!
//! The results are operations per second, latency (p50 and p99), and the servers' CPU time per operation. CPU time does
//! not depend on the load generator, which runs on the same cores.
//!
//! The load `own` compares pipelined writes from one Cairn client, which etcd's clients cannot do, with the raw disk.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::disallowed_types)] // benchmarks are the outside world

mod cluster;
mod load;
mod neighbours;
mod own;
#[path = "../../tests/foreign/peer.rs"]
mod peer;
mod program;

use clap::Parser;
use cluster::Cluster;
use load::{Kind, Measured};

/// Measures etcd and Cairn in turns.
#[derive(Parser)]
struct Options {
    /// Loads to run: put, get, get-serializable, mixed, watch, keep-alive, own, large, neighbours; by default all but
    /// the last two
    loads: Vec<String>,
    /// Numbers of concurrent clients
    #[arg(long, value_delimiter = ',', default_value = "1,64,256,1000")]
    clients: Vec<usize>,
    /// Number of turns for each system
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Seconds of a turn
    #[arg(long, default_value_t = 4)]
    seconds: u64,
    /// Keys of the loads `large` and `neighbours`
    #[arg(long, default_value_t = 1_000_000)]
    keys: usize,
    /// Watchers of the load `large`
    #[arg(long, default_value_t = 10_000)]
    watchers: usize,
    /// Send each client's puts and gets to all members in turn, as etcd's Go client does
    #[arg(long)]
    rotate: bool,
    /// Run only Cairn, and print only its rates
    #[arg(long)]
    alone: bool,
    /// Enable lease reads on Cairn's leader
    #[arg(long)]
    lease_reads: bool,
    /// Connection threads per Cairn member [default: one for each core]
    #[arg(long)]
    threads: Option<usize>,
    /// Passed by cargo
    #[arg(long, hide = true)]
    bench: bool,
}

// The same allocator as in the `node` binary.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() {
    let options = Options::parse();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(measure(&options));
}

async fn measure(options: &Options) {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    if options.loads.is_empty() || options.loads.iter().any(|name| name == "own") {
        own::measure(dir.path(), options.rounds, options.seconds).await;
    }
    if options.loads == ["own"] {
        return;
    }
    let threads = options.threads.map(|threads| format!("--connection-threads={threads}"));
    let ours: Vec<String> = threads.into_iter().chain(options.lease_reads.then(|| "--lease-reads".into())).collect();
    let mut clusters = Vec::new();
    if !options.alone {
        clusters.push(Cluster::etcd(&dir.path().join("etcd")).await);
    }
    clusters.push(Cluster::cairn(&dir.path().join("cairn"), &ours).await);
    let wanted = |kind: &Kind| options.loads.is_empty() || options.loads.iter().any(|name| name == kind.name());
    if Kind::ALL.iter().any(wanted) && !options.alone {
        println!(
            "load              clients            etcd/s       cairn/s  ratio   p50 ms: etcd  cairn   p99 ms: etcd  cairn   µs/op: etcd  cairn  ratio   busiest thread: etcd  cairn"
        );
    }
    for kind in Kind::ALL.into_iter().filter(wanted) {
        for &clients in &options.clients {
            for cluster in &clusters {
                load::prepare(cluster, kind).await;
            }
            let mut turns: [Vec<Measured>; 2] = Default::default();
            for _ in 0..options.rounds {
                for (cluster, turns) in clusters.iter().zip(&mut turns) {
                    turns.push(load::run(cluster, kind, clients, options.seconds, options.rotate).await);
                }
            }
            match turns {
                [ours, _] if options.alone => {
                    println!("{:<17} {clients:>7} clients {:>8.0}/s", kind.name(), Measured::median(ours).rate);
                }
                both => report(kind, clients, both.map(Measured::median)),
            }
        }
    }
    if !options.loads.is_empty() || Kind::ALL.iter().any(wanted) {
        let memory: Vec<String> =
            clusters.iter().map(|cluster| format!("{} {} MiB", cluster.name, cluster.memory() >> 20)).collect();
        println!("memory of three members: {}", memory.join(", "));
    }
    if options.loads.iter().any(|name| name == "neighbours") {
        for cluster in clusters.iter().rev() {
            neighbours::measure(cluster, options.keys).await;
        }
    }
    if options.loads.iter().any(|name| name == "large") {
        for cluster in &mut clusters {
            load::large(cluster, options.keys, options.watchers).await;
        }
    }
}

fn report(kind: Kind, clients: usize, [etcd, cairn]: [Measured; 2]) {
    let millis = |span: std::time::Duration| span.as_secs_f64() * 1_000.0;
    println!(
        "{:<17} {clients:>7}  {:>16.0}  {:>12.0}  {:>5.2}  {:>13.2}  {:>5.2}  {:>13.2}  {:>5.2}  {:>12.0}  {:>5.0}  {:>5.2}  {:>21.1}  {:>5.1}",
        kind.name(),
        etcd.rate,
        cairn.rate,
        cairn.rate / etcd.rate,
        millis(etcd.p50),
        millis(cairn.p50),
        millis(etcd.p99),
        millis(cairn.p99),
        etcd.cost * 1e6,
        cairn.cost * 1e6,
        cairn.cost / etcd.cost,
        etcd.busiest * 1e6,
        cairn.busiest * 1e6,
    );
    for (name, failures) in [("etcd", etcd.failures), ("cairn", cairn.failures)] {
        if failures > 0 {
            println!("  {name}: {failures} failed");
        }
    }
}
