//! Load: clients that use every call of a tuple space, a subscriber, and a user who may only write. Some holders are late,
//! or never settle. `oracle/tuples` checks what they saw.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::error::{AuthReject, Reject};
use cairn_model::io::RngStream;
use cairn_model::proto::authpb::permission::Type;
use cairn_sdk::client::{Client, ClientError, Tuple, TupleSpace};
use madsim::time::TimeHandle;
use serde_json::{Value, json};

use super::Load;
use super::users::{Users, add_limited};
use crate::cluster::CLIENT_TIMEOUT;
use crate::host::timer::sleep;
use crate::oracle::jobs::Patience;
use crate::oracle::recovery::RECOVERY_MAX;
use crate::oracle::tuples::{Found, Ledger, Look, Take, Written, at_least};
use crate::run::{Run, Verdict};

const SPACE: &str = "jobs";
/// Where each tuple is known to one client only.
const QUEUES: [&str; 3] = ["queue", "dead", "done"];
const USER: &str = "producer";
const CLIENTS: u64 = 3;
/// The values of a tuple's first field.
const KINDS: u64 = 2;

/// What the clients have noted.
#[derive(Default)]
pub struct Tuples {
    /// For the oracle.
    pub ledger: Arc<Ledger>,
    has_user: OnceLock<()>,
}

struct Worker {
    client: Client,
    space: TupleSpace,
    ledger: Arc<Ledger>,
    rng: RngStream,
    /// Of its last tuple. Each client has a range of its own.
    number: u64,
}

fn now() -> Duration {
    TimeHandle::current().elapsed()
}

/// The number and id of a tuple of kind, number, and whether it lasts.
fn identify(tuple: &Tuple) -> (u64, u64) {
    (tuple.decode::<(u64, u64, bool)>().map_or(0, |fields| fields.1), tuple.id)
}

impl Worker {
    fn span(&mut self, millis: &[u64]) -> Duration {
        Duration::from_millis(*self.rng.pick(millis))
    }

    fn pattern(&mut self) -> (Option<u64>, Value) {
        let kind = self.rng.chance(700).then(|| self.rng.range(0, KINDS));
        let number = self.rng.pick(&[Value::Null, json!({"type": "integer"}), json!({"type": "number"})]).clone();
        (kind, json!([kind, number, null]))
    }

    async fn act(&mut self) {
        let (from, (kind, pattern), wait) = (now(), self.pattern(), self.span(&[0, 0, 300, 3_000]));
        let note = |ledger: &Ledger, found| ledger.seen().looks.push(Look { call: (from, now()), kind, found });
        match self.rng.range(0, 13) {
            12 => drop(self.try_queue().await),
            0..4 => drop(self.write().await),
            4 => drop(self.space.count(pattern).await.map(|count| note(&self.ledger, Found::Count(count)))),
            5 => {
                let read = self.space.read(pattern, wait).await;
                drop(read.map(|found| note(&self.ledger, Found::Oldest(found.as_ref().map(identify)))));
            }
            6 => drop(self.take((kind, pattern), wait, None).await),
            _ => {
                let hold = self.span(&[50, 500, 2_000, 8_000]);
                if let Ok(Some(tuple)) = self.take((kind, pattern), wait, Some(hold)).await {
                    self.settle(&tuple, hold).await;
                }
            }
        }
    }

    /// Takes one tuple through a time to live, a delay, the dead-letter space, and an acknowledgement with a write.
    async fn try_queue(&mut self) -> Result<(), ClientError> {
        self.number += 1;
        let (tuple, span, long) = ([self.number], Duration::from_secs(2), Duration::from_secs(15));
        let expect = |holds: bool, what, until: Option<Duration>| {
            let is_due = until.is_none_or(|until| now() < until);
            self.ledger.queue_faults.lock().unwrap().extend((!holds && is_due).then_some((what, until.is_some())));
        };
        let [queue, dead, done] = QUEUES.map(|name| self.client.tuples(name));
        let lives_until = Some(now() + at_least(long));
        queue.write_expiring(tuple, long).await?;
        sleep(span / 2).await;
        let held = queue.take_held(tuple, Duration::ZERO, long).await?;
        expect(held.is_some(), "a tuple has expired early", lives_until);
        let Some(held) = held else { return Ok(()) };
        let hidden_until = Some(now() + at_least(span));
        queue.release_after(held.receipt(), span).await?;
        expect(
            queue.acknowledge_and_write(held.receipt(), QUEUES[2], tuple).await.is_err(),
            "a released tuple was settled",
            None,
        );
        let Some(_) = queue.read(tuple, span * 2).await? else { return Ok(()) };
        expect(false, "a delay has ended early", hidden_until);
        expect(
            queue.with_dead_letters(QUEUES[1], 1).take(tuple, Duration::ZERO).await?.is_none(),
            "a delivery beyond the limit",
            None,
        );
        let letter = dead.take_held(tuple, Duration::ZERO, long).await?;
        expect(letter.is_some(), "a dead letter is missing", lives_until);
        let Some(letter) = letter else { return Ok(()) };
        dead.acknowledge_and_write(letter.receipt(), QUEUES[2], tuple).await?;
        expect(
            (dead.counts(tuple).await?, done.count(tuple).await?) == ((0, 0), 1),
            "half of an acknowledgement with a write",
            None,
        );
        Ok(())
    }

