//! A file that is given as etcd's snapshot is refused, or becomes a state that opens and has its revision.

#![no_main]

use std::io::{Cursor, Read};
use std::sync::Arc;

use cairn_fuzz::write_corpus;
use cairn_model::error::ImportError;
use cairn_model::io::MemoryDisk;
use cairn_state::etcd::{APPLIED, Snapshot};
use cairn_state::machine::State;
use cairn_state::snapshot::Import;
use libfuzzer_sys::fuzz_target;

fuzz_target!(init: write_corpus(corpus), |file: &[u8]| {
    // Without the checksum, changes reach the pages.
    let snapshot = match Snapshot::open(Cursor::new(&file[..file.len() / 512 * 512]), false) {
        Ok(snapshot) => snapshot,
        Err(ImportError::Invalid(_)) => return,
        Err(ImportError::Fault(fault)) => panic!("it was read beyond its end: {fault}"),
    };
    let (contents, disk) = (snapshot.contents(), Arc::new(MemoryDisk::default()));
    snapshot.import(Import::begin(disk.clone(), APPLIED.0).unwrap()).unwrap();
    let reader = State::open(disk, APPLIED.0).unwrap().reader();
    assert_eq!(reader.view().unwrap().0.revision, contents.revision);
    assert_eq!(reader.keys_bytes(), contents.keys_bytes);
});

/// A snapshot that etcd has written.
fn corpus() -> Vec<Vec<u8>> {
    let compressed = include_bytes!("../../tests/process/etcd-3.4.snapshot.gz");
    let mut file = Vec::new();
    flate2::read::GzDecoder::new(&compressed[..]).read_to_end(&mut file).unwrap();
    vec![file]
}
