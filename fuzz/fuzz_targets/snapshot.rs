//! An arbitrary snapshot body is either refused or imported as a state with the expected digest. Only an intact state
//! in a newer format stops the node, which then needs an upgrade.

#![no_main]

use std::sync::Arc;

use cairn_fuzz::MemoryDisk;
use cairn_model::error::ImportError;
use cairn_model::ids::Index;
use cairn_model::proto::v1::SnapshotPart;
use cairn_state::format;
use cairn_state::machine::{State, head_digest};
use cairn_state::snapshot::Import;
use libfuzzer_sys::fuzz_target;
use prost::Message;

fuzz_target!(|chunks: Vec<Vec<u8>>| {
    // Expect the digest that the chunks claim, so that some inputs pass the digest check.
    let claimed = chunks.first().and_then(|chunk| SnapshotPart::decode(&**chunk).ok()?.head);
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
            let state = State::open(disk, index).unwrap();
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
