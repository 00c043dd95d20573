//! Opening an arbitrarily corrupted Raft journal either reports the damage or returns a usable journal.
//!
//! An input has three parts: the batches that are written, the bytes that are then overwritten, and how many bytes are
//! cut off. Positions count back from the last byte that is not zero, because the newest frames are the hardest to judge.

#![no_main]

use std::ops::ControlFlow;

use cairn_fuzz::{join, split, write_corpus};
use cairn_model::io::{Disk, MemoryDisk};
use cairn_raft::journal::{Batch, Journal};
use libfuzzer_sys::fuzz_target;
use redb::StorageBackend;

/// Records of a journal.
fn records(journal: &Journal) -> Vec<(u64, Vec<u8>)> {
    let mut records = Vec::new();
    let mut each = |number, record: &[u8]| {
        records.push((number, record.to_vec()));
        ControlFlow::Continue(())
    };
    journal.scan(0..u64::MAX, &mut each).unwrap();
    records
}

fuzz_target!(init: write_corpus(corpus), |input: &[u8]| {
    let parts = split(input);
    let part = |number: usize| parts.get(number).copied().unwrap_or_default();
    // A batch is the number of earlier records that it keeps, and the length of its own.
    let batches = part(0).as_chunks().0.iter().take(64);
    let batches = Vec::from_iter(batches.map(|[keep, len @ ..]: &[u8; 3]| (*keep, u16::from_le_bytes(*len))));
    let edits: &[[u8; 4]] = part(1).as_chunks().0;
    let cut = part(2).first_chunk();
    let disk = MemoryDisk::default();
    let open = || Journal::open(disk.open("log").unwrap());
    let mut journal = open().unwrap();
    for (number, (keep, len)) in (0u64..).zip(&batches) {
        let mut batch = Batch::default();
        batch.name("newest", number.to_le_bytes());
        batch.put(number, vec![*keep; (*len).into()]);
        batch.remove(0..number.saturating_sub((*keep).into()));
        journal.commit(&batch).unwrap();
    }
    let before = records(&journal);
    drop(journal);
    let file = disk.open("log").unwrap();
    let mut bytes = vec![0; file.len().unwrap() as usize];
    file.read(0, &mut bytes).unwrap();
    let Some(last) = bytes.iter().rposition(|byte| *byte != 0) else { return };
    let position = |[low, middle, high]: [u8; 3]| {
        let back = u32::from_le_bytes([low, middle, high, 0]) as usize % bytes.len();
        ((last + bytes.len() - back) % bytes.len()) as u64
    };
    for [back @ .., byte] in edits {
        file.write(position(*back), &[*byte]).unwrap();
    }
    if let Some(back) = cut {
        file.set_len(position(*back)).unwrap();
    }
    let Ok(mut journal) = open() else { return };
    let found = records(&journal);
    assert!(found.iter().all(|(number, record)| {
        let (keep, len) = batches[*number as usize];
        *record == vec![keep; len.into()]
    }));
    assert!(!edits.is_empty() || cut.is_some() || found == before);
    let mut batch = Batch::default();
    batch.put(1 << 20, b"one more".to_vec());
    journal.commit(&batch).unwrap();
    let after = records(&open().unwrap());
    assert_eq!(after.len(), found.len() + 1);
});

/// Journals within one block, over several, and with reused ones.
fn corpus() -> Vec<Vec<u8>> {
    let shapes: [(u8, u16, usize); 4] = [(255, 10, 3), (255, 20_000, 4), (1, 9_000, 12), (0, 40_000, 5)];
    let input = |(keep, len, count): (u8, u16, usize)| {
        let [low, high] = len.to_le_bytes();
        join(&[[keep, low, high].repeat(count), Vec::new(), Vec::new()])
    };
    shapes.map(input).into()
}
