//! Checks every job of a project, and only then runs them, each after its dependencies.

use std::collections::{BTreeMap, BTreeSet};

use cairn_compose::application::select;
use cairn_compose::imports::{self, Directories};
use cairn_compose::{Project, Service, volumes};
use cairn_jobs::change::keep_count;
use cairn_jobs::progress::Progress;
use cairn_jobs::{note, warning};
use cairn_model::proto::v1::{self, UnconfirmedDrop};
use cairn_model::rules::format;
use cairn_model::rules::route::options_of;
use cairn_model::rules::service::is_alike;
use cairn_sdk::client::{Client, ClientError};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use super::plan::{self, Change};
use super::ports::Handover;
use super::prepare::{Checked, Choices, PlannedJob, Preparation};
use super::{Cluster, Done, backups, history, omissions};
use crate::deploy::{Deployed, Record, Tracking, unless};
use crate::job::put::Put;
use crate::job::{self, Outcome};
use crate::{Failure, Workstation};

/// How a project is brought up.
pub struct Up<'a> {
    /// The services, and how they are read and built.
    pub choices: Choices<'a>,
    /// Leaves the services alone that the named ones depend on.
    pub no_deps: bool,
    /// Also replaces the instances of the named services that are unchanged.
    pub force_recreate: bool,
    /// Confirms that routes and backups are dropped, also those that earlier deploys have dropped.
    pub confirms_drops: bool,
    /// An unset variable in a route or a backup is an error, and so is a drop that is not confirmed.
    pub is_strict: bool,
    /// No backup precedes an update.
    pub skips_backup: bool,
    /// The text that is stored with the deploy.
    pub note: &'a str,
    /// The machine that has the project's files.
    pub workstation: &'a dyn Workstation,
    /// Receives the outcome of each service, by its name, as soon as that is known.
    pub on_outcome: &'a dyn Fn(&str, &Outcome),
}

/// A deploy that has passed its checks.
struct Plan {
    services: Vec<Service>,
    imports: BTreeMap<String, Directories>,
    checked: Checked,
}

impl<'a> Up<'a> {
    /// Returns what [`Self::run`] would do. It builds the images, and changes nothing in the cluster.
    pub async fn check(
        &self,
        client: &Client,
        progress: &'a dyn Progress,
        project: Project,
    ) -> Result<Vec<Change>, Failure> {
        let mut preparation = self.read(client, progress, project).await?;
        let Plan { checked, .. } = self.plan(&mut preparation, false).await?;
        let drops = self.allowed_drops(&preparation.cluster, &checked)?;
        if !drops.is_empty() {
            warning!(progress, "this would end {}", omissions::describe(&drops));
        }
        Ok(checked.changes())
    }

    /// Brings the project up. It fails only if no deploy has begun.
    pub async fn run(
        &self,
        client: &Client,
        progress: &'a dyn Progress,
        project: Project,
    ) -> Result<Deployed<Done>, Failure> {
        let mut preparation = self.read(client, progress, project).await?;
        let record = preparation.cluster.begin_deploy(self.choices.services, self.note).await?;
        let done = async {
            let plan = self.plan(&mut preparation, true).await?;
            plan::announce(progress, &plan.checked.changes());
            let confirmed = self.confirm(&preparation.cluster, &plan.checked)?;
            record.take_over().await?;
            unless(record.until_ended(), self.execute(&mut preparation, &record, plan, &confirmed)).await
        };
        let done = done.await;
        Ok(record.finish(done, Done::state, |done, _| done.summary()).await)
    }

