//! The leader's checks of the quota and of free space.

use cairn_model::ids::NodeId;
use cairn_model::proto::etcdserverpb::{CompactionRequest, PutRequest};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{Command, CommandBatch};
use cairn_state::executor::{Abort, CommandExecutor, Rows};

use super::simulate_with;

#[test]
fn a_batch_that_copies_values_stays_within_the_quota() {
    const QUOTA: u64 = 100_000;
    for is_in_batch in [false, true] {
        simulate_with(
            0..1,
            |node| node.keys_quota(QUOTA),
            move |sim| {
                sim.run(move |client| async move {
                    let first =
                        PutRequest { key: "key".into(), value: vec![0; 10_000].into(), ..PutRequest::default() };
                    let mut puts =
                        vec![PutRequest { key: "key".into(), ignore_value: true, ..PutRequest::default() }; 30];
                    if is_in_batch {
                        puts.insert(0, first);
                    } else {
                        client.execute(Kind::Put(first)).await.unwrap();
                    }
                    let commands =
                        puts.into_iter().map(|put| Command { kind: Some(Kind::Put(put)), ..Command::default() });
                    client.execute(Kind::Batch(CommandBatch { commands: commands.collect() })).await.unwrap();
                    let status = client.status().await.unwrap();
                    assert!(status.keys_bytes <= QUOTA && status.alarms_no_space == 1, "{} bytes", status.keys_bytes);
                })
            },
        );
    }
}

/// Stores its one row, or deletes it.
struct Note;

impl CommandExecutor for Note {
    const NAME: &'static str = "note";
    const VERSION: u32 = 1;
    type Command = Option<u64>;
    type Reply = ();
    type Query = ();
    type Answer = Option<u64>;
    type Error = ();

    fn apply(&self, rows: &mut Rows<'_>, value: Option<u64>) -> Result<(), Abort<()>> {
        match value {
            Some(value) => Ok(rows.put("row", &value)?),
            None => Ok(rows.delete("row").map(drop)?),
        }
    }

    fn query(&self, rows: &Rows<'_>, (): ()) -> Result<Option<u64>, Abort<()>> {
        Ok(rows.get("row")?)
    }
}

#[test]
fn a_full_disk_lets_an_executor_delete_and_not_add() {
    simulate_with(
        0..2,
        |node| node.executor(Note),
        |sim| {
            sim.clone().run(|client| async move {
                let note = client.executor::<Note>();
                note.propose(Some(1)).await.unwrap();
                sim.0.members.iter().for_each(|member| member.disk.set_free(8 << 20));
                sim.wait(3).await;
                note.propose(None).await.unwrap();
                let refusal = format!("{:?}", note.propose(Some(2)).await);
                assert!(refusal.contains("too little space is left"), "{refusal}");
                assert_eq!(note.query(()).await, Ok(None));
                sim.0.members.iter().for_each(|member| member.disk.set_capacity(u64::MAX));
                sim.wait(3).await;
                note.propose(Some(3)).await.unwrap();
            })
        },
    );
}

#[test]
fn growth_needs_room_on_a_majority_whichever_member_leads() {
    simulate_with(
        0..3,
        |node| node,
        |sim| {
            sim.clone().run(|client| async move {
                sim.0.members[0].disk.set_free(8 << 20);
                sim.wait(4).await;
                client.put(b"key", b"one member is short", None).await.unwrap();
                sim.0.members[1].disk.set_free(8 << 20);
                sim.wait(4).await;
                let refusal = format!("{:?}", client.put(b"key", b"two are short", None).await);
                assert!(refusal.contains("no majority of the voters has room"), "{refusal}");
                let problems = client.overview(false).await.unwrap().problems;
                let full = Vec::from_iter(problems.iter().filter(|it| it.kind == "disk_short"));
                assert!(full.len() == 2 && full.iter().all(|it| it.impact == "outage"), "{problems:?}");
                client.delete(b"key", None).await.unwrap();
                sim.0.members[0].disk.set_capacity(u64::MAX);
                sim.wait(3).await;
                client.put(b"key", b"one has room again", None).await.unwrap();
            })
        },
    );
}

#[test]
fn a_follower_whose_disk_is_full_stays_up_and_catches_up() {
    simulate_with(
        0..3,
        |node| node,
        |sim| {
            sim.clone().run(|client| async move {
                let disk = &sim.0.members[0].disk;
                // The first time, the member releases the space that it has reserved.
                for _ in 0..2 {
                    disk.set_free(2 << 20);
                    sim.wait(4).await;
                }
                for key in 0..20_u8 {
                    client.put(&[key], &vec![key; 200_000], None).await.unwrap();
                }
                assert!(disk.free() > 1 << 20, "{} bytes are left", disk.free());
                let removal = client.remove_member(NodeId(2)).await.unwrap_err().to_string();
                assert!(removal.contains("would need member 1, which is behind"), "{removal}");

                disk.set_free(1 << 30);
                sim.wait(10).await;
                assert!(disk.free() < (1 << 30) - 4_000_000, "the member has not got the entries");
            })
        },
    );
}

#[test]
fn members_stay_up_if_their_disks_fill_between_two_measurements() {
    simulate_with(
        0..2,
        |node| node,
        |sim| {
            sim.clone().run(|client| async move {
                sim.wait(2).await;
                sim.0.members.iter().for_each(|member| member.disk.set_free(0));
                // The leader may have noticed, and refuse it.
                let _ = client.put(b"key", &vec![1; 1 << 20], None).await;
                sim.wait(2).await;
                client.delete(b"key", None).await.unwrap();
            })
        },
    );
}

#[test]
fn deletions_reach_a_follower_that_has_no_room_for_the_entries_before_them() {
    const FLOOR: u64 = 64 << 20;
    simulate_with(
        0..2,
        |node| node.free_space_floor(FLOOR),
        |sim| {
            sim.clone().run(|client| async move {
                let disk = &sim.0.members[0].disk;
                // The member releases the space that it has reserved, and the lead.
                for free in [FLOOR / 4, FLOOR / 2 + (8 << 20)] {
                    disk.set_free(free);
                    sim.wait(4).await;
                }
                for key in 0..60_u8 {
                    client.put(&[b'k', key], &vec![key; 200_000], None).await.unwrap();
                    sim.wait(1).await;
                }
                assert!(disk.free() <= FLOOR / 2, "{} bytes are left", disk.free());

                client.delete_prefix(b"k").await.unwrap();
                let revision = client.put(b"last", b"", None).await.unwrap().0.cast_signed();
                client.compact(CompactionRequest { revision, physical: true }).await.unwrap();
                // The leader may first offer a snapshot from before the deletion, until it has forgotten that.
                sim.wait(180).await;
                assert!(disk.free() > FLOOR / 2, "{} bytes are left", disk.free());
                client.remove_member(NodeId(2)).await.unwrap();
            })
        },
    );
}
