//! Load: in some runs, an operator who restores a small cluster of its own from a backup that is out of date. Between the
//! backup and the loss of the server, jobs are deployed, upgraded and moved, and work ends.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::ids::TaskId;
use cairn_model::io::{BoxError, Io, RngStream};
use cairn_model::proto::v1::{
    ExecStart, JobSpec, RestoreHold, Service, TaskOptions, TaskSpec, VolumeOrder, WorkerStatus, volume_order,
};
use cairn_model::rules::{publish, task};
use cairn_node::{NodeBuilder, Origin, Role};
use cairn_sdk::client::Client;

use super::Load;
use super::volume_backups::{adopt, bank, job};
use crate::host::timer::sleep;
use crate::host::world::{Down, Host, World};
use crate::oracle::attempts::Ledger;
use crate::oracle::jobs::Patience;
use crate::plan::draws::Extra;
use crate::run::{Run, Verdict};

const WORKERS: usize = 3;
const PATIENCE: Duration = Duration::from_secs(180);
/// An instance that is going to start has done so by then.
const SETTLED: Duration = Duration::from_secs(10);

pub(crate) struct Restores;

#[async_trait(?Send)]
impl Load for Restores {
    async fn converged(&self, run: &Run) -> Result<(), Verdict> {
        if !run.has(Extra::Restore) {
            return Ok(());
        }
        let (hosts, drill) = start(&run.cluster.world, !run.cluster.plan.is_undisturbed());
        run.cluster.drill_under_brief_faults(&hosts, run.ask(drill)).await
    }
}

fn start(world: &Arc<World>, has_faults: bool) -> (Vec<Arc<Host>>, madsim::task::JoinHandle<Result<(), String>>) {
    let ledger = Arc::<Ledger>::default();
    let [old, new] = [(); 2].map(|()| world.host_with(ledger.clone()));
    let workers = [(); WORKERS].map(|()| world.host_with(ledger.clone()));
    let (io, node) = world.host().boot();
    let [before, client] = [&old, &new].map(|server| Client::new(io.clone(), &[server.address(0)], PATIENCE));
    let hosts = Vec::from_iter([&old, &new].into_iter().chain(&workers).cloned());
    let mut drill = Drill {
        has_faults,
        rng: world.rng.stream("restore"),
        world: world.clone(),
        io,
        ledger,
        old,
        new,
        workers,
        before,
        client,
    };
    let drill = node.spawn(async move {
        let result = drill.run().await.map_err(|why| format!("a restored cluster does not recover: {why}"));
        for violation in drill.ledger.violations.all() {
            drill.expect(false, &violation.what);
        }
        result
    });
    (hosts, drill)
}

struct Drill {
    has_faults: bool,
    rng: RngStream,
    world: Arc<World>,
    io: Io,
    ledger: Arc<Ledger>,
    old: Arc<Host>,
    new: Arc<Host>,
    workers: [Arc<Host>; WORKERS],
    /// Clients of the old and of the new server.
    before: Client,
    client: Client,
}

pub(super) fn boot(host: &Arc<Host>, role: Role, origin: Origin) {
    host.down(Down::Kill);
    let (io, node) = host.boot();
    let address = host.address(0);
    node.spawn(async move {
        let started = NodeBuilder::new(io, address).origin(origin).role(role).start().await;
        let _node = started.expect("a node of the drill starts");
        std::future::pending::<()>().await;
    });
}

fn without_volumes(name: &str, command: &str) -> JobSpec {
    let mut spec = job(name, command, "", TaskOptions::default());
    spec.steps[0].options = None;
    spec
}

/// Waits until the newest version of a service is healthy on so many workers that are online.
async fn healthy_on(client: &Client, name: &str, workers: usize) -> Result<(), BoxError> {
    healthy_within(client, name, workers, workers).await
}

/// Waits until the newest version of a service has so many healthy instances, on at least `workers` that are online.
async fn healthy_within(client: &Client, name: &str, count: usize, workers: usize) -> Result<(), BoxError> {
    let patience = Patience::begin(PATIENCE);
    loop {
        let mut online = client.list_workers().await?;
        online.retain(|worker| worker.status() == WorkerStatus::Online);
        let reply = client.get_job(name).await?;
        let attempts = reply.instances.iter().filter(|it| publish::is_fit(it)).filter_map(task::current);
        let hosts = Vec::from_iter(attempts.map(|it| it.worker).filter(|id| online.iter().any(|it| it.id == *id)));
        let is_spread = hosts.len() >= count && BTreeSet::from_iter(&hosts).len() >= workers;
        if is_spread && reply.job.as_ref().is_some_and(|job| job.good_version == job.version) {
            return Ok(());
        }
        patience
            .pause(&format!("{name} is healthy on {hosts:?}, and not on {workers} workers ({:?})", reply.job))
            .await?;
    }
}