    async fn read(
        &self,
        client: &Client,
        progress: &'a dyn Progress,
        mut project: Project,
    ) -> Result<Preparation<'a>, Failure> {
        project.activate(self.choices.services)?;
        let cluster = Cluster::read(client, progress, &project.name).await?;
        cluster.check_whole()?;
        Preparation::new(cluster, self.workstation, project, &self.choices).await
    }

    async fn plan(&self, preparation: &mut Preparation<'_>, uploads: bool) -> Result<Plan, Failure> {
        let imports = preparation.plan_volumes(&select(&preparation.all, self.choices.services, self.no_deps))?;
        let services = select(&preparation.all, self.choices.services, self.no_deps);
        if self.is_strict {
            omissions::refuse_unset(&services)?;
        }
        match omissions::describe_empty(&services) {
            Some(why) if self.is_strict => return Err(Failure::Refused(why)),
            Some(why) => warning!(preparation.cluster.progress, "{why}"),
            None => {}
        }
        warn(preparation, &services);
        let mut checked = preparation.check(&services, uploads).await?;
        let cluster = &preparation.cluster;
        omissions::warn_of_unprotected(cluster.progress, &services, &checked.planned(cluster));
        for job in &mut checked.jobs {
            let waits = job.spec.backup.as_ref().is_some_and(|policy| policy.precedes_updates);
            job.skips_backup = self.skips_backup && waits && (cluster.has_history || job.change.is_redefinition());
            if job.skips_backup && !cluster.has_history {
                let format = format::PLANNED_DEPLOYS;
                return Err(Failure::Refused(format!(
                    "--skip-backup needs format {format} of the state: upgrade all members"
                )));
            }
        }
        Ok(Plan { services, imports, checked })
    }

    /// The routes and the backups that the deploy ends.
    fn allowed_drops(&self, cluster: &Cluster<'_>, checked: &Checked) -> Result<Vec<UnconfirmedDrop>, Failure> {
        let drops = omissions::drops(cluster, &checked.planned(cluster));
        if self.is_strict && !self.confirms_drops && !drops.is_empty() {
            return Err(Failure::Refused(format!(
                "this would end {}, so nothing is changed. Check that no file is missing; to confirm it, add --yes",
                omissions::describe(&drops)
            )));
        }
        Ok(drops)
    }

    /// Returns the drops that the user has confirmed.
    fn confirm(&self, cluster: &Cluster<'_>, checked: &Checked) -> Result<Vec<UnconfirmedDrop>, Failure> {
        let drops = self.allowed_drops(cluster, checked)?;
        if self.confirms_drops {
            return Ok([drops, cluster.row.unconfirmed_drops.clone()].concat());
        }
        if drops.is_empty() {
            return Ok(drops);
        }
        let what = omissions::describe(&drops);
        match self.workstation.ask(&format!("This ends {what}. Continue?")) {
            Some(true) => Ok(drops),
            Some(false) => Err(Failure::Refused(format!("the end of {what} is not confirmed; nothing is changed"))),
            None => {
                warning!(cluster.progress, "this ends {what}, which is a problem until: cairn compose up --yes");
                Ok(Vec::new())
            }
        }
    }

    async fn execute(
        &self,
        preparation: &mut Preparation<'_>,
        record: &Record<'_>,
        plan: Plan,
        confirmed: &[UnconfirmedDrop],
    ) -> Result<Done, Failure> {
        let Plan { mut services, imports, mut checked } = plan;
        // An older deploy may have changed jobs since they were compared. From here on it cannot.
        let compared = preparation.cluster.jobs.clone();
        preparation.cluster.refresh().await?;
        let cluster = &preparation.cluster;
        cluster.check_whole()?;
        self.allowed_drops(cluster, &checked)?;
        let changes = checked.changes();
        let is_overtaken = cluster.own().any(|(name, spec)| compared.get(name) != Some(spec));
        if is_overtaken || changes.iter().any(Change::is_redefinition) {
            preparation.cluster.remember(&preparation.project).await?;
            let present = cluster.checkpoint().await?;
            cluster.update_history(|row| history::begin_change(row, present)).await?;
        }
        let unfinished = if cluster.row.is_unsettled { cluster.row.checkpoints.last() } else { None };
        for at in 0..services.len() {
            let handover = Handover::find(cluster, &services[at].job, &checked.planned(cluster), unfinished).await?;
            handover.order(&mut services, at);
            checked.jobs[at].handover = handover;
        }
        preparation.commit(&checked, &imports, confirmed).await?;
        if !self.skips_backup {
            backups::precede_updates(preparation, &services, &checked, confirmed).await?;
        }

        let cluster = &preparation.cluster;
        let mut failures = run_all(cluster, self.on_outcome, &services, &checked.jobs).await?;
        if self.force_recreate && failures.is_empty() {
            failures.extend(self.recreate(cluster, &services, &checked.jobs).await?);
        }
        record.check_running().await?;
        if !self.choices.services.is_empty() {
            checked.secrets.limit_to(&services);
        }
        checked.secrets.clone().prune(&cluster.client, cluster.own().map(|(name, _)| name)).await?;
        if failures.is_empty() {
            let planned = checked.planned(cluster);
            let settle = |row: &mut v1::Project| {
                row.is_unsettled = false;
                row.unconfirmed_drops.retain(|drop| omissions::is_missing(drop, &planned));
            };
            cluster.update_history(settle).await?;
            cluster.warn_of_split_groups(&planned).await?;
        }
        Ok(Done { changes, failures })
    }

    /// Replaces the instances of the named services that were unchanged. Returns the first failure.
    async fn recreate(
        &self,
        cluster: &Cluster<'_>,
        services: &[Service],
        jobs: &[PlannedJob],
    ) -> Result<Option<String>, Failure> {
        for (service, PlannedJob { spec, .. }) in services.iter().zip(jobs) {
            let is_named = self.choices.services.is_empty() || self.choices.services.contains(&service.name);
            let is_unchanged = cluster.jobs.get(&service.job).is_some_and(|before| is_alike(before, spec));
            let runs = cluster.client.get_job(&spec.name).await?.job.is_some_and(|job| !job.stopped);
            if is_named && is_unchanged && runs && !service.runs_once {
                let outcome = job::verbs::restart(&cluster.client, cluster.progress, &spec.name).await?;
                if !outcome.is_success() {
                    return Ok(Some(outcome.to_string()));
                }
            }
        }
        Ok(None)
    }
}

