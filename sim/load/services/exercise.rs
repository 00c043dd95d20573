//! What a healed cluster must do with services: bring them all up, and then keep the promise of each operation, while a
//! client calls the published addresses (docs/reference/services.md).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cairn_model::error::{KvReject, Reject};
use cairn_model::ids::{NodeId, Token};
use cairn_model::io::RngStream;
use cairn_model::limits::{KEPT_LEASE, OUTAGE_PATIENCE};
use cairn_model::proto::mvccpb::KeyValue;
use cairn_model::proto::v1::Secret;
use cairn_model::proto::v1::control_job::Verb;
use cairn_model::proto::v1::{
    CopyRole, Departure, GetJobReply, JobSpec, RevertJob, Task, TaskPhase, VolumeCopy, WorkerStatus, departure,
};
use cairn_model::rules::publish::{is_fit, is_withheld};
use cairn_sdk::client::{Client, ClientError};
use cairn_state::task;
use madsim::time::TimeHandle;

use super::specs::{
    CRASHES, CRASHES_LATE, DB, GOOD, MANY, MISSING, NAMES, ONE, PROXY, SICK, SLOW, add_migration, parts, version,
};
use crate::cluster::Cluster;
use crate::cluster::brief::AFTERMATH;
use crate::host::shim::SLOW_START;
use crate::host::timer::{sleep, sleep_until};
use crate::host::world::{CLEAN_CUT, Down};
use crate::oracle::attempts::Ledger;
use crate::oracle::jobs::Patience;
use crate::oracle::served::Answer;
use crate::oracle::services::{STALE_MAX, address, call};
use crate::plan::fault::{Fault, Place};

/// The time limit for all services to become healthy. Old instances stop, new ones start one by one, and a worker may
/// have to time out first.
const HEALTHY_MAX: Duration = Duration::from_secs(240);
/// The time limit for one operation on an otherwise idle cluster.
pub(super) const OPERATION_MAX: Duration = Duration::from_secs(90);
/// The successor of an exclusive instance is published after this. It starts only after the lost worker's lease (11 s),
/// and then needs two passed checks.
const EXCLUSIVE_REPLACED_MAX: Duration = Duration::from_secs(18);
/// How long a settled cluster must make no decisions.
const QUIET: Duration = Duration::from_secs(20);
/// How long the client uses addresses before it looks them up again.
const CACHED: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Exercise {
    Update,
    BrokenUpdate,
    UnplaceableExclusive,
    Canary,
    Revert,
    Restart,
    Hang,
    DeletedKey,
    Drain,
    DrainWithVolumes,
    NodeRestart,
    Shutdown,
    PowerLoss,
}

const EXERCISES: [Exercise; 15] = {
    use self::Exercise::*;
    [
        Update,
        BrokenUpdate,
        BrokenUpdate,
        BrokenUpdate,
        UnplaceableExclusive,
        Canary,
        Revert,
        Restart,
        Hang,
        DeletedKey,
        Drain,
        DrainWithVolumes,
        NodeRestart,
        Shutdown,
        PowerLoss,
    ]
};

pub(super) struct Exercises {
    pub(super) client: Client,
    pub(super) cluster: Arc<Cluster>,
    pub(super) rng: RngStream,
    /// The exercise under way.
    name: String,
}

pub(super) fn failed(error: ClientError) -> String {
    format!("a healed cluster has refused an operator: {error}")
}

pub(super) fn tokens(answers: &[Answer]) -> BTreeSet<Token> {
    answers.iter().map(|answer| answer.token).collect()
}

pub(super) fn newest(reply: &GetJobReply) -> JobSpec {
    reply.versions.last().and_then(|version| version.spec.clone()).unwrap_or_default()
}

impl Exercises {
    pub(super) fn new(client: Client, cluster: Arc<Cluster>, rng: RngStream) -> Self {
        Self { client, cluster, rng, name: "coming up".into() }
    }

