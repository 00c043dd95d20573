//! Applying arbitrary log entries returns a reply or a fault and never panics. The digest always matches the rows, and
//! a second member that applies the same entries in one batch reaches the same digest.

#![no_main]

use std::sync::Arc;

use cairn_fuzz::MemoryDisk;
use cairn_model::entry::{Body, Entry};
use cairn_model::ids::{Index, Term};
use cairn_model::time::ClusterTime;
use cairn_state::machine::State;
use libfuzzer_sys::fuzz_target;

fn state() -> State {
    State::open(Arc::new(MemoryDisk::default()), Index(0)).unwrap()
}

fuzz_target!(|batches: Vec<(u16, Vec<Vec<u8>>)>| {
    let mut state = state();
    let mut log = Vec::new();
    let mut time = 0;
    for (later, commands) in batches.into_iter().take(16) {
        time += u64::from(later);
        let commands = commands.into_iter().take(8).map(bytes::Bytes::from).collect();
        let index = Index(log.len() as u64 + 1);
        let entry = Entry { index, term: Term(1), body: Body::Commands { stamp: ClusterTime(time), commands } };
        let before = (state.applied(), state.digest());
        match state.apply(std::slice::from_ref(&entry)) {
            Ok(_) => log.push(entry),
            Err(_) => assert_eq!((state.applied(), state.digest()), before, "a fault has changed something"),
        }
    }
    assert_eq!(state.reader().full_digest().unwrap(), state.digest());
    let mut other = self::state();
    other.apply(&log).unwrap();
    assert_eq!(other.digest(), state.digest());
});
