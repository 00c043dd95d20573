//! Compares Cairn with Restate on short workflows: one node of each, in alternating turns on one machine.
//!
//! `cargo bench --bench workflows` installs Restate's server with npm, and builds `restate/`, which implements the load
//! as a Restate service. Both go under `target`. The servers store
//! their data there too, and sync every write.
//!
//! The results are a run's latency from start to result, steps per second, and the server's CPU time and memory.
//! Handlers and clients run outside the servers, and are written in Rust for both. The first two loads use the same
//! program on both servers: calls of durable objects, and runs of steps. In the third, Cairn uses a workflow host.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::disallowed_types)] // benchmarks are the outside world

#[expect(dead_code, reason = "no node restarts")]
#[path = "../etcd/program.rs"]
mod program;
mod server;

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use cairn::client::Client;
use cairn::os;
use cairn::proto::v1::StartRun;
use cairn::proto::v1::change_run::Change;
use cairn::workflow::{Host, Run, Stop};
use clap::Parser;
use futures_util::future::join_all;
use program::Process;

const PATIENCE: Duration = Duration::from_secs(60);
const IDLE: Duration = Duration::from_secs(10);

/// Measures Restate and Cairn in turns.
#[derive(Parser)]
struct Options {
    /// Numbers of concurrent runs
    #[arg(long, value_delimiter = ',', default_value = "1,256")]
    clients: Vec<u64>,
    /// Steps of a run
    #[arg(long, default_value_t = 3)]
    steps: u64,
    /// Number of turns for each system
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Seconds of a turn
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Afterwards, create this many objects on Cairn and measure their idle cost
    #[arg(long, default_value_t = 0)]
    idle: usize,
    /// Run only Cairn, and print only its rates
    #[arg(long)]
    alone: bool,
    /// Passed by cargo
    #[arg(long, hide = true)]
    bench: bool,
}

impl Process {
    fn read(&self, file: &str) -> String {
        std::fs::read_to_string(format!("/proc/{}/{file}", self.child.id())).unwrap()
    }

    /// CPU time used so far.
    fn spent(&self) -> Duration {
        let stat = self.read("stat");
        let fields: Vec<&str> = stat.rsplit_once(')').unwrap().1.split_whitespace().collect();
        let ticks: u64 = fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap();
        Duration::from_millis(ticks * 10)
    }

    /// Memory in MiB.
    fn memory(&self) -> u64 {
        let status = self.read("status");
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
        line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() / 1024
    }
}

fn free() -> String {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string()
}

fn done(command: &mut Command) {
    assert!(command.status().unwrap_or_else(|error| panic!("start {command:?}: {error}")).success(), "{command:?}");
}

/// The program that serves the handlers and calls them.
struct Load {
    _process: Process,
    program: PathBuf,
    service: String,
}

/// Restate's server.
struct Restate {
    server: Process,
    ingress: String,
}

impl Restate {
    async fn start(dir: &Path, load: &Load) -> Self {
        let [ingress, admin, node] = [(); 3].map(|()| free());
        let mut command = Command::new(server::program());
        command.args(["--node-name", "one", "--base-dir"]).arg(dir).env("RESTATE_DISABLE_TELEMETRY", "true");
        command.env("RESTATE_INGRESS__BIND_ADDRESS", &ingress).env("RESTATE_ADMIN__BIND_ADDRESS", &admin);
        command.env("RESTATE_BIND_ADDRESS", node);
        let server = Process::start(command);
        load.register(&format!("http://{admin}")).await;
        Self { server, ingress: format!("http://{ingress}") }
    }
}

impl Load {
    fn start() -> Self {
        let manifest = Path::new(env!("CARGO_MANIFEST_DIR")).join("benches/workflows/restate/Cargo.toml");
        let target = Path::new(env!("CARGO_TARGET_TMPDIR")).join("restate-load");
        done(
            Command::new("cargo")
                .args(["build", "--release", "--manifest-path"])
                .arg(manifest)
                .arg("--target-dir")
                .arg(&target),
        );
        let (program, service) = (target.join("release/restate-load"), free());
        let mut command = Command::new(&program);
        command.args(["", &service, "0", "0", "0"]);
        let _process = Process::start(command);
        Self { _process, program, service }
    }

