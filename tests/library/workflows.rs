//! Tests the public workflow API, with handlers that are replayed after workflow host crashes.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use cairn::workflow::testing::TestCluster;
use cairn::workflow::{Host, Run, Stop, history, testing};
use futures_util::future::{join_all, try_join_all};
use serde_json::json;
use tokio::select;

const SEEDS: u64 = 60;
const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(86_400);

/// A step that the tests must mock.
async fn step(run: &Run, name: &str) -> Result<String, Stop> {
    run.step(name, |_| async { Err::<String, _>("this step has no mock") }).await
}

async fn order(run: Run, item: String) -> Result<String, Stop> {
    let paid = step(&run, "charge").await?;
    run.put(format!("sold/{item}"), run.id()).await?;
    run.sleep(Duration::from_secs(86_400)).await?;
    let who: String = run.signal("approved").await?;
    step(&run, "ship").await?;
    Ok(format!("{item}: {paid}, approved by {who}"))
}

#[test]
fn whatever_fails_each_step_counts_once() {
    let died = Arc::new(Mutex::new(0));
    testing::seeds(SEEDS, |cluster| {
        let mut cluster =
            cluster.workflow("orders", 1, order).step("charge", |_| Ok("paid")).step("ship", |_| Ok("sent"));
        cluster.start("orders", "1", "tea");
        cluster.signal("orders", "1", "approved", "ann");
        assert_eq!(cluster.result("orders", "1"), Ok("tea: paid, approved by ann".to_owned()));
        assert_eq!((cluster.keys("charge").len(), cluster.keys("ship").len()), (1, 1));
        assert_eq!(cluster.get("sold/tea").as_deref(), Some(&b"1"[..]));
        assert_eq!(cluster.history("orders", "1").len(), 7);
        *died.lock().unwrap() += usize::from(cluster.hosts() > 1);
    });
    assert!(*died.lock().unwrap() > SEEDS as usize / 10, "hosts hardly ever die");
}

#[test]
fn what_comes_first_wins_also_when_it_is_run_again() {
    async fn race(run: Run, (): ()) -> Result<Vec<String>, Stop> {
        let mut won = Vec::new();
        for _ in 0..8 {
            // Both signals may be buffered, and `select!` polls its branches in random order.
            let first = select! {
                one = run.signal::<String>("one") => one?,
                two = run.signal::<String>("two") => two?,
                () = async { run.sleep(Duration::from_secs(1)).await.unwrap_or(()) } => "nobody".into(),
            };
            won.push(format!("{first}{}", step(&run, "note").await?));
        }
        Ok(won)
    }
    testing::seeds(SEEDS, |cluster| {
        let mut cluster = cluster.workflow("race", 1, race).step("note", |_| Ok(""));
        cluster.start("race", "1", ());
        for (at, signal) in ["two", "one", "one", "two", "two"].into_iter().enumerate() {
            cluster.signal("race", "1", signal, format!("{signal}-{at}"));
        }
        let won: Vec<String> = cluster.result("race", "1").unwrap();
        let mut first = won[..5].to_vec();
        first.sort();
        assert_eq!(
            (&first[..], &won[5..]),
            (
                &["one-1", "one-2", "two-0", "two-3", "two-4"].map(String::from)[..],
                &["nobody"; 3].map(String::from)[..]
            )
        );
        assert_eq!(Host::replay(&cluster.history("race", "1"), race), Ok(()));
    });
}

#[test]
fn steps_go_side_by_side() {
    async fn both(run: Run, (): ()) -> Result<(String, String), Stop> {
        tokio::try_join!(step(&run, "left"), step(&run, "right"))
    }
    testing::seeds(SEEDS, |cluster| {
        let mut cluster = cluster.workflow("both", 1, both).step("left", |_| Ok("l")).step("right", |_| Ok("r"));
        cluster.start("both", "1", ());
        assert_eq!(cluster.result("both", "1"), Ok(("l".to_owned(), "r".to_owned())));
        assert_eq!((cluster.keys("left").len(), cluster.keys("right").len()), (1, 1));
    });
}

