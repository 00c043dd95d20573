//! Applying arbitrary log entries returns a reply or a fault and never panics. The digest always matches the rows, and
//! a second member that applies the same entries in one batch reaches the same digest.
//!
//! The first part of an input chooses the format of a new cluster. Each further part is a command, after one byte of time.
//! A command without time joins the entry before it.

#![no_main]

use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use cairn_fuzz::{Recording, join, split, write_corpus};
use cairn_harness::open_state;
use cairn_model::entry::{Body, Entry};
use cairn_model::ids::{Index, Term};
use cairn_model::time::ClusterTime;
use cairn_state::format::{FIRST, NEWEST};
use libfuzzer_sys::fuzz_target;

const COMMANDS_MAX: usize = 64;
/// The longest pause outlasts a worker's lease.
const MS_PER_UNIT: u64 = 100;

/// The log of a new cluster in each format, the newest first, with its time.
static FOUNDED: LazyLock<Vec<(Vec<Entry>, u64)>> = LazyLock::new(|| {
    let founded = (FIRST..=NEWEST).rev().map(Recording::found);
    founded.map(|mut recording| (recording.take_log(), recording.world.cluster.now_ms)).collect()
});

fuzz_target!(init: write_corpus(corpus), |input: &[u8]| {
    let parts = split(input);
    let format = usize::from(parts[0].first().copied().unwrap_or_default()) % FOUNDED.len();
    let (mut log, mut now_ms) = FOUNDED[format].clone();
    let mut state = open_state(Arc::default());
    state.apply(&log).unwrap();

    for (pause, commands) in batches(&parts[1..]) {
        now_ms += u64::from(pause) * MS_PER_UNIT;
        let body = Body::Commands { stamp: ClusterTime(now_ms), commands };
        let entry = Entry { index: Index(log.len() as u64 + 1), term: Term(1), body };
        let before = (state.applied(), state.digest());
        match state.apply(std::slice::from_ref(&entry)) {
            Ok(_) => log.push(entry),
            Err(_) => assert_eq!((state.applied(), state.digest()), before, "a fault has changed something"),
        }
    }
    assert_eq!(state.reader().full_digest().unwrap(), state.digest());
    let mut other = open_state(Arc::default());
    other.apply(&log).unwrap();
    assert_eq!(other.digest(), state.digest());
});

/// The commands of each entry, with the pause before it.
fn batches(parts: &[&[u8]]) -> Vec<(u8, Vec<Bytes>)> {
    let mut batches: Vec<(u8, Vec<Bytes>)> = Vec::new();
    for (pause, command) in parts.iter().take(COMMANDS_MAX).filter_map(|part| part.split_first()) {
        let command = Bytes::copy_from_slice(command);
        match batches.last_mut() {
            Some((_, commands)) if *pause == 0 => commands.push(command),
            _ => batches.push((*pause, vec![command])),
        }
    }
    batches
}

/// Logs of the control plane, most of them in the newest format.
fn corpus() -> Vec<Vec<u8>> {
    let mut inputs = Vec::new();
    for seed in 0..120 {
        let age = if seed % 4 == 0 { seed / 4 % FOUNDED.len() as u8 } else { 0 };
        let mut recording = Recording::found(NEWEST - u32::from(age));
        recording.take_log();
        recording.run(seed, 20);
        let mut parts = vec![vec![age]];
        for entry in recording.take_log() {
            let Body::Commands { commands, .. } = entry.body else { continue };
            for (number, command) in commands.iter().enumerate() {
                parts.push([&[u8::from(number == 0)], &command[..]].concat());
            }
        }
        // A few large commands would take most of the mutations.
        parts.retain(|part| part.len() < 1_000);
        parts.truncate(COMMANDS_MAX);
        inputs.push(join(&parts));
    }
    inputs
}
