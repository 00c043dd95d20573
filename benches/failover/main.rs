//! Measures how long callers wait when one machine fails, beside etcd and Restate.
//!
//! `cargo bench --bench failover`, as root, builds etcd with Go, installs Restate's server with npm and its Python SDK
//! with pip, all under `target`, and starts `matrix.py`. That script runs this program again as the Rust callers, and as
//! the host of their workflow and actors.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::disallowed_types)] // benchmarks are the outside world

mod callers;
#[path = "../../tests/foreign/peer.rs"]
mod peer;
#[path = "../etcd/program.rs"]
#[expect(dead_code, reason = "matrix.py ends the nodes")]
mod program;
#[path = "../workflows/server.rs"]
mod restate;

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::{Parser, ValueEnum};

/// Lets one machine fail in a new cluster for each case, and prints the longest waits.
#[derive(Parser)]
struct Options {
    /// The cases, such as `leader-silent`; by default all of matrix.py
    cases: Vec<String>,
    #[arg(long, value_delimiter = ',', default_value = "cairn,etcd,restate")]
    systems: Vec<System>,
    /// Clusters for each case and system
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    #[arg(long, hide = true)]
    role: Option<Role>,
    /// Passed by cargo
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum System {
    Cairn,
    Etcd,
    Restate,
}

#[derive(Clone, Copy, ValueEnum)]
enum Role {
    Callers,
    Host,
}

fn main() {
    let options = Options::parse();
    match options.role {
        Some(Role::Callers) => callers::call(),
        Some(Role::Host) => callers::host(),
        None => run_matrix(&options),
    }
}

fn run_matrix(options: &Options) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut matrix = Command::new(python(root));
    matrix.arg(root.join("benches/failover/matrix.py")).args(&options.cases);
    matrix.arg("--rounds").arg(options.rounds.to_string());
    matrix.arg("--callers").arg(std::env::current_exe().unwrap());
    matrix.arg("--logs").arg(Path::new(env!("CARGO_TARGET_TMPDIR")).join("failover"));
    for system in &options.systems {
        match system {
            System::Cairn => matrix.arg("--cairn").arg(program::cairn().get_program()),
            System::Etcd => matrix.arg("--etcd").arg(peer::program("etcd")),
            System::Restate => matrix.arg("--restate").arg(restate::program()),
        };
    }
    panic!("{}", matrix.exec());
}

/// A Python that has Restate's SDK.
fn python(root: &Path) -> PathBuf {
    let environment = Path::new(env!("CARGO_TARGET_TMPDIR")).join("failover-python");
    let python = environment.join("bin/python");
    assert!(Command::new("python3").args(["-m", "venv"]).arg(&environment).status().unwrap().success());
    let mut pip = Command::new(&python);
    pip.args(["-m", "pip", "install", "-qr"]).arg(root.join("examples/shop/requirements.txt"));
    assert!(pip.status().unwrap().success());
    python
}
