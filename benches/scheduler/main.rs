//! The scheduler: three real members with thousands of lightweight workers, and one real node with short tasks.
//!
//! `cargo bench --bench scheduler` needs nothing else. With `--nomad PROGRAM` the short tasks also run on Nomad. Nomad
//! calls out by default, so run that in a network namespace without a route (docs/reference/performance.md).

#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::disallowed_types)] // benchmarks are the outside world

#[allow(dead_code)] // the benchmark of etcd uses the rest
#[path = "../etcd/cluster.rs"]
mod cluster;
#[path = "../../tests/foreign/peer.rs"]
mod peer;
#[path = "../etcd/program.rs"]
mod program;
mod scale;
mod short_tasks;
mod workers;

use std::path::PathBuf;
use std::time::Duration;

use cairn::client::Client;
use clap::Parser;
use cluster::until;

/// Measures placement at scale, and the latency of short tasks.
#[derive(Parser)]
struct Options {
    /// The sizes of the clusters; 0 skips them
    #[arg(long, value_delimiter = ',', default_value = "1000,10000")]
    workers: Vec<u64>,
    /// Instances for each worker
    #[arg(long, default_value_t = 20)]
    instances: u64,
    /// Short tasks on one node; 0 skips them
    #[arg(long, default_value_t = 300)]
    tasks: usize,
    /// Nomad's program, to run the short tasks on, too
    #[arg(long, value_name = "PROGRAM")]
    nomad: Option<PathBuf>,
    /// Passed by cargo
    #[arg(long, hide = true)]
    bench: bool,
}

fn client(endpoints: &[String]) -> Client {
    let endpoints: Vec<_> = endpoints.iter().map(|address| address.parse().unwrap()).collect();
    Client::new(cairn::os::client_io(None).unwrap(), &endpoints, Duration::from_secs(60))
}

fn median_ms(mut times: Vec<Duration>) -> f64 {
    times.sort_unstable();
    times[times.len() / 2].as_secs_f64() * 1e3
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let options = Options::parse();
    let directory = || tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    if options.tasks > 0 {
        short_tasks::measure(directory().path(), options.tasks, options.nomad.as_deref()).await;
    }
    let mut costs = Vec::new();
    for workers in options.workers.iter().filter(|workers| **workers > 0) {
        costs.push(scale::measure(directory().path(), *workers, options.instances).await);
    }
    if let [first, .., last] = costs[..] {
        println!("a placement costs {:.2} times as much in the last cluster as in the first", last / first);
    }
}
