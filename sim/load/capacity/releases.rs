//! A job runs a workflow host and an actor node. Its operator deploys releases that work, that crash before they are
//! proven, that are taken back as canaries, and that drop the workflow's older versions, while customers start runs and
//! call new actors.

use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use cairn_model::ids::Address;
use cairn_model::io::{BoxError, Launch, RngStream};
use cairn_model::proto::v1::change_run::Change;
use cairn_model::proto::v1::{self, JobSpec, ListRuns, ResumeRun, RunState, Update};
use cairn_model::rules::task::is_ended;
use cairn_sdk::actor::{Actor, ActorError, Context, System};
use cairn_sdk::client::Client;
use cairn_sdk::workflow::{Host, Run, Stop};
use futures_util::FutureExt as _;
use tokio::sync::oneshot;

use super::{Process, Stage, now};
use crate::host::launcher::{self, Programs};
use crate::host::timer::sleep;
use crate::host::world::World;
use crate::load::services::specs;
use crate::oracle::jobs::Patience;
use crate::oracle::workflows::list;

const JOB: &str = "shop";
const ORDERS: &str = "orders";
const CRASHES_AFTER: Duration = Duration::from_secs(3);
const MIN_HEALTHY_MS: u64 = 8_000;
/// Every tenth run outlasts a deploy.
const LONG_SLEEP: Duration = Duration::from_secs(40);

/// Starts the job's program on the workers.
pub(super) struct Shop {
    /// Until the drill ends, because the world's hosts hold this.
    world: Mutex<Option<Arc<World>>>,
    endpoints: Vec<Address>,
    /// The work that bad releases have done.
    misdeeds: Arc<Mutex<Vec<String>>>,
}

/// A release, as its command has it.
#[derive(Clone)]
struct Release {
    /// The versions of the workflow.
    versions: RangeInclusive<u32>,
    is_bad: bool,
    misdeeds: Arc<Mutex<Vec<String>>>,
}

impl Release {
    fn work(&self, what: String) {
        if self.is_bad {
            self.misdeeds.lock().unwrap().push(format!("{what} at {:?}", now()));
        }
    }
}

struct Note(Release);

impl Actor for Note {
    type Message = ();
    type Reply = ();

    async fn handle(&mut self, (): (), context: &mut Context<Self>) -> Result<(), ActorError> {
        self.0.work(format!("the actor {}", context.address()));
        Ok(())
    }
}

async fn order(run: Run, release: Release) -> Result<(), Stop> {
    let charge = async |_| {
        release.work(format!("the run {}", run.id()));
        Ok::<_, String>(())
    };
    run.step("charge", charge).await?;
    run.sleep(if run.id().ends_with('0') { LONG_SLEEP } else { Duration::from_secs(5) }).await
}

struct Instance {
    _process: Process,
    exit_code: Arc<OnceLock<i32>>,
    stop: Option<oneshot::Sender<()>>,
}

impl launcher::Process for Instance {
    fn exit_code(&self) -> Option<i32> {
        self.exit_code.get().copied()
    }

    fn terminate(&mut self) {
        self.stop = None;
    }
}

impl Programs for Shop {
    fn start(&self, launch: &Launch) -> Option<Box<dyn launcher::Process>> {
        let [_, version, kind] = &launch.command[..] else { return None };
        let newest = version.parse().ok()?;
        let versions = if kind == "narrow" { newest..=newest } else { 1..=newest };
        let release = Release { versions, is_bad: !is_good(kind), misdeeds: self.misdeeds.clone() };
        let (crashes, task, name) = (kind == "crashes", launch.task.0, format!("shop{}", launch.token));
        let ((stop, stopping), exit_code) = (oneshot::channel(), Arc::new(OnceLock::new()));
        let stopped = stopping.map(drop).shared();
        let (world, exited) = (self.world.lock().unwrap().clone()?, exit_code.clone());
        let process = Process::start(&world, &self.endpoints, move |io, client, address| async move {
            let mut host = Host::new(io.clone(), client.clone()).in_task(task).until(stopped.clone());
            for version in release.versions.clone() {
                let release = release.clone();
                host = host.workflow(ORDERS, version, move |run, (): ()| order(run, release.clone()));
            }
            let actors = async {
                let settings = System::builder(&name).listen(address).in_task(task).until(stopped.clone());
                let system = settings.start(io, client).await?;
                system.register_kind("note", move |_| std::future::ready(Ok(Note(release.clone())))).await?;
                system.wait_for_shutdown().await
            };
            let code = tokio::select! {
                biased;
                () = sleep(CRASHES_AFTER), if crashes => 1,
                _ = futures_util::future::join(host.serve(), actors) => 0,
            };
            exited.get_or_init(|| code);
        });
        Some(Box::new(Instance { _process: process, exit_code, stop: Some(stop) }))
    }
}

impl Shop {
    pub(super) fn install(stage: &Stage) -> Arc<Self> {
        let world = Mutex::new(Some(stage.world.clone()));
        let shop = Arc::new(Self { world, endpoints: stage.endpoints.clone(), misdeeds: Arc::default() });
        for server in &stage.servers {
            server.launcher.programs.get_or_init(|| shop.clone());
        }
        shop
    }

