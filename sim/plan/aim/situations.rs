//! The aims, each with the faults and the load that it adds to a plan.

use std::time::Duration;

use cairn_model::io::RngStream;
use cairn_model::limits::{CLOCK_DRIFT_PPM_MAX, ELECTION_TIMEOUT_MIN};
use cairn_raft::tail::Retention;
use cairn_simdisk::{Damage, DiskOp, Files, PowerCut};
use cairn_state::format;

use super::one_machine;
use crate::host::network::Weather;
use crate::load::keys::LOUD_READS;
use crate::load::users::FIRST_USER;
use crate::plan::Plan;
use crate::plan::fault::{Fault, Links, Place};
use crate::record::mark::Marks;

/// Modifies a plan to bring about one situation.
pub(super) type Aim = fn(&mut RngStream, &mut Plan);

/// All aims, by name.
pub(super) const AIMS: &[(&str, Aim)] = &[
    ("reads-that-take-long", |rng, plan| {
        look_closely(plan);
        let (delay, span) = (millis(rng, 20, 60), millis(rng, 10_000, 30_000));
        add(rng, plan, 3_000, Fault::Far { delay, span });
        if rng.chance(500) {
            add(rng, plan, 10_000, Fault::Transfer { to: 1 });
        }
    }),
    ("hosts-that-are-far-from-each-other", |rng, plan| {
        (plan.clients, plan.pause, plan.one_endpoint) = (plan.clients.max(3), Duration::from_millis(300), true);
        let delay = millis(rng, 100, 160);
        plan.faults.push((Duration::ZERO, Fault::Far { delay, span: Duration::from_secs(40) }));
    }),
    ("reads-of-a-member-that-is-behind", |rng, plan| {
        (plan.clients, plan.pause, plan.one_endpoint) = (8, Duration::from_millis(300), true);
        (plan.keys, plan.one_session, plan.operations) = (1, false, 40);
        let (node, delay, span) = (member(rng, plan), millis(rng, 20, 60), millis(rng, 10_000, 20_000));
        add(rng, plan, 1_000, Fault::Far { delay, span });
        add(rng, plan, 1_000, Fault::Stall { node, files: Files::All, span });
    }),
    ("users-of-a-member-that-is-behind", |rng, plan| {
        (plan.users, plan.token, plan.one_endpoint) = (3, true, true);
        (plan.keys, plan.operations, plan.pause) = (2, 80, Duration::from_millis(300));
        // The first user contacts only this member. The stalls are too short for the users to time out.
        let node = FIRST_USER as usize % plan.nodes;
        for round in 0..9 {
            let (at, span) = (Duration::from_secs(2 + 5 * round), millis(rng, 2_500, 4_500));
            plan.faults.push((at, Fault::Stall { node, files: Files::State, span }));
        }
    }),
    ("reads-under-a-lease-of-a-leader-that-is-left-alone", |rng, plan| {
        under_lease(rng, plan, |rng, [leader, _], span| {
            let isolate = Fault::Cut { links: Links::Isolate { node: leader }, span };
            match rng.chance(500) {
                // Replies to the leader's requests arrive while it is paused, and it is isolated when it resumes.
                true => vec![(0, Fault::Pause { node: leader, span: millis(rng, 700, 1_400) }), (90, isolate)],
                false => vec![(0, isolate)],
            }
        });
    }),
    ("reads-under-a-lease-when-others-are-helped-to-lead", |rng, plan| {
        // The leader starts a leadership transfer and then stops receiving messages.
        under_lease(rng, plan, |rng, [_, other], span| {
            vec![(0, Fault::Transfer { to: other }), (rng.range(1, 60), Fault::Cut { links: Links::LeaderDeaf, span })]
        });
    }),
    ("the-end-of-sessions-that-are-used-again", |rng, plan| {
        let delay = millis(rng, 150, 230);
        add(rng, plan, 2_000, Fault::LateUse { delay });
    }),
    ("a-lock-whose-holder-is-cut-off", |rng, plan| {
        plan.lease_holders = 4;
        for round in 0..5 {
            let (at, span) = (Duration::from_secs(1 + 7 * round) + millis(rng, 0, 3_000), millis(rng, 8_000, 20_000));
            plan.faults.push((at, Fault::CutLockHolder { span }));
        }
    }),
    ("what-is-left-of-leases-after-a-leader-stood-still", |rng, plan| {
        // Entries stamped before the pause are applied after it by the same leader, and the next entry does not follow
        // soon.
        (plan.lease_holders, plan.clients, plan.election_timeout) = (8, 1, Duration::from_secs(5));
        let (delay, span) = (millis(rng, 30, 100), Duration::from_secs(45));
        plan.faults.push((Duration::ZERO, Fault::Far { delay, span }));
        for round in 0..6 {
            let (at, span) = (Duration::from_secs(1 + 7 * round) + millis(rng, 0, 2_000), millis(rng, 2_500, 4_500));
            plan.faults.push((at, Fault::PauseLeader { span }));
        }
    }),
    ("a-leader-that-has-missed-its-fall", |rng, plan| {
        look_closely(plan);
        if rng.chance(400) {
            return cut_off_with_a_follower(rng, plan);
        }
        for _ in 0..2 {
            let span = plan.election_timeout * rng.range(2, 5) as u32;
            add(rng, plan, 9_000, Fault::PauseLeader { span });
        }
    }),
    ("ends-of-logs-that-part", |rng, plan| {
        let cut = cut(rng);
        for _ in 0..3 {
            let down = millis(rng, 100, 2_000);
            add(rng, plan, 9_000, Fault::Diverge { cut, down });
        }
    }),
    ("commands-that-are-done-and-not-answered", |rng, plan| {
        (plan.clients, plan.pause, plan.keys) = (plan.clients.max(4), Duration::from_millis(300), plan.keys.max(3));
        let (direct, after, down) = (rng.chance(250), millis(rng, 20, 120), millis(rng, 200, 3_000));
        let foreign = !direct && rng.chance(400);
        add(rng, plan, 3_000, Fault::Unanswered { direct, foreign, after, down });
    }),
    ("many-commands-at-once", |rng, plan| {
        many_at_once(rng, plan);
        let delay = millis(rng, 2, 60);
        plan.faults.push((Duration::ZERO, Fault::Far { delay, span: Duration::from_secs(20) }));
        // Commands are applied, but their replies are lost.
        match rng.range(0, 4) {
            0 => {}
            1 => {
                for _ in 0..4 {
                    let (node, down) = (member(rng, plan), millis(rng, 100, 1_000));
                    add(rng, plan, 15_000, Fault::Kill { node, down });
                }
            }
            _ => plan.weather.reset_per_100k = 500,
        }
    }),
    ("a-removal-that-leaves-no-majority", |rng, plan| {
        let down = millis(rng, 1, 2_000);
        add(rng, plan, 8_000, Fault::RemoveInMinority { down });
    }),
    ("the-last-voter", |rng, plan| {
        (plan.nodes, plan.clients, plan.pause) = (3, 1, Duration::from_millis(1_200));
        run_elsewhere(plan);
        let (stalled, cut, down) = (rng.chance(700), cut(rng), millis(rng, 10_000, 14_000));
        let (again, leads) = (rng.chance(600), rng.chance(500));
        one_entry_at_a_time(rng, plan);
        add(rng, plan, 6_000, Fault::RemoveToLast { stalled, again, leads, cut, down });
    }),
    ("answers-of-another-life", |rng, plan| {
        look_closely(plan);
        for _ in 0..2 {
            let (node, span, down) = (member(rng, plan), millis(rng, 3_000, 6_000), millis(rng, 300, 1_500));
            add(rng, plan, 8_000, Fault::Echo { node, span, down });
        }
    }),
    ("a-worker-that-asks-who-has-fallen-behind", |rng, plan| {
        run_elsewhere(plan);
        (plan.workers, plan.submitters, plan.tasks) = (plan.workers.max(1), 3, 12);
        for round in 0..3 {
            let (other, lag, span) = (member(rng, plan), millis(rng, 1_500, 4_000), millis(rng, 5_000, 8_000));
            let fault = Fault::Behind { node: plan.nodes, other, lag, span };
            plan.faults.push((Duration::from_secs(2 + 14 * round), fault));
        }
    }),
    ("a-leader-whose-state-is-behind", |rng, plan| {
        // The leader assigns tasks to workers that other members know to be leaving, or that have since failed.
        run_elsewhere(plan);
        (plan.workers, plan.submitters, plan.tasks) = (plan.workers.max(2), 3, 12);
        let leader = member(rng, plan);
        for round in 0..3 {
            let at = Duration::from_secs(1 + 9 * round);
            plan.faults.push((at, Fault::Transfer { to: leader }));
            let (at, span) = (at + Duration::from_millis(500), millis(rng, 4_000, 7_000));
            plan.faults.push((at, Fault::Stall { node: leader, files: Files::All, span }));
            for worker in plan.nodes..plan.nodes + plan.workers {
                let leaves = match rng.chance(500) {
                    true => Fault::Stop { node: worker, exits: rng.chance(500), down: millis(rng, 50, 2_000) },
                    false => Fault::Drain { node: worker, span: millis(rng, 500, 4_000) },
                };
                plan.faults.push((at + millis(rng, 0, 4_000), leaves));
            }
        }
    }),
    ("a-new-leader-whose-state-is-behind", |rng, plan| {
        // The new leader has the whole log but a stale state, so it assigns tasks to workers that have already tried
        // them. The member that updates those workers is current.
        run_elsewhere(plan);
        (plan.workers, plan.submitters, plan.tasks) = (plan.workers.max(4), 10, 12);
        plan.brief_permille = 700;
        let ahead = member(rng, plan);
        let behind: Vec<Place> = (0..plan.nodes).filter(|node| *node != ahead).collect();
        for node in behind.iter().copied() {
            let (files, span) = (Files::State, Duration::from_secs(25));
            plan.faults.push((Duration::from_secs(1), Fault::Stall { node, files, span }));
        }
        let often = rng.chance(500);
        let mut at = Duration::from_secs(1);
        while at < Duration::from_secs(25) {
            if !often {
                // Meanwhile the up-to-date member leads, and attempts that it assigns fail.
                plan.faults.push((at, Fault::Transfer { to: ahead }));
                at += millis(rng, 2_000, 3_500);
            }
            plan.faults.push((at, Fault::Transfer { to: *rng.pick(&behind) }));
            at += if often { millis(rng, 1_500, 2_500) } else { millis(rng, 3_000, 5_000) };
        }
    }),
    ("renewals-about-the-end-of-a-lease", |rng, plan| {
        // Milliseconds decide whether the expiry or the renewal comes first.
        for round in 0..2 {
            let (node, delay) = (runner(rng, plan), millis(rng, 180, 240));
            plan.faults.push((Duration::from_secs(1 + 18 * round), Fault::LateRenewals { node, delay }));
        }
    }),
    ("an-only-worker-that-is-cut-off", |rng, plan| {
        // The partition outlasts the lease. The worker must be readmitted, or no task would ever run again.
        run_elsewhere(plan);
        (plan.workers, plan.submitters, plan.tasks) = (1, 3, 12);
        let (node, span) = (plan.nodes, millis(rng, 14_000, 22_000));
        add(rng, plan, 6_000, Fault::Cut { links: Links::Isolate { node }, span });
    }),
    ("a-worker-that-comes-back-about-the-end-of-its-lease", |rng, plan| {
        (plan.submitters, plan.tasks, plan.workers) = (3, 12, plan.workers.max(2));
        for round in 0..2 {
            // A member needs extra time to reconnect to the cluster first.
            let (node, after) = (runner(rng, plan), millis(rng, 30, 400));
            let before = if node < plan.nodes { millis(rng, 2_500, 4_000) } else { millis(rng, 500, 1_600) };
            plan.faults.push((Duration::from_secs(1 + 18 * round), Fault::LateReturn { node, before, after }));
        }
    }),
    ("a-worker-that-hears-late-and-is-cut-off", |rng, plan| {
        // The worker times its lease with the slowest allowed clock, the others with the fastest. Its tasks ignore the
        // termination signal.
        (plan.workers, plan.idle) = (plan.workers.max(1), 0);
        (plan.submitters, plan.tasks, plan.stubborn_permille) = (3, 12, 900);
        let (node, bound, always) = (member(rng, plan), CLOCK_DRIFT_PPM_MAX as i64, Duration::from_secs(60));
        for place in 0..plan.nodes {
            let ppm = if place == node { -bound } else { bound };
            plan.faults.push((Duration::ZERO, Fault::Speed { node: place, ppm, span: always }));
        }
        // Make another member the leader, so that the leader keeps making progress.
        plan.faults.push((Duration::from_millis(500), Fault::Transfer { to: (node + 1) % plan.nodes }));
        for round in 0..2 {
            let at = Duration::from_secs(4 + 28 * round) + millis(rng, 0, 2_500);
            plan.faults.push((at, Fault::Strand { node, span: millis(rng, 17_000, 25_000) }));
        }
        if rng.chance(300) {
            // Instead, the worker-only nodes still reach that member, which cannot commit their renewals.
            plan.workers = plan.workers.max(3);
            let these = 1 << node | ((1 << plan.workers) - 1) << plan.nodes;
            for (_, fault) in &mut plan.faults {
                if let Fault::Strand { span, .. } = *fault {
                    *fault = Fault::Cut { links: Links::Halves { these }, span };
                }
            }
        }
    }),
    ("attempts-whose-directories-are-removed", |rng, plan| {
        (plan.submitters, plan.tasks, plan.stubborn_permille) = (3, 12, 900);
        for round in 0..4 {
            let node = runner(rng, plan);
            plan.faults.push((Duration::from_secs(2 + 6 * round) + millis(rng, 0, 3_000), Fault::Tidy { node }));
        }
    }),
    ("words-of-an-earlier-life", |rng, plan| {
        (plan.submitters, plan.tasks, plan.workers) = (3, 30, plan.workers.max(2));
        for round in 0..2 {
            let (node, down, span) = (runner(rng, plan), millis(rng, 1, 3_000), millis(rng, 0, 3_000));
            plan.faults.push((Duration::from_secs(2 + 18 * round), Fault::LateWords { node, down, span }));
        }
    }),
    ("a-removed-member-that-is-alone", |rng, plan| {
        let node = member(rng, plan);
        add(rng, plan, 6_000, Fault::RemoveAndIsolate { node });
    }),
    ("a-state-that-rots", |rng, plan| {
        // Keep the log, so that no snapshot replaces the corrupted state.
        (plan.stock, plan.retention) = (60, Retention::default());
        for round in 0..3 {
            let (node, permille, down) = (member(rng, plan), *rng.pick(&[20, 60, 200]), millis(rng, 100, 3_000));
            // Only data not written recently is corrupted, so flush the state earlier with a graceful stop.
            let at = Duration::from_millis(200 + 14_000 * round);
            let stop = Fault::Stop { node, exits: rng.chance(500), down: Duration::from_millis(300) };
            plan.faults.push((at, stop));
            let (damage, files) = (*rng.pick(&[Damage::Flipped, Damage::Misdirected, Damage::Row]), Files::State);
            let at = at + millis(rng, 3_000, 8_000);
            plan.faults.push((at, Fault::Rot { node, damage, files, permille, stopped: true, down }));
            if rng.chance(700) {
                // Crash recovery then needs data that the previous start did not read.
                let (cut, at) = (cut(rng), at + down + millis(rng, 500, 3_000));
                plan.faults.push((at, Fault::Power { node, cut, down: millis(rng, 100, 1_000) }));
            }
        }
    }),
    ("a-running-member-that-rots", |rng, plan| {
        // A short log cannot rebuild the state, and takes the checkpoints after which pages count as old.
        plan.stock = 60;
        plan.retention.entries = *rng.pick(&[1, 8, 40]);
        for round in 0..3 {
            let node = member(rng, plan);
            let at = Duration::from_secs(3 + 15 * round) + millis(rng, 0, 2_000);
            if rng.chance(400) {
                plan.faults.push((at - Duration::from_secs(1), Fault::Transfer { to: node }));
            }
            let damage = *rng.pick(&[Damage::Flipped, Damage::Flipped, Damage::Lost, Damage::Misdirected]);
            let permille = *rng.pick(&[30, 200, 1_000]);
            let down = millis(rng, 100, 3_000);
            plan.faults.push((at, Fault::Rot { node, damage, files: Files::State, permille, stopped: false, down }));
            // The member that heals, or one that it needs, fails meanwhile.
            if rng.chance(600) {
                let power = Fault::Power { node: member(rng, plan), cut: cut(rng), down };
                plan.faults.push((at + millis(rng, 0, 3_000), power));
            }
        }
    }),
    ("a-log-that-rots", |rng, plan| {
        (plan.stock, plan.retention) = (20, Retention::default()); // keep the log
        for round in 0..3 {
            let (node, down) = (member(rng, plan), millis(rng, 100, 3_000));
            let damage = *rng.pick(&[Damage::Flipped, Damage::Lost, Damage::Misdirected]);
            let (files, permille, stopped) = (Files::Log, *rng.pick(&[20, 60, 200]), rng.chance(500));
            let at = Duration::from_secs(4 + 12 * round) + millis(rng, 0, 4_000);
            plan.faults.push((at, Fault::Rot { node, damage, files, permille, stopped, down }));
        }
    }),
    ("a-batch-of-the-log-that-is-torn", |rng, plan| {
        // Each batch is larger than a sector.
        (plan.clients, plan.pause, plan.value_bytes) = (plan.clients.max(4), Duration::from_millis(300), 600);
        let first = member(rng, plan);
        for turn in 0..6 {
            let (node, marks) = ((first + turn) % plan.nodes, Marks::named("something written was about to be synced"));
            let (cut, down) = (PowerCut { drop_permille: 0, tear_permille: 1_000 }, millis(rng, 100, 800));
            let at = Duration::from_secs(2 + 3 * turn as u64) + millis(rng, 0, 2_000);
            plan.faults.push((at, Fault::Crash { node, marks, cut, down }));
        }
    }),
    ("a-log-that-is-cut-off-where-it-goes-over-to-another-block", |rng, plan| {
        many_at_once(rng, plan);
        (plan.retention.entries, plan.retention.bytes) = (40, 2_000);
        plan.operations = plan.operations.max(250); // there are many blocks
        plan.value_bytes = 600; // and a write into one is more than a sector
        let first = member(rng, plan);
        for (turn, at) in [1_500, 6_000, 10_500].into_iter().enumerate() {
            let marks = Marks::named("a block of the log took the place of one that was no longer in use");
            // A different host each time: one that is still waiting for its crash point would not wait for the next.
            let (node, down) = ((first + turn) % plan.nodes, millis(rng, 100, 2_000));
            // Entries queued during the stall go out in one write, which spans several sectors of a block.
            if rng.chance(700) {
                let span = millis(rng, 2_000, 4_000);
                plan.faults.push((Duration::from_millis(at - 500), Fault::Stall { node, files: Files::All, span }));
            }
            // Lose whole writes, or tear them: a block's header without its contents, or the reverse.
            let (drop_permille, tear_permille) = *rng.pick(&[(500, 0), (0, 1_000), (0, 1_000)]);
            let cut = PowerCut { drop_permille, tear_permille };
            plan.faults.push((Duration::from_millis(at), Fault::Crash { node, marks, cut, down }));
        }
    }),
    ("states-that-are-written-anew-while-they-change", |rng, plan| {
        (plan.chunk_bytes, plan.stock) = (*rng.pick(&[1, 100, 1_000]), *rng.pick(&[10, 60]));
        (plan.clients, plan.pause) = (8, Duration::from_millis(30));
        // Keep the clients busy for as long as the defragmentations last.
        plan.operations = plan.operations.max(240);
        for _ in 0..4 {
            let after = millis(rng, 0, 400);
            let cut = if rng.chance(400) { Some((after, cut(rng))) } else { None };
            let node = member(rng, plan);
            add(rng, plan, 6_000, Fault::Defragment { node, cut, span: Duration::ZERO });
        }
        let node = member(rng, plan);
        let (at, span) = (millis(rng, 300, 3_000), millis(rng, 1_000, 4_000));
        match rng.range(0, 4) {
            0 => plan.faults.push((at, Fault::Stall { node, files: Files::All, span })),
            1 => {
                for (op, after) in [(DiskOp::Write, 0), (DiskOp::Sync, 4_000)] {
                    let at = at + Duration::from_millis(after);
                    plan.faults.push((at, Fault::Defragment { node, cut: None, span: Duration::ZERO }));
                    plan.faults.push((at + millis(rng, 1, 60), Fault::DiskError { node, op, down: span }));
                }
            }
            _ => {
                // Cut the power after the new file is renamed over the old one, when the rename may not be durable yet.
                let marks = Marks::named("a state that was written anew has taken the old one's place");
                let cut = PowerCut { drop_permille: *rng.pick(&[500, 1_000]), tear_permille: 0 };
                plan.faults.push((at, Fault::Crash { node, marks, cut, down: span }));
                plan.faults.push((at, Fault::Defragment { node, cut: None, span }));
            }
        }
    }),
    ("a-snapshot-that-comes-while-a-state-is-written-anew", |rng, plan| {
        (plan.clients, plan.operations, plan.retention.entries) = (8, plan.operations.max(80), 1);
        // Keep the state small, so that the rows being copied include those that change.
        (plan.stock, plan.chunk_bytes, plan.pause) =
            (*rng.pick(&[0, 0, 10]), 1, Duration::from_millis(*rng.pick(&[30, 300])));
        let node = member(rng, plan);
        let (at, span) = (millis(rng, 300, 3_000), millis(rng, 1_500, 4_000));
        plan.faults.push((at, Fault::Cut { links: Links::Isolate { node }, span }));
        let begin = (at + span).saturating_sub(millis(rng, 0, 400));
        plan.faults.push((begin, Fault::Defragment { node, cut: None, span: millis(rng, 1_500, 4_000) }));
    }),
    ("a-snapshot-whose-sender-leads-again", |rng, plan| {
        // The receiver's slow disk prolongs the snapshot transfer, while the leader is deposed repeatedly.
        (plan.nodes, plan.election_timeout, plan.patient) = (3, ELECTION_TIMEOUT_MIN, 0);
        (plan.retention.entries, plan.stock, plan.chunk_bytes) = (1, 60, 100);
        let node = member(rng, plan);
        let (at, span) = (Duration::from_secs(1), Duration::from_secs(3));
        plan.faults.push((at, Fault::Cut { links: Links::Isolate { node }, span }));
        let files = Files::All;
        plan.faults.push((at + span, Fault::Stall { node, files, span: Duration::from_secs(14) }));
        for round in 0..5 {
            let at = at + span + Duration::from_millis(500 + 2_500 * round);
            plan.faults.push((at, Fault::PauseLeader { span: millis(rng, 1_300, 2_200) }));
        }
    }),
    ("members-that-change-while-a-format-is-begun", |rng, plan| {
        // The founder is the last old member, and high latency prolongs raising the format.
        (plan.nodes, plan.voters_max) = (6, 3);
        (plan.old, plan.old_format) = (1, rng.range(format::FIRST.into(), format::NEWEST.into()) as u32);
        let (delay, span) = (millis(rng, 50, 150), Duration::from_secs(15));
        plan.faults.push((Duration::from_millis(300), Fault::Far { delay, span }));
        let (exits, down) = (rng.chance(500), millis(rng, 1, 300));
        plan.faults.push((Duration::from_millis(500), Fault::Upgrade { node: 0, back: false, exits, down }));
        for node in [4, 5] {
            if !plan.is_late(node) {
                let joins = Fault::Join { node, birth: None, removed: None, expected: None };
                plan.faults.push((millis(rng, 1_500, 6_000), joins));
            }
        }
        for node in [1, 2, 3] {
            plan.faults.push((millis(rng, 1_500, 6_000), Fault::Remove { node, returns: false, cut: None }));
        }
    }),
    ("members-that-change-at-once", |rng, plan| {
        (plan.nodes, plan.voters_max) = (*rng.pick(&[5, 6, 7]), 3);
        plan.retention.in_memory = *rng.pick(&[0, plan.retention.in_memory]);
        if plan.retention.in_memory == 0 {
            // Committed entries come from the disk one by one, so the commit index runs ahead of them.
            plan.flow.committed_bytes = 1;
        }
        let at = millis(rng, 300, 3_000);
        for node in plan.nodes.div_ceil(2)..plan.nodes {
            if !plan.is_late(node) {
                plan.faults.push((at, Fault::Join { node, birth: None, removed: None, expected: None }));
            }
        }
        plan.faults.push((at, Fault::Crowded { these: !0, span: Duration::from_secs(8) }));
        if rng.chance(500) {
            plan.faults.push((at + millis(rng, 0, 2_000), Fault::Move { node: 1, down: millis(rng, 10, 500) }));
            plan.faults.push((at + millis(rng, 0, 2_000), Fault::Remove { node: 2, returns: false, cut: None }));
        }
    }),
    ("a-copy-of-anothers-disk", |rng, plan| {
        // No other fault may interfere with the detection of a wrong disk.
        (plan.nodes, plan.weather) = (*rng.pick(&[3, 5]), Weather::CALM);
        let other = rng.range(1, plan.nodes as u64) as Place;
        let (mut at, mut age) = (millis(rng, 4_000, 12_000), millis(rng, 5_000, 12_000));
        let down = Duration::from_millis(500);
        let mut moves = Vec::new();
        match rng.range(0, 8) {
            // Least is known about a member while the cluster forms, and without the founder no other member knows it.
            0..3 => {
                let until = *rng.pick(&[600, 4_000]);
                (plan.early, at, age) = (true, millis(rng, 0, until), Duration::ZERO);
                moves.push((Duration::ZERO, Fault::Far { delay: millis(rng, 1, 150), span: Duration::from_secs(8) }));
            }
            // The disk's owner moves after the copy is made, in time for the others to learn its new address.
            3..5 => {
                let (from, until) = (at.as_millis() as u64 + 500, (at + age).as_millis() as u64 - 3_500);
                moves.push((millis(rng, from, until), Fault::Move { node: other, down }));
            }
            // All other members have moved, and their new addresses are only in the log, not in the state.
            5..7 => {
                plan.retention = Retention::default();
                let mut next = Duration::from_secs(1);
                for node in (1..plan.nodes).filter(|node| !plan.is_late(*node)) {
                    moves.push((next, Fault::Move { node, down }));
                    next += millis(rng, 1_000, 1_500);
                }
                (at, age) = (next + millis(rng, 3_500, 5_000), Duration::ZERO);
            }
            // The disk's owner has moved from the address at which it joined.
            _ if rng.chance(500) => {
                age = *rng.pick(&[Duration::ZERO, age]);
                let until = (at + age).as_millis() as u64 - 3_500;
                moves.push((millis(rng, 300, until), Fault::Move { node: other, down }));
            }
            _ => age = *rng.pick(&[Duration::ZERO, age]),
        }
        plan.faults = moves;
        plan.faults.push((at, Fault::WrongDisk { node: 0, other, age }));
    }),
    ("a-member-that-moves-while-its-leader-stands-still", |rng, plan| {
        // Two members can learn addresses only from each other. One sends from two incarnations while the other is
        // paused.
        plan.nodes = 3;
        if plan.is_late(1) || plan.is_late(2) {
            return;
        }
        plan.faults.push((Duration::from_secs(1), Fault::Remove { node: 1, returns: false, cut: None }));
        plan.faults.push((Duration::from_millis(2_500), Fault::Transfer { to: 0 }));
        let at = Duration::from_millis(3_500);
        plan.faults.push((at, Fault::Pause { node: 0, span: millis(rng, 3_000, 6_000) }));
        plan.faults.push((at + millis(rng, 0, 800), Fault::Kill { node: 2, down: millis(rng, 50, 400) }));
        plan.faults.push((at + millis(rng, 1_000, 2_000), Fault::Move { node: 2, down: millis(rng, 50, 400) }));
    }),
    ("members-that-all-move-at-once", |rng, plan| {
        // Every member's addresses of all the others are stale.
        plan.faults.retain(|(_, fault)| !matches!(fault, Fault::Move { .. }));
        let at = millis(rng, 1_000, 6_000);
        for node in (0..plan.nodes).filter(|node| !plan.is_late(*node)).collect::<Vec<_>>() {
            let down = millis(rng, 600, 1_500);
            plan.faults.push((at + millis(rng, 0, 500), Fault::Move { node, down }));
        }
    }),
    ("tasks-that-nothing-disturbs", |_, plan| {
        // Without faults, no attempt has a reason to be stopped or lost.
        plan.faults.clear();
        plan.weather = Weather::CALM;
        (plan.submitters, plan.tasks, plan.workers) = (3, 12, plan.workers.max(1));
    }),
    ("a-move-of-an-earlier-life", |rng, plan| {
        // Two members can learn addresses only from each other. The leader receives the other's older announcement
        // last.
        plan.nodes = 3;
        if plan.is_late(1) || plan.is_late(2) {
            return;
        }
        plan.faults.retain(|(_, fault)| !matches!(fault, Fault::Move { node: 2, .. }));
        plan.faults.push((Duration::from_secs(1), Fault::Remove { node: 1, returns: false, cut: None }));
        plan.faults.push((Duration::from_millis(2_500), Fault::Transfer { to: 0 }));
        let (down, after) = (millis(rng, 50, 400), millis(rng, 500, 4_000));
        plan.faults.push((Duration::from_millis(3_500), Fault::LateMove { node: 2, down, after }));
    }),
    ("commands-that-find-no-room-in-their-entry", |rng, plan| {
        // Two read-heavy commands exceed one entry's read budget, and commands queue up together at each leadership
        // transfer.
        (plan.clients, plan.pause) = (8, Duration::from_millis(30));
        (plan.keys, plan.operations, plan.one_endpoint) = (2, plan.operations.max(40), rng.chance(500));
        (plan.loud_permille, plan.entry_reads) = (600, LOUD_READS + LOUD_READS / 4);
        let (delay, span) = (millis(rng, 30, 80), Duration::from_secs(30));
        plan.faults.push((Duration::from_millis(300), Fault::Far { delay, span }));
        for round in 0..8 {
            let at = Duration::from_secs(2 + 3 * round) + millis(rng, 0, 1_000);
            plan.faults.push((at, Fault::Transfer { to: round as Place % plan.nodes }));
        }
    }),
    ("a-leader-that-is-asked-to-go-between-two-configurations", |rng, plan| {
        // Promoting two learners needs joint consensus. The transfer target's disk is stalled meanwhile.
        (plan.nodes, plan.voters_max) = (5, 5);
        let (at, to) = (millis(rng, 300, 3_000), rng.range(1, 3) as Place);
        for node in [3, 4] {
            let after = millis(rng, 0, 3_000);
            plan.faults.push((at + after, Fault::Join { node, birth: None, removed: None, expected: None }));
        }
        for _ in 0..2 {
            plan.faults.push((at, Fault::TransferInJoint { to }));
        }
    }),
    ("disks-that-fail-while-a-member-starts", |rng, plan| {
        // A running member reads from memory, so restart it to make it read the disk.
        for round in 0..3 {
            let (node, op) = (member(rng, plan), *rng.pick(&[DiskOp::Read, DiskOp::Read, DiskOp::Write, DiskOp::Sync]));
            let at = Duration::from_secs(2 + 8 * round) + millis(rng, 0, 3_000);
            plan.faults.push((at, Fault::Kill { node, down: Duration::from_millis(100) }));
            let fails = Fault::DiskError { node, op, down: millis(rng, 1_000, 4_000) };
            plan.faults.push((at + Duration::from_millis(50), fails));
        }
    }),
    ("members-that-are-awaited", |rng, plan| {
        plan.nodes = *rng.pick(&[3, 5]);
        let (node, expected) = (plan.nodes - 1, Some(rng.chance(700)));
        one_entry_at_a_time(rng, plan);
        if !plan.is_late(node) {
            let at = millis(rng, 300, 3_000);
            plan.faults.push((at, Fault::Join { node, birth: None, removed: None, expected }));
            if rng.chance(700) {
                // The member restarts with a partial log.
                let down = millis(rng, 10, 500);
                plan.faults.push((at + millis(rng, 200, 2_500), Fault::Kill { node, down }));
            }
        }
    }),
    ("a-first-start-that-is-cut-short", |rng, plan| {
        let node = plan.nodes - 1;
        let birth = Some((rng.range(0, 16), PowerCut { drop_permille: *rng.pick(&[0, 0, 300]), tear_permille: 0 }));
        if !plan.is_late(node) {
            add(rng, plan, 3_000, Fault::Join { node, birth, removed: None, expected: None });
        }
    }),
    ("clocks-that-all-jump-ahead", |rng, plan| {
        plan.submitters = plan.submitters.max(1);
        let at = millis(rng, 15_000, 30_000);
        plan.faults.extend((0..plan.nodes).map(|node| (at, Fault::WallStep { node, millis: 5_400_000 })));
    }),
    ("a-vm-whose-workers-fail", |rng, plan| {
        run_elsewhere(plan);
        (plan.has_vm, plan.workers, plan.submitters, plan.tasks) = (true, 2, 1, 2);
        // The first fault may come while the volume is created.
        let mut at = millis(rng, 500, 4_000);
        for _ in 0..8 {
            let (node, down) = (plan.nodes + rng.range(0, 2) as Place, millis(rng, 50, 2_500));
            let fault =
                if rng.chance(500) { Fault::Kill { node, down } } else { Fault::Power { node, cut: cut(rng), down } };
            plan.faults.push((at, fault));
            at += millis(rng, 3_000, 9_000);
        }
    }),
    ("networks-whose-workers-fail", |rng, plan| {
        if rng.chance(500) {
            run_elsewhere(plan);
        }
        (plan.has_networks, plan.workers, plan.submitters, plan.tasks) = (true, 3, 1, 2);
        for _ in 0..4 {
            let (node, down) = (plan.nodes + rng.range(0, 2) as Place, millis(rng, 50, 5_000));
            let fault = match rng.range(0, 3) {
                0 => Fault::Kill { node, down },
                1 => Fault::Move { node, down },
                _ => Fault::Power { node, cut: cut(rng), down },
            };
            add(rng, plan, 50_000, fault);
        }
        // A worker is removed while its guests keep running.
        let (node, at) = (plan.nodes + 2, millis(rng, 8_000, 15_000));
        plan.faults.push((at, Fault::Kill { node, down: Duration::from_secs(45) }));
        plan.faults.push((at + Duration::from_secs(1), Fault::Remove { node, returns: false, cut: None }));
    }),
    // See `Plan::has_sites` and `Plan::has_backups`.
    ("sites-and-certificates", |_, plan| plan.clients = 1),
    ("backups-and-restores", |rng, plan| {
        run_elsewhere(plan);
        (plan.workers, plan.submitters, plan.tasks, plan.clients) = (2, 1, 2, 1);
        for _ in 0..4 {
            let (node, down) = (plan.nodes + rng.range(0, 2) as Place, millis(rng, 50, 6_000));
            add(rng, plan, 40_000, Fault::Kill { node, down });
        }
    }),
    ("services-whose-workers-fail", |rng, plan| {
        run_elsewhere(plan);
        (plan.has_services, plan.workers, plan.submitters, plan.tasks) = (true, 2, 1, 2);
        let mut at = millis(rng, 4_000, 12_000);
        for _ in 0..4 {
            let (node, down) = (plan.nodes + rng.range(0, 2) as Place, millis(rng, 50, 20_000));
            let fault = match rng.range(0, 4) {
                0 => Fault::Kill { node, down },
                1 => Fault::Stop { node, exits: false, down },
                2 => Fault::Strand { node, span: down },
                _ => Fault::Power { node, cut: cut(rng), down },
            };
            plan.faults.push((at, fault));
            at += millis(rng, 3_000, 12_000);
        }
        if rng.chance(300) {
            // One worker is back long after the others.
            let (down, late) = (millis(rng, 11_000, 15_000), millis(rng, 25_000, 35_000));
            plan.faults.push((
                at + Duration::from_secs(20),
                Fault::Power { node: plan.nodes, cut: cut(rng), down: down + late },
            ));
            for node in 0..plan.nodes {
                plan.faults.push((at + Duration::from_secs(20), Fault::Power { node, cut: cut(rng), down }));
            }
        }
    }),
    ("workflows-whose-members-are-cut-off", |rng, plan| {
        (plan.has_workflows, plan.submitters, plan.tasks) = (true, 1, 2);
        let mut at = millis(rng, 4_000, 12_000);
        for _ in 0..3 {
            let (links, span) =
                (Links::Isolate { node: rng.range(0, plan.nodes as u64) as Place }, millis(rng, 500, 12_000));
            plan.faults.push((at, Fault::Cut { links, span }));
            at += span + millis(rng, 1_000, 8_000);
        }
    }),
    ("actors-and-tuples-whose-leader-changes", |rng, plan| {
        (plan.has_actors, plan.has_tuples) = (true, true);
        crate::plan::draw::users(rng, plan);
        add(rng, plan, 10_000, Fault::Transfer { to: 1 });
        let (node, span) = (member(rng, plan), millis(rng, 500, 12_000));
        add(rng, plan, 25_000, Fault::Cut { links: Links::Isolate { node }, span });
    }),
    // See `Plan::has_deploys`.
    ("actors-that-are-deployed", |_, _| {}),
    ("long-leases-whose-leader-changes", |rng, plan| {
        (plan.has_long_leases, plan.lease_holders) = (true, 6);
        for to in [1, 0] {
            add(rng, plan, 35_000, Fault::Transfer { to });
        }
    }),
    ("an-executor-in-a-rolling-upgrade", |rng, plan| {
        plan.has_executor = true;
        crate::plan::draw::users(rng, plan);
        for node in 0..plan.nodes {
            let down = millis(rng, 100, 3_000);
            add(rng, plan, 20_000, Fault::Kill { node, down });
        }
        let (node, span) = (member(rng, plan), millis(rng, 500, 12_000));
        add(rng, plan, 25_000, Fault::Cut { links: Links::Isolate { node }, span });
    }),
    ("objects-whose-members-are-cut-off", |rng, plan| {
        (plan.has_objects, plan.submitters, plan.tasks) = (true, 1, 2);
        crate::plan::draw::users(rng, plan);
        add(rng, plan, 15_000, Fault::Transfer { to: 1 });
        for within in [15_000, 35_000] {
            let (node, span) = (member(rng, plan), millis(rng, 500, 14_000));
            add(rng, plan, within, Fault::Cut { links: Links::Isolate { node }, span });
        }
    }),
    ("claims-whose-leader-or-worker-goes", |rng, plan| {
        (plan.has_placement, plan.submitters, plan.tasks) = (true, 1, 2);
        add(rng, plan, 15_000, Fault::Transfer { to: 1 });
        let (node, down) = (member(rng, plan), millis(rng, 500, 14_000));
        add(rng, plan, 25_000, Fault::Kill { node, down });
        if rng.chance(500) {
            // Longer than a lease, for the tasks with `disconnect`.
            let (node, span) = (runner(rng, plan), millis(rng, 14_000, 22_000));
            add(rng, plan, 25_000, Fault::Cut { links: Links::Isolate { node }, span });
        }
    }),
    ("all-servers-freeze-together", |rng, plan| {
        (plan.submitters, plan.tasks) = (1, 6);
        let at = millis(rng, 8_000, 20_000);
        let span = millis(rng, 2_000, 20_000);
        plan.faults.extend((0..plan.nodes).map(|node| (at, Fault::Pause { node, span })));
    }),
    // See `Plan::has_synced_clocks`.
    ("timers-through-outages-and-a-wrong-clock", |rng, plan| {
        plan.has_workflows = true;
        plan.has_objects = true;
        plan.submitters = 1;
        plan.tasks = 2;
        let node = member(rng, plan);
        let wrong_ms = *rng.pick(&[-40 * 86_400_000, 120_000, 3 * 86_400_000]);
        let mut at = millis(rng, 6_000, 12_000);
        // One member boots with a wrong clock, which is corrected before, during or after the last outage.
        plan.faults.push((at + Duration::from_secs(1), Fault::WallStep { node, millis: wrong_ms }));
        plan.faults.push((at + millis(rng, 15_000, 70_000), Fault::WallStep { node, millis: -wrong_ms }));
        for _ in 0..3 {
            let down = millis(rng, 4_000, 20_000);
            plan.faults.push((at, Fault::Blackout { cut: cut(rng), down, gone: None, after_joint: None }));
            at += down + millis(rng, 5_000, 10_000);
        }
    }),
    ("a-schedule-through-a-long-outage", |rng, plan| {
        (plan.has_schedule, plan.submitters, plan.tasks) = (true, 1, 2);
        let fault =
            Fault::Blackout { cut: cut(rng), down: millis(rng, 100_000, 150_000), gone: None, after_joint: None };
        plan.faults.push((millis(rng, 5_000, 20_000), fault));
    }),
    (one_machine::NAME, one_machine::aim),
];

