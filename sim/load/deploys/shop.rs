//! The application that is deployed. Its actors call each other in handlers and hooks:
//!
//! ```text
//!   seller@global ──► the group `pool` ──► cart/N ◄──► cart/M ──► stock/N ──► audit, on the same node
//! ```

use std::sync::Arc;
use std::time::Duration;

use cairn_sdk::actor::{Actor, ActorError, Application, Child, Context, Exit, Options, Strategy, Supervisor, System};
use serde::{Deserialize, Serialize};

use crate::oracle::deploys::{GRACEFUL, Ledger};

pub const NAME: &str = "shop";
pub const POOL: &str = "pool";
/// The load of actors may run beside this one, and has the global name `leader`.
pub const LEADER: &str = "seller@global";
/// The kind that stays active, so that only rebalancing moves it.
pub const SHELF: &str = "shelf";
pub const CARTS: u64 = 6;

/// What is wrong with a version's carts, or with its singleton.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    None,
    /// A check fails, and so does each handler.
    Unready,
    FactoryFails,
    FactoryHangs,
    HookPanics,
    SingletonFails,
}

#[derive(Serialize, Deserialize)]
pub enum Message {
    /// With the hops that follow.
    Work(u64, Vec<Hop>),
    Tick,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct Hop {
    /// An address, or the group.
    pub to: String,
    pub asks: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Leader,
    Worker,
    Cart,
    Stock,
    Audit,
    Helper,
}

/// Sends messages, and notes them.
#[derive(Clone)]
pub struct Sender {
    ledger: Arc<Ledger>,
    number: u64,
}

impl Sender {
    pub fn new(ledger: &Arc<Ledger>) -> Self {
        Self { ledger: ledger.clone(), number: ledger.number() }
    }

    /// Sends a message along its hops. True if the first one has accepted it.
    pub async fn send(&self, system: &System, hops: &[Hop]) -> bool {
        let Some((Hop { to, asks }, rest)) = hops.split_first() else { return true };
        let id = self.ledger.send(self.number, to);
        let message = Message::Work(id, rest.into());
        let sent = async {
            match (&**to, asks) {
                (POOL, true) => system.group::<Part>(POOL)?.ask_one(message).await,
                (POOL, false) => system.group::<Part>(POOL)?.tell_one(message).await.map(|()| id),
                (_, true) => system.actor::<Part>(to)?.ask(message).await,
                (_, false) => system.actor::<Part>(to)?.tell(message).await.map(|()| id),
            }
        };
        let sent = sent.await;
        if sent != Ok(id) {
            self.ledger.fault(GRACEFUL, format!("message {id} from {} to {to}: {sent:?}", system.name()));
        }
        sent.is_ok()
    }
}

#[derive(Clone)]
struct Part {
    sender: Sender,
    role: Role,
    defect: Defect,
    /// The address under which only one life may act.
    exclusive: Option<String>,
}

impl Part {
    fn new(ledger: &Arc<Ledger>, role: Role, exclusive: Option<String>) -> Self {
        Self { sender: Sender::new(ledger), role, defect: Defect::None, exclusive }
    }

    fn act(&self) {
        self.exclusive.iter().for_each(|address| self.sender.ledger.act(address, self.sender.number));
    }
}

impl Actor for Part {
    type Message = Message;
    type Reply = u64;

    async fn started(&mut self, context: &mut Context<Self>) -> Result<(), ActorError> {
        let system = context.system();
        self.act();
        match self.role {
            Role::Leader if self.defect == Defect::SingletonFails => return Err(ActorError::new("no database")),
            Role::Leader | Role::Helper => drop(context.every(Duration::from_millis(400), || Message::Tick)),
            Role::Worker => system.group(POOL)?.join(&context.me()).await?,
            Role::Cart if self.defect == Defect::HookPanics => std::panic::resume_unwind(Box::new("a bad version")),
            Role::Cart => {
                let own: u64 = context.address()["cart/".len()..].parse()?;
                context.spawn_linked(
                    &format!("helper{own}"),
                    Self { role: Role::Helper, ..self.clone() },
                    Options::new(),
                )?;
                self.sender.send(&system, &[Hop { to: format!("cart/{}", own ^ 1), asks: false }]).await;
            }
            Role::Stock | Role::Audit => {}
        }
        Ok(())
    }

    async fn handle(&mut self, message: Message, context: &mut Context<Self>) -> Result<u64, ActorError> {
        self.act();
        let Message::Work(id, hops) = message else { return Ok(0) };
        if self.defect == Defect::Unready {
            return Err(ActorError::new("no database"));
        }
        self.sender.ledger.handle(id, &context.address());
        let reply = (id % 2 == 0).then(|| context.defer());
        context.sleep(Duration::from_millis(id % 20)).await;
        self.act();
        self.sender.send(&context.system(), &hops).await;
        Ok(reply.map_or(id, |reply| {
            reply.reply(id);
            0
        }))
    }

    async fn stopped(&mut self, exit: &Exit, context: &mut Context<Self>) {
        if matches!(self.role, Role::Leader | Role::Worker | Role::Cart) && *exit == Exit::Shutdown {
            self.sender
                .send(&context.system(), &[Hop { to: "stock/0".into(), asks: self.sender.number.is_multiple_of(2) }])
                .await;
        }
    }
}

pub fn application(ledger: &Arc<Ledger>, defect: Defect, idle: Duration) -> Application {
    let ledger = ledger.clone();
    Application::new(NAME, &format!("{defect:?}"), move |setup| {
        let database = move |fails| if defect == fails { Err(ActorError::new("no database")) } else { Ok(()) };
        setup.check("database", move || std::future::ready(database(Defect::Unready)));
        let kinds = [
            ("cart", Role::Cart, defect, idle),
            ("stock", Role::Stock, Defect::None, idle),
            (SHELF, Role::Stock, Defect::None, Duration::from_secs(3_600)),
        ];
        for (kind, role, defect, idle) in kinds {
            let ledger = ledger.clone();
            let factory = move |activation: cairn_sdk::actor::Activation| {
                let part = Part { defect, ..Part::new(&ledger, role, Some(format!("{kind}/{}", activation.id()))) };
                async move {
                    if defect == Defect::FactoryHangs {
                        std::future::pending::<()>().await;
                    }
                    database(Defect::FactoryFails).map(|()| part)
                }
            };
            setup.register_kind(kind, factory, Options::new().idle_timeout(idle).start_timeout(Duration::from_secs(2)));
        }
        let part = |role| {
            let ledger = ledger.clone();
            let defect = if defect == Defect::SingletonFails { defect } else { Defect::None };
            move || Part { defect, ..Part::new(&ledger, role, (role == Role::Leader).then(|| LEADER.into())) }
        };
        // Only faults make a worker reach these limits.
        let bounded = Options::new().handler_timeout(Duration::from_secs(9)).tell_timeout(Duration::from_secs(8));
        let tree = Supervisor::new(NAME, Strategy::OneForOne)
            .child(Child::new("audit", part(Role::Audit)))
            .child(Child::with("worker", part(Role::Worker), bounded.mailbox(4)))
            .child(Child::singleton_with("seller", part(Role::Leader), Options::new().mailbox(512)));
        std::future::ready(Ok(tree))
    })
}
