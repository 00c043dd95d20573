//! Damages a state file in many ways, one at a time. Each must end in the right rows or in a named error.

#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use cairn_model::entry::{Body, Entry};
use cairn_model::error::Fault;
use cairn_model::ids::{Index, Term};
use cairn_model::io::{Disk, Rng, RngStream};
use cairn_model::proto::etcdserverpb::PutRequest;
use cairn_model::proto::v1::command::Kind;
use cairn_model::time::ClusterTime;
use cairn_simdisk::SimDisk;
use cairn_state::machine::State;
use cairn_state::rescue::rescue;
use cairn_state::table::{ALL, Read as _, Table};
use cairn_state::{command, format};
use prost::Message as _;
use redb::StorageBackend as _;

const FILE: &str = "state-0.redb";
const PAGE: usize = 4096;
const LAST: Index = Index(200);

fn put(index: u64) -> Entry {
    let value = format!("value {index};").repeat(if index.is_multiple_of(40) { 700 } else { 30 });
    let put = PutRequest { key: format!("key/{index}").into(), value: value.into(), ..PutRequest::default() };
    let commands = vec![command::plain("", Kind::Put(put)).encode_to_vec().into()];
    Entry { index: Index(index), term: Term(1), body: Body::Commands { stamp: ClusterTime(index), commands } }
}

fn read(disk: &dyn Disk) -> Vec<u8> {
    let mut bytes = vec![0; disk.size(FILE).unwrap() as usize];
    disk.read_uncached(FILE, 0, &mut bytes).unwrap();
    bytes
}

/// A disk with this state file, on which every read reaches the file.
fn disk_with(bytes: &[u8]) -> Arc<dyn Disk> {
    let disk = SimDisk::new("disk".into());
    disk.set_cache_bytes(0);
    let disk = disk.boot();
    let file = disk.open(FILE).unwrap();
    file.set_len(bytes.len() as u64).unwrap();
    file.write(0, bytes).unwrap();
    disk
}

fn open(disk: &Arc<dyn Disk>) -> Result<State, Fault> {
    State::open_from(disk.clone(), Index(0), LAST, format::NEWEST)
}

/// One state, as a crash and as an orderly stop leave it.
struct Sample {
    crashed: Vec<u8>,
    closed: Vec<u8>,
    digest: u64,
}

fn sample() -> Sample {
    let disk = disk_with(&[]);
    let mut state = State::open(disk.clone(), Index(0)).unwrap();
    for index in 1..=LAST.0 {
        state.apply(&[put(index)]).unwrap();
        if index.is_multiple_of(50) {
            state.checkpoint().unwrap();
        }
    }
    let crashed = read(&*disk);
    let digest = state.digest();
    drop(state);
    Sample { crashed, closed: read(&*disk), digest }
}

/// The offsets of the pages that were ever written.
fn used_pages(bytes: &[u8]) -> Vec<usize> {
    (0..bytes.len()).step_by(PAGE).filter(|at| bytes[*at..at + PAGE] != [0; PAGE]).collect()
}

/// Flips a random bit, and returns its offset. The starts of pages hold their structure, so they are hit more often.
fn flip(disk: &dyn Disk, rng: &mut RngStream) -> usize {
    let bytes = read(disk);
    let page = if rng.chance(100) { 0 } else { *rng.pick(&used_pages(&bytes)) };
    let within = *rng.pick(&[32, 320, PAGE as u64]);
    let at = page + rng.range(0, within) as usize;
    disk.open(FILE).unwrap().write(at as u64, &[bytes[at] ^ 1 << rng.range(0, 8)]).unwrap();
    at
}

#[track_caller]
fn assert_named(fault: &Fault) {
    assert!(fault.is_corruption() && fault.to_string().contains("state-0.redb in disk is damaged"), "{fault}");
}

#[test]
fn a_bit_that_flips_at_rest_is_harmless_or_named_and_corrected() {
    let sample = sample();
    let mut rng = Rng::from_seed([0; 32]).stream("at rest");
    let mut found = 0;
    for round in 0..500 {
        let disk = disk_with(if round % 2 == 0 { &sample.closed } else { &sample.crashed });
        let at = flip(&*disk, &mut rng);
        let before = read(&*disk);
        let mut state = open(&disk).unwrap_or_else(|fault| {
            found += 1;
            assert_named(&fault);
            assert!(read(&*disk) == before, "the start has written to a file that is damaged at byte {at}");
            assert_eq!(rescue(&*disk, Index(0), LAST).unwrap().findings, [""; 0], "byte {at}");
            open(&disk).unwrap()
        });
        assert_eq!(state.reader().full_digest().unwrap(), sample.digest, "byte {at}");
        state.apply(&[put(LAST.0 + 1)]).unwrap();
        state.checkpoint().unwrap();
    }
    assert!(found > 200, "only {found} bits were in use");
}

