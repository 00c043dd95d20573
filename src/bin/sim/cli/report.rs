//! How fast the simulator is, and where its time goes.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use cairn_sim::plan::Plan;
use cairn_sim::record::cost::{Costs, used};
use cairn_sim::run::script::{Level, Script};
use cairn_sim::run::shrink::Case;
use cairn_sim::run::{Mode, Report};
use nix::sys::resource::UsageWho;
use serde::Serialize;

use super::Setting;

/// Measurements of one workload, run on one thread.
#[derive(Serialize)]
pub struct Kind {
    /// The workload's name.
    name: &'static str,
    /// The number of runs.
    seeds: u64,
    /// The number of runs that failed.
    failed: u64,
    /// Virtual time that passed, in seconds.
    virtual_seconds: f64,
    /// CPU time used, in seconds. On an otherwise idle machine this equals wall-clock time.
    processor_seconds: f64,
    /// Virtual seconds per CPU second.
    speed: f64,
    /// Trace events per CPU second.
    events_per_second: f64,
    /// Client operations per virtual second.
    operations_per_virtual_second: f64,
    /// Each measured component's fraction of the CPU time. The remainder is not attributed.
    shares: BTreeMap<&'static str, f64>,
}

/// Five members under a steady load from `clients` clients, on a calm network and without faults.
fn loaded(clients: usize, pause: Duration) -> Plan {
    Plan { clients, operations: 400, pause, keys: 20, submitters: 0, tasks: 0, stock: 0, ..Plan::quiet(5) }
}

/// Measures each workload, starting at seed `from`: `count` seeds with generated plans, and a fraction of that for the
/// fixed workloads.
pub fn run(from: u64, count: u64, setting: Setting) -> Vec<Kind> {
    let few = count.div_ceil(20);
    let measure = |name, count, script: &dyn Fn(u64) -> Script| measure(name, from..from + count, setting.mode, script);
    let case = |seed, clients, pause_ms| Case { seed, plan: loaded(clients, Duration::from_millis(pause_ms)) };
    let fixed = |case: Case| if setting.mode.model { Script::Core(case) } else { Script::Nodes(case.into()) };
    vec![
        measure("as drawn", count, &|seed| setting.script(seed)),
        measure("five members and four clients", few, &|seed| fixed(case(seed, 4, 1_200))),
        measure("the same, the core alone", 4 * few, &|seed| Script::Core(case(seed, 4, 1_200))),
        measure("five members and eight busy clients", few, &|seed| fixed(case(seed, 8, 300))),
        measure("the control plane alone", 40 * few, &|seed| Script::of_seed(seed, Level::Control, setting.mode)),
    ]
}

fn measure(name: &'static str, seeds: Range<u64>, mode: Mode, script: &dyn Fn(u64) -> Script) -> Kind {
    let began = used(UsageWho::RUSAGE_SELF);
    let reports: Vec<Report> = seeds.map(|seed| script(seed).run(Mode { measure: true, ..mode })).collect();
    let taken = used(UsageWho::RUSAGE_SELF).saturating_sub(began).as_secs_f64();
    let mut costs = Costs::new();
    for (part, took) in reports.iter().flat_map(|report| &report.costs) {
        *costs.entry(part).or_default() += *took;
    }
    let virtual_seconds: f64 = reports.iter().map(|report| report.elapsed.as_secs_f64()).sum();
    let operations: usize = reports.iter().map(|report| report.operations.1).sum();
    let events: u64 = reports.iter().map(|report| report.trace.1).sum();
    Kind {
        name,
        seeds: reports.len() as u64,
        failed: reports.iter().filter(|report| report.verdict.code() != 0).count() as u64,
        virtual_seconds,
        processor_seconds: taken,
        speed: virtual_seconds / taken,
        events_per_second: events as f64 / taken,
        operations_per_virtual_second: operations as f64 / virtual_seconds,
        shares: costs.into_iter().map(|(part, took)| (part, took.as_secs_f64() / taken)).collect(),
    }
}

/// Prints the measurements as text.
pub fn print(kinds: &[Kind]) {
    for kind in kinds {
        println!(
            "{}: {} seeds, {} failed; {:.0} virtual seconds in {:.1} s of one processor: {:.0} a second, with {:.0} events a second \
             and {:.1} operations a virtual second",
            kind.name,
            kind.seeds,
            kind.failed,
            kind.virtual_seconds,
            kind.processor_seconds,
            kind.speed,
            kind.events_per_second,
            kind.operations_per_virtual_second
        );
        let mut shares: Vec<_> = kind.shares.iter().collect();
        shares.sort_by(|a, b| b.1.total_cmp(a.1));
        for (part, share) in &shares {
            println!("  {:>5.1} %  {part}", 100.0 * **share);
        }
        if !shares.is_empty() {
            println!(
                "  {:>5.1} %  the rest: nodes, network, executor",
                100.0 * (1.0 - kind.shares.values().sum::<f64>())
            );
        }
    }
}
