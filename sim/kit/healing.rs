//! Members whose disks rot while they run. The kit fails a test in which any member stops.

use std::time::Duration;

use cairn_node::{NodeBuilder, Retention};
use cairn_raft::log::{LOG_FILE, VOTE_FILE};
use cairn_sdk::client::Client;
use cairn_simdisk::{Damage, DiskOp, Files};
use redb::StorageBackend as _;

use super::{Simulation, simulate, simulate_with};
use crate::host::world::{self, Seed};
use crate::oracle::disks::is_intact;

const KEYS: u8 = 60;
const HEALING_MAX: Duration = Duration::from_secs(15);

fn with_short_log(node: NodeBuilder) -> NodeBuilder {
    node.log_kept(Retention { entries: 8, ..Retention::default() })
}

fn with_quick_scrub(node: NodeBuilder) -> NodeBuilder {
    with_short_log(node).scrub_pause(Duration::from_secs(1))
}

impl Simulation {
    async fn write_keys(&self) {
        let written = self.run(|client| async move {
            for key in 0..KEYS {
                client.put(&[key], &[key; 3_000], None).await.unwrap();
                client.pause(Duration::from_millis(30)).await;
            }
        });
        written.await;
    }

    /// Reads all keys at this member alone. The client retries while the member heals.
    async fn check_keys(&self, member: usize) {
        let (io, node) = self.0.world.host().boot();
        let client = Client::new(io, &[self.0.members[member].address(0)], HEALING_MAX);
        let checked = node.spawn(async move {
            for key in 0..KEYS {
                assert_eq!(client.get(&[key]).await.unwrap().unwrap().value[..], [key; 3_000]);
            }
        });
        checked.await.unwrap();
    }

    fn rot_state(&self, member: usize) {
        self.0.members[member].rot(Damage::Flipped, Files::State, 1_000);
        assert!(!is_intact(&self.0.members[member]));
    }

    fn rot_log(&self, member: usize) {
        self.0.members[member].rot(Damage::Flipped, Files::Log, 200);
        assert!(!is_intact(&self.0.members[member]));
    }

    /// Damages the frame of a stopped member's log that holds the value of this key.
    fn rot_entry(&self, member: usize, key: u8) {
        self.rot_frame(member, &[key; 1_000], 0);
    }

    /// Damages a frame of a stopped member's log that holds these bytes, after `skipped` others that do.
    fn rot_frame(&self, member: usize, held: &[u8], skipped: usize) {
        let disk = self.0.members[member].disk.boot();
        let mut bytes = vec![0; disk.size(LOG_FILE).unwrap() as usize];
        disk.read_uncached(LOG_FILE, 0, &mut bytes).unwrap();
        let at = (0..bytes.len()).filter(|at| bytes[*at..].starts_with(held)).nth(skipped).unwrap();
        let file = disk.open(LOG_FILE).unwrap();
        file.write(at as u64, &[!held[0]]).unwrap();
        file.sync_data().unwrap();
    }

    async fn damaged_disks(&self) -> usize {
        self.sleep(Duration::from_secs(2)).await;
        let overview = self.run(|client| async move { client.overview(false).await.unwrap() }).await;
        overview.problems.iter().filter(|problem| problem.kind == "disk_damaged").count()
    }
}

#[test]
fn the_scrub_heals_the_leader_and_each_follower_of_an_idle_cluster() {
    simulate_with(0..2, with_quick_scrub, |sim| async move {
        sim.write_keys().await;
        for member in 0..3 {
            sim.rot_state(member);
            sim.sleep(HEALING_MAX).await;
            assert!(is_intact(&sim.0.members[member]), "member {member}");
            assert_eq!(sim.damaged_disks().await, member + 1);
            sim.check_keys(member).await;
        }
    });
}

#[test]
fn a_read_gets_no_damaged_value_and_heals_a_member_that_the_quorum_needs() {
    simulate_with(0..4, with_short_log, |sim| async move {
        sim.write_keys().await;
        sim.0.members[0].disk.set_cache_bytes(0);
        (0..3).for_each(|member| sim.kill_member(member));
        sim.restart_members();
        sim.check_keys(1).await;
        sim.kill_member(2);
        // The second time, the log has no entry after the snapshot.
        for _ in 0..2 {
            sim.check_keys(0).await;
            sim.rot_state(0);
            sim.check_keys(0).await;
            assert!(is_intact(&sim.0.members[0]));
        }
        sim.write_keys().await;
    });
}

