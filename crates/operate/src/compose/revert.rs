//! Returns all jobs of a project to its newest [checkpoint](super::history).

use std::collections::BTreeMap;

use cairn_compose::Project;
use cairn_jobs::change::is_same;
use cairn_jobs::rollout::Goal;
use cairn_jobs::status::newest;
use cairn_jobs::{note, warning};
use cairn_model::proto::v1::{CheckpointJob, JobSpec, ProjectCheckpoint, RouteClaim};
use cairn_model::rules::backup::has_volumes;
use cairn_model::rules::format;
use cairn_model::rules::route::claims;
use futures_util::future::join_all;

use super::control::stages;
use super::omissions::Planned;
use super::plan::{self, Change};
use super::ports::{Handover, fixed_ports};
use super::{Cluster, Done, ONE_OFF_INFIX};
use crate::Failure;
use crate::apply::Action;
use crate::deploy::{Deployed, Tracking, unless};
use crate::job::put::Put;
use crate::job::{Outcome, check, find, rollout, verbs};

/// What a revert does.
struct Plan {
    checkpoint: ProjectCheckpoint,
    changes: Vec<Change>,
    /// The jobs that get an earlier version, or are on their way to it.
    targets: BTreeMap<String, Target>,
}

struct Target {
    version: u64,
    /// That version, perhaps with the job's present backups.
    spec: JobSpec,
    handover: Handover,
}