    async fn write(&mut self) -> Result<(), ClientError> {
        self.number += 1;
        let (kind, ttl) = (self.rng.range(0, KINDS), self.rng.chance(250).then(|| self.span(&[100, 2_000, 10_000])));
        self.ledger.seen().written.insert(self.number, Written { kind, from: now(), ttl, ..Written::default() });
        let written = match ttl {
            Some(ttl) => self.space.write_expiring((kind, self.number, false), ttl).await,
            None => self.space.write((kind, self.number, true)).await,
        };
        let mut seen = self.ledger.seen();
        match &written {
            Ok(id) => seen.written.entry(self.number).or_default().acknowledged = Some((now(), *id)),
            Err(ClientError::Unknown(_)) => {}
            Err(_) => drop(seen.written.remove(&self.number)),
        }
        written.map(drop)
    }

    async fn take(
        &self,
        (kind, pattern): (Option<u64>, Value),
        wait: Duration,
        hold: Option<Duration>,
    ) -> Result<Option<Tuple>, ClientError> {
        let from = now();
        let taken = match hold {
            Some(hold) => self.space.take_held(pattern, wait, hold).await,
            None => self.space.take(pattern, wait).await,
        };
        let (mut seen, call) = (self.ledger.seen(), (from, now()));
        seen.unknown_takes += usize::from(hold.is_none() && matches!(taken, Err(ClientError::Unknown(_))));
        let found = taken?;
        seen.looks.push(Look { call, kind, found: Found::Oldest(found.as_ref().map(identify)) });
        if let Some((tuple, written)) = found.as_ref().and_then(|it| Some((it, seen.written.get_mut(&identify(it).0)?)))
        {
            let (held_until, consumed) = (hold.map(|hold| from + at_least(hold)), hold.is_none().then_some(call.1));
            written.takes.push(Take { delivery: tuple.deliveries, call, held_until, consumed, ..Take::default() });
        }
        Ok(found)
    }

    /// Works for a while, extends the hold, and then acknowledges, releases or abandons the tuple.
    async fn settle(&mut self, tuple: &Tuple, hold: Duration) {
        let (ledger, receipt) = (self.ledger.clone(), tuple.receipt());
        let note = |change: &dyn Fn(&mut Take)| {
            let mut seen = ledger.seen();
            let takes = seen.written.get_mut(&identify(tuple).0).into_iter().flat_map(|it| &mut it.takes);
            takes.filter(|take| take.delivery == tuple.deliveries).for_each(change);
        };
        let mut has_ended = now() + hold * 11 / 10;
        loop {
            sleep(self.span(&[0, 0, 100, 1_000, 3_000])).await;
            let (from, verb, hold) = (now(), self.rng.range(0, 10), self.span(&[50, 2_000]));
            let until = if verb < 2 { from + at_least(hold) } else { from };
            let before = ledger.seen().written.get(&identify(tuple).0).and_then(|written| {
                written.takes.iter().find(|take| take.delivery == tuple.deliveries).and_then(|take| take.held_until)
            });
            note(&|take| take.held_until = before.min(Some(until)));
            let settled = match verb {
                0 | 1 => self.space.extend(receipt, hold).await,
                2 | 3 => self.space.release(receipt).await,
                4 => return note(&|take| take.held_until = before),
                _ => self.space.acknowledge(receipt).await,
            };
            note(&|take| {
                take.was_late |= settled.is_ok() && from > has_ended;
                match (&settled, verb) {
                    (Ok(()), 0 | 1) => take.held_until = Some(until),
                    (Ok(()), 2 | 3) => take.released = Some(now()),
                    (Ok(()), _) => take.consumed = Some(now()),
                    (Err(ClientError::Rejected(Reject::Conflict(_))), _) => {
                        (take.refused, take.held_until) = (Some(now()), before);
                    }
                    (Err(error), _) => take.may_have_consumed = verb > 4 && matches!(error, ClientError::Unknown(_)),
                }
            });
            if verb > 1 || settled.is_err() {
                return;
            }
            has_ended = now() + hold * 11 / 10;
        }
    }