#[test]
fn two_members_that_start_on_damaged_states_elect_the_third_and_heal() {
    simulate_with(0..2, with_short_log, |sim| async move {
        sim.write_keys().await;
        sim.sleep(Duration::from_secs(1)).await;
        (0..3).for_each(|member| sim.kill_member(member));
        (0..2).for_each(|member| sim.rot_state(member));
        sim.restart_members();
        for member in 0..2 {
            sim.check_keys(member).await;
        }
        assert_eq!(sim.damaged_disks().await, 2);
    });
}

#[test]
fn a_member_with_a_damaged_state_passes_on_the_entries_that_only_it_has() {
    simulate_with(0..3, with_short_log, |sim| async move {
        sim.write_keys().await;
        sim.sleep(Duration::from_secs(1)).await;
        sim.kill_member(2);
        sim.run(|client| async move { client.put(b"last", b"acknowledged", None).await.unwrap() }).await;
        (0..2).for_each(|member| sim.kill_member(member));
        sim.rot_state(1);
        sim.restart_members();
        sim.kill_member(0);
        sim.check_keys(1).await;
        let last = sim.run(|client| async move { client.get(b"last").await.unwrap() }).await;
        assert_eq!(last.unwrap().value, "acknowledged");
    });
}

#[test]
fn an_unreadable_block_of_the_state_is_healed_while_it_runs_and_at_its_start() {
    simulate_with(0..2, with_quick_scrub, |sim| async move {
        sim.write_keys().await;
        sim.0.members.iter().for_each(|member| member.disk.add_checksums());
        sim.rot_state(0);
        sim.sleep(HEALING_MAX).await;
        sim.kill_member(1);
        sim.rot_state(1);
        sim.restart_members();
        for member in 0..2 {
            sim.check_keys(member).await;
            assert!(is_intact(&sim.0.members[member]), "member {member}");
        }
    });
}

#[test]
fn before_format_9_the_scrub_only_lists_the_damage() {
    simulate_with(
        0..1,
        |node| with_quick_scrub(node).newest_format(8),
        |sim| async move {
            sim.write_keys().await;
            sim.rot_state(1);
            sim.sleep(HEALING_MAX).await;
            assert_eq!(sim.damaged_disks().await, 1);
            assert!(!is_intact(&sim.0.members[1]));
        },
    );
}

#[test]
fn the_scrub_repairs_the_log_of_a_member_that_the_quorum_needs() {
    let with_long_log = |node: NodeBuilder| node.scrub_pause(Duration::from_secs(1));
    simulate_with(0..3, with_long_log, |sim| async move {
        sim.write_keys().await;
        sim.kill_member(2);
        sim.0.members[1].disk.add_checksums();
        for member in 0..2 {
            sim.rot_log(member);
            sim.sleep(HEALING_MAX).await;
            assert!(is_intact(&sim.0.members[member]), "member {member}");
        }
        sim.restart_members();
        sim.write_keys().await;
        assert_eq!(sim.damaged_disks().await, 2);
        sim.check_keys(2).await;
    });
}

#[test]
fn a_member_that_starts_on_a_damaged_log_gets_its_entries_back_under_the_same_leader() {
    simulate(0..3, |sim| async move {
        sim.write_keys().await;
        let term = async || sim.run(|client| async move { client.status().await.unwrap().term }).await;
        let before = term().await;
        // The share of the log that is left, or else none for flipped bits.
        for left in [None, Some(999), Some(500), Some(0)] {
            sim.kill_member(1);
            match left {
                Some(permille) => sim.0.members[1].disk.truncate_log(permille),
                None => sim.rot_log(1),
            }
            sim.restart_members();
            sim.check_keys(1).await;
            sim.sleep(Duration::from_secs(1)).await;
            assert!(is_intact(&sim.0.members[1]), "{left:?}");
            sim.write_keys().await;
        }
        assert_eq!(term().await, before);
    });
}

#[test]
fn a_member_that_has_lost_an_entry_elects_no_leader_that_lacks_it() {
    simulate(0..3, |sim| async move {
        sim.sleep(Duration::from_secs(1)).await;
        sim.kill_member(2);
        sim.write_keys().await;
        (0..2).for_each(|member| sim.kill_member(member));
        sim.0.members[1].disk.truncate_log(1);
        // The loss outlasts a restart.
        for _ in 0..2 {
            sim.restart_members();
            sim.kill_member(0);
            let read = sim.run(|client| async move { client.get(&[0]).await }).await;
            assert!(read.is_err(), "{read:?}");
            sim.cut_power(1);
        }
        sim.restart_members();
        sim.check_keys(1).await;
    });
}

