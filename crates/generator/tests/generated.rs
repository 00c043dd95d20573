//! Generated commands never stop a member, break an invariant, or take much memory.
//!
//! `SEEDS=FIRST..END` chooses other seeds. A single seed prints its commands, and is checked after each one.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::disallowed_macros)]

use std::collections::BTreeSet;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

use cairn_generator::{Area, KINDS, World};
use cairn_model::io::Rng;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{RaiseFormat, Repair, RepairReply, reply};
use cairn_state::format::NEWEST;
use cairn_state::table::Table;

/// Memory that one step may take, including the growth of the database's file.
const STEP_BYTES_MAX: u64 = 64 << 20;

fn chosen_seeds() -> Option<Range<u64>> {
    let seeds = std::env::var("SEEDS").ok()?;
    let (first, end) = seeds.split_once("..").expect("SEEDS is FIRST..END");
    Some(first.parse().unwrap()..end.parse().unwrap())
}

fn is_single() -> bool {
    chosen_seeds().is_some_and(|seeds| seeds.count() == 1)
}

/// Runs a case for each seed, and names all that fail.
fn for_seeds(count: u64, format: u32, mut case: impl FnMut(&mut World<'_>)) {
    let fails = |seed: &u64| {
        let mut choices = vec![0; 30_000];
        Rng::from_seed([0; 32]).stream(&seed.to_string()).fill(&mut choices);
        let mut world = World::new(&choices, format);
        if is_single() {
            world.on_command =
                |command, reply| println!("{:.1500}\n  => {:.300}", format!("{command:?}"), format!("{reply:?}"));
        }
        catch_unwind(AssertUnwindSafe(|| case(&mut world))).inspect_err(|_| println!("in seed {seed}")).is_err()
    };
    let failed: Vec<u64> = chosen_seeds().unwrap_or(0..count).filter(fails).collect();
    assert!(failed.is_empty(), "these seeds fail: {failed:?}");
}

fn run_checked(world: &mut World<'_>, steps: usize) {
    let period = if is_single() { 1 } else { 25 };
    for step in 1..=steps {
        let bytes = allocation_counter::measure(|| world.step()).bytes_max;
        assert!(bytes <= STEP_BYTES_MAX, "a step took {bytes} bytes");
        if step % period == 0 {
            assert_sound(world);
        }
    }
}

fn assert_sound(world: &World<'_>) {
    let findings = world.findings();
    assert!(findings.is_empty(), "{findings:?}");
}

fn upgrade(world: &mut World<'_>) {
    world.execute(Kind::RaiseFormat(RaiseFormat { to: NEWEST, members: vec![1] }));
}

fn repair(world: &mut World<'_>, delete: &str) -> RepairReply {
    match world.execute(Kind::Repair(Repair { delete: delete.into() })) {
        reply::Kind::Repair(reply) => reply,
        other => panic!("{other:?}"),
    }
}

/// Deleting one subject may damage another that waits for it.
fn delete_damaged(world: &mut World<'_>) -> usize {
    (0..10)
        .take_while(|_| repair(world, "").damaged.first().map(|first| repair(world, &first.subject)).is_some())
        .count()
}

#[test]
fn commands_keep_every_invariant() {
    let mut unused: BTreeSet<_> = KINDS.iter().collect();
    for_seeds(150, NEWEST, |world| {
        run_checked(world, 500);
        assert_eq!(repair(world, ""), RepairReply::default());
        world.assert_replays();
        unused.retain(|kind| !world.accepted.contains_key(**kind));
    });
    assert!(unused.is_empty() || is_single(), "always refused: {unused:?}");
}

#[test]
fn an_upgrade_keeps_every_invariant() {
    for format in [6, NEWEST - 1] {
        for_seeds(30, format, |world| {
            run_checked(world, 150);
            upgrade(world);
            run_checked(world, 150);
        });
    }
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
    let mut deleted = 0;
    for_seeds(120, NEWEST, |world| {
        world.areas = &[Area::Work, Area::Runs];
        for _ in 0..4 {
            (0..80).for_each(|_| world.step());
            let table = world.lose_row(&[&of_jobs[..], &of_runs].concat());
            if is_single() {
                println!("lost a row of {table:?}: {:?}", world.findings());
            }
        }
        (0..60).for_each(|_| world.step());
        deleted += delete_damaged(world);
        assert_sound(world);
        run_checked(world, 50);
    });
    assert!(deleted > 10 || is_single(), "only {deleted} subjects were damaged");
}

/// Format 7 keeps the rule by which a run's child takes the id of a call from before its reset.
#[test]
fn correct_hosts_break_an_invariant_of_format_7_and_the_member_survives() {
    let mut collisions = 0;
    let mut cases = 0;
    for_seeds(1_000, 7, |world| {
        cases += 1;
        // The sequence is rare, so the search goes on until it has occurred.
        if cases > 40 && collisions > 0 {
            return;
        }
        world.areas = &[Area::Runs];
        world.has_edges = false;
        for _ in 0..20 {
            (0..25).for_each(|_| world.step());
            collisions += world.findings().iter().filter(|it| it.contains("is also that of")).count();
        }
        upgrade(world);
        delete_damaged(world);
        assert_sound(world);
    });
    assert!(collisions > 0 || is_single());
}
