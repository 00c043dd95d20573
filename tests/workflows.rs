//! Tests the public workflow API, with handlers that are replayed after workflow host crashes.

#![allow(clippy::unwrap_used)] // tests are the outside world

use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use cairn::workflow::{Host, Run, Stop, history, testing};
use serde_json::json;
use tokio::select;

const SEEDS: u64 = 60;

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
        let mut polls = 0;
        let outside = std::future::poll_fn(|_| {
            polls += 1;
            if polls > 2 { Poll::Ready(()) } else { Poll::Pending }
        });
        let later = async {
            outside.await;
            step(&run, "note").await
        };
        let (noted, slept) = tokio::join!(later, run.sleep(Duration::from_secs(1)));
        slept.and(noted)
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
