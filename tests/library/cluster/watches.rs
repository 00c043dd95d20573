//! Watchers that stop reading, on members with a small budget for answers.

use cairn::client::{Client, KeyWatch};
use cairn::proto::etcdserverpb::WatchCreateRequest;
use cairn::testing::simulate_with;

use super::seconds;

async fn watch(client: &Client, key: &'static str) -> KeyWatch {
    let mut watch = client.watch(WatchCreateRequest { key: key.into(), ..Default::default() });
    watch.next().await.unwrap();
    watch
}

async fn next_revisions(watch: &mut KeyWatch) -> Vec<u64> {
    loop {
        let events = watch.next().await.unwrap().events;
        if !events.is_empty() {
            return events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision as u64).collect();
        }
    }
}

#[test]
fn a_stalled_watcher_yields_its_room_and_misses_nothing() {
    simulate_with(
        [0],
        |node| node.answer_budget(1 << 20),
        |sim| {
            sim.clone().run(|client| async move {
                let (mut stalled, mut large, mut small) =
                    (watch(&client, "a").await, watch(&client, "b").await, watch(&client, "c").await);
                let put = async |key: &str, bytes| client.put(key, vec![0; bytes], None).await.unwrap().0;
                let began = sim.elapsed();
                let revisions = [put("a", 600_000).await, put("b", 600_000).await, put("c", 1).await];
                assert_eq!(next_revisions(&mut small).await, [revisions[2]]);
                assert!(client.get("a").await.unwrap().is_some() && sim.elapsed() - began < seconds(5));

                assert_eq!(client.within(seconds(1), next_revisions(&mut large)).await, None);
                // Cairn's client would move to another member, so this one reads only when the room must be free.
                sim.sleep(seconds(32)).await;
                let began = sim.elapsed();
                assert_eq!(next_revisions(&mut large).await, [revisions[1]]);
                assert!(sim.elapsed() - began < seconds(1));
                assert_eq!(next_revisions(&mut stalled).await, [revisions[0]]);
            })
        },
    );
}
