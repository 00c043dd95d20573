//! A task of an actor node that uses every verb of `cairn::actor`, and notes what it is told.

use std::sync::Arc;
use std::time::Duration;

use cairn_model::io::RngStream;
use cairn_model::proto::v1::{ActorMessage, ApplicationRequest};
use cairn_sdk::actor::{ActorRef, Error, Facet, Group, Options, Restart, System, Tracing};
use madsim::time::TimeHandle;

use super::program::{APPLICATION, Act, GUARDED, Letter, Probe, Role};
use super::watcher::{Tie, Watcher};
use super::{GROUP, LEADER, NODES};
use crate::oracle::actors::{Ledger, LetterId, passes};
use crate::oracle::tuples::at_least;

/// The virtual actors that are activated by their first message.
pub const ACCOUNTS: [&str; 2] = ["account/a", "account/b"];

pub struct Caller {
    pub system: System,
    pub ledger: Arc<Ledger>,
    pub rng: RngStream,
    /// The ledger's number of this process.
    pub process: u64,
    pub is_limited: bool,
    /// Of the last letter.
    pub id: LetterId,
}

impl Caller {
    pub async fn act(&mut self) {
        match self.rng.range(0, 63) {
            0..17 => self.ask_any().await,
            17 => self.track().await,
            18..28 => self.tell().await,
            28..35 => self.burst(),
            35..41 => self.message_group().await,
            41..48 => self.watch_any(),
            48..51 => self.message_from_outside().await,
            51 => self.kill_from_outside().await,
            52..55 => self.campaign().await,
            55 | 56 => {
                let act = Act::draw(&mut self.rng);
                self.ask_own("own/a", act).await;
            }
            57 => self.restart_application().await,
            58 => self.administer().await,
            59 => drop(self.try_strategy().await),
            60 => drop(self.try_last_words().await),
            61 => drop(self.tie_from_outside().await),
            _ => self.rejoin().await,
        }
    }

    fn address(&mut self) -> String {
        let node = *self.rng.pick(&NODES);
        match self.rng.range(0, 12) {
            0..4 => format!("p@{node}"),
            4 => format!("q@{node}"),
            5 => format!("{LEADER}@global"),
            6 if self.rng.chance(300) => (*self.rng.pick(&["p@nowhere", "nobody@n1", "unserved/a"])).into(),
            _ => (*self.rng.pick(&ACCOUNTS)).into(),
        }
    }

    fn letter(&mut self, via: Option<&str>, act: Act) -> Letter {
        self.id.1 += 1;
        Letter { id: self.id, via: via.map(Into::into), is_for_all: false, is_limited: self.is_limited, act }
    }

    fn any_letter(&mut self, via: Option<&str>) -> Letter {
        let act = Act::draw(&mut self.rng);
        self.letter(via, act)
    }

    fn group(&self) -> Group<Probe> {
        self.system.group(GROUP).expect("the name is valid")
    }

    async fn ask_any(&mut self) {
        let (address, act) = (self.address(), Act::draw(&mut self.rng));
        let timeout = Duration::from_millis(*self.rng.pick(&[5, 100, 1_000, 3_000, 8_000]));
        drop(self.ask(&address, act, timeout).await);
    }

    /// Computes beside an ask.
    async fn track(&mut self) {
        let (system, work) = (self.system.clone(), Duration::from_millis(self.rng.range(0, 200)));
        let tracker = system.tracker("ask");
        tokio::join!(biased; tracker.coordinate(self.ask_any()), tracker.compute_async(system.sleep(work)));
        let report = tracker.finish();
        if report.computation < at_least(work) || report.coordination + report.computation > report.total {
            self.ledger.fault("a tracker counts each moment once", format!("{report}, with {work:?} of work"));
        }
    }

    pub async fn ask(&mut self, address: &str, act: Act, timeout: Duration) -> Result<(), Error> {
        let actor = self.system.actor::<Probe>(address)?;
        self.ask_actor(&actor, act, timeout).await
    }

    async fn ask_actor(&mut self, actor: &ActorRef<Probe>, act: Act, timeout: Duration) -> Result<(), Error> {
        let letter = self.letter(Some(&actor.address()), act);
        let (began, pauses) = (TimeHandle::current().elapsed(), self.ledger.pauses(self.system.name()));
        let result = actor.ask_within(letter, timeout).await.map(Some);
        if pauses == self.ledger.pauses(self.system.name()) {
            self.ledger.asked(self.id, TimeHandle::current().elapsed() - began, timeout);
        }
        self.ledger.returned(self.id, None, &result);
        result.map(drop)
    }