    pub(super) async fn run(mut self) -> Result<(), String> {
        // The faults may have ended with an outage, after which no instance is replaced for a while.
        let outage_over = TimeHandle::current().now_instant() + OUTAGE_PATIENCE;
        // A worker that comes back may bring an instance that was replaced.
        self.bring_up(STALE_MAX).await?;
        self.check_quiet().await?;
        self.exec().await?;
        for _ in 0..if self.cluster.plan.has_services { 3 } else { 1 } {
            let exercise = *self.rng.pick(&EXERCISES);
            self.name = format!("{exercise:?}");
            self.cluster.world.trace.event(format_args!("exercise {exercise:?}"));
            match exercise {
                Exercise::Update => self.update().await?,
                Exercise::BrokenUpdate => self.broken_update().await?,
                Exercise::UnplaceableExclusive => self.unplaceable_exclusive().await?,
                Exercise::Canary => self.canary().await?,
                Exercise::Revert => self.revert().await?,
                Exercise::Restart => self.restart().await?,
                Exercise::Hang => self.hang().await?,
                Exercise::DeletedKey => self.damage_key().await?,
                Exercise::Drain => self.drain().await?,
                Exercise::DrainWithVolumes => self.drain_with_volumes().await?,
                Exercise::NodeRestart | Exercise::Shutdown | Exercise::PowerLoss => {
                    let Some(place) = self.spare_worker().await? else { continue };
                    sleep_until(outage_over).await;
                    let cluster = self.cluster.clone();
                    let _alone = cluster.one_fault.lock().await;
                    sleep(AFTERMATH).await;
                    self.stop_worker(place, exercise).await?;
                }
            }
            self.bring_up(Duration::ZERO).await?;
        }
        if self.rng.chance(if self.cluster.plan.has_services { 400 } else { 100 }) {
            self.name = "secrets".into();
            self.rotate_secret().await?;
        }
        if self.cluster.plan.has_packages {
            self.name = "packages".into();
            match self.rng.range(0, 3) {
                0 => self.slow_package().await?,
                1 => self.broken_package().await?,
                _ => self.evicted_package().await?,
            }
            self.bring_up(Duration::ZERO).await?;
        }
        for name in NAMES {
            self.client.stop_job(name, true).await.map_err(failed)?;
        }
        Ok(())
    }

    fn ledger(&self) -> &Ledger {
        &self.cluster.world.ledger
    }

    pub(super) fn expect(&self, holds: bool, promise: &'static str, seen: impl FnOnce() -> String) {
        if !holds {
            self.cluster.watch.violations.add(promise, format!("{}: {}", self.name, seen()));
        }
    }

    async fn published(&self, name: &str) -> Result<Vec<KeyValue>, String> {
        self.client.list(format!("/services/{name}/")).await.map_err(failed)
    }

    /// The answers of a service's published addresses, once a brief fault has stopped withholding any.
    pub(super) async fn answers(&self, name: &str) -> Result<Vec<Answer>, String> {
        let until = TimeHandle::current().now_instant() + AFTERMATH;
        loop {
            let before = self.job(name).await?;
            let answers = self.published(name).await?.iter().filter_map(|row| call(row, self.ledger())).collect();
            let is_back = |task: &Task| {
                let host = |id| self.cluster.members.iter().find(|it| it.id() == Some(NodeId(id))).map(|it| &it.host);
                task::current(task).and_then(|it| host(it.worker)).is_some_and(|host| host.off_for() < Some(AFTERMATH))
            };
            let has_flickered = before.instances.iter().any(|task| is_withheld(task) && is_back(task))
                || self.job(name).await?.job != before.job;
            if !has_flickered || !self.cluster.may_flicker() || TimeHandle::current().now_instant() >= until {
                return Ok(answers);
            }
            sleep(CACHED / 4).await;
        }
    }

    pub(super) async fn job(&self, name: &str) -> Result<GetJobReply, String> {
        self.client.get_job(name).await.map_err(failed)
    }

    pub(super) async fn put(&self, spec: JobSpec) -> Result<u64, String> {
        Ok(self.client.put_job(spec, None).await.map_err(failed)?.version)
    }

