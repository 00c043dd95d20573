//! Generated plans never stop a member, break an invariant or a model, or take much memory. `sim search` runs many more,
//! under more oracles.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::disallowed_macros)]

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;

use cairn_harness::{Area, Cluster, KINDS, Mix, Panics, Plan, Setup, Step, World};
use cairn_model::io::{Rng, RngStream};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{Repair, RepairReply, reply};
use cairn_state::format::NEWEST;
use cairn_state::table::Table;

/// Memory that one step may take, including the growth of the database's file.
const STEP_BYTES_MAX: u64 = 64 << 20;

/// Runs a case for each seed, and names all that fail.
fn for_seeds(count: u64, mut case: impl FnMut(&mut RngStream)) {
    let fails = |seed: &u64| {
        let mut rng = Rng::from_seed([0; 32]).stream(&seed.to_string());
        catch_unwind(AssertUnwindSafe(|| case(&mut rng))).inspect_err(|_| println!("in seed {seed}")).is_err()
    };
    let failed: Vec<u64> = (0..count).filter(fails).collect();
    assert!(failed.is_empty(), "these seeds fail: {failed:?}");
}

/// A cluster that hears from its workers only in forged commands.
fn without_workers(format: u32, rng: &mut RngStream) -> World {
    let mut world = World::new(Setup::empty(format, rng.bits()), Rc::new(Panics));
    (0..4).for_each(|worker| world.step(&Step::Cut(worker)));
    world
}

fn run(world: &mut World, mix: Mix, steps: usize, rng: &mut RngStream) {
    (0..steps).for_each(|_| world.step(&mix.step(rng)));
}

fn repair(cluster: &mut Cluster, delete: &str) -> RepairReply {
    match cluster.execute(Kind::Repair(Repair { delete: delete.into() })) {
        reply::Kind::Repair(reply) => reply,
        other => panic!("{other:?}"),
    }
}

/// Deleting one subject may damage another that waits for it.
fn delete_damaged(cluster: &mut Cluster) -> usize {
    (0..10)
        .take_while(|_| repair(cluster, "").damaged.first().map(|first| repair(cluster, &first.subject)).is_some())
        .count()
}

#[test]
fn plans_pass_and_get_every_kind_of_command_accepted() {
    let mut unused: BTreeSet<_> = KINDS.iter().collect();
    for_seeds(300, |rng| {
        let plan = Plan::draw(rng);
        let mut world = World::new(plan.setup, Rc::new(Panics));
        for step in &plan.steps {
            let bytes = allocation_counter::measure(|| world.step_checked(step)).bytes_max;
            assert!(bytes <= STEP_BYTES_MAX, "a step took {bytes} bytes");
        }
        world.finish();
        assert_eq!(repair(&mut world.cluster, ""), RepairReply::default());
        unused.retain(|kind| !world.cluster.accepted.contains(**kind));
    });
    assert!(unused.is_empty(), "always refused: {unused:?}");
}

#[test]
fn any_bytes_are_a_plan_that_passes() {
    for_seeds(20, |rng| {
        let mut bytes = vec![0; rng.range(0, 8_000) as usize];
        rng.fill(&mut bytes);
        World::run(&Plan::from_bytes(&bytes), Rc::new(Panics));
    });
}

#[test]
fn a_lost_row_stops_nothing_and_a_repair_leaves_a_sound_state() {
    use Table::*;
    let of_jobs = [
        Tasks,
        TaskNames,
        Pending,
        Assigned,
        Ended,
        Inputs,
        TaskUsage,
        Packaged,
        Jobs,
        JobVersions,
        JobRuns,
        Instances,
    ];
    let of_runs = [
        Runs,
        RunEntries,
        RunTimers,
        RunEnds,
        CallEnds,
        RunsHosted,
        RunsWaiting,
        RunHosts,
        Served,
        Workflows,
        RunIndexes,
        Objects,
        Invocations,
    ];
    let mix = Mix::forged(&[Area::Work, Area::Runs]);
    let mut deleted = 0;
    for_seeds(120, |rng| {
        let mut world = without_workers(NEWEST, rng);
        for _ in 0..4 {
            run(&mut world, mix, 80, rng);
            world.cluster.lose_row(&[&of_jobs[..], &of_runs].concat(), rng.bits());
        }
        run(&mut world, mix, 60, rng);
        deleted += delete_damaged(&mut world.cluster);
        world.check_invariants();
        run(&mut world, mix, 50, rng);
        world.check_invariants();
    });
    assert!(deleted > 10, "only {deleted} subjects were damaged");
}

/// Format 7 keeps the rule by which a run's child takes the id of a call from before its reset.
#[test]
fn correct_hosts_break_an_invariant_of_format_7_and_the_member_survives() {
    let mix = Mix { has_extremes: false, ..Mix::forged(&[Area::Runs]) };
    let mut collisions = 0;
    let mut cases = 0;
    for_seeds(1_000, |rng| {
        cases += 1;
        // The sequence is rare, so the search goes on until it has occurred.
        if cases > 40 && collisions > 0 {
            return;
        }
        let mut world = without_workers(7, rng);
        for _ in 0..20 {
            run(&mut world, mix, 25, rng);
            collisions += world.cluster.findings().iter().filter(|it| it.contains("is also that of")).count();
        }
        world.step(&Step::Upgrade);
        delete_damaged(&mut world.cluster);
        world.check_invariants();
    });
    assert!(collisions > 0);
}