    async fn tell(&mut self) {
        let address = self.address();
        let Ok(actor) = self.system.actor::<Probe>(&address) else { return };
        for _ in 0..self.rng.range(1, 4) {
            let letter = self.any_letter(Some(&address));
            self.ledger.returned(self.id, None, &actor.tell(letter).await.map(|()| None));
        }
    }

    fn burst(&mut self) {
        let address = self.address();
        let Ok(actor) = self.system.actor::<Probe>(&address) else { return };
        for _ in 0..*self.rng.pick(&[1, 3, 8]) {
            let letter = self.any_letter(Some(&address));
            self.ledger.returned(self.id, None, &actor.try_tell(letter).map(|()| None));
        }
    }

    async fn message_group(&mut self) {
        let (group, verb) = (self.group(), self.rng.range(0, 4));

        let letter = Letter { is_for_all: verb < 2, ..self.any_letter(Some(GROUP)) };
        if verb == 2 {
            self.ledger.may_pass_on(letter.id, passes());
        }
        let each = |actor: &str, result| self.ledger.returned(self.id, Some(actor), &result);
        match verb {
            0 => (group.tell_all(letter).await.into_iter().flatten())
                .for_each(|(actor, result)| each(&actor, result.map(|()| None))),
            1 => (group.ask_all(letter).await.into_iter().flatten())
                .for_each(|(actor, result)| each(&actor, result.map(Some))),
            2 => self.ledger.returned(self.id, None, &group.tell_one(letter).await.map(|()| None)),
            _ => self.ledger.returned(self.id, None, &group.ask_one(letter).await.map(Some)),
        }
    }

    /// As the command line does, through a member.
    async fn message_from_outside(&mut self) {
        let (address, asks) = (self.address(), self.rng.chance(700));
        let json = serde_json::to_string(&self.any_letter(None)).expect("a letter becomes JSON");
        let client = self.system.client().expect("it has a cluster");
        let result = match client.message_actor(ActorMessage { address, json }, asks).await {
            Ok(reply) => reply.failure.map_or(Ok(serde_json::from_str(&reply.json).ok()), |it| Err(it.into())),
            Err(error) => Err(error.into()),
        };
        self.ledger.returned(self.id, None, &result);
    }

    async fn kill_from_outside(&mut self) {
        let address = self.address();
        let reply = self.system.client().expect("it has a cluster").kill_actor(&address).await;
        let is_allowed = address.split_once('@').is_none_or(|(_, node)| self.may_call(node));
        if reply.is_ok_and(|reply| reply.failure.is_none()) && !is_allowed {
            self.ledger.fault("users do what they may", format!("the kill of {address}"));
        }
    }

    /// Links a new actor to that of any node and unlinks them, or has that join or leave a second group.
    async fn tie_from_outside(&mut self) -> Result<(), Error> {
        let node = *self.rng.pick(&NODES);
        let (other, group) = (self.system.actor::<Probe>(&format!("p@{node}"))?, self.system.group("others")?);
        let is_allowed = match self.rng.range(0, 3) {
            0 => group.join(&other).await.map(|()| !self.is_limited)?,
            1 => group.leave(&other).await.map(|()| !self.is_limited || node == self.system.name())?,
            _ => {
                let own = self.system.spawn("", Probe::new(&self.ledger, Role::Plain))?;
                let tied = self.system.link(&other, &own).await.and(self.system.unlink(&other, &own).await);
                own.stop().await.and(tied).map(|()| self.may_call(node))?
            }
        };
        if !is_allowed {
            self.ledger.fault("users do what they may", format!("a tie of p@{node}"));
        }
        self.system.check_dependency(APPLICATION).await
    }

    fn watch_any(&mut self) {
        let address = match self.rng.range(0, 5) {
            0 => format!("{LEADER}@global"),
            which => format!("{}@{}", if which == 1 { "q" } else { "p" }, self.rng.pick(&NODES)),
        };
        let delay = Duration::from_millis(*self.rng.pick(&[0, 30, 1_000]));
        let tie = match self.rng.range(0, 16) {
            0..5 => Tie::Monitor(address),
            5 => Tie::Demonitor(address),
            6..9 => Tie::Link(address),
            9 => Tie::LinkAndFail(address, delay),
            10..13 => Tie::Unlink(address, delay),
            13 => {
                let act = *self.rng.pick(&[Act::Stop, Act::Fail, Act::Panic]);
                Tie::Child(self.letter(None, act))
            }
            _ => return self.await_exit(&address),
        };
        drop(self.watch(tie));
    }

