//! The tuple space: against a list, and as a work queue while members die.

use std::collections::BTreeSet;

use cairn::client::ClientError;
use cairn::proto::v1::tuples_client::TuplesClient;
use cairn::proto::v1::{MatchRequest, PatternField};
use serde_json::{Value, json};

use super::*;

#[test]
fn the_oldest_match_wins_as_in_a_list() {
    simulate(0..2, |sim| async move {
        let node = empty(&sim, "n").await;
        node.run(|system| async move {
            let (space, mut list) = (system.client().unwrap().tuples("s"), Vec::<Vec<Value>>::new());
            let values = [json!(1), json!("1"), json!(1.5), json!(null), json!({ "type": "number" })];
            let draw = |choices| {
                (0..sim.random(0..2) * 3 + 1).map(|_| values[sim.random(0..choices) as usize].clone()).collect()
            };
            let fits = |(test, field): (&Value, &Value)| {
                test.is_null() || test == field || test.is_object() && field.is_number()
            };
            for _ in 0..400 {
                let (tuple, pattern): (Vec<Value>, Vec<Value>) = (draw(4), draw(5));
                let matches = |it: &Vec<Value>| it.len() == pattern.len() && pattern.iter().zip(it).all(fits);
                let oldest = list.iter().position(matches);
                match sim.random(0..5) {
                    0 | 1 => space.write(&tuple).await.map(|_| list.push(tuple)).unwrap(),
                    2 => assert_eq!(
                        space.count(&pattern).await.unwrap() as usize,
                        list.iter().filter(|it| matches(it)).count()
                    ),
                    3 => assert_eq!(
                        space.read(&pattern, millis(0)).await.unwrap().map(|it| it.fields),
                        oldest.map(|at| list[at].clone())
                    ),
                    _ => assert_eq!(
                        space.take(&pattern, millis(0)).await.unwrap().map(|it| it.fields),
                        oldest.map(|at| list.remove(at))
                    ),
                }
            }
        })
        .await;
    });
}

#[test]
fn holds_and_tuples_expire_and_waiters_wake() {
    on_a_node(|system, _| async move {
        let space = system.client().unwrap().tuples("s");
        let mut written = space.subscribe([()]).await.unwrap();
        assert!(matches!(space.write([[1]]).await, Err(ClientError::Invalid(why)) if why.contains("field 1")));
        space.write_expiring([1], seconds(1)).await.unwrap();
        system.sleep(seconds(2)).await;
        let write = async {
            system.sleep(seconds(7)).await;
            space.write([2]).await.unwrap();
        };
        let (first, ()) = tokio::join!(biased; space.take_held([()], seconds(30), seconds(1)), write);
        let first = first.unwrap().unwrap();
        space.extend(first.receipt(), seconds(5)).await.unwrap();
        assert_eq!(space.take([()], seconds(3)).await, Ok(None));
        let second = space.take_held([()], seconds(30), seconds(5)).await.unwrap().unwrap();
        assert_eq!((&first.fields, second.id, second.deliveries), (&vec![json!(2)], first.id, 2));
        assert!(matches!(space.acknowledge(first.receipt()).await, Err(ClientError::Rejected(_))));
        space.release(second.receipt()).await.unwrap();
        let third = space.take_held([()], millis(0), seconds(5)).await.unwrap().unwrap();
        space.acknowledge(third.receipt()).await.unwrap();
        assert_eq!(space.take([()], seconds(10)).await, Ok(None));
        assert_eq!(
            [written.next().await, written.next().await].map(|it| it.unwrap().decode::<[u64; 1]>().unwrap()),
            [[1], [2]]
        );
    });
}

#[test]
fn each_job_is_acknowledged_once_while_members_die() {
    simulate(0..4, |sim| async move {
        let (node, done) = (empty(&sim, "n").await, Log::default());
        node.run(|system| async move {
            for job in 0..40 {
                system.client().unwrap().tuples("jobs").write([job]).await.unwrap();
            }
        })
        .await;
        sim.disturb();
        let consume = |system: System| {
            let (sim, done) = (sim.clone(), done.clone());
            async move {
                let jobs = system.client().unwrap().with_timeout(seconds(50)).tuples("jobs");
                while let Some(job) = jobs.take_held([()], seconds(20), seconds(2)).await.unwrap() {
                    system.sleep(millis(sim.random(0..2_600))).await;
                    match jobs.acknowledge(job.receipt()).await {
                        Ok(()) => done.add(&job.fields[0]),
                        Err(error) => assert!(matches!(error, ClientError::Rejected(_)), "{error}"),
                    }
                }
            }
        };
        let consumers = [node.run(consume), node.run(consume), node.run(consume)];
        for _ in 0..5 {
            sim.kill_member(sim.random(0..3) as usize);
            sim.sleep(seconds(3)).await;
            sim.restart_members();
            sim.sleep(seconds(3)).await;
        }
        futures_util::future::join_all(consumers).await;
        let done = done.take();
        assert_eq!((done.len(), done.iter().collect::<BTreeSet<_>>().len()), (40, 40));
    });
}