impl Drill {
    fn expect(&self, holds: bool, otherwise: &str) {
        if !holds {
            self.world.ledger.violations.add("a restore does no harm", otherwise.to_owned());
        }
    }

    /// The workers over which so many instances must be spread. One that is a suspect at that moment gets none.
    fn spread(&self, count: usize) -> usize {
        if self.has_faults { count.saturating_sub(1) } else { count }
    }

    async fn run(&mut self) -> Result<(), BoxError> {
        let export = self.open().await?;
        let backup = super::backup::save(&self.before).await?;
        if self.rng.chance(300) {
            self.try_copy(&backup).await?;
        }
        self.work_on().await?;
        let started = |name: &str| self.ledger.bank().last_start(name).map(|start| (start.label, start.volume));
        let (db, late) = (started("db/0"), started("late/0").unwrap_or_default());
        self.old.down(Down::Kill);
        // The leases end, and a scheduled time passes on the new server's clock too, which may be two minutes behind.
        sleep(Duration::from_secs(181)).await;

        let holds = self.rng.chance(600);
        cairn_node::restore_with(&self.new.boot().0, &backup[..], &self.new.address(0), 0, holds)?;
        boot(&self.new, Role::Server, Origin::Existing);
        let workers = self.client.list_workers().await?;
        self.expect(workers.iter().all(|it| it.status() == WorkerStatus::Offline), "a worker from before is online");
        let running = self.ledger.live();
        for worker in &self.workers {
            boot(worker, Role::Worker, Origin::Join(vec![self.new.address(0)]));
            sleep(Duration::from_millis(self.rng.range(0, 20_000))).await;
        }
        if holds {
            self.review(export).await?;
            self.expect(self.ledger.live() == running, "a held cluster has started or stopped something");
            self.release().await?;
            self.expect(
                self.ledger.live().iter().all(|it| !running.contains(it)),
                "an old instance has outlived the release",
            );
        }

        // Without a hold, the last worker may not have joined yet, and then nothing can know of its volumes.
        let patience = Patience::begin(PATIENCE);
        while self.client.list_workers().await?.iter().filter(|it| it.status() == WorkerStatus::Online).count()
            < WORKERS
        {
            patience.pause("a worker does not return").await?;
        }
        self.client.put_job(bank("late", "1", None), None).await?;
        healthy_within(&self.client, "web", WORKERS, self.spread(WORKERS)).await?;
        healthy_on(&self.client, "agent", WORKERS).await?;
        sleep(SETTLED).await;
        let started = |name: &str| self.ledger.bank().last_start(name).map(|start| (start.label, start.volume));
        self.expect(started("db/0") == db, "an old release has started on newer data");
        self.expect(started("late/0").as_ref() == Some(&late), "an instance has started empty beside its data");
        let agents = self.client.list_volumes().await?.volumes.iter().filter(|it| it.job == "agent").count();
        self.expect(agents == WORKERS, "an instance on every worker has started empty beside its data");

        adopt(&self.client, &late.1).await?;
        if self.rng.chance(300) {
            self.client.accept_volume("db/0").await?;
        } else {
            self.client.put_job(bank("db", "17", None), None).await?;
        }
        healthy_on(&self.client, "db", 1).await?;
        healthy_on(&self.client, "late", 1).await?;
        self.expect(started("late/0") == Some(late), "an adopted volume is not used");
        self.expect(
            !holds || self.ledger.ended_with(export, 0) == 1,
            "a task that was stopped under the hold has repeated",
        );
        sometimes!("a restored cluster went on with the data from after its backup");
        Ok(())
    }

    /// Starts the cluster and its jobs. Returns a task that ends soon.
    async fn open(&self) -> Result<TaskId, BoxError> {
        boot(&self.old, Role::Server, Origin::Bootstrap);
        self.workers.iter().for_each(|worker| boot(worker, Role::Worker, Origin::Join(vec![self.old.address(0)])));
        sleep(SETTLED).await;
        let db = bank("db", "16", None);
        let service = db.service.clone().unwrap_or_default();
        let on_all = Some(Service { count: 0, on_all_workers: true, ..service.clone() });
        let agent = JobSpec { service: on_all, ..bank("agent", "1", None) };
        let web = JobSpec {
            service: Some(Service { count: WORKERS as u32, ..service }),
            ..without_volumes("web", "sim 1000000000 0 stubborn")
        };
        for (spec, workers) in [(agent, WORKERS), (web, WORKERS), (db, 1)] {
            self.before.put_job(spec.clone(), None).await?;
            healthy_within(&self.before, &spec.name, workers, self.spread(workers)).await?;
        }
        self.before
            .put_job(JobSpec { schedule: "* * * * *".into(), ..without_volumes("tick", "sim 10 0") }, None)
            .await?;
        let export = TaskSpec {
            name: "export".into(),
            command: ["sim", "3000", "0"].map(String::from).into(),
            ..TaskSpec::default()
        };
        Ok(TaskId(self.before.submit_task(export).await?.id))
    }

