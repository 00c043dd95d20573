//! How long callers wait for the successor of a node that has stopped: the table under "Deploys" in docs/reference/actors.md.

use cairn::proto::v1::ActorMessage;

use super::*;

/// How late a wait may end. It covers the stop of an idle node, and a caller's pause of 250 ms between two lookups.
const SLACK: Duration = millis(500);

/// Provides the kind `cart`, the singleton `leader`, and the actor `p` in the group `pool`.
async fn provide(system: System) -> Result<(), Error> {
    let probe = || Log::default().probe();
    system.register_kind("cart", move |_| std::future::ready(Ok(probe()))).await?;
    system.supervise(Supervisor::new("root", Strategy::OneForOne).child(Child::singleton("leader", probe))).await?;
    system.group::<Probe>("pool")?.join(&system.spawn("p", probe())?).await
}

/// Runs a test with the only provider `a`, a caller, and the caller's timeout: first the default, then a longer one.
fn with_each_timeout<F: Future<Output = ()> + 'static>(test: fn(Simulation, SimNode, SimNode, Duration) -> F) {
    for timeout in [None, Some(seconds(20))] {
        simulate([0], move |sim| async move {
            let provider = sim.node("a", provide).await;
            let settings = move || timeout.into_iter().fold(System::builder("caller"), SystemBuilder::timeout);
            let boot = |system: System| std::future::ready(system.spawn("p", Log::default().probe()).map(drop));
            let caller = sim.node_with(settings, boot).await;
            test(sim, provider, caller, timeout.unwrap_or(seconds(10))).await;
        });
    }
}

/// Asserts that a running call fails at the time `due`.
async fn gives_up_at<T: Debug>(
    sim: &Simulation,
    due: Duration,
    call: impl Future<Output = Result<T, Error>>,
    words: &str,
) {
    fails(call.await, ErrorKind::NotFound, words);
    let now = sim.elapsed();
    // The nodes' clocks drift.
    assert!((due - millis(50)..due + SLACK).contains(&now), "{words}: at {now:?} instead of {due:?}");
}

/// Asserts that a node has its first dead letter at the time `due`.
async fn drops_a_letter_at(sim: &Simulation, due: Duration, node: &SimNode) {
    for (at, count) in [(due - millis(100), 0), (due + SLACK, 1)] {
        sim.sleep(at - sim.elapsed()).await;
        assert_eq!(node.run(|system| async move { system.dead_letters() }).await, count);
    }
}

#[test]
fn an_accepted_message_waits_for_one_timeout() {
    with_each_timeout(|sim, provider, caller, timeout| async move {
        provider.shutdown().await;
        sim.sleep(seconds(1)).await;
        let sent = sim.elapsed();
        // An actor's tell is accepted without a route.
        ask(&caller, "p", Do::Tell("cart/1".into(), note("unsent"))).await.unwrap();
        drops_a_letter_at(&sim, sent + timeout, &caller).await;
    });
}

#[test]
fn a_message_that_was_in_a_mailbox_waits_for_three_timeouts() {
    with_each_timeout(|sim, provider, caller, timeout| async move {
        let told = caller.run(|system| async move {
            let cart = system.actor::<Probe>("cart/1")?;
            cart.tell(Do::Sleep(3_000)).await?;
            cart.tell(Do::Add(1)).await
        });
        told.await.unwrap();
        sim.sleep(millis(100)).await;
        // A stopping node gives queued messages back after half a second.
        let returned = sim.elapsed() + millis(500);
        provider.shutdown().await;
        drops_a_letter_at(&sim, returned + timeout * 3, &caller).await;
    });
}

#[test]
fn new_calls_wait_from_when_their_name_group_or_kind_has_left() {
    with_each_timeout(|sim, provider, caller, timeout| async move {
        let left = sim.elapsed();
        provider.shutdown().await;
        // A wait that counted from its call would end a second late.
        sim.sleep(seconds(1)).await;
        let tell_one = caller.run(|system| async move { system.group::<Probe>("pool")?.tell_one(Do::Add(1)).await });
        let ask_one = caller.run(|system| async move { system.group::<Probe>("pool")?.ask_one(Do::Add(1)).await });
        tokio::join!(
            biased;
            gives_up_at(&sim, left + seconds(2), ask(&caller, "leader@global", Do::Add(1)), "global name"),
            gives_up_at(&sim, left + seconds(5), tell_one, "has no members"),
            gives_up_at(&sim, left + seconds(5), ask_one, "has no members"),
            gives_up_at(&sim, left + timeout * 9 / 10, ask(&caller, "cart/1", Do::Add(1)), "no node serves")
        );
    });
}

#[test]
fn a_call_to_a_named_node_or_from_outside_does_not_wait() {
    simulate([0], |sim| async move {
        let provider = sim.node("a", provide).await;
        let caller = empty(&sim, "caller").await;
        ask(&caller, "p@a", Do::Add(1)).await.unwrap();
        provider.shutdown().await;
        sim.sleep(millis(100)).await;
        gives_up_at(&sim, sim.elapsed(), ask(&caller, "p@a", Do::Add(1)), "no actor node").await;
        for (address, words) in
            [("leader@global", "global name"), ("cart/1", "no node serves"), ("p@a", "no actor node")]
        {
            let message = ActorMessage { address: address.into(), json: r#"{"Add": 1}"#.into() };
            let call = sim.run(|client| async move {
                let reply = client.message_actor(message, true).await.unwrap();
                reply.failure.map_or(Ok(()), |failure| Err(Error::from(failure)))
            });
            gives_up_at(&sim, sim.elapsed(), call, words).await;
        }
    });
}