    /// Puts a good version of each service, and waits, after `pause`, until each runs that and nothing else.
    async fn bring_up(&self, pause: Duration) -> Result<(), String> {
        // The instances of a worker that stopped with `--keep-tasks` and never returns stay listed until that lease ends.
        let patience =
            Patience::begin(HEALTHY_MAX + if self.cluster.plan.keeps_tasks { KEPT_LEASE } else { Duration::ZERO });
        let until = TimeHandle::current().now_instant() + pause;
        loop {
            let mut unsettled = Vec::new();
            for name in NAMES {
                unsettled.extend(self.tend(name).await.unwrap_or_else(|error| Some(error.to_string())));
            }
            if unsettled.is_empty() && TimeHandle::current().now_instant() >= until {
                return Ok(());
            }
            let paused = patience.pause("a service does not get healthy, or old instances of it stay").await;
            paused.map_err(|what| format!("{}: {what}: {unsettled:?}", self.name))?;
            sleep(CACHED).await;
        }
    }

    /// Does what an operator would for one service. Returns what is still wrong with it.
    async fn tend(&self, name: &str) -> Result<Option<String>, ClientError> {
        let reply = self.client.get_job(name).await?;
        let (job, spec) = (reply.job.clone().unwrap_or_default(), newest(&reply));
        let is_mine = spec
            .steps
            .first()
            .and_then(|it| it.task.as_ref()?.env.first())
            .is_some_and(|it| it.value.starts_with("good"));
        if !is_mine || job.stopped {
            self.client.put_job(version(name, GOOD, "good"), None).await?;
            return Ok(Some(format!("{name} is put")));
        }
        if job.paused {
            self.client.control_job(name, Verb::Resume).await?;
        }
        // An instance on a permanently lost machine cannot be stopped, and its volume cannot be used.
        let workers = self.client.list_workers().await?;
        let is_online = |id: u64| workers.iter().any(|one| one.id == id && one.status() == WorkerStatus::Online);
        let is_lost = |task: &Task| task::current(task).is_some_and(|attempt| !is_online(attempt.worker));
        if name == DB && self.tend_volumes(&reply, is_online).await? {
            return Ok(None);
        }
        let live: Vec<_> = reply.instances.iter().filter(|task| !task::is_ended(task) && !is_lost(task)).collect();
        let is_settled = |task: &&Task| {
            let is_wanted = task.instance.as_ref().is_some_and(|one| one.retired_ms == 0 && one.healthy);
            task.phase() == TaskPhase::Running && !task.stop_wanted && is_wanted
        };
        let online = workers.iter().filter(|worker| is_online(worker.id)).count();
        let wanted = if name == PROXY { online } else { spec.service.map_or(0, |service| service.count as usize) };
        let rows = self.client.list(format!("/services/{name}/")).await?;
        let answers = rows.len() == wanted && rows.iter().all(|row| call(row, self.ledger()).is_some());
        let is_over = job.good_version == job.version && live.len() == wanted && live.iter().all(is_settled) && answers;
        let is_over = is_over && reply.preparations.iter().all(is_lost);
        Ok((!is_over).then(|| format!("{job:?} has {live:?} on {workers:?}")))
    }

    /// Gives up lost volumes. Returns true if the database is on a lost machine, and must stay down.
    async fn tend_volumes(&self, reply: &GetJobReply, is_online: impl Fn(u64) -> bool) -> Result<bool, ClientError> {
        let all = self.client.list_volumes().await?;
        let is_used = |name: &String| {
            reply.instances.iter().flat_map(|it| &it.instance).any(|it| it.volume == *name && it.place == 0)
        };
        for volume in all.volumes.iter().filter(|it| !it.is_deleted && is_used(&it.name) && (it.is_made || it.home > 0))
        {
            let is_whole = |copy: &VolumeCopy| copy.name == volume.name && copy.role() != CopyRole::Partial;
            let is_here = all.copies.iter().any(|it| is_online(it.worker) && it.copy.as_ref().is_some_and(is_whole));
            if !is_online(volume.home) && volume.attempt > 0 {
                return Ok(true);
            }
            if !is_here && volume.attempt == 0 {
                // The instance must find its data again, unless a fault has taken the volume's machine away.
                if self.cluster.condemned().iter().any(|gone| gone.id.0 == volume.home) {
                    self.ledger().served().may_be_deleted(&volume.name);
                }
                self.client.delete_volume(&volume.name, true).await?;
            }
        }
        Ok(false)
    }

