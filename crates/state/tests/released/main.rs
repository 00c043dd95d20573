//! Replays recorded logs, and compares every reply and digest with those that a release computed.
//!
//! A failure means that this build would diverge from released members. `docs/internals/released-logs.md` says what to do.

#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod log;
mod report;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use cairn_model::io::MemoryDisk;
use cairn_model::proto::v1::{Command, command::Kind};
use cairn_model::rules::format::{FIRST, NEWEST};
use cairn_model::table::{Read, TABLES, Table};
use prost::Message as _;

use self::log::{Input, Log};

/// One mistake tends to break many logs, so only this many are described.
const REPORTS_MAX: usize = 5;

#[test]
fn every_log_has_its_released_replies_and_digests() {
    let filter = std::env::var("LOGS").unwrap_or_default();
    let mut replayed = 0;
    let mut failed = Vec::new();
    for format in FIRST..=NEWEST {
        // The newest format gets its logs when it is released.
        if format == NEWEST && !log::path(format).exists() {
            continue;
        }
        for log in log::read(&log::path(format)) {
            if !log.name.contains(&filter) {
                continue;
            }
            replayed += 1;
            if let Some(at) = first_difference(&log) {
                if failed.len() < REPORTS_MAX {
                    println!("{}\n", report::describe(&log, at));
                }
                failed.push(log.name);
            }
        }
    }
    assert!(replayed > 0, "no log has {filter:?} in its name");
    assert!(failed.is_empty(), "{} of {replayed} logs differ: {:.2000}", failed.len(), failed.join(" "));
}

/// The position of the first step that fails, or whose result is not the recorded one.
fn first_difference(log: &Log) -> Option<usize> {
    let disk = Arc::new(MemoryDisk::default());
    let mut state = log.open(disk.clone());
    for (at, step) in log.steps.iter().enumerate() {
        let input = step.input.as_ref().unwrap();
        let Ok(Ok(replies)) = catch_unwind(AssertUnwindSafe(|| input.apply(&mut state))) else { return Some(at) };
        if replies != step.replies || state.digest() != step.digest {
            return Some(at);
        }
        // A restart rebuilds the key index and the permissions from the rows, and verifies the digest.
        if at == log.steps.len() / 2 && matches!(input, Input::Commands(_)) {
            drop(state);
            state = log.open(disk.clone());
        }
    }
    assert_rows_decode(&state.reader().view().unwrap().1);
    None
}

/// A salvage would leave out a row that does not.
fn assert_rows_decode(rows: &impl Read) {
    for table in TABLES {
        let scanned = rows.scan(table, cairn_state::table::ALL, &mut |key, value| {
            assert!(cairn_state::schema::decodes(table, key, value), "{} of {table:?}", key.escape_ascii());
            Ok(std::ops::ControlFlow::Continue(()))
        });
        scanned.unwrap();
    }
}

/// Replaces the first command of a log that `change` accepts, and returns the report.
fn report_after(change: fn(&mut Kind) -> bool) -> String {
    let mut log = log::read(&log::path(4)).into_iter().find(|log| log.name == "4/script/first-job").unwrap();
    for (at, step) in log.steps.iter_mut().enumerate() {
        let Some(Input::Commands(entry)) = &mut step.input else { continue };
        let mut command = Command::decode(&*entry.commands[0]).unwrap();
        if change(command.kind.as_mut().unwrap()) {
            entry.commands[0] = command.encode_to_vec().into();
            assert_eq!(first_difference(&log), Some(at));
            return report::describe(&log, at);
        }
    }
    panic!("the log has no such command");
}

#[test]
fn a_different_row_is_reported_with_its_table() {
    let report = report_after(|kind| {
        let Kind::PutJob(put) = kind else { return false };
        put.spec.as_mut().unwrap().steps[0].task.as_mut().unwrap().command.push("another word".into());
        true
    });
    assert!(report.contains(&format!("table {:?} differs", Table::JobVersions)), "{report}");
    assert!(!report.contains(&format!("table {:?} differs", Table::Members)), "{report}");
}

#[test]
fn a_different_reply_is_reported_with_both_texts() {
    let report = report_after(|kind| {
        let Kind::StopJob(stop) = kind else { return false };
        stop.name = "another".into();
        true
    });
    assert!(report.lines().any(|line| line.contains("expected reply") && line.contains("missing")), "{report}");
    assert!(report.lines().any(|line| line.contains("actual reply") && line.contains("another")), "{report}");
}
