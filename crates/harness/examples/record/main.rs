//! Records the logs that pin a format when it is released; see `docs/internals/released-logs.md`.
//!
//! | file | owns |
//! |---|---|
//! | `cluster` | a state that records its log; what its leader and its workers do |
//! | `random` | logs of generated commands |
//! | `script`, `text` | logs of the scripts in `scripts/`, and the notation of their messages |

#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod cluster;
#[path = "../../../state/tests/released/log.rs"]
mod log;
mod random;
mod script;
mod text;

use std::path::Path;
use std::sync::Arc;

use cairn_model::rules::format::{ALL, FIRST};
use cairn_model::table::TABLES;
use prost::Message as _;

use self::cluster::Cluster;
use self::log::{Log, Logs};

const USAGE: &str = "usage: record FORMAT [--inputs FILE | --trace SCRIPT]";
const RANDOM_LOGS: u64 = 24;

fn main() -> Result<(), String> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (format, options) = arguments.split_first().ok_or(USAGE)?;
    let format = format.parse().map_err(|_| USAGE)?;
    if !ALL.contains(&format) {
        return Err(format!("this build supports the formats {ALL:?}, and not {format}"));
    }
    match options {
        [] => record(format, None),
        [option, file] if option == "--inputs" => record(format, Some(Path::new(file))),
        [option, name] if option == "--trace" => script::trace(name, format),
        _ => Err(USAGE.into()),
    }
}

/// Writes the file of a format: the scripts, and either the logs of `inputs` or the default ones.
fn record(format: u32, inputs: Option<&Path>) -> Result<(), String> {
    let path = log::path(format);
    if path.exists() {
        return Err(format!("format {format} is released, and its logs must not change: {}", path.display()));
    }
    let mut logs = script::logs(format);
    match inputs {
        Some(file) => logs.extend(log::read(file)),
        None => {
            logs.extend((0..RANDOM_LOGS).map(|seed| random::log(format, seed)));
            logs.extend(inherited(format));
        }
    }
    logs.iter_mut().for_each(compute_results);
    let steps: usize = logs.iter().map(|log| log.steps.len()).sum();
    println!("format {format}: {} logs with {steps} steps", logs.len());
    let compressed = zstd::encode_all(&*Logs { logs }.encode_to_vec(), 17).unwrap();
    std::fs::write(&path, compressed).map_err(|error| format!("write {}: {error}", path.display()))
}

/// The inputs of the previous format's logs, in this format. They reach much that random commands do not.
fn inherited(format: u32) -> Vec<Log> {
    if format == FIRST {
        return Vec::new();
    }
    let mut logs = Vec::new();
    for earlier in log::read(&log::path(format - 1)) {
        let (_, name) = earlier.name.split_once('/').unwrap();
        if name.starts_with("script/") {
            continue;
        }
        let mut cluster = Cluster::empty(format!("{format}/from-{}", earlier.name), earlier.entry_reads);
        for step in earlier.steps {
            cluster.append(cluster::replace_format(step.input.unwrap(), format - 1, format));
        }
        logs.push(cluster.log);
    }
    logs
}

/// Fills in what this build computes from the inputs of a log.
fn compute_results(log: &mut Log) {
    let mut state = log.open(Arc::default());
    let mut before = [0; TABLES.len()];
    for step in &mut log.steps {
        step.replies = step.input.as_ref().unwrap().apply(&mut state).unwrap();
        step.digest = state.digest();
        step.tables.clear();
        let after = log::checksums(&state);
        for table in 0..TABLES.len() {
            if before[table] != after[table] {
                step.tables.extend([table as u8, after[table]]);
            }
        }
        before = after;
    }
}
