//! The actors of a simulated node: one that does what its letters say, and the applications that run it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cairn_model::io::RngStream;
use cairn_sdk::actor::{
    Activation, Actor, ActorError, Application, Child, Context, Metrics, Options, Restart, Strategy, Supervisor, Timer,
};
use madsim::time::TimeHandle;
use serde::{Deserialize, Serialize};

use crate::oracle::actors::{Ledger, LetterId, TIMERS};
use crate::oracle::tuples::at_least;

/// The application of every node.
pub const APPLICATION: &str = "probes";
/// The application whose first failure shuts its node down, and the name of its actor.
pub const CRITICAL: &str = "vital";
/// The node that the limited user may not message.
pub const GUARDED: &str = "n0";

#[derive(Clone, Serialize, Deserialize)]
pub struct Letter {
    pub id: LetterId,
    /// The address under which its order is promised.
    pub via: Option<String>,
    pub is_for_all: bool,
    pub is_limited: bool,
    pub act: Act,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub enum Act {
    Nothing,
    /// For so many milliseconds.
    Sleep(u64),
    /// A virtual actor saves the letter's id after so many milliseconds, or with `true` deletes its state.
    Save(u64, bool),
    /// Sets a timer of so many milliseconds.
    After(u64),
    /// Cancels the oldest timer.
    Cancel,
    /// The message of a timer.
    Ring,
    Refuse,
    Fail,
    Panic,
    Stop,
    /// A candidate has the global name, and acts on a timer from now on.
    Lead,
    Tick,
    Resign,
}

impl Act {
    pub fn draw(rng: &mut RngStream) -> Self {
        let millis = *rng.pick(&[0, 0, 0, 30, 300, 2_000, 7_000]);
        match rng.range(0, 40) {
            0 => Self::Refuse,
            1 => Self::Fail,
            2 => Self::Panic,
            3 => Self::Stop,
            4..8 => Self::Sleep(millis),
            8..20 => Self::Save(millis, rng.chance(100)),
            20..25 => Self::After(millis),
            25..27 => Self::Cancel,
            _ => Self::Nothing,
        }
    }
}

/// What a [`Probe`] is.
#[derive(Clone, Copy)]
pub enum Role {
    Plain,
    /// With the activation's token.
    Virtual(u64),
    /// With its number, and whether it has the global name.
    Candidate(u64, bool),
}

pub struct Probe {
    ledger: Arc<Ledger>,
    role: Role,
    /// The timers of this life, by the letters that set them, each with the earliest time at which it may fire.
    timers: BTreeMap<LetterId, (Timer, Duration)>,
}

impl Probe {
    pub fn new(ledger: &Arc<Ledger>, role: Role) -> Self {
        Self { ledger: ledger.clone(), role, timers: BTreeMap::new() }
    }

    /// A supervised plain actor.
    pub fn child(ledger: &Arc<Ledger>, name: &str, options: Options<Self>) -> Child {
        let ledger = ledger.clone();
        Child::with(name, move || Self::new(&ledger, Role::Plain), options)
    }

    pub fn activate(ledger: &Arc<Ledger>, kind: &str, activation: &Activation) -> Result<Self, ActorError> {
        ledger.load(&format!("{kind}/{}", activation.id()), activation.token(), activation.saved()?);
        Ok(Self::new(ledger, Role::Virtual(activation.token())))
    }

    async fn save(&self, token: u64, value: Option<LetterId>, context: &mut Context<Self>) -> Result<(), ActorError> {
        let (account, place) = (context.address(), (token, self.ledger.number()));
        self.ledger.save(&account, place, value, None);
        let saved = match value {
            Some(value) => context.save(&value).await,
            None => context.delete_saved().await,
        };
        let is_known = !saved.as_ref().is_err_and(|error| error.may_have_run());
        self.ledger.save(&account, place, value, is_known.then_some(saved.is_ok()));
        // Going on after a failed save is a user's mistake that must do no harm.
        saved.map_err(ActorError::refuse)
    }
}

impl Actor for Probe {
    type Message = Letter;
    type Reply = LetterId;

