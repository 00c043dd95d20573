//! Load: in some runs, two workflow hosts, which in most of those are killed, stopped or frozen, and an operator who
//! starts, signals, pauses, cancels and resets runs. If the plan has users, one host is a user with few permissions.
//! `oracle/workflows` checks the runs. `chores` adds schedules, retention and deletion.

mod chores;
pub mod program;

use std::pin::pin;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::io::{Io, RngStream};
use cairn_model::limits::HOST_LEASE;
use cairn_model::proto::authpb::permission::Type;
use cairn_model::proto::v1::change_run::Change;
use cairn_model::proto::v1::{CancelRun, ConfigureWorkflow, Quota, ResetRun, SignalRun, StartRun};
use cairn_sdk::client::{Client, ClientError};
use cairn_sdk::workflow::Host;
use tokio::sync::Notify;

use self::program::{Features, Input, Op};
use super::Load;
use super::users::{Users, add_limited};
use crate::cluster::CLIENT_TIMEOUT;
use crate::host::timer::sleep;
use crate::oracle::chores::{CHORE, Chores};
use crate::oracle::recovery::RECOVERY_MAX;
use crate::oracle::workflows::{self, HELPERS_MAX, Ledger, Life, Started};
use crate::plan::draws::Extra;
use crate::run::{Run, Verdict};

/// The workflow that runs programs.
pub const NAME: &str = "effects";
/// The workflow with a limit of concurrent runs.
pub const HELPER: &str = "helper";
/// The workflow that only sleeps.
pub const NAP: &str = "nap";
/// The workflow that only the limited user serves, and the one that this user may not start.
pub const INTRUDER: &str = "intruder";
/// See [`INTRUDER`].
pub const VAULT: &str = "vault";
/// The namespace with a quota of one task.
const CRAMPED: &str = "cramped";
const USER: &str = "workflow host";

/// What the runs do, and which were started.
#[derive(Default)]
pub struct Workflows {
    /// Absent if there are no such clients.
    features: OnceLock<Features>,
    has_user: OnceLock<()>,
    ledger: Arc<Ledger>,
    chores: Arc<Chores>,
    started: Mutex<Vec<Started>>,
    /// Ends the hosts that the load leaves alone.
    checked: Notify,
}

/// A workflow host process, which is restarted repeatedly.
struct Process {
    io: Io,
    client: Client,
    rng: RngStream,
    ledger: Arc<Ledger>,
    attempts: Arc<crate::oracle::attempts::Ledger>,
    chores: Arc<Chores>,
    features: Features,
    is_limited: bool,
}

impl Process {
    fn host(&mut self, client: Client, versions: u32) -> (Host, Arc<Life>) {
        let max_steps = self.rng.chance(300).then_some(2);
        // Protocol 0 leaves the choice among ready calls to the order of polling.
        let life = self.ledger.life(max_steps, if self.features.is_modern { self.rng.range(0, 3) as usize } else { 0 });
        self.attempts.note_workflow_host(&life);
        let mut host = Host::new(self.io.clone(), client).labelled(&life.label);
        host = host.grace(Duration::from_millis(*self.rng.pick(&[0, 2_000, 8_000])));
        host = match max_steps {
            Some(steps) if self.rng.chance(500) => host.max_steps(steps),
            Some(steps) => host.max_steps_of(NAME, steps).max_runs(2),
            None => host,
        };
        for version in 1..=versions {
            let life = life.clone();
            host = host.workflow(NAME, version, move |run, input| program::work(run, input, life.clone(), version));
        }
        host = host.workflow(NAP, 1, |run, (): ()| run.sleep(Duration::from_secs(2)));
        let helper = life.clone();
        host = host.workflow(HELPER, 1, move |run, (): ()| program::help(run, helper.clone()));
        let chores = self.chores.clone();
        host = host.workflow(CHORE, 1, move |run, (): ()| chores::work(run, chores.clone()));
        host = match self.is_limited {
            true => host.workflow(INTRUDER, 1, program::intrude),
            false => host.workflow(VAULT, 1, |_, (): ()| async { Ok(()) }),
        };
        (host, life)
    }

