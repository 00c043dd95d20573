//! `cairn bench`: throughput and latency of a cluster, compared with those of the disk.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_model::error::{Context, Fault};
use cairn_model::io::Clock;
use cairn_model::time::Monotonic;
use cairn_sdk::client::{Client, ClientError};
use clap::{Args, ValueEnum};
use futures_util::{TryStreamExt as _, stream};
use serde::Serialize;

use crate::units::whole;
use crate::{Connection, Failure, Output, output};

/// Durable writes that are timed for the baseline.
const SYNCS: usize = 200;
const KEYS: u64 = 10_000;
/// Bounds the values that are written for a load of reads.
const READ_BYTES_MAX: u64 = 32 << 20;
/// An operation that takes this long is reported, because percentiles hide an outage.
const STALL: Duration = Duration::from_secs(1);

/// Options of the benchmark.
#[derive(Args)]
pub struct Load {
    /// Operation that each client repeats
    operation: Operation,
    /// Number of concurrent clients, from 1 to 10000
    #[arg(long, default_value_t = 1, value_parser = whole::<u32>("number of clients", 1..=10_000))]
    clients: u32,
    /// Number of connections that the clients share, from 1 to 1000
    #[arg(long, default_value_t = 8, value_parser = whole::<u32>("number of connections", 1..=1_000))]
    connections: u32,
    /// Duration in seconds, from 1 to 3600
    #[arg(long, default_value_t = 5, value_parser = whole::<u64>("number of seconds", 1..=3_600))]
    seconds: u64,
    /// Size of each value in bytes, from 1 to 1000000
    #[arg(long, default_value_t = 256, value_parser = whole::<u32>("number of bytes", 1..=1_000_000))]
    value_bytes: u32,
    /// Directory in which 200 durable 4 KiB writes are timed for comparison; choose the disk of the nodes
    #[arg(long, default_value = ".")]
    disk: PathBuf,
}

#[derive(Clone, Copy, ValueEnum)]
enum Operation {
    /// Write to 10,000 keys under bench/
    Put,
    /// Write these keys, up to 32 MiB of them, and then read them linearizably
    Get,
}

#[derive(Default)]
struct Tally {
    latencies: Vec<Duration>,
    failures: u64,
    last_failure: Option<ClientError>,
}

#[derive(Serialize)]
struct Report {
    clients: u32,
    per_second: f64,
    p50_ms: f64,
    p99_ms: f64,
    max_ms: f64,
    failures: u64,
    disk_sync_p50_ms: f64,
    p50_to_disk_sync: f64,
}