    async fn check_quiet(&self) -> Result<(), String> {
        let look = async |name| {
            let GetJobReply { job, instances, .. } = self.job(name).await?;
            // A brief fault withholds addresses, and each such change is counted.
            let job = if self.cluster.plan.is_undisturbed() { job } else { None };
            let live = instances.iter().filter(|task| is_fit(task)).filter_map(task::current);
            Ok::<_, String>((job, Vec::from_iter(live.map(|attempt| attempt.token))))
        };
        let before = [look(MANY).await?, look(ONE).await?];
        sleep(QUIET).await;
        let after = [look(MANY).await?, look(ONE).await?];
        self.expect(before == after, "nothing is decided when all is quiet", || format!("{before:?} became {after:?}"));
        self.check_templates().await
    }

    /// Runs a command in each published instance of [`MANY`], whichever worker has it.
    async fn exec(&mut self) -> Result<(), String> {
        let published = tokens(&self.answers(MANY).await?);
        let attempts = self.ledger().served().attempts();
        for attempt in attempts.into_iter().filter(|(_, token)| published.contains(token)) {
            let id = self.rng.bits();
            match super::exec(&self.client, attempt, id, self.ledger()).await {
                // A command ends with its connection, and must not run again.
                Err(ClientError::Unknown(_) | ClientError::Unavailable(_)) if self.cluster.may_flicker() => {}
                result => result.map_err(failed)?,
            }
        }
        Ok(())
    }

    async fn check_templates(&self) -> Result<(), String> {
        let until = TimeHandle::current().now_instant() + AFTERMATH;
        loop {
            let rows = self.published(MANY).await?;
            let wanted: String =
                rows.iter().filter_map(address).map(|(host, port)| format!("machine-{host}:{port} ")).collect();
            let stale = self.answers(PROXY).await?.into_iter().find(|answer| answer.file != wanted);
            // A brief fault withholds addresses, and the templates follow that.
            if stale.is_none() || !self.cluster.may_flicker() || TimeHandle::current().now_instant() >= until {
                self.expect(stale.is_none(), "a program has read its template", || {
                    format!("{stale:?}, not {wanted:?}")
                });
                return Ok(());
            }
            sleep(CACHED / 4).await;
        }
    }

    /// Calls [`MANY`] until `is_over` holds for its job and its answers. With `is_seamless`, no request may fail.
    async fn under_load(
        &self,
        is_seamless: bool,
        is_over: impl Fn(&GetJobReply, &[Answer]) -> bool,
    ) -> Result<(), String> {
        let until = TimeHandle::current().now_instant() + OPERATION_MAX;
        loop {
            let (reply, rows) = (self.job(MANY).await?, self.published(MANY).await?);
            sleep(CACHED).await;
            let answers: Vec<Answer> = rows.iter().filter_map(|row| call(row, self.ledger())).collect();
            // The address of an instance on a suspect is withheld.
            let is_whole = answers.len() == rows.len() && rows.len() >= if self.cluster.may_flicker() { 1 } else { 2 };
            self.expect(is_whole || !is_seamless, "no request fails", || {
                format!("{answers:?} of {} addresses", rows.len())
            });
            if is_over(&reply, &answers) {
                return Ok(());
            }
            if TimeHandle::current().now_instant() >= until {
                return Err(format!("{} does not end within {OPERATION_MAX:?}: {reply:?}", self.name));
            }
        }
    }

    /// A version of [`MANY`] with a label that no other has.
    fn next_version(&mut self, command: &str, kind: &str) -> (JobSpec, String) {
        let label = format!("{kind} {}", self.rng.bits());
        (version(MANY, command, &label), label)
    }

