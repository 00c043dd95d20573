//! The search's variations of a script. As a unit test, this would compile every load a second time.

use std::time::Duration;

use cairn_sim::host::world::Seed;
use cairn_sim::plan::Plan;
use cairn_sim::plan::fault::Fault;
use cairn_sim::record::trace::Stop;
use cairn_sim::run::Mode;
use cairn_sim::run::script::{NodesScript, Script};
use cairn_sim::run::shrink::Case;
use cairn_sim::search::continue_from;

#[test]
fn a_continued_run_is_the_same_until_its_moment_and_then_differs() {
    let plan = Plan { faults: vec![(Duration::from_secs(9), Fault::Transfer { to: 1 })], ..Plan::quiet(3) };
    let original = NodesScript::from(Case { seed: 1, plan });
    let trace = |script: &NodesScript, seconds| {
        let stop = Some(Stop::Time(Duration::from_secs(seconds)));
        let (report, reach) = Script::Nodes(script.clone()).run_and_record(Mode { stop, ..Mode::default() }, true);
        (report.trace, reach)
    };
    let (before, reach) = trace(&original, 5);
    let continued = continue_from(original.clone(), 6_000, &reach, &mut Seed(1).rng().stream("test"));

    assert_ne!(continued.plan.faults, original.plan.faults);
    assert_eq!(trace(&continued, 5).0, before);
    let mut only_branched = continued;
    only_branched.plan = original.plan.clone();
    assert_ne!(trace(&only_branched, 7).0, trace(&original, 7).0);
}