    /// Restores a copy beside the running cluster. Nothing that an operator asks of the copy may reach a live worker.
    async fn try_copy(&mut self, backup: &[u8]) -> Result<(), BoxError> {
        let copy = self.world.host_with(self.ledger.clone());
        cairn_node::restore_with(&copy.boot().0, backup, &copy.address(0), 0, self.rng.chance(500))?;
        boot(&copy, Role::Server, Origin::Existing);
        let client = Client::new(self.io.clone(), &[copy.address(0)], PATIENCE);
        let instances = client.get_job("web").await?.instances;
        let client = client.with_timeout(Duration::from_secs(4));
        for instance in &instances {
            let Some(attempt) = instance.attempts.last() else { continue };
            let start =
                ExecStart { task: instance.id, token: attempt.token, command: vec!["rm".into()], ..Default::default() };
            self.expect(client.exec(start).await.is_err(), "a copy has run a command in the live cluster");
        }
        copy.down(Down::Kill);
        Ok(())
    }

    /// What the backup does not know.
    async fn work_on(&mut self) -> Result<(), BoxError> {
        for spec in [bank("db", "17", None), bank("late", "1", None)] {
            self.before.put_job(spec.clone(), None).await?;
            healthy_on(&self.before, &spec.name, 1).await?;
        }
        if self.rng.chance(500) {
            let order = VolumeOrder { id: 1, verb: volume_order::Verb::Move.into(), ..VolumeOrder::default() };
            // A simulated disk fails some moves.
            let _ = self.before.order_volume("db/0", order, |_| {}).await;
            healthy_on(&self.before, "db", 1).await?;
        }
        Ok(())
    }

    /// Reads the findings of the held cluster, and acts on some.
    async fn review(&mut self, export: TaskId) -> Result<(), BoxError> {
        sleep(SETTLED).await;
        boot(self.rng.pick(&self.workers), Role::Worker, Origin::Join(vec![self.new.address(0)]));
        boot(&self.new, Role::Server, Origin::Existing);
        sleep(SETTLED).await;
        let findings = self.client.restore_status().await?.findings;
        let wanted = [
            ("job_changed", "db"),
            ("volume_newer", "db/0"),
            ("job_unknown", "late"),
            ("would_repeat", "export"),
            ("times_skipped", "tick"),
        ];
        for (kind, subject) in wanted {
            let is_listed = findings.iter().any(|it| it.kind == kind && it.subject == subject);
            self.expect(is_listed, &format!("{kind} of {subject} is not among {findings:?}"));
        }
        self.client.stop_task(export).await?;
        if self.rng.chance(500) {
            self.client.put_job(bank("db", "17", None), None).await?;
        }
        Ok(())
    }

    async fn release(&self) -> Result<(), BoxError> {
        let runs = self.client.get_job("tick").await?.job.unwrap_or_default().runs;
        let restored_ms = self.client.restore_status().await?.record.unwrap_or_default().restored_ms;
        self.client.release_restore().await?;
        let patience = Patience::begin(PATIENCE);
        while self.client.restore_status().await?.hold() != RestoreHold::None {
            patience.pause("the hold does not end").await?;
        }
        sleep(Duration::from_secs(2)).await;
        let mut later = self.client.get_job("tick").await?.runs.into_iter().filter(|run| run.run > runs);
        let is_on_time = later.all(|run| run.moment_ms > restored_ms && run.began_ms < run.moment_ms + 5_000);
        self.expect(is_on_time, "a scheduled time from before the release has run");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use crate::host::world;
    use crate::record::trace::Trace;

    #[test]
    fn a_restore_of_an_old_backup_does_no_harm() {
        let failure = |seed| {
            let outcome = world::run(world::Seed(seed), Trace::default(), |world| async move {
                let result = super::start(&world, false).1.await.unwrap();
                assert!(world.ledger.violations.all().is_empty(), "{:?}", world.ledger.violations.all());
                result.unwrap();
            });
            outcome.err().map(|why| (seed, why))
        };
        assert_eq!(Vec::from_iter((20..26).filter_map(failure)), []);
    }
}