impl Cluster<'_> {
    /// Returns what [`Self::revert`] would do, and changes nothing.
    pub async fn check_revert(&self) -> Result<Vec<Change>, Failure> {
        Ok(self.plan_revert().await?.changes)
    }

    /// Undoes the last deploy that has changed the project. No job that runs once is run, and no volume is touched. The
    /// project's files only give the order. `on_outcome` receives the outcome of each job, by its name.
    pub async fn revert(
        &mut self,
        project: Option<&Project>,
        note: &str,
        on_outcome: &dyn Fn(&str, &Outcome),
    ) -> Result<Deployed<Done>, Failure> {
        // A revert that is refused must not stop a deploy.
        self.plan_revert().await?;
        let record = self.begin_deploy(&[], note).await?;
        let done = async {
            record.take_over().await?;
            // An older deploy may have gone on until now.
            self.refresh().await?;
            let plan = self.plan_revert().await?;
            unless(record.until_ended(), self.return_to(plan, project, on_outcome)).await
        };
        let done = done.await;
        Ok(record.finish(done, Done::state, |done, _| format!("revert: {}", done.summary())).await)
    }

    async fn plan_revert(&self) -> Result<Plan, Failure> {
        let project = &self.project;
        if !self.has_history {
            let format = format::PLANNED_DEPLOYS;
            return Err(Failure::Refused(format!(
                "a revert of a project needs format {format} of the state: upgrade all members"
            )));
        }
        self.check_whole()?;
        let Some(checkpoint) = self.row.checkpoints.last().cloned() else {
            return Err(Failure::Refused(format!(
                "project {project} has no earlier deploy to return to; for one service, see: cairn job revert --help"
            )));
        };
        let mut changes = Vec::new();
        let mut targets = BTreeMap::new();
        for CheckpointJob { name, version, put_ms, .. } in &checkpoint.jobs {
            let stored = self.client.get_job(name).await?;
            let is_kept = stored.job.as_ref().is_some_and(|job| !job.removed);
            let found = stored.versions.iter().find(|it| is_kept && it.version == *version && it.put_ms == *put_ms);
            let Some(mut spec) = found.and_then(|it| it.spec.clone()) else {
                return Err(Failure::Refused(format!(
                    "the cluster does not have version {version} of job {name} any more, so nothing is changed; deploy the \
                     earlier files, or revert single services with: cairn job revert"
                )));
            };
            // A put would run it, and a migration is not undone by running an older one.
            if runs_once(&spec) {
                continue;
            }
            if spec.backup.is_none() && has_volumes(&spec) {
                spec.backup = newest(&stored).backup;
            }
            let mut change = Change::of(name, &spec, &stored);
            match change.action {
                Action::Update => check::check_stored(&self.client, &spec).await?,
                // A user stops a service to restore its data before the revert.
                Action::Start if stored.job.as_ref().is_some_and(|job| job.stopped && job.finished.is_none()) => {}
                // It has finished with the right version.
                Action::Start => change.action = Action::Keep,
                _ => {}
            }
            if change.action != Action::Keep {
                targets.insert(name.clone(), Target { version: *version, spec, handover: Handover::default() });
            }
            changes.push(change);
        }
        let is_new =
            |name: &&String| !name.contains(ONE_OFF_INFIX) && checkpoint.jobs.iter().all(|job| job.name != **name);
        changes.extend(self.own().map(|(name, _)| name).filter(is_new).map(|name| Change::removal(name)));
        let mut planned =
            Planned::from_iter(self.own().filter(|(name, _)| !is_new(name)).map(|(name, it)| (&**name, it)));
        planned.extend(targets.iter().map(|(name, target)| (&**name, &target.spec)));
        let mut handovers = Vec::new();
        for name in targets.keys() {
            handovers.push(Handover::find(self, name, &planned, Some(&checkpoint)).await?);
        }
        targets.values_mut().zip(handovers).for_each(|(target, handover)| target.handover = handover);
        Ok(Plan { checkpoint, changes, targets })
    }

    async fn return_to(
        &self,
        plan: Plan,
        project: Option<&Project>,
        on_outcome: &dyn Fn(&str, &Outcome),
    ) -> Result<Done, Failure> {
        let Plan { checkpoint, changes, targets } = plan;
        plan::announce(self.progress, &changes);
        if !changes.iter().any(Change::is_redefinition) {
            note!(
                self.progress,
                "the services are as they were before the last deploy; another revert goes further back"
            );
        }
        self.update_history(|row| row.is_unsettled = true).await?;
        for (name, _) in self.own().filter(|(name, it)| runs_once(it) && !name.contains(ONE_OFF_INFIX)) {
            if self.finish_run(name, &self.client.get_job(name).await?, true).await? {
                warning!(self.progress, "{name} had begun, and a revert does not undo what it has done to the data");
            }
        }
        // A job that the deploy has added stays until the others are back, unless it has their port or their route.
        let added = changes.iter().filter(|change| change.action == Action::Delete).map(|change| change.job.clone());
        let (first, last): (Vec<_>, Vec<_>) =
            added.partition(|job| targets.values().any(|target| competes(&self.jobs[job], &target.spec)));
        self.remove(&first).await?;
        let mut failures = Vec::new();
        for stage in stages(self, project, targets.keys().cloned().collect()) {
            let outcomes = join_all(stage.iter().map(|job| self.return_job(job, &targets[job]))).await;
            for (job, outcome) in stage.iter().zip(outcomes) {
                match outcome {
                    Ok(outcome) => {
                        on_outcome(job, &outcome);
                        failures.extend((!outcome.is_success()).then(|| outcome.to_string()));
                    }
                    Err(failure) if failure.is_outage() => return Err(failure),
                    Err(failure) => failures.push(format!("{job}: {failure}")),
                }
            }
        }
        if failures.is_empty() {
            self.remove(&last).await?;
            self.update_history(|row| {
                row.checkpoints.pop_if(|newest| *newest == checkpoint);
                row.is_unsettled = false;
            })
            .await?;
        }
        Ok(Done { changes, failures })
    }

    async fn return_job(&self, name: &str, Target { version, spec, handover }: &Target) -> Result<Outcome, Failure> {
        let (client, progress, tracking) = (&self.client, self.progress, Tracking::Within(&self.deploy));
        let (job, stored) = find(client, name).await?;
        let present = newest(&stored);
        if is_same(spec, &present) && !job.stopped {
            let after = rollout::newest_event(client, name).await?;
            return rollout::follow(client, progress, name, (job.version, Goal::Update), after).await;
        }
        let mut replaces = Some(job.version);
        if !handover.homes.is_empty() {
            // Only a put can say where its ports belong. Like a revert, it waits for no backup.
            handover.await_closed(self).await?;
            let port_homes = Vec::from_iter(handover.homes.iter().copied());
            let put = Put { spec: spec.clone(), replaces, tracking, skips_backup: true, port_homes };
            return put.deploy(client, progress).await;
        }
        if spec.service.is_some() && !is_same(spec, &JobSpec { backup: spec.backup.clone(), ..present.clone() }) {
            let revert = verbs::Revert { job: name, version: Some(*version), migrates: false, tracking };
            let outcome = revert.run(client, progress).await?;
            // The cluster's revert keeps the present backups.
            if !outcome.is_success() || present.backup == spec.backup {
                return Ok(outcome);
            }
            replaces = Some(find(client, name).await?.0.version);
        }
        Put { spec: spec.clone(), replaces, tracking, ..Put::default() }.deploy(client, progress).await
    }
}

fn runs_once(spec: &JobSpec) -> bool {
    spec.service.is_none() && spec.schedule.is_empty()
}

/// Whether two jobs have a fixed port or a route in common.
fn competes(one: &JobSpec, other: &JobSpec) -> bool {
    let routes = Vec::from_iter(claims(one).iter().map(RouteClaim::name));
    !fixed_ports(one).is_disjoint(&fixed_ports(other))
        || claims(other).iter().any(|claim| routes.contains(&claim.name()))
}
