//! Load: calls of durable objects, services and workflows, through the ingress and through the client. Their handlers run
//! in a deployment, which is killed and updated, and in Rust hosts, which are killed. `oracle/objects` judges them.

mod deployer;
pub(crate) mod drill;
mod hosted;
pub mod script;
mod sdk;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::ids::Address;
use cairn_model::io::{Io, RngStream};
use cairn_model::proto::authpb::permission::Type;
use cairn_model::proto::v1::change_run::Change;
use cairn_model::proto::v1::{CancelRun, ListRuns, PauseRun, ResumeRun, RetryRun, RunState};
use cairn_model::rules::task;
use cairn_sdk::client::{Client, ClientError};
use cairn_sdk::workflow::Host;

use self::deployer::{Deployer, JOB};
use self::script::{Author, BOX, FLOW, JAR, KEYS, PLAIN, Script, Target};
use super::Load;
use super::http::exchange;
use super::users::add_limited;
use crate::cluster::CLIENT_TIMEOUT;
use crate::host::timer::sleep;
use crate::oracle::jobs::Patience;
use crate::oracle::objects::Ledger;
use crate::oracle::recovery::RECOVERY_MAX;
use crate::oracle::workflows;
use crate::run::{GoesOn, Run, Verdict};

/// The deployment's role.
const ROLE: &str = "handlers";
/// The label of the one Rust host that the load does not kill.
const LASTING_HOST: &str = "lasting";
/// How long a healed cluster may take for the next run to end, or for a job's update.
const PROGRESS_MAX: Duration = Duration::from_secs(180);
/// The calls of all clients.
const CALLS_MIN: usize = 5;
const CALLS_MAX: usize = 40;

/// The deployment, and what the calls have done.
#[derive(Default)]
pub struct Objects {
    deployer: OnceLock<Arc<Deployer>>,
    ledger: Arc<Ledger>,
    drill: OnceLock<madsim::task::JoinHandle<()>>,
    /// The tasks that end with the load.
    lasting: Mutex<Vec<madsim::task::JoinHandle<()>>>,
}

struct Caller {
    io: Io,
    client: Client,
    ingresses: Vec<Address>,
    author: Author,
    ledger: Arc<Ledger>,
    /// The last call that was accepted.
    last: i64,
}

impl Caller {
    /// One request to some member's ingress.
    async fn post(&mut self, path: &str, script: &Script, once: bool) -> Option<(u16, serde_json::Value)> {
        let request = http::Request::post(path);
        let request = if once { request.header("idempotency-key", script.id) } else { request };
        exchange(&self.io, self.author.rng.pick(&self.ingresses), request, script.json())
            .await
            .map(|(head, json)| (head.status.as_u16(), json))
    }

    /// Calls or sends through the ingress, and repeats that where a repeat is safe. True if it was accepted.
    async fn by_ingress(&mut self, script: &Script) -> bool {
        let ((service, key, handler), is_send) = (script.names(), self.author.rng.chance(600));
        let path = format!("/{service}/{key}/{handler}{}", if is_send { "/send" } else { "" }).replace("//", "/");
        let once = matches!(script.target, Target::Exclusive(_) | Target::Shared(_)) && self.author.rng.chance(700);
        for _ in 0..if once || script.target == Target::Flow { 3 } else { 1 } {
            match self.post(&path, script, once).await {
                Some((202, _)) => return true,
                Some((409, _)) if script.target == Target::Flow => return true,
                Some((200, result)) => {
                    self.ledger.note_answer(script, &result.to_string());
                    return true;
                }
                None | Some((401 | 404 | 408 | 429 | 503 | 507, _)) => {}
                Some((status, body)) => self.ledger.note_answer(script, &format!("{status} {body}")),
            }
        }
        false
    }

    async fn call(&mut self) {
        let script = if self.author.rng.chance(100) { self.author.blocking() } else { self.author.draw(0, 0) };
        let (service, key, handler) = script.names();
        let is_accepted = if script.blocks() || self.author.rng.chance(300) {
            let sent = self.client.handler(service, &key, handler).send(&script).await;
            if let Some(id) = sent.as_ref().ok().filter(|_| script.blocks()) {
                self.client.pause(Duration::from_millis(*self.author.rng.pick(&[0, 20, 500, 3_000]))).await;
                let run = if key.is_empty() { id.clone() } else { format!("{key}/{id}") };
                drop(cancel(&self.client, service, &run).await);
            }
            sent.is_ok()
        } else {
            self.by_ingress(&script).await
        };
        if is_accepted {
            self.ledger.note_accepted(&script, std::mem::replace(&mut self.last, script.id));
        }
    }

