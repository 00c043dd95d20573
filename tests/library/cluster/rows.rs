//! An executor's rows against a map, and at their limits.

use std::collections::BTreeMap;

use cairn::executor::{Abort, Bench, CommandExecutor, Rows};
use cairn::testing::MemoryCluster;
use proptest::prelude::*;
use serde::{Deserialize, Serialize};

use super::executors::says;

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Step {
    /// A key, and the length of its value.
    Put(String, usize),
    Delete(String),
    Get(String),
    Scan(String, String),
    Reject,
}
use Step::*;

/// Runs steps, and returns the rows that they found. The name of one is a prefix of the other's.
struct Script<const IS_OTHER: bool>;

impl<const IS_OTHER: bool> CommandExecutor for Script<IS_OTHER> {
    const NAME: &'static str = if IS_OTHER { "aa" } else { "a" };
    const VERSION: u32 = 1;
    type Command = Vec<Step>;
    type Reply = Vec<(String, String)>;
    type Query = String;
    type Answer = Option<u8>;
    type Error = String;

    fn apply(&self, rows: &mut Rows, steps: Vec<Step>) -> Result<Self::Reply, Abort<String>> {
        let mut found = Vec::new();
        for step in steps {
            match step {
                Put(key, length) => rows.put(&key, &"x".repeat(length))?,
                Delete(key) => found.extend(rows.delete(&key)?.then(|| (key, String::new()))),
                Get(key) => found.extend(rows.get(&key)?.map(|value| (key, value))),
                Scan(prefix, first) => found.extend(rows.scan_from(&prefix, &first).flatten()),
                Reject => return Err(Abort::Reject("no".into())),
            }
        }
        Ok(found)
    }

    fn query(&self, rows: &Rows, key: String) -> Result<Option<u8>, Abort<String>> {
        Ok(rows.get(&key)?)
    }
}

fn model(committed: &mut BTreeMap<String, String>, steps: Vec<Step>) -> Option<Vec<(String, String)>> {
    let (mut map, mut found) = (committed.clone(), Vec::new());
    for step in steps {
        match step {
            Put(key, length) => drop(map.insert(key, "x".repeat(length))),
            Delete(key) => found.extend(map.remove(&key).map(|_| (key, String::new()))),
            Get(key) => found.extend(map.get(&key).map(|value| (key, value.clone()))),
            Scan(prefix, first) => {
                found.extend(map.clone().into_iter().filter(|(key, _)| key.starts_with(&prefix) && *key >= first))
            }
            Reject => return None,
        }
    }
    *committed = map;
    Some(found)
}

async fn cluster() -> MemoryCluster {
    MemoryCluster::start(1, |node| node.executor(Script::<false>).executor(Script::<true>)).await.unwrap()
}

fn step() -> impl Strategy<Value = Step> {
    let key = || prop::collection::vec(prop::sample::select(vec!['\0', 'a', 'é']), 0..3).prop_map(String::from_iter);
    prop_oneof![
        8 => (key(), 0..9usize).prop_map(|(key, length)| Put(key, length)),
        4 => key().prop_map(Delete),
        2 => key().prop_map(Get),
        8 => (key(), key()).prop_map(|(prefix, first)| Scan(prefix, first)),
        1 => Just(Reject),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn rows_are_a_transactional_map(commands in prop::collection::vec(prop::collection::vec(step(), 0..12), 1..80)) {
        cairn::os::runtime().unwrap().block_on(async {
            let (cluster, mut map) = (cluster().await, BTreeMap::new());
            let client = cluster.client();
            client.executor::<Script<true>>().propose(vec![Put("a".into(), 20)]).await.unwrap();
            let mut bench = Bench::new(Script::<false>);
            for steps in commands {
                let result = client.executor::<Script<false>>().propose(steps.clone()).await;
                assert_eq!(result, bench.apply(steps.clone()));
                assert_eq!(result.ok(), model(&mut map, steps));
            }
        });
    }
}

#[tokio::test]
async fn a_command_beyond_a_limit_changes_nothing() {
    let cluster = cluster().await;
    let script = cluster.client().executor::<Script<false>>();
    let put = |length| Put("k".into(), length);
    for (steps, words) in [
        (vec![put(1), put(1 << 20)], "the row `k` has 1048578 bytes; at most 1048576"),
        (vec![put(1), Scan("k".repeat(1025), String::new())], "a key has 1025 bytes; at most 1024"),
        (vec![put(1_000_000); 9], "reads and writes more than 16777216 bytes"),
        (vec![put(70_000), Get("k".into())], "the result has 70010 bytes as JSON; at most 65536"),
        (vec![put(1), Get("k".repeat(1 << 20))], "bytes as JSON; at most 1048576"),
    ] {
        says(Bench::new(Script::<false>).apply(steps.clone()), words);
        says(script.propose(steps).await, words);
        assert_eq!(script.query("k".into()).await, Ok(None));
    }
    script.propose(vec![put(1)]).await.unwrap();
    says(script.query("k".into()).await, "the row `k` does not have the requested type");
}