/// Sets up many concurrent commands, either in one session or through one member.
fn many_at_once(rng: &mut RngStream, plan: &mut Plan) {
    (plan.one_session, plan.one_endpoint) = if rng.chance(500) { (true, false) } else { (false, true) };
    (plan.clients, plan.pause) = (16, Duration::from_millis(30));
    (plan.operations, plan.keys, plan.foreign, plan.inside) = (plan.operations.max(80), 5, 0, 0);
    (plan.readers, plan.idle_permille) = (0, 0);
}

fn millis(rng: &mut RngStream, from: u64, to: u64) -> Duration {
    Duration::from_millis(rng.range(from, to.max(from + 1)))
}

fn add(rng: &mut RngStream, plan: &mut Plan, until: u64, fault: Fault) {
    plan.faults.push((millis(rng, 300, until), fault));
}

fn cut(rng: &mut RngStream) -> PowerCut {
    PowerCut { drop_permille: *rng.pick(&[0, 300, 1000]), tear_permille: 0 }
}

fn member(rng: &mut RngStream, plan: &Plan) -> Place {
    rng.range(0, plan.nodes as u64) as Place
}

/// In half of the plans, replicates entries one by one, so that a follower's log can end at any entry.
fn one_entry_at_a_time(rng: &mut RngStream, plan: &mut Plan) {
    if rng.chance(500) {
        (plan.flow.append_bytes, plan.flow.appends) = (1, 1);
    }
}