#[test]
fn what_was_done_is_undone_when_it_is_cancelled() {
    async fn trip(run: Run, (): ()) -> Result<String, Stop> {
        step(&run, "book").await?;
        match run.signal::<String>("go").await {
            Err(Stop::Cancelled) => {
                step(&run, "give back").await?;
                Err(Stop::Cancelled)
            }
            other => other,
        }
    }
    testing::seeds(SEEDS, |cluster| {
        let mut cluster = cluster.workflow("trip", 1, trip).step("book", |_| Ok("")).step("give back", |_| Ok(""));
        cluster.start("trip", "1", ());
        // The cancellation may arrive before or after the booking.
        cluster.cancel("trip", "1");
        assert_eq!(cluster.result::<String>("trip", "1"), Err("cancelled".to_owned()));
        assert!(cluster.keys("give back").len() <= cluster.keys("book").len());
    });
}

#[test]
fn runs_start_runs_and_wait_for_them() {
    async fn parent(run: Run, ids: Vec<String>) -> Result<Vec<String>, Stop> {
        let children = ids.iter().map(|id| run.run::<String>("child", id, id));
        futures_util::future::try_join_all(children).await
    }
    async fn child(run: Run, name: String) -> Result<String, Stop> {
        run.sleep(Duration::from_secs(run.random() % 10)).await?;
        if name == "bad" {
            return Err(Stop::Failed("it is bad".into()));
        }
        step(&run, "work").await.map(|done| format!("{name} {done}"))
    }
    testing::seeds(SEEDS, |cluster| {
        let cluster = cluster.workflow("parent", 1, parent).workflow("child", 1, child);
        let mut cluster = cluster.step("work", |_| Ok("done"));
        let long = "b".repeat(200);
        cluster.start("parent", "good", ["a", &long]);
        cluster.run_until_step("child", "a", "work");
        cluster.start("parent", "bad", ["c", "bad"]);
        assert_eq!(cluster.result("parent", "good"), Ok(vec!["a done".to_owned(), format!("{long} done")]));
        assert_eq!(cluster.result::<Vec<String>>("parent", "bad"), Err("it is bad".to_owned()));
        assert!(cluster.keys("work").len() <= 3);
    });
}

#[test]
fn a_run_without_end_begins_anew_and_loses_no_signal() {
    async fn count(run: Run, (so_far, left): (u64, u64)) -> Result<u64, Stop> {
        let more: u64 = run.signal("add").await?;
        let sum = so_far + more;
        if left == 1 { Ok(sum) } else { Err(run.restart(&(sum, left - 1))) }
    }
    testing::seeds(SEEDS, |cluster| {
        let mut cluster = cluster.workflow("count", 1, count);
        cluster.start("count", "1", (0, 5));
        (1..=5).for_each(|number| cluster.signal("count", "1", "add", number));
        assert_eq!(cluster.result("count", "1"), Ok(15));
        assert!(cluster.history("count", "1").len() <= 4);
    });
}