    async fn update(&mut self) -> Result<(), String> {
        let command = *self.rng.pick(&[GOOD, SLOW]);
        let (mut spec, label) = self.next_version(command, "good");
        parts(&mut spec).0.update.get_or_insert_default().parallel = self.rng.range(1, 3) as u32;
        add_migration(&mut spec, "sim 2000 0", self.rng.bits());
        let number = self.put(spec).await?;
        let is_good = |reply: &GetJobReply| reply.job.as_ref().is_some_and(|job| job.good_version == number);
        self.under_load(true, |reply, answers| is_good(reply) && answers.iter().all(|it| it.label == label)).await?;
        self.check_templates().await
    }

    async fn broken_update(&mut self) -> Result<(), String> {
        let before = tokens(&self.answers(MANY).await?);
        let command = *self.rng.pick(&[CRASHES, CRASHES_LATE, CRASHES_LATE, SICK, MISSING, GOOD, GOOD]);
        let (mut spec, _) = self.next_version(command, "broken");
        let count = newest(&self.job(MANY).await?).service.map_or(0, |service| service.count);
        parts(&mut spec).0.count = if self.rng.chance(300) { 1 } else { count };
        parts(&mut spec).0.update.get_or_insert_default().deadline_ms = if command == SICK { 10_000 } else { 0 };
        match (command, self.rng.chance(500)) {
            (GOOD, true) => parts(&mut spec).1.features.push("mistyped".into()),
            (GOOD, false) => add_migration(&mut spec, "sim 1000 1", self.rng.bits()),
            _ => {}
        }
        let number = self.put(spec.clone()).await?;
        // The operator scales the job in the middle of the update, unless that is over.
        sleep(Duration::from_millis(self.rng.range(0, 4_000))).await;
        parts(&mut spec).0.count = 3;
        let is_scaled = self.rng.chance(500) && self.client.put_job(spec, Some(number)).await.is_ok();
        let has_gone_back = |reply: &GetJobReply| reply.job.as_ref().is_some_and(|job| job.gone_back_from >= number);
        self.under_load(command != CRASHES_LATE, |reply, _| has_gone_back(reply)).await?;
        let wanted = if is_scaled { 3 } else { count as usize };
        let is_back =
            |answers: &[Answer]| answers.len() == wanted && answers.iter().all(|it| it.label.starts_with("good"));
        self.under_load(false, |_, answers| is_back(answers)).await?;
        let after = tokens(&self.answers(MANY).await?);
        self.expect(after.is_superset(&before), "a broken update stops nothing", || {
            format!("{before:?} became {after:?}")
        });
        Ok(())
    }

    async fn unplaceable_exclusive(&mut self) -> Result<(), String> {
        let before = self.answers(ONE).await?;
        let mut spec = version(ONE, GOOD, "broken");
        match self.rng.chance(500) {
            true => parts(&mut spec).1.features.push("mistyped".into()),
            false => parts(&mut spec).2.secrets.push(Secret {
                variable: "A".into(),
                key: "/absent".into(),
                ..Secret::default()
            }),
        }
        parts(&mut spec).0.update.get_or_insert_default().deadline_ms = 5_000;
        let plan = self.client.plan_job(spec.clone()).await.map_err(failed)?;
        self.expect(plan.unplaceable.len() == 1, "a plan says what cannot be placed", || format!("{plan:?}"));
        let number = self.put(spec).await?;
        sleep(Duration::from_secs(8)).await;
        let (job, after) = (self.job(ONE).await?.job.unwrap_or_default(), self.answers(ONE).await?);
        let is_unharmed = after == before && job.gone_back_from == number;
        self.expect(is_unharmed, "a broken update stops nothing", || format!("{before:?} became {after:?} of {job:?}"));
        Ok(())
    }

    async fn canary(&mut self) -> Result<(), String> {
        let (mut spec, label) = self.next_version(GOOD, "good");
        let update = parts(&mut spec).0.update.get_or_insert_default();
        (update.canary, update.min_healthy_ms, update.deadline_ms) = (1, Some(1_000), 8_000);
        self.put(spec).await?;
        let new = |answers: &[Answer]| answers.iter().filter(|answer| answer.label == label).count();
        self.under_load(true, |_, answers| new(answers) > 0).await?;
        sleep(QUIET).await;
        let answers = self.answers(MANY).await?;
        self.expect(new(&answers) == 1, "an update waits for its promotion", || format!("{answers:?}"));
        self.client.control_job(MANY, Verb::Promote).await.map_err(failed)?;
        self.under_load(true, |_, answers| new(answers) == answers.len()).await
    }

