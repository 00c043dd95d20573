//! Exercises with actors of their own, whose results are known: a supervisor's strategy, and the order of a `down`.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_sdk::actor::{Actor, ActorError, ActorRef, Child, Context, Down, Error, Exit, Strategy, Supervisor};

use super::caller::Caller;

/// Logs its hooks and messages. Given a reference, it tells that actor something, and stops.
#[derive(Clone, Default)]
struct Witness(usize, Arc<Mutex<Vec<(&'static str, usize)>>>);

impl Witness {
    fn log(&self, event: &'static str) {
        self.1.lock().unwrap().push((event, self.0));
    }

    fn take(&self) -> Vec<(&'static str, usize)> {
        std::mem::take(&mut self.1.lock().unwrap())
    }
}

#[derive(serde::Serialize, serde::Deserialize)]
struct LastWords(Option<ActorRef<Witness>>);

impl Actor for Witness {
    type Message = LastWords;
    type Reply = ();

    async fn started(&mut self, _: &mut Context<Self>) -> Result<(), ActorError> {
        self.log("start");
        Ok(())
    }

    async fn handle(&mut self, LastWords(heir): LastWords, context: &mut Context<Self>) -> Result<(), ActorError> {
        match heir {
            Some(heir) => heir.try_tell(LastWords(None)).map(|()| context.stop())?,
            None => self.log("message"),
        }
        Ok(())
    }

    async fn down(&mut self, _: Down, _: &mut Context<Self>) -> Result<(), ActorError> {
        self.log("down");
        Ok(())
    }

    async fn stopped(&mut self, _: &Exit, _: &mut Context<Self>) {
        self.log("stop");
    }
}

impl Caller {
    /// Notes a difference, unless the node was frozen since `pauses` was read, or is not ready.
    fn expect(&self, promise: &'static str, pauses: u64, found: &[(&str, usize)], expected: &[(&str, usize)]) {
        if found != expected && pauses == self.ledger.pauses(self.system.name()) && self.system.readiness().is_ready() {
            self.ledger.fault(promise, format!("{found:?} instead of {expected:?}"));
        }
    }

    /// Kills the second of three children.
    pub async fn try_strategy(&mut self) -> Result<(), Error> {
        let (strategy, expected) = *self.rng.pick::<(_, &[_])>(&[
            (Strategy::OneForOne, &[("start", 1)]),
            (Strategy::RestForOne, &[("stop", 2), ("start", 1), ("start", 2)]),
            (Strategy::OneForAll, &[("stop", 2), ("stop", 0), ("start", 0), ("start", 1), ("start", 2)]),
        ]);
        let (log, name) = (Witness::default(), format!("tree{}", self.ledger.number()));
        let pauses = self.ledger.pauses(self.system.name());
        let child = |at| {
            let witness = Witness(at, log.1.clone());
            Child::new(&format!("{name}.{at}"), move || witness.clone())
        };
        let root =
            self.system.supervise((0..3).map(child).fold(Supervisor::new(&name, strategy), Supervisor::child)).await?;
        log.take();
        self.system.local_actor::<Witness>(&format!("{name}.1"))?.kill()?;
        self.system.sleep(Duration::from_millis(100)).await;
        self.expect("a supervisor follows its strategy", pauses, &log.take(), expected);
        root.stop().await;
        Ok(())
    }

    /// Has an actor send a message through a route and stop, while the receiver monitors it.
    pub async fn try_last_words(&mut self) -> Result<(), Error> {
        let (log, name) = (Witness::default(), format!("heir{}", self.ledger.number()));
        let pauses = self.ledger.pauses(self.system.name());
        // A reference that is older than its actor leads through a route.
        let routed = self.system.actor::<Witness>(&name)?;
        let (heir, dying) = (self.system.spawn(&name, log.clone())?, self.system.spawn("", Witness::default())?);
        let incarnation = self.system.statistics().incarnation;
        self.system.monitor(&heir, &dying).await?;
        dying.ask(LastWords(Some(routed))).await?;
        self.system.sleep(Duration::from_millis(100)).await;
        let mut found = log.take();
        found.truncate(2);
        if incarnation == self.system.statistics().incarnation {
            self.expect("a down follows the last message", pauses, &found, &[("start", 0), ("message", 0)]);
        }
        heir.kill()
    }
}