#[test]
fn other_code_than_recorded_is_stuck_and_says_why() {
    async fn swapped(run: Run, item: String) -> Result<String, Stop> {
        step(&run, "ship").await?;
        step(&run, "charge").await.map(|_| item)
    }
    async fn hasty(run: Run, item: String) -> Result<String, Stop> {
        step(&run, "charge").await.map(|_| item)
    }
    async fn impatient(run: Run, (): ()) -> Result<String, Stop> {
        // Imitates a Tokio timer or a channel, which becomes ready at a point that the journal does not record.
        let is_ready = AtomicBool::new(false);
        let outside = std::future::poll_fn(|_| if is_ready.load(SeqCst) { Poll::Ready(()) } else { Poll::Pending });
        let later = async {
            outside.await;
            step(&run, "note").await
        };
        let elsewhere = run.step("elsewhere", |_| async { Ok::<_, String>(is_ready.swap(true, SeqCst)) });
        let (done, noted) = tokio::join!(biased; elsewhere, later);
        done.and(noted)
    }
    let mut cluster = testing::TestCluster::new(1).calm().workflow("orders", 1, order);
    cluster = cluster.step("charge", |_| Ok("paid")).step("ship", |_| Ok("sent"));
    cluster.start("orders", "1", "tea");
    cluster.signal("orders", "1", "approved", "ann");
    cluster.result::<String>("orders", "1").unwrap();
    let entries = cluster.history("orders", "1");
    let text = json!(entries.iter().map(history::to_json).collect::<Vec<_>>()).to_string();
    assert_eq!(history::read(&text).unwrap(), entries);
    assert_eq!(Host::replay(&entries, order), Ok(()));
    assert_eq!(Host::replay(&entries[..3], order), Ok(()));
    let why = Host::replay(&entries, swapped).unwrap_err();
    assert!(why.contains(r#"was step "charge""#) && why.contains(r#"is step "ship""#), "{why}");
    let why = Host::replay(&entries, hasty).unwrap_err();
    assert!(why.contains(r#"was change "put sold/tea""#), "{why}");

    let mut cluster = testing::TestCluster::new(1).calm().workflow("impatient", 1, impatient);
    cluster.start("impatient", "1", ());
    let why = cluster.result::<String>("impatient", "1").unwrap_err();
    assert!(why.contains(r#"step "note" after waiting for something that is not in its journal"#), "{why}");
}

/// A history as it comes back from a file.
fn saved(cluster: &TestCluster, workflow: &str) -> Vec<cairn::proto::v1::RunEntry> {
    let entries = cluster.history(workflow, "1");
    let read = history::read(&json!(entries.iter().map(history::to_json).collect::<Vec<_>>()).to_string()).unwrap();
    assert_eq!(read, entries);
    read
}

#[test]
fn a_deploy_that_cannot_decode_a_recorded_value_leaves_the_run_stuck_until_the_rollback() {
    async fn typed<I, T, S>(run: Run, _: I) -> Result<(), Stop>
    where
        T: serde::Serialize + serde::de::DeserializeOwned + Send,
        S: serde::de::DeserializeOwned + 'static,
    {
        run.step("charge", |_| async { Err::<T, _>("this step has no mock") }).await?;
        run.signal::<S>("approved").await?;
        run.sleep(DAY).await
    }
    let old = typed::<u8, u8, u8>;
    let waiting = || {
        let mut cluster = TestCluster::new(1).calm().workflow("typed", 1, old).step("charge", |_| Ok(5));
        cluster.start("typed", "1", 1);
        cluster.signal("typed", "1", "approved", 2);
        cluster.run_for(SECOND);
        cluster
    };
    let check = |mut cluster: TestCluster, replayed: Result<(), String>, why: &str| {
        let stuck = cluster.result::<()>("typed", "1").unwrap_err();
        assert!(stuck.contains(why) && replayed.clone().unwrap_err().contains(why), "{stuck}; {replayed:?}");
        let mut cluster = cluster.workflow("typed", 1, old);
        cluster.retry("typed", "1");
        assert_eq!(cluster.result("typed", "1"), Ok(()));
    };
    let entries = saved(&waiting(), "typed");
    let (input, result, signal) = (typed::<String, u8, u8>, typed::<u8, String, u8>, typed::<u8, u8, String>);
    check(waiting().workflow("typed", 1, input), Host::replay(&entries, input), "its input does not decode");
    check(waiting().workflow("typed", 1, result), Host::replay(&entries, result), r#"step "charge" does not decode"#);
    check(waiting().workflow("typed", 1, signal), Host::replay(&entries, signal), r#""approved" does not decode"#);
}

#[test]
fn a_run_whose_input_never_decoded_fails_and_its_parent_goes_on() {
    let parent = |run: Run, (): ()| async move {
        Ok(
            matches!(run.run::<()>("typed", "1", &"text").await, Err(Stop::Failed(why)) if why.contains("of typed/1 does not decode")),
        )
    };
    for seed in 0..10 {
        let mut cluster =
            TestCluster::new(seed).workflow("typed", 1, |run: Run, _: u8| run.sleep(DAY)).workflow("parent", 1, parent);
        cluster.start("parent", "1", ());
        assert_eq!(cluster.result("parent", "1"), Ok(true), "seed {seed}");
    }
}

#[test]
fn an_input_that_earlier_code_accepted_does_not_fail_a_run_that_only_waits() {
    let old = |run: Run, _: u8| run.signal::<()>("go");
    let mut cluster = TestCluster::new(1).calm().workflow("typed", 1, old);
    cluster.start("typed", "1", 1);
    cluster.run_for(SECOND);
    let mut cluster = cluster.workflow("typed", 1, |run: Run, _: String| run.signal::<()>("go"));
    for _ in 0..2 {
        assert!(cluster.result::<()>("typed", "1").unwrap_err().contains("its input does not decode"));
        cluster.retry("typed", "1");
    }
    let mut cluster = cluster.workflow("typed", 1, old);
    cluster.signal("typed", "1", "go", ());
    assert_eq!(cluster.result("typed", "1"), Ok(()));
}

#[test]
fn a_signal_that_does_not_decode_is_set_aside_for_all_later_code() {
    async fn takes<T: serde::de::DeserializeOwned + ToString + 'static>(run: Run, (): ()) -> Result<String, Stop> {
        let first = run.signal::<T>("go").await?.to_string();
        run.sleep(DAY).await.map(|()| first)
    }
    testing::seeds(SEEDS, |cluster| {
        let mut cluster = cluster.workflow("takes", 1, takes::<u8>);
        cluster.start("takes", "1", ());
        cluster.signal("takes", "1", "go", "seven");
        cluster.signal("takes", "1", "go", 8);
        cluster.run_for(DAY / 2);
        let mut cluster = cluster.workflow("takes", 1, takes::<serde_json::Value>);
        assert_eq!(cluster.result("takes", "1"), Ok("8".to_owned()));
        assert_eq!(saved(&cluster, "takes").iter().filter(|entry| entry.error.contains("seven")).count(), 1);
    });
}

#[test]
fn a_call_inserted_before_a_pending_one_is_reported_at_once() {
    async fn waits<const INSERTED: bool>(run: Run, for_child: bool) -> Result<(), Stop> {
        if INSERTED {
            step(&run, "notify").await?;
        }
        if for_child { run.run("waits", "child", &false).await } else { run.sleep(DAY).await }
    }
    for (for_child, was) in [(false, "call 1 was sleep"), (true, r#"call 1 was run "waits/child""#)] {
        let mut cluster = TestCluster::new(1).calm().workflow("waits", 1, waits::<false>).step("notify", |_| Ok(""));
        cluster.start("waits", "1", for_child);
        cluster.run_for(SECOND);
        assert!(Host::replay(&saved(&cluster, "waits"), waits::<true>).unwrap_err().contains(was));
        let mut cluster = cluster.workflow("waits", 1, waits::<true>);
        assert!(cluster.result::<()>("waits", "1").unwrap_err().contains(was));
        assert!(cluster.keys("notify").is_empty());
    }
}

#[test]
fn a_select_over_calls_that_are_both_answered_takes_the_older_every_time() {
    async fn vote(run: Run, (): ()) -> Result<String, Stop> {
        let (yes, no) = (run.signal::<()>("yes"), run.signal::<()>("no"));
        run.signal::<()>("count").await?;
        Ok(select! { it = no => it.map(|()| "no")?, it = yes => it.map(|()| "yes")? }.into())
    }
    testing::seeds(SEEDS, |cluster| {
        let mut cluster = cluster.workflow("vote", 1, vote);
        cluster.start("vote", "1", ());
        ["no", "yes", "count"].into_iter().for_each(|name| cluster.signal("vote", "1", name, ()));
        assert_eq!(cluster.result("vote", "1"), Ok("yes".to_owned()));
    });
}

#[test]
fn steps_that_yield_make_no_run_stuck() {
    async fn yields() -> Result<(), String> {
        let mut left = 3;
        std::future::poll_fn(|cx| {
            cx.waker().wake_by_ref();
            left -= 1;
            if left == 0 { Poll::Ready(Ok(())) } else { Poll::Pending }
        })
        .await
    }
    async fn branches(run: Run, (): ()) -> Result<usize, Stop> {
        let branch = |_| async {
            run.step("first", |_| yields()).await?;
            run.step("second", |_| yields()).await
        };
        // The test cluster polls again only when time passes.
        let ticks = async {
            loop {
                run.sleep(SECOND).await?;
            }
        };
        select! { biased; done = try_join_all((0..40).map(branch)) => Ok(done?.len()), never = ticks => never }
    }
    let mut cluster = TestCluster::new(1).calm().workflow("branches", 1, branches);
    cluster.start("branches", "1", ());
    assert_eq!(cluster.result("branches", "1"), Ok(40));
}

#[test]
fn a_replay_has_the_id_the_time_and_the_random_numbers_of_the_run() {
    async fn draws(run: Run, input: std::collections::BTreeMap<String, u128>) -> Result<u64, Stop> {
        run.step("draw", |_| async { Ok::<_, String>(run.random()) }).await?;
        let drawn = run.random();
        run.put(format!("{}/{}/{drawn}/{input:?}", run.id(), run.now().0), "").await.map(|_| drawn)
    }
    let drawn = Mutex::new(BTreeSet::new());
    testing::seeds(10, |cluster| {
        let mut cluster = cluster.workflow("draws", 1, draws);
        cluster.start("draws", "1", std::collections::BTreeMap::from([("large", u128::MAX)]));
        drawn.lock().unwrap().insert(cluster.result::<u64>("draws", "1").unwrap());
        assert_eq!(Host::replay(&saved(&cluster, "draws"), draws), Ok(()));
    });
    assert_eq!(drawn.lock().unwrap().len(), 10);
}

#[test]
fn a_history_of_protocol_0_keeps_its_rules() {
    // There, the oldest open call took the cancellation, awaited or not.
    async fn early(run: Run, (): ()) -> Result<(), Stop> {
        let receipt = run.signal::<()>("receipt");
        run.sleep(SECOND).await?;
        step(&run, "ship").await?;
        receipt.await
    }
    let entries = json!([
        { "kind": "start", "value": null },
        { "kind": "cancel" },
        { "kind": "sleep", "call": 2 },
        { "kind": "step", "call": 3, "name": "ship", "value": "" },
        { "kind": "end", "error": "cancelled" },
    ]);
    assert_eq!(Host::replay(&history::read(&entries.to_string()).unwrap(), early), Ok(()));
}

#[test]
fn a_cancellation_reaches_all_that_is_awaited_and_nothing_else() {
    async fn both(run: Run, (): ()) -> Result<u8, Stop> {
        let receipt = run.signal::<u8>("receipt");
        let waited = tokio::join!(run.signal::<()>("legal"), run.sleep(DAY), step(&run, "ship"));
        assert_eq!(waited, (Err(Stop::Cancelled), Err(Stop::Cancelled), Err(Stop::Cancelled)));
        receipt.await
    }
    testing::seeds(SEEDS, |cluster| {
        let mut cluster = cluster.workflow("both", 1, both).step("ship", |_| Ok(""));
        cluster.start("both", "1", ());
        cluster.run_until_step("both", "1", "ship");
        cluster.cancel("both", "1");
        cluster.signal("both", "1", "receipt", 7);
        assert_eq!((cluster.result("both", "1"), cluster.keys("ship").len()), (Ok(7), 0));
    });
}

#[test]
fn a_put_that_reports_the_cancellation_has_set_nothing() {
    async fn puts(run: Run, (): ()) -> Result<(bool, bool), Stop> {
        let (_, first) = tokio::join!(step(&run, "mark"), run.put("first", ""));
        Ok((first.is_ok(), run.put("second", "").await.is_ok()))
    }
    testing::seeds(SEEDS, |cluster| {
        let mut cluster = cluster.workflow("puts", 1, puts).step("mark", |_| Ok(""));
        cluster.start("puts", "1", ());
        cluster.run_until_step("puts", "1", "mark");
        cluster.cancel("puts", "1");
        let told = cluster.result::<(bool, bool)>("puts", "1").unwrap();
        assert_eq!(told, (cluster.get("first").is_some(), true));
    });
}

#[test]
fn a_cancelled_parent_waits_for_the_compensation_of_all_its_children() {
    async fn parent(run: Run, count: usize) -> Result<(), Stop> {
        let ended = join_all((0..count).map(|at| run.run::<()>("child", &at.to_string(), &()))).await;
        run.put("undone", ended.iter().filter(|it| **it == Err(Stop::Cancelled)).count().to_string()).await?;
        Err(Stop::Cancelled)
    }
    async fn child(run: Run, (): ()) -> Result<(), Stop> {
        let waited = run.signal("never").await;
        run.sleep(SECOND).await?;
        step(&run, "undo").await.and(waited)
    }
    testing::seeds(10, |cluster| {
        let mut cluster = cluster.workflow("parent", 1, parent).workflow("child", 1, child).step("undo", |_| Ok(""));
        cluster.start("parent", "1", 5);
        cluster.run_for(DAY);
        cluster.cancel("parent", "1");
        assert_eq!(cluster.result::<()>("parent", "1"), Err("cancelled".to_owned()));
        assert_eq!((cluster.get("undone").unwrap(), cluster.keys("undo").len()), ("5".into(), 5));
    });
}

#[test]
fn children_beyond_the_limit_wait_and_a_new_host_counts_none_twice() {
    async fn parent(run: Run, count: usize) -> Result<usize, Stop> {
        Ok(try_join_all((0..count).map(|at| run.run::<()>("nap", &at.to_string(), &()))).await?.len())
    }
    let nap = |run: Run, (): ()| run.sleep(60 * SECOND);
    let mut cluster = TestCluster::new(1).calm().workflow("parent", 1, parent).workflow("nap", 1, nap);
    let count = cairn::limits::RUN_CHILDREN_MAX + 3;
    cluster.start("parent", "1", count);
    cluster.run_for(SECOND);
    cluster.kill_host();
    assert_eq!(cluster.result("parent", "1"), Ok(count));
}

#[test]
fn attempts_and_backoff_go_on_at_the_next_host() {
    async fn calls(run: Run, (): ()) -> Result<(String, String, String, u64), Stop> {
        let fails = |step: cairn::workflow::Step| async move { Err::<(), _>(format!("attempt {}", step.attempt)) };
        let (why, began) = (|failed: Result<(), Stop>| format!("{:?}", failed.unwrap_err()), run.now().0);
        let counted = why(run.step("count", fails).attempts(3).backoff(100 * SECOND, DAY).await);
        let took = (run.now().0 - began) / 1_000;
        let refused = why(run.step("refuse", fails).retry_if(|error| error == "attempt 1").await);
        let hangs = run.step("hang", |_| std::future::pending::<Result<(), String>>());
        Ok((counted, refused, why(hangs.timeout(SECOND).attempts(2).await), took))
    }
    let mut cluster = TestCluster::new(1).calm().workflow("calls", 1, calls);
    cluster.start("calls", "1", ());
    cluster.run_for(150 * SECOND);
    cluster.kill_host();
    let [counted, refused, hung] =
        ["attempt 3", "attempt 2", "timed out after 1s"].map(|why| format!("Failed({why:?})"));
    assert_eq!(cluster.result("calls", "1"), Ok((counted, refused, hung, 300)));
}

#[test]
fn a_restart_keeps_its_version_unless_it_asks_for_the_newest() {
    async fn endless(run: Run, round: u8) -> Result<u8, Stop> {
        run.sleep(DAY).await?;
        Err(if round < 2 { run.restart(&(round + 1)) } else { run.restart_on_newest(&round) })
    }
    let mut cluster = TestCluster::new(1).calm().workflow("endless", 1, endless);
    cluster.start("endless", "1", 0);
    let mut cluster = cluster.workflow("endless", 2, |_, round: u8| async move { Ok(round) });
    assert_eq!(cluster.result("endless", "1"), Ok(2));
}

#[test]
fn a_child_outlasts_its_parents_end_and_a_started_run_also_its_cancellation() {
    async fn parent(run: Run, starts: bool) -> Result<(), Stop> {
        if starts {
            run.start("nap", "started", &()).await?;
            return run.sleep(DAY).await;
        }
        select! {
            biased;
            ended = run.run::<()>("nap", "child", &()) => ended,
            slept = run.sleep(SECOND) => slept,
        }
    }
    let nap = |run: Run, (): ()| run.sleep(DAY);
    let mut cluster = TestCluster::new(1).calm().workflow("parent", 1, parent).workflow("nap", 1, nap);
    cluster.start("parent", "ends", false);
    cluster.start("parent", "cancelled", true);
    cluster.run_for(60 * SECOND);
    cluster.cancel("parent", "cancelled");
    assert_eq!(["child", "started"].map(|id| cluster.result::<()>("nap", id)), [Ok(()), Ok(())]);
}

#[test]
fn a_second_cancellation_does_not_interrupt_the_compensation() {
    async fn trip(run: Run, (): ()) -> Result<(), Stop> {
        assert_eq!(run.signal::<()>("never").await, Err(Stop::Cancelled));
        let (slept, undone) = tokio::join!(run.sleep(DAY), run.run::<()>("nap", "undo", &()));
        slept.and(undone)
    }
    let nap = |run: Run, (): ()| run.sleep(DAY);
    let mut cluster = TestCluster::new(1).calm().workflow("trip", 1, trip).workflow("nap", 1, nap);
    cluster.start("trip", "1", ());
    cluster.run_for(SECOND);
    cluster.cancel("trip", "1");
    cluster.run_for(SECOND);
    let before = cluster.history("trip", "1");
    cluster.cancel("trip", "1");
    assert_eq!(cluster.history("trip", "1"), before);
    assert_eq!(cluster.result::<()>("trip", "1"), Ok(()));
}

#[test]
fn a_child_cannot_take_the_id_of_a_run_while_that_is_kept() {
    async fn parent(run: Run, (): ()) -> Result<bool, Stop> {
        match run.run::<()>("nap", "taken", &()).await {
            Err(Stop::Failed(why)) if why.contains("run nap/taken exists already") => Ok(false),
            other => other.map(|()| true),
        }
    }
    let nap = |run: Run, (): ()| run.sleep(SECOND);
    let mut cluster = TestCluster::new(1).calm().workflow("parent", 1, parent).workflow("nap", 1, nap);
    cluster.start("nap", "taken", ());
    assert_eq!(cluster.result::<()>("nap", "taken"), Ok(()));
    for (id, span, is_free) in [("early", DAY - SECOND, false), ("late", 2 * SECOND, true)] {
        cluster.run_for(span);
        cluster.start("parent", id, ());
        assert_eq!(cluster.result::<bool>("parent", id), Ok(is_free), "{id}");
    }
}

#[test]
fn a_replay_has_the_limits_of_its_run() {
    async fn large(_: Run, (): ()) -> Result<String, Stop> {
        Ok("x".repeat(2 << 20))
    }
    let replay = |has_large_limits| {
        let mut entries = history::read(r#"[{"kind": "start", "value": null}]"#).unwrap();
        let run = cairn::proto::v1::Run { fence: 1, protocol: 1, has_large_limits, ..Default::default() };
        cairn_model::rules::workflow::add_origin(&run, &mut entries);
        let exported = json!([history::to_json(&entries[0])]).to_string();
        Host::replay(&history::read(&exported).unwrap(), large)
    };
    assert_eq!(replay(true), Ok(()));
    assert!(replay(false).is_err());
}
