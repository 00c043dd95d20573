//! A worker's rounds: each gives the executor the assigned tasks, and reports what that has found to the cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use cairn_model::error::{Fault, Reject};
use cairn_model::ids::{Index, Token};
use cairn_model::io::{Found, Launch, LaunchRequest};
use cairn_model::limits::{
    HEALTH_CHANGES_MAX, HEALTH_PERIOD, REQUEST_TIMEOUT, TICK, TROUBLE_BYTES_MAX, WORKER_PERIOD, WORKER_RENEWAL,
};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{
    BackupReport, FilesProgress, Port, ReportAttempt, ReportBackup, ReportHealth, Task, TaskPhase, TemplateChange,
    TemplateStatus,
};
use cairn_model::rules::{credential, network, task};
use cairn_model::{rules as state, spans};
use futures_util::future::join_all;
use tokio::sync::oneshot;

use crate::executor::{Goal, Job, Observed, Wanted};
use crate::launch::launch;
use crate::{Refusal, Shared, health_changes, trace, volumes};

/// The attempts that one round has found, with their tasks, in an epoch of this worker.
#[derive(Default)]
pub(crate) struct Round {
    epoch: u64,
    found: Vec<(Task, Found)>,
    templates: BTreeMap<Token, TemplateStatus>,
    backups: BTreeMap<Token, BackupReport>,
    /// Some attempt waits for its files.
    is_preparing: bool,
    /// Some instance has crashed, and its attempt has not ended yet.
    has_crash: bool,
    /// The preparation progress that the state does not have yet.
    progress: Vec<FilesProgress>,
}

/// Runs a round when a task changes or an attempt ends, and periodically.
pub(crate) async fn run(shared: Arc<Shared>) {
    shared.await_end_of_former_attempts().await;
    let clock = shared.io.clock.clone();
    // A view from before the node's start may assign an attempt that has already ended.
    while !matches!(clock.timeout(REQUEST_TIMEOUT, shared.desired.up_to_date()).await, Ok(Ok(()))) {
        clock.sleep(TICK).await;
    }
    let mut seen = Index(0);
    // The attempts that were reported, and whether as ended.
    let mut told: BTreeMap<Token, bool> = BTreeMap::new();
    // The number of each attempt's last backup report that got through.
    let mut backups_told = BTreeMap::new();
    let mut health_told = clock.now();
    let mut causes = health_changes::Causes::default();
    loop {
        let round = match shared.round().await {
            Ok(round) => round,
            // The attempts run on under their leases while the member's state is replaced.
            Err(fault) if fault.is_corruption() => {
                clock.sleep(TICK).await;
                continue;
            }
            Err(fault) => return shared.io.spawn.fail_stop(fault),
        };
        if round.has_crash && shared.check_cluster().await {
            let _ = shared.round().await;
        }
        if clock.now() >= health_told + HEALTH_PERIOD && shared.report_health(&round, &mut causes).await {
            health_told = clock.now();
        }
        let unreported = shared.report_backups(&round, &mut backups_told).await;
        let Round { epoch, found, is_preparing, .. } = round;
        told.retain(|token, _| found.iter().any(|(_, found)| found.token == *token));
        let period = if found.is_empty() && !is_preparing { WORKER_PERIOD * 10 } else { WORKER_PERIOD };
        let has_ended = |(task, found): &&(Task, Found)| task.instance.is_some() && found.exit.is_some();
        let ended: Vec<Token> = found.iter().filter(has_ended).map(|(_, found)| found.token).collect();
        let news = found.into_iter().filter(|(task, found)| match (&found.exit, told.get(&found.token)) {
            // The cluster judges the end of a backup by its last report.
            (Some(_), _) if unreported.contains(&found.token) => false,
            (Some(_), told) => told != Some(&true),
            (None, told) => told.is_none() && task.phase() == TaskPhase::Assigned,
        });
        let reports = news.map(|(task, found)| {
            let (token, ended, shared) = (found.token, found.exit.is_some(), &shared);
            let traced = shared.tracer.as_ref().zip(found.exit.as_ref());
            let span = traced.and_then(|(tracer, exit)| Some((tracer, trace::span(&task, exit, clock.wall())?)));
            async move {
                let is_told = shared.report(epoch, &task, found).await;
                if let Some((tracer, span)) = span.filter(|_| is_told) {
                    tracer.record(span);
                }
                is_told.then_some((token, ended))
            }
        });
        told.extend(join_all(reports).await.into_iter().flatten());
        let has_looked = shared.looked.lock().expect("no code panics while it holds the time").is_some();
        if has_looked && ended.iter().all(|token| told.get(token) == Some(&true)) {
            shared.has_reported.store(true, Ordering::Relaxed);
        }
        let exited =
            shared.io.launcher.as_ref().map_or_else(|| Box::pin(std::future::pending()) as _, |it| it.exited());
        tokio::select! {
            biased;
            index = shared.desired.changed(seen) => seen = index,
            () = exited => {}
            () = shared.networks.settled.notified() => {}
            () = clock.sleep(period) => {}
        }
    }
}