    async fn handle(&mut self, letter: Letter, context: &mut Context<Self>) -> Result<LetterId, ActorError> {
        match self.role {
            Role::Virtual(token) => self.ledger.act(&context.address(), token),
            Role::Candidate(number, true) => self.ledger.lead(number),
            Role::Plain | Role::Candidate(_, false) => {}
        }
        if letter.is_limited && context.system().name() == GUARDED {
            self.ledger.fault("users do what they may", format!("{} got {:?}", context.address(), letter.id));
        }
        if !matches!(letter.act, Act::Tick | Act::Ring) {
            self.ledger.handle(letter.id, letter.via.as_deref(), &context.address(), letter.is_for_all);
        }
        match (letter.act, self.role) {
            (Act::Sleep(millis), _) => context.sleep(Duration::from_millis(millis)).await,
            (Act::Save(millis, deletes), Role::Virtual(token)) => {
                context.sleep(Duration::from_millis(millis)).await;
                self.save(token, if deletes { None } else { Some(letter.id) }, context).await?;
            }
            (Act::After(millis), _) => {
                let delay = Duration::from_millis(millis);
                let timer = context.after(delay, Letter { act: Act::Ring, ..letter.clone() });
                self.timers.insert(letter.id, (timer, TimeHandle::current().elapsed() + at_least(delay)));
            }
            (Act::Cancel, _) => {
                if let Some((id, _)) = self.timers.pop_first().filter(|(_, (timer, _))| !context.cancel(*timer)) {
                    self.ledger.fault(TIMERS, format!("the timer of {id:?} has ended without its message"));
                }
            }
            (Act::Ring, _) => match (self.timers.remove(&letter.id), TimeHandle::current().elapsed()) {
                (Some((_, due)), now) if due <= now => {}
                (set, now) => self.ledger.fault(TIMERS, format!("{:?} came at {now:?}; set is {set:?}", letter.id)),
            },
            (Act::Refuse, _) if letter.id.1.is_multiple_of(2) => context.defer().refuse("it was told to"),
            (Act::Refuse, _) => return Err(ActorError::refuse("it was told to")),
            (Act::Fail, _) => return Err(ActorError::new("it was told to")),
            // Without the panic hook, which would print it.
            (Act::Panic, _) => std::panic::resume_unwind(Box::new("it was told to")),
            (Act::Stop, _) => context.stop(),
            (Act::Lead, Role::Candidate(number, _)) => {
                let tick = Letter { act: Act::Tick, ..letter.clone() };
                context.every(Duration::from_millis(300), move || tick.clone());
                self.role = Role::Candidate(number, true);
            }
            (Act::Resign, Role::Candidate(number, _)) => self.role = Role::Candidate(number, false),
            (Act::Nothing | Act::Tick | Act::Save(..) | Act::Lead | Act::Resign, _) => {}
        }
        Ok(letter.id)
    }
}

/// The supervised actors `p` and `q`, and the virtual kind `account`. The supervisor of `q` soon gives up.
pub fn application(ledger: &Arc<Ledger>, rng: &mut RngStream) -> Application {
    let strategy = *rng.pick(&[Strategy::OneForOne, Strategy::OneForAll, Strategy::RestForOne]);
    let (mailbox, backoff) = (*rng.pick(&[1, 4, 1_024]), Duration::from_millis(*rng.pick(&[1, 300])));
    let (ledger, idle) = (ledger.clone(), Duration::from_millis(*rng.pick(&[100, 1_000, 300_000])));
    Application::new(APPLICATION, "1", move |setup| {
        let child = |name| Probe::child(&ledger, name, Options::new().mailbox(mailbox).facet(Metrics::default()));
        let inner = Supervisor::new("inner", Strategy::OneForOne).intensity(1, Duration::from_secs(20));
        let inner = inner.child(child("q").restart(Restart::Transient));
        let tree = Supervisor::new("root", strategy).intensity(1_000, Duration::from_secs(1)).backoff(backoff, backoff);
        let tree = if mailbox == 4 { tree.stop_in_parallel() } else { tree };
        let tree = tree.child(Child::supervisor(inner)).child(child("p"));
        let ledger = ledger.clone();
        let factory = move |activation| std::future::ready(Probe::activate(&ledger, "account", &activation));
        setup.register_kind(
            "account",
            factory,
            Options::new().mailbox(mailbox).idle_timeout(idle).rebalance(mailbox > 1),
        );
        setup.check("nothing", || async { Ok(()) });
        std::future::ready(Ok(tree))
    })
}

/// The application [`CRITICAL`].
pub fn critical(ledger: &Arc<Ledger>) -> Application {
    let ledger = ledger.clone();
    let start = move |_| {
        let tree = Supervisor::new("vital.root", Strategy::OneForOne).intensity(0, Duration::from_secs(1));
        std::future::ready(Ok(tree.child(Probe::child(&ledger, CRITICAL, Options::new()))))
    };
    Application::new(CRITICAL, "1", start).critical()
}
