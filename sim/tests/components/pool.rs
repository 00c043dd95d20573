//! The pool for long reads, on simulated threads.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_server::pool::Pool;
use cairn_sim::host::timer::timeout;
use cairn_sim::host::world::{Seed, run};
use cairn_sim::record::trace::Trace;
use futures_util::future::{FutureExt, join_all};
use tonic::Code;

#[test]
fn as_much_is_done_as_there_is_room_for() {
    let (done, refused) = run(Seed(1), Trace::default(), |world| async move {
        let (io, _) = world.host().boot();
        let pool = Pool::new(&*io.spawn, "things", 2, 5);
        let answers = join_all((0..7).map(|number| pool.run(move |_| number))).await;
        let done: Vec<i32> = answers.iter().filter_map(|answer| answer.as_ref().ok().copied()).collect();
        (done, answers.into_iter().filter_map(Result::err).collect::<Vec<_>>())
    })
    .expect("it comes to an end");
    assert_eq!(done, [0, 1, 2, 3, 4]);
    assert!(refused.len() == 2 && refused.iter().all(|status| status.code() == Code::ResourceExhausted));
    assert!(refused[0].message().starts_with("too many things wait"), "{}", refused[0]);
}

#[test]
fn a_thread_that_nobody_waits_for_is_free_again() {
    let begun = run(Seed(1), Trace::default(), |world| async move {
        let (io, _) = world.host().boot();
        let pool = Pool::new(&*io.spawn, "things", 2, 5);
        let begun = Arc::new(Mutex::new(0));
        for number in 0..50 {
            let count = begun.clone();
            let work = pool.run(move |_| *count.lock().expect("nobody panics") += 1);
            // Some callers time out before their job starts, and some after.
            let patience = Duration::from_micros(number % 7 * 500);
            let _ = timeout(patience, work).await;
        }
        let wanted = pool.run(|wanted| (wanted.is_wanted(), wanted)).await;
        assert!(
            wanted.is_ok_and(|(then, wanted)| then && !wanted.is_wanted()),
            "it is wanted as long as it is waited for"
        );
        let all = join_all((0..5).map(|_| pool.run(|_| ()))).await;
        assert!(all.iter().all(Result::is_ok), "a thread or its room was lost");
        *begun.lock().expect("nobody panics")
    })
    .expect("it comes to an end");
    assert!((1..50).contains(&begun), "{begun}");
}

#[test]
fn what_nobody_waits_for_any_more_is_not_begun() {
    let begun = run(Seed(1), Trace::default(), |world| async move {
        let (io, _) = world.host().boot();
        let pool = Pool::new(&*io.spawn, "things", 1, 5);
        let begun = Arc::new(Mutex::new(Vec::new()));
        let note = |number| {
            let begun = begun.clone();
            move |_| begun.lock().expect("nobody panics").push(number)
        };
        assert!(pool.run(note(1)).now_or_never().is_none(), "it takes a while");
        pool.run(note(2)).await.expect("it is free again");
        Arc::into_inner(begun).map(|begun| begun.into_inner().expect("nobody panics"))
    })
    .expect("it comes to an end");
    assert_eq!(begun, Some(vec![2]));
}