    /// Pauses a call for a while. Other versions refuse its journal, so it moves only to its own deployment.
    async fn interfere(&mut self) -> Result<(), ClientError> {
        let asked = ListRuns {
            workflow: (*self.author.rng.pick(&[BOX, FLOW, PLAIN, JAR])).into(),
            state: RunState::Running.into(),
            ..ListRuns::default()
        };
        let Some(run) = self.client.list_runs(asked).await?.runs.into_iter().find(|run| run.host > 0) else {
            return Ok(());
        };
        self.client.change_run(&run.workflow, &run.id, Change::Pause(PauseRun {})).await?;
        self.client.pause(Duration::from_millis(*self.author.rng.pick(&[0, 300, 2_000]))).await;
        let deployment = run.invocation.is_some_and(|it| it.is_deployed && it.is_pinned).then_some(run.version);
        self.client
            .change_run(&run.workflow, &run.id, Change::Resume(ResumeRun { deployment, version: None }))
            .await
            .map(drop)
    }

    async fn run(mut self, goes_on: GoesOn) {
        while goes_on() && self.ledger.count_accepted() < CALLS_MAX {
            self.call().await;
            if self.author.rng.chance(150) {
                drop(self.interfere().await);
            }
            self.client.pause(Duration::from_millis(*self.author.rng.pick(&[0, 0, 100, 1_000, 4_000]))).await;
        }
    }
}

async fn cancel(client: &Client, service: &str, run: &str) -> Result<(), ClientError> {
    client.change_run(service, run, Change::Cancel(CancelRun { force: false })).await.map(drop)
}

async fn add_role(client: &Client) {
    let services = [BOX, FLOW, PLAIN, JAR].map(|name| (format!("/cairn/workflows/{name}/"), Type::Write));
    let permissions = services.into_iter().chain([(KEYS.into(), Type::Readwrite)]);
    drop(add_limited(client, ROLE, permissions).await);
}

/// Serves the Rust object, and is killed now and then for as long as the load goes on.
async fn host(io: Io, client: Client, (ledger, mut rng): (Arc<Ledger>, RngStream), goes_on: GoesOn) {
    while goes_on() {
        let host = Host::new(io.clone(), client.clone()).object(hosted::object(&ledger));
        client.within(Duration::from_millis(rng.range(3_000, 40_000)), host.serve()).await;
        client.pause(Duration::from_millis(rng.range(100, 2_000))).await;
    }
}

fn failed(error: ClientError) -> String {
    format!("a healed cluster has refused a client of objects: {error}")
}

/// Waits until no call is left. It cancels those that wait for that, whose caller has not known their id.
async fn drain(client: &Client, ledger: &Ledger) -> Result<(), String> {
    let (mut patience, mut before) = (Patience::begin(PROGRESS_MAX), Vec::new());
    let mut retried = BTreeSet::new();
    loop {
        let mut live = Vec::new();
        for state in [RunState::Running, RunState::Stuck] {
            let runs = workflows::list(client, ListRuns { state: state.into(), ..ListRuns::default() }).await;
            live.extend(runs.map_err(failed)?.into_iter().filter(|run| run.invocation.is_some()));
        }
        for run in live.iter().filter(|run| !run.cancelled && ledger.is_blocking_root(&run.id)) {
            cancel(client, &run.workflow, &run.id).await.map_err(failed)?;
        }
        for run in live.iter().filter(|run| run.is_paused) {
            drop(client.change_run(&run.workflow, &run.id, Change::Retry(RetryRun {})).await);
        }
        for run in live.iter().filter(|run| run.state() == RunState::Stuck && !run.is_paused) {
            // No cluster can tell a call from poison if the load kills three hosts in a row under it.
            let has_lost_hosts = run.workflow == JAR && run.losses >= 3 && run.trouble.contains("hosts were lost");
            if !has_lost_hosts || run.trouble.ends_with(LASTING_HOST) || !retried.insert(run.number) {
                return Err(format!("the call {}/{} is stuck: {}", run.workflow, run.id, run.trouble));
            }
            client.change_run(&run.workflow, &run.id, Change::Retry(RetryRun {})).await.map_err(failed)?;
        }
        // Calls move between the pages of a listing.
        if live.is_empty() && before.is_empty() {
            return Ok(());
        }
        let now: Vec<u64> = live.iter().map(|run| run.number).collect();
        if std::mem::replace(&mut before, now) != before {
            patience = Patience::begin(PROGRESS_MAX);
        }
        let line = |run: &cairn_model::proto::v1::Run| {
            let (stage, waits) =
                (run.invocation.as_ref().map(|it| it.stage()), (&run.waits_for, &run.trouble, &run.blocked));
            format!("\n  {}/{} {stage:?}, idle: {}, {waits:?}", run.workflow, run.id, run.idle)
        };
        patience.pause(&format!("of these calls:{}\nnone ends", live.iter().map(line).collect::<String>())).await?;
    }
}

/// Without runs, only the newest version of the job stays. Then the job is removed, and its deployment with it.
async fn remove_job(client: &Client) -> Result<(), String> {
    let patience = Patience::begin(PROGRESS_MAX);
    loop {
        let reply = client.get_job(JOB).await.map_err(failed)?;
        let live = reply.instances.iter().filter(|task| !task::is_ended(task));
        let kept = live.filter_map(|task| task.instance.as_ref()).filter(|it| it.retired_ms > 0 && !it.silent).count();
        let job = reply.job.unwrap_or_default();
        if kept == 0 && job.deployments.len() == 1 && job.good_version == job.version {
            return client.stop_job(JOB, true).await.map(drop).map_err(failed);
        }
        patience.pause(&format!("{kept} old instances of {job:?} do not end")).await?;
    }
}