#[test]
fn members_that_have_each_lost_other_entries_combine_their_logs() {
    simulate(0..6, |sim| async move {
        sim.write_keys().await;
        // Afterwards, the last frames of all logs hold no key.
        sim.run(|client| async move { client.put("end", "", None).await.unwrap() }).await;
        sim.sleep(Duration::from_millis(300)).await;
        (0..3).for_each(|member| sim.cut_power(member));
        for member in 0..3 {
            for _ in 0..2 {
                // Each member loses other keys.
                let key = 1 + member as u64 + 3 * sim.random(0..u64::from(KEYS) / 3 - 1);
                sim.rot_entry(member, key as u8);
            }
        }
        sim.restart_members();
        sim.kill_member(sim.random(0..3) as usize);
        let read = sim.run(|client| async move { client.get(&[KEYS - 1]).await }).await;
        assert!(matches!(read, Ok(Some(_))), "{read:?}");
        sim.restart_members();
        for member in 0..3 {
            sim.check_keys(member).await;
        }
    });
}

#[test]
fn a_member_that_is_behind_gets_the_entries_that_a_damaged_log_alone_has() {
    simulate(0..3, |sim| async move {
        sim.run(|client| async move { client.put("early", [200; 3_000], None).await.unwrap() }).await;
        sim.sleep(Duration::from_millis(300)).await;
        sim.kill_member(2);
        sim.write_keys().await;
        (0..2).for_each(|member| sim.cut_power(member));
        sim.rot_entry(1, 200);
        sim.restart_members();
        sim.kill_member(0);
        sim.check_keys(2).await;
    });
}

#[test]
fn a_founder_that_has_lost_an_early_frame_does_not_lead_alone() {
    for frame in 1..10 {
        simulate(0..1, move |sim| async move {
            sim.run(|client| async move { client.put("key", "", None).await.unwrap() }).await;
            sim.sleep(Duration::from_millis(500)).await;
            sim.cut_power(0);
            sim.rot_frame(0, b"hard state", frame);
            sim.write_keys().await;
            sim.restart_members();
            (1..3).for_each(|member| sim.kill_member(member));
            sim.sleep(Duration::from_secs(5)).await;
            sim.restart_members();
            sim.check_keys(0).await;
        });
    }
}

#[test]
fn a_member_that_cannot_campaign_passes_its_log_on() {
    simulate(0..3, |sim| async move {
        sim.kill_member(2);
        sim.write_keys().await;
        sim.run(|client| async move { client.put("end", [200; 3_000], None).await.unwrap() }).await;
        sim.sleep(Duration::from_millis(300)).await;
        (0..2).for_each(|member| sim.cut_power(member));
        // The first does not know where its log has ended, and only it has the entry that the second lacks.
        sim.rot_entry(0, 200);
        sim.rot_entry(1, 10);
        sim.restart_members();
        sim.check_keys(2).await;
    });
}

#[test]
fn a_leader_that_fails_to_read_its_log_once_still_catches_a_follower_up() {
    let reads_from_disk = |node: NodeBuilder| node.log_kept(Retention { in_memory: 0, ..Retention::default() });
    simulate_with(0..2, reads_from_disk, |sim| async move {
        sim.kill_member(2);
        sim.write_keys().await;
        sim.0.members[0].disk.fail_next(Some(DiskOp::Read));
        sim.restart_members();
        sim.check_keys(2).await;
        assert_eq!(sim.damaged_disks().await, 1);
    });
}

#[test]
fn a_member_without_the_copy_of_its_vote_stops() {
    let test = |world| async move {
        let sim = Simulation::new(world, std::sync::Arc::new(|node| node));
        sim.form().await;
        sim.write_keys().await;
        sim.kill_member(1);
        sim.rot_log(1);
        sim.0.members[1].disk.boot().remove(VOTE_FILE).unwrap();
        sim.restart_members();
        sim.check_keys(0).await;
        sim.0.world.fail_stops()
    };
    let stops = world::run(Seed(1), Default::default(), test).unwrap();
    assert!(matches!(&stops[..], [stop] if stop.why.contains("no intact second copy")), "{stops:?}");
}