/// Picks a host that runs tasks, member or worker-only node, and ensures that the plan has a worker and tasks.
fn runner(rng: &mut RngStream, plan: &mut Plan) -> Place {
    (plan.workers, plan.submitters) = (plan.workers.max(1), plan.submitters.max(1));
    let members = (1..=2).find(|place| plan.idle >> place & 1 == 0);
    if rng.chance(500) { members.unwrap_or(plan.nodes) } else { plan.nodes }
}

/// Sets up frequent reads and writes of a few keys, with a reader pinned to each member.
fn look_closely(plan: &mut Plan) {
    (plan.readers, plan.readers_pause) = (1, Duration::from_millis(60));
    (plan.clients, plan.pause) = (plan.clients.max(3), Duration::from_millis(300));
    (plan.keys, plan.operations) = (plan.keys.min(2), plan.operations.max(40));
}

/// Cuts the leader off together with one of four other members, which is a voter or a learner. The two are no quorum, so
/// the leader must not confirm that member's reads.
fn cut_off_with_a_follower(rng: &mut RngStream, plan: &mut Plan) {
    const LEADER: Place = 0;
    const FOLLOWER: Place = 4;
    run_elsewhere(plan);
    (plan.nodes, plan.voters_max, plan.lease_reads) = (5, *rng.pick(&[3, 5]), false);
    // With its longer timeout, the leader steps down only after its successor has written.
    (plan.election_timeout, plan.patient) = (ELECTION_TIMEOUT_MIN, 1 << LEADER);
    (plan.clients, plan.pause, plan.keys) = (16, Duration::from_millis(1_200), 1);
    let mut at = Duration::from_secs(3);
    for _ in 0..3 {
        plan.faults.push((at, Fault::Transfer { to: LEADER }));
        at += millis(rng, 2_000, 4_000);
        let span = millis(rng, 3_000, 5_000);
        plan.faults.push((at, Fault::Cut { links: Links::Halves { these: 1 << LEADER | 1 << FOLLOWER }, span }));
        at += span + Duration::from_millis(2_500);
    }
}

