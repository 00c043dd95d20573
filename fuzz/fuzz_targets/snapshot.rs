//! An arbitrary snapshot body is either refused or imported as a state with the expected digest. Only an intact state
//! in a newer format stops the node, which then needs an upgrade.
//!
//! Each part of an input is a chunk.

#![no_main]

use std::sync::Arc;

use cairn_fuzz::{Recording, join, split, write_corpus};
use cairn_model::error::ImportError;
use cairn_model::ids::Index;
use cairn_model::io::MemoryDisk;
use cairn_model::proto::v1::SnapshotPart;
use cairn_model::table::TABLES;
use cairn_state::format;
use cairn_state::machine::{State, head_digest};
use cairn_state::snapshot::{Import, export, row_digest};
use libfuzzer_sys::fuzz_target;
use prost::Message;

fuzz_target!(init: write_corpus(corpus), |input: &[u8]| {
    let mut chunks = Vec::from_iter(split(input).into_iter().map(Vec::from));
    let has_other_rows = correct_digest(&mut chunks);
    let claimed = SnapshotPart::decode(&*chunks[0]).ok().and_then(|part| part.head);
    let index = Index(claimed.as_ref().map_or(1, |head| head.applied_index));
    let expected = claimed.as_ref().map_or(0, head_digest);
    let disk = Arc::new(MemoryDisk::default());
    let mut import = Import::begin(disk.clone(), index).unwrap();
    for chunk in &chunks {
        match import.add(chunk) {
            Ok(()) => {}
            Err(ImportError::Invalid(_)) => return,
            Err(ImportError::Fault(fault)) => panic!("a chunk stops the node: {fault}"),
        }
    }
    match import.finish(expected) {
        Ok(()) => {
            let state = match State::open(disk, index) {
                // A leader that computes digests of malformed rows is beyond what a member can survive.
                Err(_) if has_other_rows => return,
                opened => opened.unwrap(),
            };
            assert_eq!(state.digest(), expected);
            assert_eq!(state.reader().full_digest().unwrap(), expected);
        }
        Err(ImportError::Invalid(_)) => {}
        Err(ImportError::Fault(fault)) if claimed.is_some_and(|head| head.format > format::NEWEST) => {
            assert!(fault.to_string().contains("start a newer version"), "{fault}");
        }
        Err(ImportError::Fault(fault)) => panic!("a snapshot stops the node: {fault}"),
    }
});

/// The fuzzer cannot guess the digest of the rows, so this puts it into a head that has any. Returns whether that has
/// changed the head.
fn correct_digest(chunks: &mut [Vec<u8>]) -> bool {
    let mut parts = Vec::from_iter(chunks.iter().map(|chunk| SnapshotPart::decode(&**chunk).unwrap_or_default()));
    let mut digest = 0_u64;
    for row in parts.iter().flat_map(|part| &part.rows) {
        if let Some(table) = TABLES.get(row.table as usize) {
            digest = digest.wrapping_add(row_digest(*table, &row.key, &row.value));
        }
    }
    let Some(head) = parts[0].head.as_mut().filter(|head| ![0, digest].contains(&head.rows_digest)) else {
        return false;
    };
    head.rows_digest = digest;
    chunks[0] = parts[0].encode_to_vec();
    true
}

/// Small states of the control plane, in each format.
fn corpus() -> Vec<Vec<u8>> {
    let mut inputs = Vec::new();
    for seed in 0..30 {
        let mut recording = Recording::found(format::NEWEST - u32::from(seed / 3) % format::NEWEST);
        recording.run(seed, 8);
        let mut chunks = Vec::new();
        export(&recording.world.cluster.reader(), 1_000, &mut |chunk| {
            chunks.push(chunk.to_vec());
            Ok(())
        })
        .unwrap();
        inputs.push(join(&chunks));
    }
    inputs
}