    /// A release that passes its checks, a scale-up, and the way back.
    async fn revert(&mut self) -> Result<(), String> {
        let before = self.answers(MANY).await?.pop().ok_or("no instance answers")?.label;
        let (mut spec, label) = self.next_version(GOOD, "regretted");
        self.put(spec.clone()).await?;
        self.under_load(true, |_, answers| answers.iter().any(|it| it.label == label)).await?;
        sleep(Duration::from_millis(self.rng.range(0, 20_000))).await;
        parts(&mut spec).0.count = 3;
        self.put(spec).await?;
        self.client.revert_job(RevertJob { name: MANY.into(), ..RevertJob::default() }).await.map_err(failed)?;
        self.under_load(true, |_, answers| answers.len() == 3 && answers.iter().all(|it| it.label == before)).await
    }

    /// `oracle/served` checks that the database finds its data on the next worker.
    async fn drain_with_volumes(&mut self) -> Result<(), String> {
        let live = self.job(DB).await?.instances.into_iter().filter(is_fit).find_map(|it| it.instance);
        let Some(home) = live.map(|instance| instance.home) else { return Ok(()) };
        self.client.drain_with_volumes(NodeId(home)).await.map_err(failed)?;
        let errors_before = self.ledger().volume_errors();
        let patience = Patience::begin(HEALTHY_MAX * 2);
        loop {
            let mut volumes = self.client.list_volumes().await.map_err(failed)?.volumes;
            volumes.retain(|it| it.job == DB && it.home == home && !it.is_deleted);
            // A volume may stay only for a cause that the simulator knows of, and the drain must say so.
            let workers = self.client.list_workers().await.map_err(failed)?;
            let has_target = workers.iter().any(|it| it.id != home && it.status() == WorkerStatus::Online);
            let is_excused = |departure: &Departure| match departure.state() {
                departure::State::Failed => self.ledger().volume_errors() > errors_before,
                departure::State::Refused => !has_target,
                departure::State::Waiting | departure::State::Moving => false,
            };
            volumes.retain(|it| it.departure.as_ref().is_none_or(|it| it.why.is_empty() || !is_excused(it)));
            if volumes.is_empty() {
                return self.client.set_worker_status(NodeId(home), WorkerStatus::Online).await.map_err(failed);
            }
            patience.pause(&format!("a drain neither moves a volume nor names a true cause: {volumes:?}")).await?;
        }
    }

    async fn restart(&self) -> Result<(), String> {
        let before = tokens(&self.answers(MANY).await?);
        for name in [MANY, DB] {
            self.client.control_job(name, Verb::Restart).await.map_err(failed)?;
        }
        self.under_load(true, |_, answers| tokens(answers).is_disjoint(&before)).await
    }

    async fn hang(&self) -> Result<(), String> {
        let before = self.answers(MANY).await?;
        let hung = before.first().ok_or("no instance answers")?.token;
        self.ledger().served().hang(hung);
        self.under_load(false, |_, answers| answers.len() == before.len() && !tokens(answers).contains(&hung)).await
    }

    /// Deletes or overwrites a published key. `bring_up` then waits until each key leads to an instance.
    async fn damage_key(&mut self) -> Result<(), String> {
        let key = format!("/services/{MANY}/0");
        if self.rng.chance(500) {
            match self.client.put(key.clone(), "other", None).await {
                // Only a deletion passes the quota.
                Err(ClientError::Rejected(Reject::Kv(KvReject::NoSpace))) if self.cluster.plan.keys_quota.is_some() => {
                }
                put => return put.map(drop).map_err(failed),
            }
        }
        self.client.delete(key, None).await.map(drop).map_err(failed)
    }

