//! Actors and tuples beside an embedded node: on several threads, which no seed runs, and at their limits.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn::actor::{Activation, Actor, ActorError, Child, Context, Options, Strategy, Supervisor, System};
use cairn::client::ClientError;
use cairn::proto::v1::ActorMessage;
use cairn::proto::v1::actors_client::ActorsClient;
use futures_util::future::join_all;

use super::running::PATIENCE;

const SENDERS: u64 = 8;
const ROUNDS: u64 = 40;
const BURST: u64 = 50;

/// Counts each sender's messages that came in order. A virtual one stops after each save, so its routes keep closing.
#[derive(Default)]
struct Tally {
    next: BTreeMap<u64, u64>,
    is_virtual: bool,
}

impl Actor for Tally {
    /// The sender, and its count.
    type Message = (u64, u64);
    type Reply = u64;

    async fn handle(&mut self, (sender, count): (u64, u64), context: &mut Context<Self>) -> Result<u64, ActorError> {
        let next = self.next.entry(sender).or_default();
        *next += u64::from(*next == count);
        let next = *next;
        if self.is_virtual && count % BURST == BURST / 2 {
            context.save(&self.next).await?;
            context.stop();
        }
        Ok(next)
    }
}

async fn load(activation: Activation) -> Result<Tally, ActorError> {
    Ok(Tally { next: activation.saved()?.unwrap_or_default(), is_virtual: true })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn senders_on_several_threads_lose_nothing_and_keep_their_order() {
    let dir = tempfile::tempdir().unwrap();
    let node = cairn::open(dir.path()).await.unwrap();
    let systems = [node.actors("a").await.unwrap(), node.actors("b").await.unwrap()];
    for system in &systems {
        system.register_kind_with("tally", load, Options::new().mailbox(4)).await.unwrap();
    }
    let child = Child::with("tally", Tally::default, Options::new().mailbox(4));
    systems[0].supervise(Supervisor::new("root", Strategy::OneForOne).child(child)).await.unwrap();
    let send = |(sender, address): (u64, &str)| {
        let tally = systems[sender as usize % 2].actor::<Tally>(address).unwrap();
        tokio::spawn(async move {
            for count in 0..ROUNDS * BURST {
                match count % BURST {
                    0 => assert_eq!(tally.ask_within((sender, count), PATIENCE).await, Ok(count + 1), "{tally:?}"),
                    _ => tally.tell((sender, count)).await.unwrap(),
                }
            }
        })
    };
    let senders = (0..SENDERS).flat_map(|sender| [(sender, "tally@a"), (sender, "tally/shared")]);
    join_all(senders.map(send)).await.into_iter().for_each(Result::unwrap);
    node.stop().await;
    assert_eq!(systems.map(|system| system.dead_letters()), [0, 0]);
}

#[tokio::test]
async fn tells_from_outside_outlast_an_activation_and_a_failed_one_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let node = cairn::open(dir.path()).await.unwrap();
    let system = node.actors("a").await.unwrap();
    system.register_kind("tally", load).await.unwrap();
    let mut outside = ActorsClient::new(node.channel());
    let message = |address: &str, count| ActorMessage { address: address.into(), json: format!("[0, {count}]") };
    for count in 0..4 * BURST {
        assert_eq!(outside.tell(message("tally/a", count)).await.unwrap().into_inner().failure, None);
    }
    assert_eq!(outside.ask(message("tally/a", 0)).await.unwrap().into_inner().json, (4 * BURST).to_string());
    node.client(PATIENCE).put("/cairn/actors/state/tally/b", "no JSON", None).await.unwrap();
    let failure = outside.ask(message("tally/b", 0)).await.unwrap().into_inner().failure.unwrap();
    assert!(failure.text.starts_with("not delivered: the activation of tally/b failed"), "{failure:?}");
    node.stop().await;
}

#[tokio::test]
async fn a_node_that_advertises_the_address_of_another_does_not_start() {
    let dir = tempfile::tempdir().unwrap();
    let node = cairn::open(dir.path()).await.unwrap();
    let other = node.actors("a").await.unwrap().address().unwrap().clone();
    let refusal = node.actors_with(System::builder("b").advertise(other.clone())).await.err().unwrap().to_string();
    assert!(refusal.starts_with(&format!("members cannot reach node b at {other}: ")), "{refusal}");
    node.actors("b").await.unwrap();
    node.stop().await;
}

#[tokio::test]
async fn a_full_space_refuses_writes_and_a_subscriber_is_told_what_it_has_missed() {
    let dir = tempfile::tempdir().unwrap();
    let node = cairn::open(dir.path()).await.unwrap();
    let (client, large) = (node.client(PATIENCE), "x".repeat(65_000));
    let space = client.tuples("large");
    let mut behind = space.subscribe([()]).await.unwrap();
    assert!(matches!(space.write(["x".repeat(66_000)]).await, Err(ClientError::Invalid(why)) if why.contains("65536")));
    let refusal = loop {
        if let Err(error) = space.write([&large]).await {
            break error.to_string();
        }
    };
    assert!(refusal.contains("the bytes of one tuple space") && refusal.contains("67108864"), "{refusal}");
    assert_eq!(space.count([()]).await, Ok(1_032));
    client.tuples("other").write([&large]).await.unwrap();
    for _ in 0..300 {
        space.take([()], Duration::ZERO).await.unwrap().unwrap();
    }
    space.write([&large]).await.unwrap();
    assert!(behind.next().await.unwrap_err().to_string().contains("tuples may have been missed"));
    node.stop().await;
}
