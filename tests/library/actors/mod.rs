//! Actors, applications and tuples through their public interface, on the test kit's simulated nodes.

mod applications;
mod calls;
mod deploys;
mod faults;
mod frames;
mod local;
mod permissions;
mod remote;
mod stuck;
mod successors;
mod supervision;
mod trials;
mod tuples;
mod virtuals;

use std::fmt::Debug;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn::actor::testing::{SimNode, Simulation, simulate};
use cairn::actor::*;
use serde::{Deserialize, Serialize};

const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// What actors have done, in order.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<String>>>);

impl Log {
    fn add(&self, line: impl ToString) {
        self.0.lock().unwrap().push(line.to_string());
    }

    fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().unwrap())
    }

    fn probe(&self) -> Probe {
        Probe { log: self.clone(), sum: 0, waiting: None, on_start: Vec::new() }
    }
}

/// An actor that does what it is told, and logs its hooks.
struct Probe {
    log: Log,
    sum: u64,
    waiting: Option<Deferred<Self>>,
    on_start: Vec<Do>,
}

#[derive(Clone, Serialize, Deserialize)]
enum Do {
    Add(u64),
    Note(String),
    Sleep(u64),
    Fail,
    Panic,
    Refuse,
    Stop,
    AskSelf(String),
    Monitor(String),
    Link(String),
    Unlink(String),
    Trap,
    Timers,
    Save,
    All(Vec<Do>),
    Tell(String, Box<Do>),
    Post(ActorRef<Probe>, Box<Do>),
    After(u64, Box<Do>),
    Helper(String),
    /// Answers two askers when the second has come.
    Pair,
}

impl Probe {
    fn step<'a>(
        &'a mut self,
        step: Do,
        context: &'a mut Context<Self>,
    ) -> futures_util::future::BoxFuture<'a, Result<u64, ActorError>> {
        Box::pin(self.handle(step, context))
    }
}

fn note(line: impl ToString) -> Box<Do> {
    Box::new(Do::Note(line.to_string()))
}

/// Serves probes as a kind, with an idle timeout of a second.
async fn serve_probes(system: &System, kind: &str, log: &Log, on_start: Vec<Do>) {
    let log = log.clone();
    let factory = move |_| std::future::ready(Ok(Probe { on_start: on_start.clone(), ..log.probe() }));
    system.register_kind_with(kind, factory, Options::new().idle_timeout(seconds(1))).await.unwrap();
}

impl Actor for Probe {
    type Message = Do;
    type Reply = u64;

    async fn started(&mut self, context: &mut Context<Self>) -> Result<(), ActorError> {
        self.log.add(format_args!("start {}", context.address()));
        for step in std::mem::take(&mut self.on_start) {
            self.handle(step, context).await?;
        }
        Ok(())
    }

    async fn handle(&mut self, message: Do, context: &mut Context<Self>) -> Result<u64, ActorError> {
        let system = context.system();
        match message {
            Do::Add(number) => self.sum += number,
            Do::Note(line) => self.log.add(line),
            Do::Sleep(span) => context.sleep(millis(span)).await,
            Do::Fail => return Err(ActorError::new("on purpose")),
            Do::Panic => std::panic::resume_unwind(Box::new("on purpose")),
            Do::Refuse => return Err(ActorError::refuse("not now")),
            Do::Save => context.save(&self.sum).await?,
            Do::Stop => context.stop(),
            Do::AskSelf(address) => self.log.add(system.actor::<Self>(&address)?.ask(Do::Add(0)).await.unwrap_err()),
            Do::Monitor(address) => drop(context.monitor(&system.actor::<Self>(&address)?).await?),
            Do::Link(address) => context.link(&system.actor::<Self>(&address)?).await?,
            Do::Unlink(address) => context.unlink(&system.actor::<Self>(&address)?),
            Do::Trap => context.trap_exits(true),
            Do::All(steps) => {
                for step in steps {
                    self.step(step, context).await?;
                }
            }
            Do::Tell(address, step) => system.actor::<Self>(&address)?.tell(*step).await?,
            Do::Post(actor, step) => actor.try_tell(*step).map_err(Box::<dyn std::error::Error>::from).or_fail()?,
            Do::After(delay, step) => drop(context.after(millis(delay), *step)),
            Do::Helper(name) => drop(context.spawn_linked(&name, self.log.probe(), Options::new())?),
            Do::Pair => match self.waiting.take() {
                Some(first) => first.reply(self.sum),
                None => self.waiting = Some(context.defer()),
            },
            Do::Timers => {
                context.after(millis(250), Do::Note("once".into()));
                context.every(millis(100), || Do::Note("tick".into()));
                let cancelled = context.after(millis(1), Do::Note("cancelled".into()));
                // It has fired by now.
                context.sleep(millis(10)).await;
                assert!(context.cancel(cancelled));
            }
        }
        Ok(self.sum)
    }

    async fn down(&mut self, down: Down, context: &mut Context<Self>) -> Result<(), ActorError> {
        self.log.add(format_args!("{} hears {}: {}", context.address(), down.address, down.exit));
        Ok(())
    }

    async fn stopped(&mut self, exit: &Exit, context: &mut Context<Self>) {
        self.log.add(format_args!("stop {}: {exit}", context.address()));
    }
}

async fn empty(sim: &Simulation, name: &str) -> SimNode {
    sim.node(name, |_| async { Ok::<_, Error>(()) }).await
}

/// A node with the probes `p` and `q`.
async fn probes(sim: &Simulation, name: &str, log: &Log) -> SimNode {
    let log = log.clone();
    let boot = move |system: System| {
        std::future::ready(system.spawn("p", log.probe()).and(system.spawn("q", log.probe())).map(drop))
    };
    sim.node(name, boot).await
}

/// Runs a test on one node `n`.
fn on_a_node<F: Future<Output = ()> + Send + 'static>(test: fn(System, Log) -> F) {
    simulate(0..2, move |sim| async move { empty(&sim, "n").await.run(|system| test(system, Log::default())).await });
}

fn ask(from: &SimNode, address: &str, message: Do) -> impl Future<Output = Result<u64, Error>> + use<> {
    let address = address.to_owned();
    from.run(|system| async move { system.actor::<Probe>(&address)?.ask(message).await })
}

#[track_caller]
fn fails<T: Debug>(result: Result<T, Error>, kind: ErrorKind, words: &str) {
    let error = result.unwrap_err();
    assert!(error.kind() == kind && error.to_string().contains(words), "{error:?}");
}