#[test]
fn traffic_ends_only_the_subscriptions_of_its_own_space() {
    simulate([0], |sim| {
        sim.run(|client| async move {
            let [empty, quiet, busy] = ["empty", "quiet", "busy"].map(|name| client.tuples(name));
            let mut subscriptions = Vec::new();
            for space in [&empty, &quiet, &busy] {
                subscriptions.push(space.subscribe([()]).await.unwrap());
            }
            for space in [&quiet].into_iter().chain([&busy; 270]).chain([&empty]) {
                space.write(["x".repeat(65_000)]).await.and(space.take([()], millis(0)).await).unwrap();
            }
            for (subscription, goes_on) in subscriptions.iter_mut().zip([true, true, false]) {
                assert_eq!(subscription.next().await.is_ok(), goes_on);
            }
        })
    });
}

#[test]
fn a_hold_outlasts_its_ttl_and_an_outage_and_a_dead_letter_never_expires() {
    simulate(0..2, |sim| async move {
        let node = empty(&sim, "n").await;
        node.run(|system| async move {
            let [jobs, dead] = ["jobs", "dead"].map(|it| system.client().unwrap().with_timeout(seconds(50)).tuples(it));
            jobs.write_expiring([1], seconds(2)).await.and(jobs.write_expiring([2], seconds(60)).await).unwrap();
            let short = jobs.take_held([1], millis(0), seconds(40)).await.unwrap().unwrap();
            let long = jobs.take_held([2], millis(0), seconds(40)).await.unwrap().unwrap();
            jobs.release_after(long.receipt(), seconds(3)).await.unwrap();
            assert_eq!(jobs.counts([()]).await, Ok((0, 2)));
            system.sleep(seconds(5)).await;
            (0..3).for_each(|member| sim.kill_member(member));
            system.sleep(seconds(120)).await;
            sim.restart_members();
            jobs.release(short.receipt()).await.unwrap();
            assert_eq!(jobs.counts([()]).await, Ok((1, 0)));
            assert_eq!(jobs.with_dead_letters("dead", 1).take([2], millis(0)).await, Ok(None));
            system.sleep(seconds(70)).await;
            assert_eq!(dead.count([2]).await, Ok(1));
        })
        .await;
    });
}

#[test]
fn a_whole_float_equals_its_integer() {
    simulate([0], |sim| {
        sim.run(|client| async move {
            let space = client.tuples("s");
            for tuple in [json!([7]), json!([7.0]), json!([7.5]), json!(["7"])] {
                space.write(tuple).await.unwrap();
            }
            for pattern in [json!([7]), json!([7.0]), json!([{ "type": "integer" }])] {
                assert_eq!(space.count(&pattern).await, Ok(2), "{pattern}");
            }
            assert_eq!(space.count([7.5]).await, Ok(1));
        })
    });
}

#[test]
fn a_waiting_call_writes_nothing_to_the_log() {
    simulate([0], |sim| {
        sim.run(|client| async move {
            let space = client.tuples("s");
            space.write(["no", "match"]).await.unwrap();
            // Until the writer's session has expired, the leader writes entries to advance cluster time.
            client.pause(cairn::limits::SESSION_TTL + seconds(30)).await;
            let before = client.status().await.unwrap();
            assert_eq!(space.read([()], seconds(5)).await, Ok(None));
            assert_eq!(space.take([()], seconds(5)).await, Ok(None));
            assert_eq!(space.take_held([()], seconds(5), seconds(1)).await, Ok(None));
            // The gRPC service has a waiting loop of its own.
            let address = before.members[0].member.as_ref().unwrap().address.parse().unwrap();
            let mut service = TuplesClient::new(client.io.network.connect(&address));
            let pattern = vec![PatternField::default()];
            let request = MatchRequest { space: "s".into(), pattern, wait_ms: 5_000, ..MatchRequest::default() };
            assert_eq!(service.take(request).await.unwrap().into_inner().tuple, None);
            assert_eq!(client.status().await.unwrap().last_index, before.last_index);
        })
    });
}