    pub(super) fn close(&self) {
        self.world.lock().unwrap().take();
    }
}

fn is_good(kind: &str) -> bool {
    matches!(kind, "good" | "narrow")
}

fn spec(version: u32, kind: &str, count: u32) -> JobSpec {
    let mut spec = specs::service(JOB, &format!("shop {version} {kind}"), count);
    let (service, task, _) = specs::parts(&mut spec);
    task.kill_grace_ms = 10_000;
    let canary = u32::from(kind == "canary");
    service.update = Some(Update { min_healthy_ms: Some(MIN_HEALTHY_MS), canary, ..Update::default() });
    spec
}

/// Waits until only instances of a good version are left.
async fn settle(client: &Client) -> Result<(), BoxError> {
    let patience = Patience::begin(Duration::from_secs(180));
    loop {
        let reply = client.get_job(JOB).await?;
        let job = reply.job.unwrap_or_default();
        let mut live = reply.instances.iter().filter(|task| !is_ended(task)).flat_map(|task| &task.instance);
        if job.good_version == job.version && live.all(|it| it.retired_ms == 0 && it.healthy) {
            return Ok(());
        }
        patience.pause(&format!("a deploy does not end: {job:?}")).await?;
    }
}

async fn live_runs(client: &Client) -> Result<Vec<v1::Run>, BoxError> {
    Ok(list(client, ListRuns { state: RunState::Running.into(), ..ListRuns::default() }).await?)
}

/// Replays a run on another version. That is refused if the run has ended, or if the version has no host yet.
async fn try_to_move(client: &Client, run: &v1::Run, version: u32) {
    let resume = Change::Resume(ResumeRun { version: Some(version), ..ResumeRun::default() });
    drop(client.change_run(ORDERS, &run.id, resume).await);
}

/// After a release without the older versions: the job must warn of their runs, and the warning's remedy must work.
async fn rescue(client: &Client, version: u32) -> Result<(), BoxError> {
    let patience = Patience::begin(Duration::from_secs(60));
    loop {
        let mut left = live_runs(client).await?;
        left.retain(|run| run.version < version && run.fence > 0);
        let Some(first) = left.first() else { return Ok(()) };
        let remedy = format!("--to-version {version}");
        if client.get_job(JOB).await?.warnings.iter().any(|text| text.ends_with(&remedy)) {
            for run in &left {
                try_to_move(client, run, version).await;
            }
        }
        patience.pause(&format!("a deploy has stranded a run, without a warning that helps: {first:?}")).await?;
    }
}

async fn shop_forever(system: System, client: Client) {
    for id in 0..u64::MAX {
        drop(client.workflow(ORDERS).start(&id.to_string(), &()).await);
        drop(system.actor::<Note>(&format!("note/{id}")).expect("it is an address").ask(()).await);
        sleep(Duration::from_millis(700)).await;
    }
}

pub(super) async fn run(stage: &Stage, shop: &Shop, rng: &mut RngStream) -> Result<(), BoxError> {
    let (client, count, mut version) = (&stage.client, rng.range(2, 4) as u32, 1);
    client.put_job(spec(version, "good", count), None).await?;
    settle(client).await?;
    sleep(Duration::from_secs(3)).await;
    let customers = stage.start(|io, client, address| async move {
        let system = System::builder("customers").listen(address).start(io, client.clone()).await;
        shop_forever(system.expect("the cluster answers"), client).await;
    });
    let mut good = "good";
    for _ in 0..2 {
        let kind = *rng.pick(&["good", "narrow", "crashes", "canary"]);
        client.put_job(spec(version + 1, kind, count), None).await?;
        if is_good(kind) {
            (version, good) = (version + 1, kind);
            // The operator moves some runs while their hosts are being replaced.
            for _ in 0..rng.range(0, 30) {
                sleep(Duration::from_secs(1)).await;
                if let Some(run) = live_runs(client).await?.first() {
                    try_to_move(client, run, version).await;
                }
            }
        } else if kind == "canary" {
            sleep(Duration::from_millis(rng.range(2_000, MIN_HEALTHY_MS - 2_000))).await;
            client.put_job(spec(version, good, count), None).await?;
        }
        settle(client).await?;
        if kind == "narrow" {
            rescue(client, version).await?;
        }
    }
    drop(customers);
    if let Some(what) = shop.misdeeds.lock().unwrap().first() {
        return Err(format!("a release that was never proven has had {what}").into());
    }
    // The servers' clocks differ, so a sleep may run at half speed.
    let patience = Patience::begin(2 * LONG_SLEEP + Duration::from_secs(50));
    loop {
        let live = live_runs(client).await?;
        let Some(run) = live.first() else { return Ok(()) };
        let problems = client.overview(false).await?.troubles;
        patience.pause(&format!("after its deploys, a job's runs do not end: {run:?}; {problems:?}")).await?;
    }
}
