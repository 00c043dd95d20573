//! An actor gets twice or four times the asks that it can handle, from its own node or from another.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use cairn_model::io::{BoxError, RngStream};
use cairn_sdk::actor::{Actor, ActorError, Context, ErrorKind, Options, System};
use tokio::sync::oneshot;

use super::Stage;
use crate::host::timer::sleep;

const MEAN_MS: u64 = 100;
/// How long the load lasts before it is measured, and how long it is measured.
const PHASE: Duration = Duration::from_secs(15);

#[derive(Default)]
struct Counts {
    handled: AtomicU64,
    answered: AtomicU64,
    /// The asks that were refused within a third of their time, and later.
    refused_early: AtomicU64,
    refused_late: AtomicU64,
    /// How often a connection broke under waiting asks, and when it last did, in milliseconds.
    breaks: AtomicU64,
    broke_at: AtomicU64,
}

impl Counts {
    fn note_cut_off(&self) {
        let now = super::now().as_millis() as u64;
        if now > self.broke_at.swap(now, Relaxed) + MEAN_MS {
            self.breaks.fetch_add(1, Relaxed);
        }
    }
}

struct Slow(Arc<Counts>);

impl Actor for Slow {
    type Message = u64;
    type Reply = ();

    async fn handle(&mut self, takes_ms: u64, context: &mut Context<Self>) -> Result<(), ActorError> {
        context.sleep(Duration::from_millis(takes_ms)).await;
        self.0.handled.fetch_add(1, Relaxed);
        Ok(())
    }
}

async fn ask_forever(system: System, counts: Arc<Counts>, round_trip: Duration, mut rng: RngStream) {
    let pause = Duration::from_millis(MEAN_MS / *rng.pick(&[2, 4]));
    // A handler's time varies only if even the longest fits well into the timeout.
    let (timeout_ms, spread) = *rng.pick(&[(200, 0), (500, 0), (1_000, MEAN_MS), (3_000, 0), (3_000, MEAN_MS)]);
    // The actor leaves a fifth of the timeout for the network.
    let timeout = Duration::from_millis(timeout_ms).max(round_trip * 5);
    let actor = system.actor::<Slow>("slow@hot").expect("it is an address");
    loop {
        let (actor, counts) = (actor.clone(), counts.clone());
        let takes_ms = rng.range(MEAN_MS - spread, MEAN_MS + spread + 1);
        madsim::task::spawn(async move {
            let began = super::now();
            let counter = match actor.ask_within(takes_ms, timeout).await {
                Ok(()) => &counts.answered,
                Err(error) if error.kind() == ErrorKind::Full && super::now() < began + timeout / 3 => {
                    &counts.refused_early
                }
                Err(error) if error.kind() == ErrorKind::Unknown && super::now() < began + timeout * 9 / 10 => {
                    return counts.note_cut_off();
                }
                Err(_) => &counts.refused_late,
            };
            counter.fetch_add(1, Relaxed);
        });
        sleep(pause).await;
    }
}

pub(super) async fn run(stage: &Stage, rng: &mut RngStream) -> Result<(), BoxError> {
    let (counts, (started, is_started)) = (Arc::<Counts>::default(), oneshot::channel());
    let (own, asks) = (counts.clone(), stage.world.rng.stream(&format!("asks {}", rng.bits())));
    let (mut local, mut remote) = (Some(asks), None);
    if rng.chance(700) {
        std::mem::swap(&mut local, &mut remote);
    }
    let _hot = stage.start(|io, client, address| async move {
        let system = System::builder("hot").listen(address).start(io, client).await.expect("the cluster answers");
        system.spawn_with("slow", Slow(own.clone()), Options::new()).expect("the name is free");
        let _ = started.send(());
        match local {
            Some(rng) => ask_forever(system, own, Duration::ZERO, rng).await,
            None => std::future::pending().await,
        }
    });
    is_started.await?;
    let (own, round_trip) = (counts.clone(), stage.delay_max * 2);
    let _caller = remote.map(|rng| {
        stage.start(|io, client, address| async move {
            let system = System::builder("caller").listen(address).start(io, client).await;
            ask_forever(system.expect("the cluster answers"), own, round_trip, rng).await;
        })
    });
    let take = || {
        [&counts.handled, &counts.answered, &counts.refused_early, &counts.refused_late, &counts.breaks]
            .map(|it| it.swap(0, Relaxed))
    };
    sleep(PHASE).await;
    take();
    sleep(PHASE).await;
    let [handled, answered, early, late, breaks] = take();
    let capacity = PHASE.as_millis() as u64 / MEAN_MS;
    // A broken connection loses the replies that are under way, and the actor is idle until the caller is back.
    let (lost, idle) = (breaks * 3, breaks * 10);
    if (answered + lost) * 5 < handled * 4 || (handled + idle) * 5 < capacity * 4 || early + idle < late {
        let what = format!("handled {handled} asks of {capacity} that it could, and answered {answered} in time");
        return Err(format!(
            "an overloaded actor has {what}; {early} failed at once, and {late} late, with {breaks} broken connections"
        )
        .into());
    }
    Ok(())
}