    async fn drain(&mut self) -> Result<(), String> {
        let workers = self.client.list_workers().await.map_err(failed)?;
        let online: Vec<u64> =
            workers.iter().filter(|it| it.status() == WorkerStatus::Online).map(|it| it.id).collect();
        let (id, before) = (*self.rng.pick(&online), [self.answers(DB).await?, self.answers(MANY).await?]);
        self.client.set_worker_status(NodeId(id), WorkerStatus::Draining).await.map_err(failed)?;
        if online.len() > 1 {
            let is_there = |task: &Task| task::current(task).is_some_and(|attempt| attempt.worker == id);
            self.under_load(true, |reply, _| !reply.instances.iter().any(is_there)).await?;
        }
        sleep(QUIET).await;
        let after = [self.answers(DB).await?, self.answers(MANY).await?];
        let stays = before[0] == after[0] && (online.len() > 1 || before[1] == after[1]);
        self.expect(stays, "a drain stops nothing that cannot move", || format!("{before:?} became {after:?}"));
        self.client.set_worker_status(NodeId(id), WorkerStatus::Online).await.map_err(failed)
    }

    /// A worker-only node that is not the only worker. None for a plan without faults, whose stricter checks allow no
    /// lost worker.
    async fn spare_worker(&self) -> Result<Option<Place>, String> {
        let plan = &self.cluster.plan;
        let workers = self.client.list_workers().await.map_err(failed)?;
        let online: Vec<_> =
            workers.iter().filter(|it| it.status() == WorkerStatus::Online).map(|it| NodeId(it.id)).collect();
        let is_there =
            self.cluster.members.get(plan.nodes).and_then(|it| it.id()).is_some_and(|id| online.contains(&id));
        Ok((plan.workers > 0 && is_there && online.len() > 1 && !plan.is_undisturbed()).then_some(plan.nodes))
    }

    async fn stop_worker(&mut self, place: Place, exercise: Exercise) -> Result<(), String> {
        let down = Duration::from_secs(35);
        let before = [self.answers(MANY).await?, self.answers(DB).await?, self.answers(PROXY).await?];
        let fault = match exercise {
            Exercise::PowerLoss => Fault::Power { node: place, cut: CLEAN_CUT, down },
            _ => Fault::Stop { node: place, exits: false, down },
        };
        let back = madsim::task::spawn(self.cluster.inflict(fault));
        if exercise == Exercise::Shutdown {
            let host = &self.cluster.members[place].host;
            while host.is_up() {
                sleep(CACHED / 10).await;
            }
            sleep(Duration::from_millis(self.rng.range(0, 5_000))).await;
            host.down(Down::Power(CLEAN_CUT));
        }
        sleep(STALE_MAX).await;
        let rows = self.client.list("/services/").await.map_err(failed)?;
        let dead: Vec<_> = rows.iter().filter(|row| call(row, self.ledger()).is_none()).collect();
        self.expect(dead.is_empty(), "what is published runs", || format!("{dead:?}"));
        let is_slow = parts(&mut newest(&self.job(MANY).await?)).1.command.join(" ") == SLOW;
        if exercise == Exercise::PowerLoss && !is_slow {
            let replaced = self.answers(MANY).await?;
            self.expect(replaced.len() == before[0].len(), "what is published runs", || format!("only {replaced:?}"));
        }
        sleep(EXCLUSIVE_REPLACED_MAX - STALE_MAX).await;
        if exercise == Exercise::PowerLoss {
            let exclusive = self.answers(ONE).await?;
            self.expect(exclusive.len() == 1, "what is published runs", || format!("{ONE} is not replaced"));
        }
        if is_slow {
            sleep(SLOW_START).await;
        }
        let after = [self.answers(MANY).await?, self.answers(DB).await?, self.answers(PROXY).await?];
        let is_well = if exercise == Exercise::NodeRestart {
            before.iter().map(|it| tokens(it)).eq(after.iter().map(|it| tokens(it)))
        } else {
            before[0].len() == after[0].len()
        };
        self.expect(is_well, "a stopped worker costs only what was on it", || format!("{before:?} became {after:?}"));
        back.await.map_err(|_| "the fault has died".to_owned())?;
        sleep(STALE_MAX).await;
        Ok(())
    }
}
