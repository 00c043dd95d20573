//! Load: clients of an executor in both its versions, followers of its events, and hosts of the runs that call it. Members
//! get the second version when they restart. `oracle/executors` checks what the clients saw.

mod program;
mod runs;

use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::error::{AuthReject, Reject};
use cairn_model::io::RngStream;
use cairn_model::proto::authpb::permission::Type;
use cairn_model::rules::format;
use cairn_sdk::client::{Client, ClientError};
use cairn_sdk::executor::{EventError, ExecutorError};

use self::program::{Append, Ending};
pub(crate) use self::program::{FOLLOW_UP, Journal};
use super::Load;
use super::users::{Users, add_limited};
use crate::cluster::CLIENT_TIMEOUT;
use crate::host::timer::sleep;
use crate::oracle::executors::{AUDITOR, CLERK, Fate, Ledger, Proposer, Reading, Versions};
use crate::oracle::jobs::Patience;
use crate::oracle::recovery::RECOVERY_MAX;
use crate::plan::Plan;
use crate::run::{Run, Verdict};

const CLIENTS: u64 = 3;
const DENIED: ClientError = ClientError::Rejected(Reject::Auth(AuthReject::Denied));

#[derive(Default)]
pub(crate) struct Executors {
    ledger: Mutex<Ledger>,
    has_users: OnceLock<()>,
}

impl Executors {
    pub(crate) fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap()
    }

    async fn act<const VERSION: u32>(&self, client: &Client, plan: &Plan, rng: &mut RngStream) {
        match rng.range(0, 12) {
            0..4 => drop(self.propose::<VERSION>(client, self.draw(VERSION, Ending::Commit, rng)).await),
            4 | 5 => {
                // An earlier format stores a NaN.
                let nan = if plan.old == 0 { Ending::StoreNan } else { Ending::Reject };
                let endings = [Ending::Reject, Ending::Panic, Ending::IgnoreError, Ending::StartUnserved, nan];
                let ending = *rng.pick(&endings);
                drop(self.propose::<VERSION>(client, self.draw(VERSION, ending, rng)).await);
            }
            // Before that format, a host cannot wait for a later one.
            6 if plan.old == 0 || plan.old_format >= format::DURABLE_RUNS => {
                let command = self.draw_follow_up(Proposer::RunOfClient, rng);
                drop(client.workflow(FOLLOW_UP).start(&command.id.to_string(), &command).await);
            }
            7 => {
                let known = self.ledger().known_events;
                if let Ok(last) = client.executor::<Journal<VERSION>>().last_event().await {
                    self.ledger().note_last_event(last, known);
                }
            }
            verb => drop(self.read::<VERSION>(client, rng.range(0, 5) as usize, verb == 8).await),
        }
    }

    /// Enters a command without events and runs into the ledger.
    fn plain(&self, version: u32) -> Append {
        let id = self.ledger().begin(Proposer::Client, version, true, 0);
        Append { id, ending: Ending::Commit, events: 0, follow_ups: Vec::new() }
    }

    fn draw(&self, version: u32, ending: Ending, rng: &mut RngStream) -> Append {
        let events = *rng.pick(&[0, 0, 1, 3]);
        let id = self.ledger().begin(Proposer::Client, version, ending == Ending::Commit, events);
        let runs = *rng.pick(&[0, 0, 0, 0, 1, 2]);
        let follow_ups = (0..runs).map(|_| self.draw_follow_up(Proposer::RunOf(id), rng)).collect();
        Append { id, ending, events, follow_ups }
    }

    fn draw_follow_up(&self, proposer: Proposer, rng: &mut RngStream) -> Append {
        let ending = if rng.chance(200) { Ending::Reject } else { Ending::Commit };
        let events = rng.range(0, 2);
        let id = self.ledger().begin(proposer, 1, ending == Ending::Commit, events);
        Append { id, ending, events, follow_ups: Vec::new() }
    }

    async fn propose<const VERSION: u32>(&self, client: &Client, command: Append) -> Result<usize, ExecutorError<()>> {
        let id = command.id;
        let result = client.executor::<Journal<VERSION>>().propose(command).await;
        let fate = match result {
            Ok(position) => Fate::At(position),
            Err(ExecutorError::Client(ClientError::Unknown(_))) => Fate::Unknown,
            Err(_) => Fate::NotDone,
        };
        self.ledger().end(id, fate);
        result
    }

    /// Reads the last `count` lines that are known to exist, and those after them.
    async fn read<const VERSION: u32>(
        &self,
        client: &Client,
        count: usize,
        is_stale: bool,
    ) -> Result<(), ExecutorError<()>> {
        let known = self.ledger().known_length;
        let first = known.saturating_sub(count);
        let journal = client.executor::<Journal<VERSION>>();
        let lines = if is_stale { journal.query_stale(first).await? } else { journal.query(first).await? };
        self.ledger().note(Reading { first, lines, length_min: if is_stale { 0 } else { known } });
        Ok(())
    }

    /// Follows the events from the first, while `goes_on` holds for the number of the next one. It often drops its wait.
    async fn follow(&self, client: &Client, goes_on: impl Fn(u64) -> bool) {
        let journal = client.executor::<Journal<1>>();
        let (mut events, mut next) = (journal.events(1), 1);
        let mut waits = [3, 700, 5_000].map(Duration::from_millis).into_iter().cycle();
        while goes_on(next) {
            match client.within(waits.next().expect("a cycle has no end"), events.next()).await {
                None => {}
                Some(Ok(event)) => {
                    self.ledger().note_event(next, event.number, event.value);
                    next += 1;
                }
                Some(Err(EventError::Compacted { oldest, .. })) => {
                    self.ledger().note_compacted(next, oldest);
                    (events, next) = (journal.events(oldest), oldest);
                }
                Some(Err(EventError::Client(error))) if error != DENIED => sleep(Duration::from_millis(200)).await,
                Some(Err(error)) => return self.ledger().note_fault(format!("a follower at {next}: {error}")),
            }
        }
    }

    /// Starts the auditor, who may read the executor and serve its runs, and the clerk, who may only propose.
    fn start_users(self: &Arc<Self>, run: &Run) {
        let (io, node) = run.cluster.world.host().boot();
        let login = |user| Client::new(io.clone(), &run.cluster.endpoints, CLIENT_TIMEOUT).as_user(user, user);
        let (auditor, clerk) = (login(AUDITOR), login(CLERK));
        runs::start_host(run, &node, auditor.clone(), run.rng("the auditor's host"));
        let (load, follower) = (self.clone(), auditor.clone());
        run.background.start(&node, |goes_on| async move { load.follow(&follower, |_| goes_on()).await });
        let (load, watch, mut rng) = (self.clone(), run.cluster.watch.clone(), run.rng("the clerk"));
        run.background.start(&node, |goes_on| async move {
            while goes_on() {
                // The ledger checks who has written each line.
                drop(load.propose::<1>(&auditor, load.plain(1)).await);
                let read = load.read::<1>(&auditor, 1, false).await;
                let written = load.propose::<1>(&clerk, load.draw(1, Ending::Commit, &mut rng)).await;
                let overheard = clerk.executor::<Journal<1>>().last_event().await;
                if read == Err(DENIED.into()) || written == Err(DENIED.into()) || overheard.is_ok() {
                    watch.violations.add("users do what they may", format!("{read:?}, {written:?}, {overheard:?}"));
                }
                sleep(Duration::from_secs(2)).await;
            }
        });
    }

    /// Appends a last line, waits for the runs, and reads all lines and events.
    async fn finish<const VERSION: u32>(&self, client: &Client) -> Result<(), String> {
        let patience = Patience::begin(RECOVERY_MAX);
        while let Err(error) = self.propose::<VERSION>(client, self.plain(VERSION)).await {
            patience.pause(&format!("version {VERSION} of the executor takes no command: {error:?}")).await?;
        }
        let results = runs::finish(client).await?;
        let read = self.read::<VERSION>(client, usize::MAX, false).await;
        read.map_err(|error| format!("the executor does not answer: {error:?}"))?;
        self.ledger().note_runs(results);
        let last = self.ledger().known_events;
        let followed = client.within(RECOVERY_MAX, self.follow(client, |next| next <= last)).await;
        followed.ok_or_else(|| format!("a follower does not get all {last} events"))
    }
}