    /// Takes the tuples that last, and waits until the others have expired and the subscriber has seen all.
    async fn drain(&mut self, client: &Client) -> Result<(), String> {
        let patience = Patience::begin(RECOVERY_MAX);
        loop {
            for kind in 0..KINDS {
                while self.space.count((kind, (), true)).await.is_ok_and(|count| count > 0) {
                    if self.take((Some(kind), json!([kind, null, null])), Duration::ZERO, None).await.is_err() {
                        break;
                    }
                }
            }
            for name in QUEUES {
                while let Ok(Some(_)) = client.tuples(name).take(json!([null]), Duration::ZERO).await {}
            }
            let spaces = client.tuple_spaces().await;
            let is_followed = {
                let seen = self.ledger.seen();
                let has_all = |(since, got): &(Duration, Vec<(u64, u64)>)| {
                    let mut due = seen.written.values().filter(|it| it.from > *since).filter_map(|it| it.acknowledged);
                    due.all(|(_, id)| got.last().is_some_and(|got| got.1 >= id))
                };
                seen.followed.as_ref().is_none_or(has_all)
            };
            if is_followed && spaces.as_ref().is_ok_and(Vec::is_empty) {
                self.ledger.seen().is_drained = true;
                return Ok(());
            }
            patience.pause(&format!("the subscriber has all: {is_followed}; {spaces:?} is not emptied")).await?;
        }
    }
}

/// Follows the space, and returns only with an error.
async fn subscribe(client: Client, ledger: Arc<Ledger>) -> ClientError {
    let mut subscription = loop {
        match client.tuples(SPACE).subscribe(((), (), ())).await {
            Ok(subscription) => break subscription,
            Err(_) => sleep(Duration::from_secs(1)).await,
        }
    };
    ledger.seen().followed = Some((now(), Vec::new()));
    loop {
        match subscription.next().await {
            Ok(tuple) => ledger.seen().followed.iter_mut().for_each(|(_, got)| got.push(identify(&tuple))),
            Err(error) => return error,
        }
    }
}

impl Tuples {
    fn worker(&self, run: &Run, client: &Client, number: u64) -> Worker {
        let (ledger, rng) = (self.ledger.clone(), run.rng(&format!("tuple client {number}")));
        Worker { client: client.clone(), space: client.tuples(SPACE), ledger, rng, number: number << 32 }
    }

    fn start_user(&self, run: &Run) {
        let (io, node) = run.cluster.world.host().boot();
        let client = Client::new(io, &run.cluster.endpoints, CLIENT_TIMEOUT).as_user(USER, USER);
        let (mut worker, watch) = (self.worker(run, &client, CLIENTS), run.cluster.watch.clone());
        run.background.start(&node, |goes_on| async move {
            while goes_on() {
                let (space, any) = (&worker.space, ((), (), ()));
                let has_read = match worker.rng.range(0, 4) {
                    0 => space.read(any, Duration::ZERO).await.is_ok(),
                    1 => space.take(any, Duration::ZERO).await.is_ok(),
                    2 => space.subscribe(any).await.is_ok(),
                    _ => client.tuple_spaces().await.is_ok_and(|spaces| !spaces.is_empty()),
                };
                let written = worker.write().await;
                if has_read || matches!(written, Err(ClientError::Rejected(Reject::Auth(AuthReject::Denied)))) {
                    watch.violations.add("users do what they may", format!("a producer: {has_read}, {written:?}"));
                }
                sleep(worker.span(&[1_000, 4_000])).await;
            }
        });
    }
}

#[async_trait(?Send)]
impl Load for Tuples {
    async fn prepare(self: Arc<Self>, run: &Run) {
        if run.cluster.plan.has_tuples && run.cluster.plan.users > 0 {
            let (client, node) = run.client(RECOVERY_MAX);
            let permissions = [(format!("/cairn/tuples/{SPACE}"), Type::Write)];
            if let Ok(Ok(())) = node.spawn(async move { add_limited(&client, USER, permissions).await }).await {
                self.has_user.get_or_init(|| ());
            }
        }
    }

    fn start(self: Arc<Self>, run: &Run) {
        if !run.cluster.plan.has_tuples {
            return;
        }
        for number in 0..CLIENTS {
            let (io, node) = run.caller();
            let mut worker = self.worker(run, &Client::new(io, &run.endpoints_of(number), CLIENT_TIMEOUT), number);
            run.background.start(&node, |goes_on| async move {
                while goes_on() {
                    worker.act().await;
                    sleep(Duration::from_millis(worker.rng.range(0, 600))).await;
                }
            });
        }
        let ((client, node), watch) = (run.client(CLIENT_TIMEOUT), run.cluster.watch.clone());
        let ledger = self.ledger.clone();
        node.spawn(async move {
            let error = subscribe(client, ledger).await;
            watch.violations.add("a subscription outlasts failures", error.to_string());
        });
        if self.has_user.get().is_some() && Users::is_enabled(run) {
            self.start_user(run);
        }
    }

    async fn healed(&self, run: &Run) -> Result<(), Verdict> {
        if !run.cluster.plan.has_tuples {
            return Ok(());
        }
        let (client, node) = run.client(RECOVERY_MAX);
        let mut worker = self.worker(run, &client, CLIENTS + 1);
        run.ask(node.spawn(async move { worker.drain(&client).await })).await
    }
}