    /// Serves for a while, and is then killed or stops. Some hosts freeze for longer than their lease on the way.
    async fn live(&mut self) {
        let (span, client) = (Duration::from_millis(self.rng.range(1_000, 30_000)), self.client.clone());
        // A host with a short timeout sends records again that the cluster has already applied.
        let own = match self.rng.chance(500) {
            true => client.clone().with_attempt_timeout(Duration::from_millis(self.rng.range(5, 100))),
            false => client.clone(),
        };
        let versions = self.rng.range(1, 3) as u32;
        let (host, life) = self.host(own, versions);
        life.strike();
        let (how, frozen) = (self.rng.range(0, 3), HOST_LEASE + Duration::from_millis(self.rng.range(0, 3_000)));
        let serves = async {
            match how {
                0 => drop(client.within(span, host.serve()).await),
                1 => drop(host.until(sleep(span)).serve().await),
                _ => {
                    // The handlers are tasks of their own: they go on, and their records queue meanwhile.
                    let mut serves = pin!(host.serve());
                    if client.within(span / 2, &mut serves).await.is_none() {
                        life.freeze();
                        client.pause(frozen).await;
                        client.within(span / 2, serves).await;
                    }
                }
            }
        };
        tokio::select! {
            biased;
            () = life.poisoned() => {}
            () = serves => {}
        }
        client.pause(Duration::from_millis(self.rng.range(0, 3_000))).await;
    }

    /// Serves all versions, and starts again when a step kills it. Returns why it has ended by itself.
    async fn supervise(&mut self) -> String {
        loop {
            let (host, life) = self.host(self.client.clone(), 2);
            tokio::select! {
                biased;
                () = life.poisoned() => {}
                served = host.serve() => return format!("a host ends: {served:?}"),
            }
        }
    }
}

/// Adds the limited user.
async fn add(client: &Client) -> Result<(), ClientError> {
    let own = [NAME, HELPER, NAP, INTRUDER, CHORE].map(|name| (format!("/cairn/workflows/{name}/"), Type::Write));
    add_limited(client, USER, own.into_iter().chain([("/workflows".into(), Type::Readwrite)])).await
}

/// Starts a program.
pub(crate) fn start(ops: &[Op]) -> Change {
    let input = serde_json::to_vec(&Input { ops: ops.to_vec(), done: 0 }).expect("a program becomes JSON");
    Change::Start(StartRun { input: input.into() })
}

/// What an operator has done so far.
struct Operator {
    load: Arc<Workflows>,
    client: Client,
    rng: RngStream,
    features: Features,
    signals: u64,
    /// The poisonous runs that it may still start.
    poisons: u64,
}

impl Operator {
    async fn act(&mut self) {
        let runs = self.load.started.lock().unwrap().len();
        let Some(last) = runs.checked_sub(1).filter(|_| self.rng.chance(650)) else { return self.start(runs).await };
        let run = last.saturating_sub(*self.rng.pick(&[0, 0, 0, 1, 2]));
        // Under a quota, the shared key counts the puts of all runs.
        let may_disturb = !self.features.has_quota;
        match self.rng.range(0, if self.features.is_modern { 19 } else { 1 }) {
            0..=5 => self.signal(run).await,
            6..=8 => self.send(run, signal("other", "0", "")).await,
            9 => self.send(run, signal("more", "\"no number\"", "")).await,
            16 => self.send(run, Change::Pause(Default::default())).await,
            17 => self.send(run, Change::Resume(Default::default())).await,
            18 => self.send(run, Change::Retry(Default::default())).await,
            10..=12 => self.cancel(run).await,
            13 if may_disturb => {
                self.load.ledger.disturb(run);
                self.send(run, Change::Cancel(CancelRun { force: true })).await;
            }
            14 if may_disturb => {
                self.load.ledger.disturb(run);
                let to = ResetRun::to(self.rng.pick::<&str>(&["1", "2", "3", "effect", "compensate"]));
                self.send(run, Change::Reset(to)).await;
            }
            _ => {
                let start = Change::Start(StartRun { input: "null".into() });
                drop(self.client.change_run(INTRUDER, "0", start).await);
            }
        }
    }

