//! Compares Cairn's actors with Erlang's `gen_server` and kameo, in alternating turns on one machine.
//!
//! `cargo bench --bench actors` needs `erl` and `erlc` of Erlang/OTP 26 or later on the `PATH`. Each turn is a process of
//! its own, which prints one line for each figure: the name, a tab, and the value. The actor is a counter, and a message
//! is one integer.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::disallowed_types)] // benchmarks are the outside world

mod local;
#[expect(dead_code, reason = "its nodes are embedded")]
#[path = "../etcd/program.rs"]
mod program;
mod remote;

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use clap::{Parser, ValueEnum};
use program::Process;

/// Measures Cairn, kameo and Erlang in turns.
#[derive(Parser)]
struct Options {
    /// Number of turns for each system
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Idle actors whose memory is measured
    #[arg(long, default_value_t = 1_000_000)]
    actors: u64,
    /// Run one turn in this process
    #[arg(long, hide = true)]
    part: Option<Part>,
    /// Worker threads of that turn; 0 is tokio's current-thread runtime
    #[arg(long, hide = true, default_value_t = 0)]
    threads: usize,
    /// Passed by cargo
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum Part {
    Cairn,
    Kameo,
    Caller,
    Callee,
}

/// Returns when the process has printed its first line, with that line.
fn start(mut command: Command) -> (Process, String) {
    let what = format!("{command:?}");
    command.stdout(Stdio::piped());
    let mut process = Process::start_as_is(command);
    let line = BufReader::new(process.child.stdout.take().unwrap()).lines().next();
    (process, line.unwrap_or_else(|| panic!("{what} has ended")).unwrap())
}

/// Prints the time since `began` for each of `count` operations.
fn report(name: &str, began: Instant, count: u64) {
    println!("{name} in µs\t{}", began.elapsed().as_secs_f64() * 1e6 / count as f64);
}

fn own(part: &str, threads: usize) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--part", part, "--threads", &threads.to_string()]);
    command
}

fn output(command: &mut Command) -> String {
    let output = command.stderr(Stdio::inherit()).output().unwrap_or_else(|error| panic!("start {command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stdout));
    String::from_utf8(output.stdout).unwrap()
}

/// One turn of Erlang. Its nodes use a fixed port on loopback, so that no `epmd` is started.
fn erlang(dir: &Path, actors: u64) -> String {
    let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port().to_string();
    let cookie = format!("c{}", getrandom::u64().unwrap());
    let node = |name: &str| {
        let mut command = Command::new("erl");
        command.current_dir(dir).args(["-noshell", "+P", "4000000", "-name", name, "-setcookie", &cookie]);
        command.args(["-start_epmd", "false", "-erl_epmd_port", &port]);
        command.args(["-kernel", "inet_dist_use_interface", "{127,0,0,1}"]);
        command
    };
    let caller = || {
        let mut command = node("caller@127.0.0.1");
        command.args(["-dist_listen", "false", "-eval"]);
        command
    };
    let local = output(caller().arg(format!("counter:local({actors}), halt().")));
    let mut callee = node("callee@127.0.0.1");
    callee.args(["-eval", "counter:serve()."]);
    let _callee = start(callee);
    local + &output(caller().arg("counter:remote('callee@127.0.0.1'), halt()."))
}

fn compare(options: &Options) {
    let dir = tempfile::tempdir().unwrap();
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("benches/actors/counter.erl");
    output(Command::new("erlc").args(["-Wall", "-Werror", "-o"]).arg(dir.path()).arg(source));
    let cores = std::thread::available_parallelism().unwrap().get();
    let local = |part, threads| output(own(part, threads).args(["--actors", &options.actors.to_string()]));
    let cairn = |threads| local("cairn", threads) + &output(&mut own("caller", threads));
    let turns: [(String, &dyn Fn() -> String); 5] = [
        ("Cairn, 1 thread".into(), &|| cairn(0)),
        (format!("Cairn, {cores} threads"), &|| cairn(cores)),
        ("kameo, 1 thread".into(), &|| local("kameo", 0)),
        (format!("kameo, {cores} threads"), &|| local("kameo", cores)),
        ("Erlang".into(), &|| erlang(dir.path(), options.actors)),
    ];
    let mut figures = BTreeMap::<String, [Vec<f64>; 5]>::new();
    for _ in 0..options.rounds {
        for (column, (_, turn)) in turns.iter().enumerate() {
            for (name, value) in turn().lines().filter_map(|line| line.split_once('\t')) {
                figures.entry(name.into()).or_default()[column].push(value.parse().unwrap());
            }
        }
    }
    println!("Medians; in brackets, the multiple of the first column.\n");
    println!("| | {} |\n|---|--:|--:|--:|--:|--:|", turns.map(|(name, _)| name).join(" | "));
    for (name, columns) in figures {
        let medians = columns.map(|mut values| {
            values.sort_by(f64::total_cmp);
            values.get(values.len() / 2).copied()
        });
        let cell = |value: f64| format!("{value:.2} ({:.1})", value / medians[0].unwrap());
        println!("| {name} | {} |", medians.map(|median| median.map(cell).unwrap_or_default()).join(" | "));
    }
}

fn main() {
    let options = Options::parse();
    let Some(part) = options.part else { return compare(&options) };
    let mut runtime = match options.threads {
        0 => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    let runtime = runtime.worker_threads(options.threads.max(1)).enable_all().build().unwrap();
    // As a task, because the thread in `block_on` is no worker, and each of its wake-ups would cross threads.
    let turn = runtime.spawn(async move {
        match part {
            Part::Cairn => local::measure(&cairn::actor::System::local("bench").unwrap(), options.actors).await,
            Part::Kameo => local::measure(&local::Kameo, options.actors).await,
            Part::Caller => remote::call(options.threads).await,
            Part::Callee => remote::serve().await,
        }
    });
    runtime.block_on(turn).unwrap();
    // Stopping a million actors is not measured.
    std::process::exit(0);
}