    pub fn watch(&self, tie: Tie) -> Result<ActorRef<Watcher>, Error> {
        let watcher = Watcher { number: self.ledger.number(), ledger: self.ledger.clone(), process: self.process, tie };
        self.system.spawn_with("", watcher, Options::local())
    }

    /// Watches from a task that is no actor.
    fn await_exit(&self, address: &str) {
        let Ok(actor) = self.system.actor::<Probe>(address) else { return };
        let (ledger, number) = (self.ledger.clone(), self.ledger.number());
        ledger.watch(number, self.process, true);
        madsim::task::spawn(async move {
            drop(actor.exited().await);
            ledger.fire(number);
        });
    }

    /// Tries for the global name with a new actor, and gives both up after a while.
    async fn campaign(&mut self) {
        let probe = Probe::new(&self.ledger, Role::Candidate(self.ledger.number(), false));
        let Ok(candidate) = self.system.spawn("", probe) else { return };
        let long = Duration::from_secs(60);
        if self.system.register_global(LEADER, &candidate).await.is_ok()
            && self.ask_actor(&candidate, Act::Lead, long).await.is_ok()
        {
            self.system.sleep(Duration::from_millis(self.rng.range(0, 12_000))).await;
            if self.rng.chance(500) && self.ask_actor(&candidate, Act::Resign, long).await.is_ok() {
                drop(self.system.unregister_global(LEADER).await);
            }
        }
        match self.rng.chance(500) {
            true => drop(candidate.stop().await),
            false => drop(candidate.kill()),
        }
    }

    /// Asks a virtual actor that no node serves, so that this one activates it if no other has.
    pub async fn ask_own(&mut self, address: &str, act: Act) {
        let ledger = self.ledger.clone();
        let factory = move |activation| std::future::ready(Probe::activate(&ledger, "own", &activation));
        if let Ok(actor) = self.system.get_or_activate(address, factory).await {
            drop(self.ask_actor(&actor, act, Duration::from_secs(3)).await);
        }
    }

    /// Changes the running supervisor and `p`'s facets, and lists actors and nodes through a member.
    async fn administer(&mut self) {
        let name = format!("child{}", self.ledger.number());
        let child = Probe::child(&self.ledger, &name, Options::new());
        if let Ok(root) = self.system.supervisor(if self.rng.chance(500) { "root" } else { "inner" })
            && root.start_child(child.restart(Restart::Temporary)).await.is_ok()
        {
            let act = Act::draw(&mut self.rng);
            drop(self.watch(Tie::Monitor(name.clone())));
            drop(self.ask(&name, act, Duration::from_secs(1)).await);
            drop(root.stop_child(&name).await);
        }
        if let Ok(own) = self.system.local_actor::<Probe>("p") {
            drop(own.detach(Facet::<Probe>::name(&Tracing)).and(own.attach(Tracing)));
        }
        let (client, node) = (self.system.client().expect("it has a cluster"), *self.rng.pick(&NODES));
        drop(client.list_actors(node).await.and(client.actor_nodes("").await));
    }

    /// Its own, or through a member that of any node.
    async fn restart_application(&mut self) {
        if self.rng.chance(500) {
            drop(self.system.stop_application(APPLICATION).await);
            return self.rejoin().await;
        }
        let asked = ApplicationRequest { node: (*self.rng.pick(&NODES)).into(), name: APPLICATION.into() };
        let client = self.system.client().expect("it has a cluster");
        for starts in [false, true] {
            if client.control_application(asked.clone(), starts).await.is_ok() && self.is_limited {
                self.ledger.fault("users do what they may", format!("{asked:?}, with {starts}"));
            }
        }
    }

    async fn rejoin(&mut self) {
        if let Some(own) = self.system.local_actor("p").ok().filter(|_| self.rng.chance(500)) {
            drop(self.group().leave(&own).await);
        }
        drop(self.join().await);
    }

    /// Starts the application, unless it runs, and adds `p` to the group.
    pub async fn join(&self) -> Result<(), Error> {
        self.system.start_application(APPLICATION).await?;
        self.group().join(&self.system.local_actor("p")?).await
    }

    /// Whether this node may message that one.
    pub fn may_call(&self, node: &str) -> bool {
        !self.is_limited || node != GUARDED
    }

    pub fn members(&self) -> Vec<String> {
        self.group().members()
    }
}