impl Shared {
    /// Reconciles the attempts with the assigned tasks once, and returns their state.
    pub(crate) async fn round(self: &Arc<Self>) -> Result<Round, Fault> {
        // Without a round, attempts end at their deadline.
        let Some(look) = self.desired.look()? else { return Ok(Round::default()) };
        let (deadline, epoch, tasks) = (self.deadline(&look), look.epoch.unwrap_or_default(), look.tasks);
        self.networks.follow(&tasks, &*self.desired);
        self.probes.follow(&tasks);
        let wanted = tasks.iter().filter_map(|task| {
            let mut launch = Launch { host: self.config.host.clone(), ..launch(task)? };
            crate::launch::add_identity(&mut launch, task);
            let span = self.tracer.as_ref().and_then(|tracer| Some(tracer.sample(trace::context(task)?)));
            launch.env.extend(span.map(|span| (spans::VARIABLE.into(), span.to_string())));
            let has_role = !credential::role_of(task).is_empty();
            let secrets = task.options.as_ref().map_or(0, |options| options.secrets.len()) + usize::from(has_role);
            let lacks = match &*task.missing_key {
                _ if !task.obstacle.is_empty() => Some(task.obstacle.clone()),
                "" if task.inputs.is_none() && !state::template::of(task).is_empty() => Some(String::new()),
                "" => (launch.secrets.len() < secrets).then(String::new).or_else(|| self.networks.obstacle(task)),
                key => Some(format!("the key {key} is missing, which it needs as a secret")),
            };
            let placement = task.instance.as_ref().and_then(|instance| instance.placement.clone());
            let options = task.options.clone().unwrap_or_default();
            let interface = network::interface(task).cloned();
            let mut request = LaunchRequest::new(launch, options, placement, task.inputs.clone(), interface);
            request.more_volumes = task.more_borrowed.iter().map(|borrowed| borrowed.volume.clone()).collect();
            request.local_restart = task.local_restart();
            let begun = task.phase() == TaskPhase::Running;
            let (stop, only_prepares) = (self.stop_reason(task), task.prepares_on > 0);
            let kills =
                task.kill_wanted || self.is_overdue.load(Ordering::Relaxed) && !task::disconnect(task).is_zero();
            let recorded_report = task.backup_report.as_ref().map_or(0, |report| report.number);
            Some(Wanted { request, lacks, begun, stop, kills, only_prepares, recorded_report })
        });
        let (reply, found) = oneshot::channel();
        let unfetched = self.downloads().failures();
        let reached_at = *self.reached_at();
        let goal = Goal { wanted: wanted.collect(), deadline, may_begin: look.live, reached_at, unfetched };
        let job = Job::Round { goal, reply };
        if self.hands.0.send(job).await.is_err() {
            return Ok(Round::default());
        }
        let Ok(Observed { attempts, templates, backups, has_crash, lacking, mut progress }) = found.await else {
            return Ok(Round::default());
        };
        if let Some(store) = &self.files {
            progress.extend(self.downloads().follow((&self.io, &self.desired, store), &lacking));
        }
        *self.looked.lock().expect("no code panics while it holds the time") = Some(self.io.clock.now());
        let has = |task: &&Task, token: Token| task::current(task).is_some_and(|attempt| attempt.token == token.0);
        let of_task = |found: Found| Some((tasks.iter().find(|task| has(task, found.token))?.clone(), found));
        let news = |task: &Task| {
            let token = task::current(task)?.token;
            let text = task::cut(progress.get(&Token(token))?, TROUBLE_BYTES_MAX);
            (task::progress(task) != Some(text)).then(|| FilesProgress { task: task.id, token, text: text.into() })
        };
        Ok(Round {
            epoch,
            found: attempts.into_iter().map(|found| self.networks.observe(found)).filter_map(of_task).collect(),
            templates,
            backups,
            is_preparing: !progress.is_empty(),
            has_crash,
            progress: tasks.iter().filter_map(news).take(limit!(HEALTH_CHANGES_MAX)).collect(),
        })
    }