impl Load {
    pub(crate) async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let sync = cairn_drivers::time_syncs(&self.disk, SYNCS)
            .context(|| format!("time the disk under {}", self.disk.display()))
            .map(|mut times| percentile(&mut times, 50))?;
        let (io, login) = (connection.access.client_io()?, connection.login()?);
        let connect = || connection.connect(io.clone(), login.as_ref());
        let shared: Vec<Client> = (0..self.connections.min(self.clients)).map(|_| connect()).collect();
        // Open sessions before timing starts; this also reports an unreachable cluster at once.
        for client in &shared {
            client.put(b"bench/", b"", None).await?;
        }
        let keys = self.prepare(&shared[0]).await?;
        let tally = Arc::new(Mutex::new(Tally::default()));
        let until = io.clock.now() + Duration::from_secs(self.seconds);
        let (done, mut all_done) = tokio::sync::mpsc::channel::<()>(1);
        let tasks: Vec<_> = (0..self.clients)
            .map(|number| {
                let client = shared[number as usize % shared.len()].clone();
                let (operation, value) = (self.operation, vec![b'x'; self.value_bytes as usize]);
                let (clock, tally, done) = (io.clock.clone(), tally.clone(), done.clone());
                let work = async move {
                    let own = load(&*clock, &client, operation, keys_of(number, keys), &value, until).await;
                    let mut all = tally.lock().expect("no code panics while it holds the tally");
                    all.latencies.extend(own.latencies);
                    all.failures += own.failures;
                    all.last_failure = own.last_failure.or(all.last_failure.take());
                    drop(done);
                };
                io.spawn.spawn("bench client", Box::pin(work))
            })
            .collect();
        drop(done);
        all_done.recv().await;
        drop(tasks);
        let tally = std::mem::take(&mut *tally.lock().expect("no code panics while it holds the tally"));
        self.report(connection.output, tally, sync)
    }

    /// Writes the keys that a load of reads needs, and returns how many keys the load uses.
    async fn prepare(&self, client: &Client) -> Result<u64, ClientError> {
        let Operation::Get = self.operation else { return Ok(KEYS) };
        let count = KEYS.min(READ_BYTES_MAX / u64::from(self.value_bytes));
        let value = &vec![b'x'; self.value_bytes as usize];
        let put = |number| async move { client.put(key(number).as_bytes(), value, None).await.map(drop) };
        stream::iter((0..count).map(Ok)).try_for_each_concurrent(count as usize / 16, put).await.map(|()| count)
    }

    fn report(&self, as_what: Output, mut tally: Tally, sync: Duration) -> Result<(), Failure> {
        let times = &mut tally.latencies;
        if times.is_empty() {
            let why = tally.last_failure.map_or("none finished in time".into(), |error| error.to_string());
            return Err(Fault::new(format!("no operation succeeded: {why}")).into());
        }
        let rate = times.len() as f64 / self.seconds as f64;
        let (p50, p99) = (percentile(times, 50), percentile(times, 99));
        let longest = percentile(times, 100);
        let millis = |span: Duration| span.as_secs_f64() * 1_000.0;
        let ratio = p50.as_secs_f64() / sync.as_secs_f64();
        match as_what {
            Output::Json => output::json(&Report {
                clients: self.clients,
                per_second: rate,
                p50_ms: millis(p50),
                p99_ms: millis(p99),
                max_ms: millis(longest),
                failures: tally.failures,
                disk_sync_p50_ms: millis(sync),
                p50_to_disk_sync: ratio,
            }),
            _ => {
                let row = vec![
                    self.clients.to_string(),
                    format!("{rate:.0}"),
                    format!("{:.2} ms", millis(p50)),
                    format!("{:.2} ms", millis(p99)),
                    tally.failures.to_string(),
                    format!("{:.2} ms", millis(sync)),
                    format!("{ratio:.1}"),
                ];
                output::table(
                    as_what,
                    &["CLIENTS", "PER SECOND", "P50", "P99", "FAILED", "DISK SYNC P50", "P50 / SYNC"],
                    &[row],
                );
            }
        }
        if longest >= STALL {
            tell!("warning: the slowest operation took {longest:.1?}");
        }
        if let Some(error) = tally.last_failure {
            tell!("the last failure: {error}");
        }
        Ok(())
    }
}

fn key(number: u64) -> String {
    format!("bench/{number:04}")
}

/// The endless keys of a client, scattered over the first `count`.
fn keys_of(client: u32, count: u64) -> impl Iterator<Item = String> {
    (1..).map(move |turn: u64| key((u64::from(client) * 7_919 + turn * 104_729) % count))
}

async fn load(
    clock: &dyn Clock,
    client: &Client,
    operation: Operation,
    keys: impl Iterator<Item = String>,
    value: &[u8],
    until: Monotonic,
) -> Tally {
    let mut tally = Tally::default();
    for key in keys {
        let began = clock.now();
        if began >= until {
            break;
        }
        let result = match operation {
            Operation::Put => client.put(key.as_bytes(), value, None).await.map(drop),
            Operation::Get => client.get(key.as_bytes()).await.map(drop),
        };
        match result {
            Ok(()) => tally.latencies.push(clock.now().since(began)),
            Err(error) => {
                tally.failures += 1;
                tally.last_failure = Some(error);
            }
        }
    }
    tally
}

/// The value below which `percent` of the values lie. Sorts them.
fn percentile(values: &mut [Duration], percent: usize) -> Duration {
    values.sort_unstable();
    values[(values.len() - 1) * percent / 100]
}
