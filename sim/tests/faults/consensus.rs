//! Simulates only the consensus core, with everything else modelled. A seed takes milliseconds, so this runs more seeds
//! than the whole-node tests.

use cairn_sim::host::world::Seed;
use cairn_sim::run::{Mode, Report, Verdict, run_seed};

#[test]
fn the_core_alone_passes_a_longer_range() {
    let mode = Mode { model: true, ..Mode::default() };
    let run = |seed| run_seed(Seed(seed), mode);
    let reports: Vec<Report> = (0..600).map(run).collect();
    for report in &reports {
        let again = format!("reproduce with: cargo sim run --level core --seed {}", report.seed.0);
        assert_eq!(report.verdict, Verdict::Passed, "{}{report}\n{again}", report.plan);
    }
    let differing: Vec<u64> = (0..30).filter(|seed| run(*seed).trace != reports[*seed as usize].trace).collect();
    assert_eq!(differing, [] as [u64; 0], "they ran differently the second time");
    let sum = |of: fn(&Report) -> u64| reports.iter().map(of).sum::<u64>();
    let [elections, snapshots] = [sum(|report| report.leaders as u64), sum(|report| report.snapshots)];
    assert!(elections > 2_000 && snapshots > 1_000, "{elections} elections, {snapshots} snapshots");
}
