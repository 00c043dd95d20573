//! Runs whole plans to check that each fault has an effect and that the cluster survives it.

use std::collections::BTreeSet;
use std::time::Duration;

use cairn_model::io::Rng;
use cairn_model::limits::FREE_SPACE_FLOOR;
use cairn_raft::tail::Retention;
use cairn_sim::host::world::Seed;
use cairn_sim::plan::fault::{Fault, Links};
use cairn_sim::plan::{Plan, aim, draw};
use cairn_sim::run::{Mode, Verdict, run_plan, run_seed};
use cairn_simdisk::PowerCut;

#[test]
fn every_kind_of_fault_alone_is_survived_and_does_something() {
    let base = Plan::quiet(4);
    let run_with = |fault| {
        let faults = vec![(Duration::from_secs(2), fault)];
        run_plan(Seed(5), Plan { faults, ..base.clone() }, Mode::default())
    };
    let does_something = |fault: &Fault| {
        let span = fault.span().min(Duration::from_secs(8));
        let report = run_with(fault.with_span(span));
        assert_eq!(report.verdict, Verdict::Passed, "{fault:?}: {report}");
        // The baseline is a no-op fault of the same duration.
        let nothing = run_with(Fault::Link { from: 0, to: 1, weather: base.weather, span });
        report.trace.0 != nothing.trace.0
    };
    let drawn =
        [3, 4, 5, 6].map(|seed| draw::one_of_each_kind(&mut Rng::from_seed([seed; 32]).stream("kinds"), base.nodes));
    assert!(drawn[0].len() > 25);
    for kind in 0..drawn[0].len() {
        // Try several draws, since a fault may hit something unused, such as a link between two followers.
        let faults = drawn.each_ref().map(|faults| &faults[kind]);
        assert!(faults.into_iter().any(does_something), "nothing came of any of {faults:?}");
    }
}

#[test]
fn the_stored_plans_reach_their_situations_and_are_survived() {
    let mut missing = BTreeSet::from([
        "a client gave up a lock under a lease that it could not keep",
        "a leader found itself in no configuration",
        "a longer end of a log was replaced by a shorter one",
        "a member was to be removed while so many were off that the rest could not go on",
        "a removed member was started again where it reaches nobody",
        "a worker came back just before its lease was over, and was heard after",
        "a worker renewed its lease before its expiry was applied",
        "a worker was drained",
        "another member's reads were answered under a lease",
        "the last batch of a log was torn",
        "the leader was gone just after it carried out what was passed on",
        "there was no room in its entry for a command",
        "there was no room in its entry for what was passed on",
        "the power went for the last voter just after the last but one was removed",
        "an answer came to a question of an earlier life",
        "leadership was to be transferred in a joint configuration",
        "what an attempt ran in was gone",
        "where a member was in an earlier life was heard in the next",
    ]);
    let run_all = |seed| {
        let run = |name| {
            let report = run_seed(Seed(seed), Mode { aim: Some(name), ..Mode::default() });
            assert_eq!(report.verdict, Verdict::Passed, "{name}: {report}\n{}", report.plan);
            report.marks.into_keys().collect::<Vec<_>>()
        };
        aim::names().flat_map(run).collect::<BTreeSet<_>>()
    };
    std::thread::scope(|scope| {
        let runs = [0, 1, 2, 3].map(|seed| scope.spawn(move || run_all(seed)));
        for met in runs.map(|run| run.join().expect("each plan is survived")) {
            missing.retain(|mark| !met.contains(mark));
        }
    });
    assert!(missing.is_empty(), "never: {missing:?}");
}

/// The seed decides which of the member's two streams the leader reads first when it continues.
#[test]
fn a_leader_that_was_paused_hears_an_earlier_life_last() {
    let is_heard_late = |seed| {
        let aim = Some("a-member-that-moves-while-its-leader-stands-still");
        let report = run_seed(Seed(seed), Mode { aim, ..Mode::default() });
        assert_eq!(report.verdict, Verdict::Passed, "{report}");
        report.marks.contains_key("a member was heard late, from an earlier life")
    };
    assert!((0..50).any(is_heard_late));
}

/// The latency decides whether a command gets between the leader's decision and its entry.
#[test]
fn a_session_is_used_while_it_expires() {
    let marks = |millis| marks_with(&[Fault::LateUse { delay: Duration::from_millis(millis) }]);
    assert!(
        (150..200)
            .step_by(5)
            .flat_map(marks)
            .any(|mark| mark == "a session was used, or closed, before its expiry was applied")
    );
}

/// Runs a plan with these faults, asserts that it passes, and returns the marks that it hit.
fn marks_with(faults: &[Fault]) -> Vec<&'static str> {
    let at = Duration::from_secs(2);
    let plan = Plan { faults: faults.iter().map(|fault| (at, *fault)).collect(), ..Plan::quiet(3) };
    let report = run_plan(Seed(7), plan, Mode::default());
    assert_eq!(report.verdict, Verdict::Passed, "{faults:?}: {report}");
    report.marks.into_keys().collect()
}