#[test]
fn after_a_crash_damage_in_the_newest_commit_leads_to_the_one_before() {
    let sample = sample();
    let newest_slot = 64 + 128 * usize::from(sample.crashed[9] & 1);
    let newest_rows = sample.crashed.windows(10).enumerate().filter(|(_, it)| it == b"value 199;").map(|(at, _)| at);
    for offsets in [vec![newest_slot + 20], newest_rows.collect()] {
        let mut bytes = sample.crashed.clone();
        for at in offsets {
            bytes[at] ^= 1;
        }
        let disk = disk_with(&bytes);
        let mut state = State::open_from(disk.clone(), Index(0), Index(150), format::NEWEST).unwrap();
        assert_eq!(state.applied().0, Index(150));
        for index in 151..=LAST.0 {
            state.apply(&[put(index)]).unwrap();
        }
        state.checkpoint().unwrap();

        let after_another_crash = open(&disk_with(&read(&*disk))).unwrap();
        assert_eq!(after_another_crash.reader().full_digest().unwrap(), sample.digest);
    }
}

#[test]
fn a_bit_that_flips_in_an_open_file_is_scrubbed_and_never_read_or_copied() {
    let sample = sample();
    let mut rng = Rng::from_seed([0; 32]).stream("open");
    let mut found = 0;
    for _ in 0..500 {
        let disk = disk_with(&sample.closed);
        let mut state = open(&disk).unwrap();
        let reader = state.reader();
        let at = flip(&*disk, &mut rng);
        let mut offset = Some(0);
        while let Some(from) = offset {
            offset = reader.scrub(&*disk, from, 16 * PAGE).unwrap();
        }
        let is_scrubbed = reader.scrub_finding().is_some();
        let written = state.apply(&[put(LAST.0 + 1)]).and_then(|_| state.checkpoint());
        match written.and_then(|()| reader.full_digest()) {
            Ok(digest) => assert_eq!(digest, state.digest(), "byte {at}"),
            Err(fault) => {
                found += 1;
                assert_named(&fault);
                assert!(is_scrubbed && reader.view().is_err(), "byte {at}");
            }
        }
    }
    assert!(found > 200, "only {found} bits were in use");
}

#[test]
fn a_rescue_from_any_destroyed_page_is_exact_or_says_that_it_is_not() {
    let sample = sample();
    let mut rng = Rng::from_seed([0; 32]).stream("pages");
    let pages = used_pages(&sample.closed);
    let mut lost = Vec::new();
    for (at, how) in pages.iter().flat_map(|at| (0..3).map(|how| (*at, how))) {
        let mut bytes = sample.closed.clone();
        match how {
            0 => bytes[at..at + PAGE].fill(0),
            1 => rng.fill(&mut bytes[at + 8..at + 40]),
            _ => bytes[at..at + PAGE].copy_from_slice(&sample.closed[*rng.pick(&pages)..][..PAGE]),
        }
        let disk = disk_with(&bytes);
        let Err(fault) = open(&disk) else { continue };
        assert_named(&fault);
        let Ok(doubts) = rescue(&*disk, Index(0), LAST) else {
            lost.push(at);
            continue;
        };
        let state = State::open(disk, Index(0)).unwrap();
        assert!(doubts.count > 0 || state.digest() == sample.digest, "page at {at}, damage {how}");
        let mut versions = 0;
        let count = &mut |_: &[u8], _: &[u8]| {
            versions += 1;
            Ok(std::ops::ControlFlow::Continue(()))
        };
        state.reader().view().unwrap().1.scan(Table::Versions, ALL, count).unwrap();
        assert!(versions > LAST.0 - 15, "the page at {at} has cost more than its own rows: {versions} are left");
        assert!(at > 0 || doubts.count == 0, "the header alone holds no data");
    }
    lost.dedup();
    assert!(lost.len() <= 3, "only the pages on the way to the head are indispensable, not {lost:?}");
}

#[test]
fn a_rescue_names_the_key_whose_value_may_be_wrong() {
    let mut bytes = sample().closed;
    while let Some(at) = bytes.windows(8).position(|it| it == b"value 7;") {
        bytes[at..at + 5].copy_from_slice(b"wrong");
    }
    let findings = rescue(&*disk_with(&bytes), Index(0), LAST).unwrap().findings;
    assert!(findings.iter().any(|it| it == "the key \"key/7\" at revision 8 may be wrong"), "{findings:?}");
    assert!(findings.len() < 20, "{findings:?}");
}