impl Objects {
    fn caller(&self, run: &Run, number: i64, io: Io, client: Client) -> Caller {
        let (rng, writes_keys) =
            (run.rng(&format!("caller {number} of objects")), run.cluster.plan.keys_quota.is_none());
        let author = Author { rng, id: number * 1_000_000, writes_keys, is_modern: run.cluster.plan.old == 0 };
        let ingresses = run.cluster.servers().iter().map(|member| member.ingress()).collect();
        Caller { io, client, ingresses, author, ledger: self.ledger.clone(), last: 0 }
    }

    fn spawn(&self, node: &madsim::runtime::NodeHandle, work: impl Future<Output = ()> + Send + 'static) {
        self.lasting.lock().unwrap().push(node.spawn(work));
    }
}

#[async_trait(?Send)]
impl Load for Objects {
    async fn prepare(self: Arc<Self>, run: &Run) {
        if run.cluster.plan.has_objects {
            let (client, node) = run.client(RECOVERY_MAX);
            drop(node.spawn(async move { add_role(&client).await }).await);
        }
    }

    fn start(self: Arc<Self>, run: &Run) {
        let (plan, world) = (&run.cluster.plan, &run.cluster.world);
        if !plan.has_objects {
            return;
        }
        let is_job = plan.submitters > 0 && run.rng("deployment is a job").chance(500);
        let deployer = self.deployer.get_or_init(|| Deployer::start(world, &self.ledger, is_job)).clone();
        let ((client, node), mut rng, trace) = (run.client(CLIENT_TIMEOUT), run.rng("deployer"), world.trace.clone());
        if is_job {
            self.spawn(&node, deployer.clone().serve_instances());
        }
        run.background.start(&node, |goes_on| async move {
            while goes_on() && deployer.deploy(&client, &mut rng).await.is_err() {
                sleep(Duration::from_secs(1)).await;
            }
            while goes_on() {
                client.pause(Duration::from_millis(rng.range(2_000, 12_000))).await;
                let done = deployer.act(&client, &mut rng).await;
                trace.event(format_args!("deployer: {done:?}"));
            }
        });
        if plan.old == 0 && run.rng("has a drill").chance(500) {
            let (io, node) = run.caller();
            let client = Client::new(io.clone(), &run.cluster.endpoints, CLIENT_TIMEOUT);
            let drill = drill::Drill {
                io,
                client,
                cluster: run.cluster.clone(),
                ledger: self.ledger.clone(),
                rng: run.rng("drill"),
            };
            self.drill.get_or_init(|| node.spawn(drill.run()));
        }
        for number in 0..2 {
            let ((io, node), ledger) = (run.caller(), self.ledger.clone());
            let client = Client::new(io.clone(), &run.cluster.endpoints, CLIENT_TIMEOUT);
            let rng = run.rng(&format!("host {number} of objects"));
            run.background.start(&node, |goes_on| host(io.clone(), client.clone(), (ledger.clone(), rng), goes_on));
            run.background.start(&node, |goes_on| self.caller(run, number, io, client).run(goes_on));
        }
    }

    fn attacked(&self, run: &Run) {
        self.report(run);
    }

    async fn healed(&self, run: &Run) -> Result<(), Verdict> {
        let Some(deployer) = self.deployer.get().cloned() else { return Ok(()) };
        let ((io, node), ledger, mut rng) = (run.caller(), self.ledger.clone(), run.rng("last deployment"));
        let client = Client::new(io.clone(), &run.cluster.endpoints, RECOVERY_MAX);
        let mut caller = self.caller(run, 2, io.clone(), client.clone());
        let host = Host::new(io, client.clone()).labelled(LASTING_HOST).object(hosted::object(&ledger));
        self.spawn(&node, async { drop(host.serve().await) });
        let patience = Patience::begin(PROGRESS_MAX);
        while self.drill.get().is_some_and(|drill| !drill.is_finished()) {
            patience.pause("a failing call cannot be paused, moved or killed").await.map_err(Verdict::Liveness)?;
        }
        let check = async move {
            add_role(&client).await;
            deployer.deploy(&client, &mut rng).await.map_err(failed)?;
            drain(&client, &ledger).await?;
            // An upgrade may have ended only now.
            let patience = Patience::begin(PROGRESS_MAX);
            while ledger.count_accepted() < CALLS_MIN {
                caller.call().await;
                patience.pause("calls are not accepted").await?;
            }
            drain(&client, &ledger).await?;
            ledger.check(&client).await.map_err(failed)?;
            if deployer.is_job() { remove_job(&client).await } else { Ok(()) }
        };
        let verdict = run.ask(node.spawn(check)).await;
        self.lasting.lock().unwrap().drain(..).for_each(|task| task.abort());
        self.report(run);
        verdict
    }
}

impl Objects {
    fn report(&self, run: &Run) {
        for found in self.ledger.violations.all() {
            run.cluster.watch.violations.add(found.oracle, found.what);
        }
    }
}
