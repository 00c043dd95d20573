//! Oracle 15: a seed always produces the same run, regardless of earlier runs, the process, and logging (Zhou et al.,
//! "FoundationDB", 2021, §4).

use crate::host::world::Seed;
use crate::run::{Mode, run_seed};

/// Runs a range of seeds twice, the second time in reverse order. Returns the seeds that differed, with both traces.
pub fn differing(seeds: std::ops::Range<u64>, mode: Mode) -> Vec<(u64, [(u64, u64); 2])> {
    differing_by(seeds, |seed| run_seed(Seed(seed), mode).trace)
}

/// The seeds whose two runs differ. `trace` runs a seed, and returns its trace.
pub fn differing_by(seeds: std::ops::Range<u64>, trace: impl Fn(u64) -> (u64, u64)) -> Vec<(u64, [(u64, u64); 2])> {
    let first: Vec<(u64, (u64, u64))> = seeds.map(|seed| (seed, trace(seed))).collect();
    let pairs = first.into_iter().rev().map(|(seed, first)| (seed, [first, trace(seed)]));
    pairs.filter(|(_, [first, second])| first != second).collect()
}