    /// Registers the program with either server.
    async fn register(&self, url: &str) {
        let deployment = format!(r#"{{"uri":"http://{}"}}"#, self.service);
        let register = || {
            let mut command = Command::new("curl");
            command.args(["-sf", "-o", "/dev/null", "-H", "content-type: application/json", "-d", &deployment]);
            command.arg(format!("{url}/deployments")).status().unwrap().success()
        };
        let began = Instant::now();
        while !register() {
            assert!(began.elapsed() < PATIENCE, "{url} does not get ready");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    fn run(&self, ingress: &str, clients: u64, steps: u64, seconds: u64) -> Vec<u64> {
        let numbers = [clients, steps, seconds].map(|number| number.to_string());
        let output = Command::new(&self.program).args([ingress, ""]).args(numbers).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice(&output.stdout).unwrap()
    }
}

async fn work(run: Run, steps: u64) -> Result<u64, Stop> {
    for _ in 0..steps {
        let _: u64 = run.step("step", |_| async { Ok::<u64, String>(1) }).await?;
    }
    Ok(steps)
}

/// Starts runs on Cairn from `clients` concurrent clients. Returns each run's latency in microseconds.
async fn run(client: &Client, clients: u64, steps: u64, seconds: u64) -> Vec<u64> {
    static IDS: AtomicU64 = AtomicU64::new(0);
    let until = Instant::now() + Duration::from_secs(seconds);
    let call = || async {
        let mut took = Vec::new();
        while Instant::now() < until {
            let (began, id) = (Instant::now(), IDS.fetch_add(1, Ordering::Relaxed).to_string());
            let start = Change::Start(StartRun { input: steps.to_string().into() });
            client.change_run("work", &id, start).await.unwrap();
            let (_, end) = client.run_result("work", &id).await.unwrap();
            assert_eq!(end.value, steps.to_string());
            took.push(began.elapsed().as_micros() as u64);
        }
        took
    };
    join_all((0..clients).map(|_| call())).await.concat()
}

/// The results of one turn.
#[derive(Clone, Copy)]
struct Measured {
    p50: f64,
    steps: f64,
    cost: f64,
}

fn measured(mut took: Vec<u64>, steps: u64, seconds: u64, spent: Duration) -> Measured {
    took.sort_unstable();
    let all = (took.len() as u64 * steps.max(1)) as f64;
    let p50 = took[took.len() / 2] as f64 / 1e3;
    Measured { p50, steps: all / seconds as f64, cost: spent.as_secs_f64() * 1e6 / all }
}

fn median(turns: &[Measured], of: fn(&Measured) -> f64) -> f64 {
    let mut values: Vec<f64> = turns.iter().map(of).collect();
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Prints a row for each number of clients. `ours` runs Cairn's turn with that number.
async fn compare(
    options: &Options,
    (load, restate, node): (&Load, Option<&Restate>, &Process),
    steps: u64,
    ours: impl AsyncFn(u64) -> Vec<u64>,
) {
    let unit = if steps == 0 { "call" } else { "step" };
    let Some(restate) = restate else {
        for &clients in &options.clients {
            let rate = measured(ours(clients).await, steps, options.seconds, Duration::ZERO).steps;
            println!("{clients:>12} at once {rate:>8.0} {unit}s/s");
        }
        return;
    };
    println!("runs at once  p50 ms: Restate  cairn   {unit}s/s: Restate  cairn   µs/{unit}: Restate  cairn");
    for &clients in &options.clients {
        let (mut their_turns, mut our_turns) = (Vec::new(), Vec::new());
        for _ in 0..options.rounds {
            let before = restate.server.spent();
            let took = load.run(&restate.ingress, clients, steps, options.seconds);
            their_turns.push(measured(took, steps, options.seconds, restate.server.spent() - before));
            let before = node.spent();
            let took = ours(clients).await;
            our_turns.push(measured(took, steps, options.seconds, node.spent() - before));
        }
        let [p50, steps, cost] = [|m: &Measured| m.p50, |m: &Measured| m.steps, |m: &Measured| m.cost]
            .map(|of| (median(&their_turns, of), median(&our_turns, of)));
        println!(
            "{clients:>12}  {:>15.2}  {:>5.2}  {:>16.0}  {:>5.0}  {:>16.0}  {:>5.0}",
            p50.0, p50.1, steps.0, steps.1, cost.0, cost.1
        );
    }
    println!("memory: Restate {} MiB, cairn {} MiB\n", restate.server.memory(), node.memory());
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let options = Options::parse();
    let (dir, Options { steps, seconds, .. }) = (tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap(), &options);
    let load = Load::start();
    let restate = if options.alone { None } else { Some(Restate::start(&dir.path().join("restate"), &load).await) };
    let (address, ingress, data) = (free(), free(), dir.path().join("cairn"));
    let mut command = program::cairn();
    command.args([
        "start",
        "--bootstrap",
        "--role",
        "server",
        "--listen",
        &address,
        "--ingress",
        &ingress,
        "--data-dir",
    ]);
    command.arg(&data);
    let (node, ingress) = (Process::start(command), format!("http://{ingress}"));
    load.register(&ingress).await;
    let systems = (&load, restate.as_ref(), &node);
    for (name, steps) in [("calls of objects", 0), ("runs of steps", *steps)] {
        println!("{name}, with the same program");
        compare(&options, systems, steps, async |clients| load.run(&ingress, clients, steps, *seconds)).await;
    }
    let client = || Client::new(os::client_io(None).unwrap(), &[address.parse().unwrap()], PATIENCE);
    let host = Host::new(os::client_io(None).unwrap(), client()).workflow("work", 1, work);
    let serves = tokio::spawn(host.serve());
    let (client, began) = (client(), Instant::now());
    while client.change_run("work", "first", Change::Start(StartRun { input: "1".into() })).await.is_err() {
        assert!(began.elapsed() < PATIENCE, "our node does not get ready");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    println!("runs of steps, on Cairn in a workflow host");
    compare(&options, systems, *steps, async |clients| run(&client, clients, *steps, *seconds).await).await;
    assert!(!serves.is_finished(), "the host has ended");
    serves.abort();
    if options.idle > 0 {
        let (size, mut made) = (|| std::fs::metadata(data.join("state-0.redb")).unwrap().len() >> 20, 0);
        let idle = async |objects: usize| {
            tokio::time::sleep(IDLE).await;
            let before = node.spent();
            tokio::time::sleep(IDLE).await;
            let (spent, memory) = (node.spent() - before, node.memory());
            println!(
                "{objects} more objects: {spent:?} of CPU time in {IDLE:?}, {memory} MiB of memory, {} MiB of state",
                size()
            );
        };
        idle(0).await;
        while made < options.idle {
            made += load.run(&ingress, 256, 0, *seconds).len();
        }
        idle(made).await;
    }
}