    async fn send(&self, run: usize, change: Change) {
        drop(self.client.change_run(NAME, &run.to_string(), change).await);
    }

    async fn cancel(&self, run: usize) {
        self.load.ledger.may_cancel(run);
        self.send(run, Change::Cancel(CancelRun { force: false })).await;
    }

    async fn signal(&mut self, run: usize) {
        self.signals += 1;
        let value = self.signals.to_string();
        let key = if self.features.is_modern && self.rng.chance(500) { &*value } else { "" };
        for _ in 0..if key.is_empty() { 1 } else { 2 } {
            if self.client.change_run(NAME, &run.to_string(), signal("more", &value, key)).await.is_ok() {
                self.load.started.lock().unwrap()[run].signals.push(self.signals);
            }
        }
    }

    async fn start(&mut self, run: usize) {
        let limit = ConfigureWorkflow { workflow: HELPER.into(), max_runs: Some(HELPERS_MAX), retention_ms: None };
        if run == 0 && self.features.is_modern && self.client.configure_workflow(limit).await.is_err() {
            return;
        }
        let quota = Some(Quota { instances: Some(1), ..Quota::default() });
        if run == 0 && self.features.is_modern && super::team::set_up(&self.client, CRAMPED, quota).await.is_err() {
            return;
        }
        // A cancellation is likely to race with one of the run's writes.
        let is_interrupted = self.features.is_modern && !self.features.has_quota && self.rng.chance(100);
        let ops = match self.poisons > 0 && self.rng.chance(300) {
            _ if is_interrupted => vec![Op::Put; 30],
            true => vec![Op::Sleep(self.rng.range(0, 3_000)), Op::Poison],
            false if self.poisons > 0 && self.rng.chance(200) => vec![Op::Step(workflows::LONG_STEP_MS)],
            false if self.features.is_modern && self.rng.chance(50) => {
                (0..4).flat_map(|_| [Op::AbandonChild, Op::Restart(false)]).collect()
            }
            false => {
                let mut ops = program::draw(&mut self.rng, self.features, 0);
                if self.features.is_modern && run % 2 == 1 {
                    ops.extend([Op::Close, Op::Sleep(1_000)]);
                }
                ops
            }
        };
        // The start is rejected while members run an older version, and before any host has registered. Otherwise the
        // run may have started; if not, the oracle starts it.
        if let Err(ClientError::Rejected(_)) = self.client.change_run(NAME, &run.to_string(), start(&ops)).await {
            return;
        }
        self.poisons -= u64::from(workflows::is_poison(&ops));
        let races_late = ops.iter().any(|op| matches!(op, Op::LateRace));
        self.load.started.lock().unwrap().push(Started { ops, signals: Vec::new() });
        if races_late {
            // Both of its calls are then answered before it chooses.
            self.signal(run).await;
            self.send(run, signal("other", "0", "")).await;
        }
        if is_interrupted || self.features.is_modern && self.rng.chance(200) {
            self.client.pause(Duration::from_millis(self.rng.range(0, 200))).await;
            self.cancel(run).await;
        }
    }
}

fn signal(name: &str, value: &str, key: &str) -> Change {
    Change::Signal(SignalRun {
        name: name.into(),
        value: value.to_owned().into(),
        start: None,
        idempotency_key: key.into(),
    })
}

impl Workflows {
    /// Whether the limited user exists, and authentication is enabled.
    fn is_limiting(&self, run: &Run) -> bool {
        self.has_user.get().is_some() && Users::is_enabled(run)
    }

