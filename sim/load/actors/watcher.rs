//! An actor that watches another, by a monitor or a link.

use std::sync::Arc;
use std::time::Duration;

use cairn_sdk::actor::{Actor, ActorError, Context, Down, Exit, Options};

use super::program::{Letter, Probe, Role};
use crate::oracle::actors::{Ledger, MONITORS};

/// The failure of a watcher that has unlinked. No other actor may exit because of it.
const UNLINKED: &str = "it had unlinked";

/// How a watcher watches.
pub enum Tie {
    Monitor(String),
    /// Cancels its monitor at once, and must never be told.
    Demonitor(String),
    Link(String),
    /// Fails after a while, and takes the other actor with it.
    LinkAndFail(String, Duration),
    /// Unlinks after a while, and fails as much later.
    Unlink(String, Duration),
    /// Spawns a linked actor, and sends it a letter that ends it.
    Child(Letter),
}

pub struct Watcher {
    pub ledger: Arc<Ledger>,
    pub number: u64,
    pub process: u64,
    pub tie: Tie,
}

pub enum Step {
    /// Is answered once the watcher watches.
    Ready,
    Unlink,
    /// Follows the exits that had arrived before the unlink.
    Unlinked,
    Fail(&'static str),
}

impl Actor for Watcher {
    type Message = Step;
    type Reply = ();

    async fn started(&mut self, context: &mut Context<Self>) -> Result<(), ActorError> {
        let system = context.system();
        context.trap_exits(true);
        let is_set = match &self.tie {
            Tie::Monitor(address) => context.monitor(&system.actor::<Probe>(address)?).await.is_ok(),
            Tie::Demonitor(address) => {
                context.monitor(&system.actor::<Probe>(address)?).await.is_ok_and(|it| !context.demonitor(it))
            }
            Tie::Link(address) | Tie::LinkAndFail(address, _) | Tie::Unlink(address, _) => {
                context.link(&system.actor::<Probe>(address)?).await.is_ok()
            }
            Tie::Child(letter) => {
                let child = context.spawn_linked("", Probe::new(&self.ledger, Role::Plain), Options::new())?;
                child.try_tell(letter.clone()).is_ok()
            }
        };
        self.ledger.watch(self.number, self.process, is_set);
        match self.tie {
            Tie::LinkAndFail(_, delay) => drop(context.after(delay, Step::Fail("it was to fail"))),
            Tie::Unlink(_, delay) => drop(context.after(delay, Step::Unlink)),
            Tie::Monitor(_) | Tie::Demonitor(_) | Tie::Link(_) | Tie::Child(_) => {}
        }
        Ok(())
    }

    async fn handle(&mut self, step: Step, context: &mut Context<Self>) -> Result<(), ActorError> {
        match (step, &self.tie) {
            (Step::Unlink, Tie::Unlink(address, delay)) => {
                context.unlink(&context.system().actor::<Probe>(address)?);
                context.me().try_tell(Step::Unlinked)?;
                context.after(*delay, Step::Fail(UNLINKED));
            }
            (Step::Unlinked, _) => self.ledger.watch(self.number, self.process, false),
            (Step::Fail(why), _) => {
                self.ledger.watch(self.number, self.process, false);
                return Err(ActorError::new(why));
            }
            (Step::Ready | Step::Unlink, _) => {}
        }
        Ok(())
    }

    async fn down(&mut self, down: Down, _: &mut Context<Self>) -> Result<(), ActorError> {
        if matches!(&down.exit, Exit::Failed(why) if why.contains(UNLINKED)) {
            self.ledger.fault(MONITORS, format!("{} {}", down.address, down.exit));
        }
        self.ledger.fire(self.number);
        Ok(())
    }
}
