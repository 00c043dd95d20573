//! `cairn-wasm`: compiles and runs WebAssembly programs for Cairn's workers, with wasmtime.
//!
//! A worker starts it as it starts any program, so health checks, updates, output, limits and fencing are the shim's.
//!
//! | file | owns |
//! |---|---|
//! | `plan` | what the worker passes |
//! | `program` | compiling and loading; which kind of program a file is |
//! | `instance`, `memory` | what one instance may reach, and how much memory it gets |
//! | `network`, `keys` | outgoing requests; `wasi:keyvalue` and `wasi:config` |
//! | `command`, `http`, `object` | running each kind |
//! | `server` | the listener of the last two, its bounds, and its graceful end |

mod command;
mod http;
mod instance;
mod keys;
mod memory;
mod network;
mod object;
mod plan;
mod program;
mod server;

use std::path::Path;
use std::process::ExitCode;

use wasmtime::Result;

use self::instance::Shared;
use self::plan::Plan;
use self::program::Program;

const USAGE: &str = "cairn-wasm is started by a worker. To run a program: cairn run --wasm FILE";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args_os().skip(1).map(|word| word.to_string_lossy().into()).collect();
    let ended = match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["compile", from, to] => program::compile(Path::new(from), Path::new(to)).map(|()| 0),
        ["run", plan] => run(plan),
        ["--version"] => {
            println!("cairn-wasm {}", env!("CARGO_PKG_VERSION"));
            Ok(0)
        }
        _ => {
            eprintln!("{USAGE}");
            Ok(2)
        }
    };
    ended.map_or_else(
        |error| {
            // The worker reports the last line.
            eprintln!("error: {}", one_line(&format!("{error:#}")));
            ExitCode::FAILURE
        },
        ExitCode::from,
    )
}

fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn run(plan: &str) -> Result<u8> {
    let shared = Shared::new(Plan::read(plan)?, program::engine()?);
    let program = program::load(&shared.engine, &shared.plan.compiled)?;
    // A poll of an instance may take a whole tick, so sockets are polled far more often than by default.
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().event_interval(4).build()?;
    let ended = runtime.block_on(async {
        if !shared.plan.keys.is_empty() {
            let shared = shared.clone();
            tokio::spawn(async move { shared.cluster.follow_members().await });
        }
        match program {
            Program::Module(_) | Program::Command(_) if !shared.plan.ports.is_empty() => {
                wasmtime::bail!("the program is a command, and cannot serve a port; that takes a wasi:http component")
            }
            Program::Module(module) => command::run_module(&shared, &module).await,
            Program::Command(command) => command::run_component(&shared, &command).await,
            Program::Http(handler) => http::serve(&shared, handler).await.map(|()| 0),
            Program::Object(object) => object::serve(&shared, object).await.map(|()| 0),
        }
    });
    // A read of standard input may still block a thread.
    runtime.shutdown_background();
    ended
}