    fn process(
        &self,
        run: &Run,
        features: Features,
        label: &str,
        is_limited: bool,
    ) -> (Process, madsim::runtime::NodeHandle) {
        let (io, node) = if is_limited { run.cluster.world.host().boot() } else { run.caller() };
        let client = Client::new(io.clone(), &run.cluster.endpoints, CLIENT_TIMEOUT);
        let client = if is_limited { client.as_user(USER, USER) } else { client };
        let (ledger, chores) = (self.ledger.clone(), self.chores.clone());
        let attempts = run.cluster.world.ledger.clone();
        (Process { io, client, rng: run.rng(label), ledger, attempts, chores, features, is_limited }, node)
    }
}

#[async_trait(?Send)]
impl Load for Workflows {
    async fn prepare(self: Arc<Self>, run: &Run) {
        let plan = &run.cluster.plan;
        if plan.submitters == 0 || !(plan.has_workflows || run.has(Extra::Workflows)) {
            return;
        }
        let features = Features { is_modern: plan.old == 0, has_quota: plan.keys_quota.is_some() };
        self.features.get_or_init(|| features);
        if plan.users > 0 && features.is_modern {
            let (client, node) = run.client(RECOVERY_MAX);
            if let Ok(Ok(())) = node.spawn(async move { add(&client).await }).await {
                self.has_user.get_or_init(|| ());
            }
        }
    }

    fn start(self: Arc<Self>, run: &Run) {
        let Some(features) = self.features.get().copied() else { return };
        let spares_hosts = features.is_modern && run.rng("hosts that are left alone").chance(250);
        for number in 0..2 {
            let is_limited = number == 1 && self.is_limiting(run);
            let (mut process, node) = self.process(run, features, &format!("host {number} of workflows"), is_limited);
            // Runs that wait for a permission go on only when the limited host has left.
            if spares_hosts && !is_limited {
                let (load, watch) = (self.clone(), run.cluster.watch.clone());
                node.spawn(async move {
                    tokio::select! {
                        biased;
                        () = load.checked.notified() => {}
                        why = process.supervise() => watch.violations.add("a host works or says why not", why),
                    }
                });
                continue;
            }
            run.background.start(&node, |goes_on| async move {
                while goes_on() {
                    process.live().await;
                }
            });
        }
        if features.is_modern {
            chores::start(run, self.chores.clone());
        }
        let (client, node) = run.client(CLIENT_TIMEOUT);
        let mut rng = run.rng("what workflows do");
        let poisons = if features.is_modern && rng.chance(400) { rng.range(1, 4) } else { 0 };
        let pause_max = if run.cluster.plan.has_workflows { 1_000 } else { 3_000 };
        let mut operator = Operator { load: self, client, rng, features, signals: 0, poisons };
        run.background.start(&node, |goes_on| async move {
            while goes_on() {
                operator.act().await;
                let pause = Duration::from_millis(operator.rng.range(1, pause_max));
                operator.client.pause(pause).await;
            }
        });
    }

    fn attacked(&self, run: &Run) {
        self.ledger.report(&run.cluster.watch.violations);
    }

    async fn healed(&self, run: &Run) -> Result<(), Verdict> {
        let Some(features) = self.features.get().copied() else { return Ok(()) };
        let (mut process, node) = self.process(run, features, "last host of workflows", false);
        let (watch, ledger, client) = (run.cluster.watch.clone(), self.ledger.clone(), process.client.clone());
        let (started, has_user) = (self.started.lock().unwrap().clone(), self.is_limiting(run));
        let chores = self.chores.clone();
        let check = async move {
            let oracle =
                workflows::Check { client, ledger, started, features, has_user, violations: &watch.violations };
            let checks = async {
                oracle.run().await?;
                chores.check(&oracle.client, oracle.violations).await
            };
            tokio::select! {
                biased;
                checked = checks => checked,
                why = process.supervise() => Err(why),
            }
        };
        let verdict = run.ask(node.spawn(check)).await;
        self.checked.notify_waiters();
        verdict
    }
}
