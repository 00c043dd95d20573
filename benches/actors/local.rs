//! One process: asks, tells, spawns and idle actors. Cairn and kameo run the same code.

use std::time::Instant;

use cairn::actor::{Actor, ActorError, ActorRef, Context, System};
use kameo::actor::Spawn as _;

use super::report;

const MESSAGES: u64 = 1_000_000;
const SPAWNS: u64 = 100_000;
/// Cairn's default, given to kameo too.
const MAILBOX: usize = 1_024;

pub struct Counter(pub u64);

impl Actor for Counter {
    type Message = u64;
    type Reply = u64;

    async fn handle(&mut self, add: u64, _: &mut Context<Self>) -> Result<u64, ActorError> {
        self.0 += add;
        Ok(self.0)
    }
}

impl kameo::Actor for Counter {
    type Args = Self;
    type Error = kameo::error::Infallible;

    async fn on_start(counter: Self, _: kameo::actor::ActorRef<Self>) -> Result<Self, Self::Error> {
        Ok(counter)
    }
}

impl kameo::message::Message<u64> for Counter {
    type Reply = u64;

    async fn handle(&mut self, add: u64, _: &mut kameo::message::Context<Self, u64>) -> u64 {
        self.0 += add;
        self.0
    }
}

pub trait Library {
    type Ref;

    fn start(&self) -> Self::Ref;
    async fn ask(counter: &Self::Ref, add: u64) -> u64;
    async fn tell(counter: &Self::Ref, add: u64);
}

impl Library for System {
    type Ref = ActorRef<Counter>;

    fn start(&self) -> Self::Ref {
        self.spawn("", Counter(0)).unwrap()
    }

    async fn ask(counter: &Self::Ref, add: u64) -> u64 {
        counter.ask(add).await.unwrap()
    }

    async fn tell(counter: &Self::Ref, add: u64) {
        counter.tell(add).await.unwrap();
    }
}

pub struct Kameo;

impl Library for Kameo {
    type Ref = kameo::actor::ActorRef<Counter>;

    fn start(&self) -> Self::Ref {
        Counter::spawn_with_mailbox(Counter(0), kameo::mailbox::bounded(MAILBOX))
    }

    async fn ask(counter: &Self::Ref, add: u64) -> u64 {
        counter.ask(add).await.unwrap()
    }

    async fn tell(counter: &Self::Ref, add: u64) {
        counter.tell(add).await.unwrap();
    }
}

/// Measures asks, each after the reply to the last, and then tells, until the last one is handled.
pub async fn message<L: Library>(place: &str, counter: &L::Ref, asks: u64) {
    let (before, began) = (L::ask(counter, 0).await, Instant::now());
    for _ in 0..asks {
        L::ask(counter, 1).await;
    }
    report(&format!("{place} ask"), began, asks);
    let began = Instant::now();
    for _ in 0..MESSAGES {
        L::tell(counter, 1).await;
    }
    assert_eq!(L::ask(counter, 0).await, before + asks + MESSAGES);
    report(&format!("{place} tell"), began, MESSAGES);
}

pub async fn measure<L: Library>(library: &L, actors: u64) {
    message::<L>("local", &library.start(), MESSAGES).await;
    let (before, began, mut idle) = (memory(), Instant::now(), Vec::new());
    for count in 1..=actors.max(SPAWNS) {
        let counter = library.start();
        L::ask(&counter, 1).await;
        idle.push(counter);
        if count == SPAWNS {
            report("spawn and first ask", began, SPAWNS);
        }
    }
    println!("idle actor in bytes\t{}", (memory() - before) / idle.len() as u64);
    std::mem::forget(idle);
}

/// Resident memory in bytes.
fn memory() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() * 1_024
}