/// Sets up lease reads on three members with the maximum allowed clock drift. Each round transfers leadership to the
/// same member and then injects the faults that `happens` returns for it and a follower, at offsets in milliseconds.
fn under_lease(
    rng: &mut RngStream,
    plan: &mut Plan,
    happens: impl Fn(&mut RngStream, [Place; 2], Duration) -> Vec<(u64, Fault)>,
) {
    run_elsewhere(plan);
    (plan.lease_reads, plan.nodes, plan.voters_max) = (true, 3, 3);
    // The window for a stale read is short. So one key is read constantly, and written by many clients that pause for
    // about one election: a client that has called the old leader is stuck waiting for it.
    (plan.clients, plan.pause, plan.operations, plan.idle_permille) = (16, Duration::from_millis(1_200), 60, 0);
    (plan.keys, plan.readers, plan.readers_pause) = (1, 1, Duration::from_millis(30));
    // A client tied to one member would block each time that member is unreachable.
    (plan.foreign, plan.inside) = (0, 0);
    let leader = rng.range(0, 3) as Place;
    // Leases rely on the minimum election timeout, regardless of the leader's own setting.
    (plan.election_timeout, plan.patient) = (ELECTION_TIMEOUT_MIN, if rng.chance(500) { 1 << leader } else { 0 });
    let (one, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let (bound, always) = (CLOCK_DRIFT_PPM_MAX as i64, Duration::from_secs(60));
    if rng.chance(500) {
        // Add latency so that messages are always in flight; without it everything completes quickly.
        plan.faults.push((Duration::ZERO, Fault::Far { delay: millis(rng, 25, 40), span: always }));
    }
    for (node, ppm) in [(leader, -bound), (one, bound), (other, bound)] {
        plan.faults.push((Duration::ZERO, Fault::Speed { node, ppm, span: always }));
    }
    let mut at = Duration::from_millis(500);
    for _ in 0..4 {
        plan.faults.push((at, Fault::Transfer { to: leader }));
        at += millis(rng, 3_000, 5_000);
        let span = millis(rng, 2_500, 4_000);
        let all = happens(rng, [leader, other], span);
        plan.faults.extend(all.into_iter().map(|(after, fault)| (at + Duration::from_millis(after), fault)));
        at += span + Duration::from_millis(2_500);
    }
}

/// Runs tasks only on worker-only nodes.
fn run_elsewhere(plan: &mut Plan) {
    (plan.workers, plan.idle) = (plan.workers.max(1), (1 << plan.nodes) - 1);
}