/// Warns of what is left behind, and of neighbours.
fn warn(preparation: &Preparation<'_>, services: &[Service]) {
    let Preparation { project, cluster, setting, all, removes_orphans, .. } = preparation;
    let progress = cluster.progress;
    let orphans = cluster.orphans(project);
    if !orphans.is_empty() && !removes_orphans {
        warning!(
            progress,
            "the file has no service for {}; to remove such jobs, add --remove-orphans",
            orphans.join(", ")
        );
    } else if !orphans.is_empty() && cluster.has_history {
        note!(
            progress,
            "a revert cannot bring back {}; to undo this deploy, deploy the earlier files",
            orphans.join(", ")
        );
    }
    imports::warn_of_forgotten(progress, &*project.checkout, services, &setting.stored);
    volumes::warn_of_unused(progress, &project.name, all, &setting.stored);
    for service in services {
        for owner in service.backed_up_by.iter().filter(|owner| services.iter().all(|it| it.name != **owner)) {
            warning!(
                progress,
                "a change to the backup of {} takes effect with: cairn compose up {owner}",
                service.name
            );
        }
    }
    let networked = cluster.jobs.values().filter_map(options_of).filter(|options| options.network.is_some());
    let others = BTreeSet::from_iter(networked.map(|it| &*it.project).filter(|it| !["", &project.name].contains(it)));
    if !others.is_empty() && services.iter().any(|service| !service.keys["network"].is_null()) {
        warning!(
            progress,
            "this project shares its network with {}, and each reaches all ports of the other; to separate them, \
             give each a namespace with -n",
            Vec::from_iter(others).join(", ")
        );
    }
}

async fn deploy(cluster: &Cluster<'_>, planned: &PlannedJob) -> Result<Outcome, Failure> {
    let (client, progress, mut spec) = (&cluster.client, cluster.progress, planned.spec.clone());
    planned.handover.await_closed(cluster).await?;
    let stored = client.get_job(&spec.name).await?;
    // A scale may have come since the check.
    if planned.keeps_count {
        keep_count(&mut spec, &stored);
    }
    if spec.schedule.is_empty() {
        // A run that has not begun gives way to the new one, except under a hold.
        cluster.finish_run(&planned.change.job, &stored, stored.is_held).await?;
    }
    let put = Put {
        spec,
        replaces: None,
        tracking: Tracking::Within(&cluster.deploy),
        skips_backup: planned.skips_backup,
        port_homes: Vec::from_iter(planned.handover.homes.iter().copied()),
    };
    put.deploy(client, progress).await
}

/// Runs each job as soon as its dependencies are healthy or complete. Returns what has failed.
pub async fn run_all(
    cluster: &Cluster<'_>,
    on_outcome: &dyn Fn(&str, &Outcome),
    services: &[Service],
    jobs: &[PlannedJob],
) -> Result<Vec<String>, Failure> {
    let client = &cluster.client;
    let run = |at: usize| async move { (at, deploy(cluster, &jobs[at]).await) };
    let mut waiting = Vec::from_iter(0..services.len());
    let (mut running, mut results) = (FuturesUnordered::new(), BTreeMap::<&String, Result<(), String>>::new());
    // First deploys that have failed. They may only lack a service that their `depends_on` does not name.
    let mut failing = Vec::new();
    loop {
        let is_ready = |at: &mut usize| {
            services[*at]
                .dependencies
                .iter()
                .all(|it| results.get(&it.service).is_some_and(|result| result.is_ok() || !it.is_required))
        };
        running.extend(waiting.extract_if(.., is_ready).map(run));
        let Some((at, report)) = running.next().await else { break };
        // The project's jobs may fit into a quota one by one, and not together.
        if let Err(Failure::Client(ClientError::Rejected(reject))) = &report {
            results.insert(&services[at].name, Err(reject.to_string()));
            continue;
        }
        let report = report?;
        let is_up = report.is_success();
        on_outcome(&services[at].name, &report);
        results.insert(&services[at].name, if is_up { Ok(()) } else { Err(report.to_string()) });
        if is_up {
            waiting.append(&mut failing);
        } else if !services[at].runs_once
            && client
                .get_job(&services[at].job)
                .await?
                .job
                .is_some_and(|it| it.good_version == 0 && it.version == 1 && !it.stopped)
        {
            failing.push(at);
        }
    }
    let failure = |Service { name, .. }: &Service| match results.get(name) {
        Some(Ok(())) => None,
        Some(Err(why)) => Some(format!("{name}: {why}")),
        None => Some(format!("{name} is unchanged, because a dependency is not up")),
    };
    Ok(services.iter().filter_map(failure).collect())
}