#[test]
fn what_a_fault_is_for_comes_about() {
    let (node, other, span, down) = (1, 2, Duration::from_secs(8), Duration::from_secs(1));
    let join = |removed, expected| Fault::Join { node: 2, birth: None, removed, expected };
    let candidate = Fault::Cut { links: Links::Candidate, span };
    for (faults, marks) in [
        (&[Fault::PauseLeader { span }, candidate][..], &["a candidate was cut off"][..]),
        (&[join(Some(Duration::from_millis(100)), None)], &["two operators removed one member"]),
        (&[join(None, Some(true))], &["a node joined that was expected", "a member that stood by was promoted"]),
        (
            &[Fault::Defragment { node, cut: None, span: Duration::ZERO }],
            &["a state was written anew", "a state that was written anew has taken the old one's place"],
        ),
        (&[Fault::WrongDisk { node, other, age: Duration::ZERO }], &["a machine noticed that its disk is another's"]),
        (
            &[Fault::LateWords { node, down, span: Duration::ZERO }],
            &["what a worker had said in another life came late"],
        ),
    ] {
        let met = marks_with(faults);
        assert!(marks.iter().all(|mark| met.contains(mark)), "{faults:?} led to {met:?}, and not to all of {marks:?}");
    }
}

#[test]
fn more_is_lost_than_can_be_made_good_where_a_plan_says_so() {
    let lost = |node| (Duration::from_secs(2), Fault::Replace { node, down: Duration::from_secs(20) });
    let lost_with = |beyond_budget| {
        let plan = Plan { faults: vec![lost(1), lost(2)], beyond_budget, ..Plan::quiet(3) };
        let report = run_plan(Seed(7), plan, Mode::default());
        assert_eq!(report.verdict, Verdict::Passed, "{report}");
        report.marks["a machine was replaced"]
    };
    assert_eq!([false, true].map(lost_with), [1, 2]);
}

const ALL_LOST: PowerCut = PowerCut { drop_permille: 1_000, tear_permille: 0 };

#[test]
fn the_power_goes_for_all_just_after_a_removal() {
    let cut = Some((Duration::from_millis(2), ALL_LOST));
    let marks = marks_with(&[Fault::Remove { node: 2, returns: false, cut }]);
    assert!(marks.contains(&"the power went for all just after a removal"), "{marks:?}");
    assert!(marks.contains(&"the power went for all at once"), "{marks:?}");
}

#[test]
fn who_is_behind_waits_while_there_is_no_room_for_a_snapshot() {
    // When the member that needs a snapshot returns, both possible leaders have only enough free space for ordinary
    // writes.
    let little = |node| Fault::Full { node, left: FREE_SPACE_FLOOR + 20_000, span: Duration::from_secs(15) };
    // The member is away so long that no earlier snapshot is usable.
    let away = Fault::Cut { links: Links::Isolate { node: 2 }, span: Duration::from_secs(30) };
    let faults = [(2_000, away), (30_000, little(0)), (30_000, little(1))];
    let faults = faults.map(|(at, fault)| (Duration::from_millis(at), fault)).to_vec();
    let retention = Retention { entries: 1, ..Retention::default() };
    let plan = Plan { faults, retention, stock: 60, ..Plan::quiet(3) };
    let report = run_plan(Seed(7), plan, Mode::default());
    assert_eq!(report.verdict, Verdict::Passed, "{report}");
    assert!(report.marks.contains_key("there was no room for a snapshot"), "{report}");
    assert!(report.marks.contains_key("a snapshot was installed"), "{report}");
}

#[test]
fn members_are_upgraded_one_after_another_and_may_go_back_until_all_are() {
    let upgrade = |node, back| Fault::Upgrade { node, back, exits: true, down: Duration::from_millis(200) };
    let faults = [(2, 0, false), (5, 1, false), (8, 1, true), (11, 1, false), (14, 2, false)];
    let faults = faults.map(|(at, node, back)| (Duration::from_secs(at), upgrade(node, back))).to_vec();
    // A rollback needs the cluster to be in the first format. Upgrading two of three members does not raise it.
    let marks_of = |old| {
        let report = run_plan(Seed(7), Plan { faults: faults.clone(), old, ..Plan::quiet(3) }, Mode::default());
        assert_eq!(report.verdict, Verdict::Passed, "{old:b}: {report}");
        ["a format was begun", "a member went back to an older version"].map(|mark| report.marks.contains_key(mark))
    };
    assert_eq!(marks_of(0b111), [true, true]);
    assert_eq!(marks_of(0b000), [true, false]);
}

#[test]
fn what_is_asked_while_leadership_is_handed_over_is_done() {
    let pause = Duration::from_millis(5);
    let load = Plan { clients: 16, foreign: 16, operations: 400, pause, submitters: 0, ..Plan::quiet(3) };
    let transfers = (0..24).map(|turn| (Duration::from_millis(200 * turn), Fault::Transfer { to: turn as usize % 3 }));
    let report = run_plan(Seed(7), Plan { faults: transfers.collect(), ..load }, Mode::default());
    assert_eq!(report.verdict, Verdict::Passed, "{report}");
    assert!(report.marks.contains_key("proposals waited while leadership was handed over"), "{report}");
    assert_eq!(report.operations.0, report.operations.1, "{report}");
}

#[test]
fn a_new_host_loses_its_power_while_it_makes_its_databases() {
    let kept = PowerCut { drop_permille: 0, tear_permille: 0 };
    let made_anew = |operations: u64| {
        let marks =
            marks_with(&[Fault::Join { node: 2, birth: Some((operations, kept)), removed: None, expected: None }]);
        marks.contains(&"a database whose making was cut short was made anew")
    };
    assert!((0..16).any(made_anew), "no cut came while a database was half made");
}