#[async_trait(?Send)]
impl Load for Executors {
    async fn prepare(self: Arc<Self>, run: &Run) {
        if run.cluster.plan.has_executor && run.cluster.plan.users > 0 {
            let (client, node) = run.client(RECOVERY_MAX);
            let add = async move {
                let journal = |kind| ("/cairn/executors/journal".to_owned(), kind);
                let runs = (format!("/cairn/workflows/{FOLLOW_UP}/"), Type::Write);
                add_limited(&client, AUDITOR, [journal(Type::Read), runs]).await?;
                add_limited(&client, CLERK, [journal(Type::Write)]).await
            };
            if let Ok(Ok(())) = node.spawn(add).await {
                self.has_users.get_or_init(|| ());
            }
        }
    }

    fn start(self: Arc<Self>, run: &Run) {
        if !run.cluster.plan.has_executor {
            return;
        }
        for number in 0..CLIENTS {
            let (io, node) = run.caller();
            let client = Client::new(io, &run.endpoints_of(number), CLIENT_TIMEOUT);
            let (load, follower) = (self.clone(), client.clone());
            match number {
                0 => run.background.start(&node, |goes_on| async move { load.follow(&follower, |_| goes_on()).await }),
                _ => runs::start_host(run, &node, client.clone(), run.rng(&format!("host {number} of follow-ups"))),
            }
            let mut rng = run.rng(&format!("executor client {number}"));
            let (load, plan) = (self.clone(), run.cluster.plan.clone());
            run.background.start(&node, move |goes_on| async move {
                while goes_on() {
                    match number {
                        0 => load.act::<2>(&client, &plan, &mut rng).await,
                        _ => load.act::<1>(&client, &plan, &mut rng).await,
                    }
                    sleep(Duration::from_millis(rng.range(0, 500))).await;
                }
            });
        }
        if self.has_users.get().is_some() && Users::is_enabled(run) {
            self.start_users(run);
        }
    }

    async fn healed(&self, run: &Run) -> Result<(), Verdict> {
        if !run.cluster.plan.has_executor {
            return Ok(());
        }
        let is_upgraded = run.cluster.watch.state().oracles.get::<Versions>().is_upgrade_due();
        let (client, node) = run.client(RECOVERY_MAX);
        let loads = run.loads.clone();
        let finished = node.spawn(async move {
            let load = loads.get::<Self>();
            if is_upgraded { load.finish::<2>(&client).await } else { load.finish::<1>(&client).await }
        });
        run.ask(finished).await
    }
}