    /// Finds out whether this worker can reach a leader that commits, and records that for the next round.
    async fn check_cluster(&self) -> bool {
        let asked_at = self.io.clock.now();
        let is_reached = self.io.clock.timeout(WORKER_RENEWAL, self.await_commit()).await == Ok(true);
        if is_reached {
            *self.reached_at() = asked_at;
        }
        is_reached
    }

    /// Reports the health, templates and progress that differ from the state's, in one command. True if there were any.
    async fn report_health(&self, round: &Round, causes: &mut health_changes::Causes) -> bool {
        let Round { epoch, found, templates, progress, .. } = round;
        // Causes came with the same format as volumes.
        let changes = causes.changes(found, self.io.clock.now(), || matches!(self.desired.volumes(), Ok(Some(_))));
        let outdated = found.iter().filter_map(|(task, found)| {
            let status = templates.get(&found.token).filter(|_| task.phase() == TaskPhase::Running)?;
            let is_news = *status != task.instance.as_ref()?.templates.clone().unwrap_or_default();
            is_news.then(|| TemplateChange { task: task.id, token: found.token.0, status: Some(status.clone()) })
        });
        let templates: Vec<_> = outdated.take(limit!(HEALTH_CHANGES_MAX)).collect();
        if changes.is_empty() && templates.is_empty() && progress.is_empty() {
            return false;
        }
        // If the report fails, a later round repeats it.
        let report = ReportHealth { worker: self.id.0, epoch: *epoch, changes, templates, progress: progress.clone() };
        if let Err(refusal) = self.desired.execute(Kind::ReportHealth(report), WORKER_RENEWAL).await {
            tracing::info!(?refusal, "a change of health did not get through");
        }
        true
    }

    /// Sends the backup reports that are newer than those in `told`. Returns the attempts whose report needs a retry.
    async fn report_backups(&self, round: &Round, told: &mut BTreeMap<Token, u64>) -> Vec<Token> {
        told.retain(|token, _| round.backups.contains_key(token));
        let news = round.found.iter().filter_map(|(task, found)| {
            let report = round.backups.get(&found.token).filter(|it| told.get(&found.token) != Some(&it.number))?;
            let command = ReportBackup { task: task.id, token: found.token.0, report: Some(report.clone()) };
            Some(async move {
                (found.token, report.number, self.desired.execute(Kind::ReportBackup(command), WORKER_RENEWAL).await)
            })
        });
        let mut unreported = Vec::new();
        for (token, number, outcome) in join_all(Vec::from_iter(news)).await {
            if let Err(Refusal::Failed(why)) = outcome {
                tracing::info!(%token, why, "a backup's report did not get through");
                unreported.push(token);
            } else {
                told.insert(token, number);
            }
        }
        unreported
    }

    /// Reports an attempt as observed in `epoch`. Returns true if the report needs no retry.
    async fn report(&self, epoch: u64, task: &Task, found: Found) -> bool {
        let ports = found.ports.into_iter().map(|(name, number)| Port { name, number: number.into() }).collect();
        let lacks_volume = found.exit.is_some() && volumes::is_uncreated(self, task).await;
        let report =
            ReportAttempt { task: task.id, token: found.token.0, exit: found.exit, epoch, ports, lacks_volume };
        // Use a short timeout, because no deadlines are extended during the call.
        match self.desired.execute(Kind::ReportAttempt(report), WORKER_RENEWAL).await {
            // The worker's epoch has changed. The attempt is observed and reported again in the new one.
            Err(Refusal::Rejected(Reject::Conflict(_))) => false,
            Ok(_) | Err(Refusal::Rejected(_)) => true,
            Err(Refusal::Failed(why)) => {
                sometimes!("a report had to be repeated");
                tracing::info!(token = %found.token, why, "a report did not get through");
                false
            }
        }
    }

    fn stop_reason(&self, task: &Task) -> Option<Reason> {
        let is_removed = self.removed.load(Ordering::Relaxed);
        let drains = self.draining.load(Ordering::Relaxed) && !self.is_left(task, is_removed);
        match (task.stop_wanted, task.suspend_wanted) {
            (true, true) => Some(Reason::Suspended),
            (true, false) => Some(Reason::Stopped),
            (false, _) => drains.then_some(Reason::Drained),
        }
    }
}
