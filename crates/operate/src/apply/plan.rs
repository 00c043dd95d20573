//! What an apply would do, or all that prevents it.

use std::collections::BTreeSet;
use std::path::PathBuf;

use cairn_jobs::change::{is_current, is_same, keep_count};
use cairn_jobs::progress::{Level, Progress};
use cairn_jobs::status::newest;
use cairn_jobs::warning;
use cairn_model::error::Reject;
use cairn_model::proto::v1::{GetJobReply, JobSpec, JobSummary, RunPhase};
use cairn_model::rules::job::uses;
use cairn_model::rules::{format, namespace, vm};
use cairn_sdk::client::{Client, ClientError};

use super::{Files, Request, order};
use crate::job::check::{objection, placement, unplaceable_lines};
use crate::job::difference::changed_keys;
use crate::workstation::LocalJob;
use crate::{Failure, job};

/// What a deploy does with a job.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Action {
    /// The job is as its file says.
    Keep,
    /// The job is unchanged, and its update or its run has not ended.
    Wait,
    /// The cluster has no such job.
    Create,
    /// The job differs from its file.
    Update,
    /// The job is unchanged, and is stopped or its run has failed.
    Start,
    /// A VM has left the folder, and keeps its disk.
    Stop,
    /// The job has left the folder.
    Delete,
}

impl Action {
    /// The released word.
    pub fn name(self) -> &'static str {
        match self {
            Self::Keep => "none",
            Self::Wait => "wait",
            Self::Create => "create",
            Self::Update => "update",
            Self::Start => "start",
            Self::Stop => "stop",
            Self::Delete => "delete",
        }
    }

    pub(crate) fn of(spec: &JobSpec, stored: &GetJobReply) -> Self {
        let Some(job) = stored.job.as_ref().filter(|job| !job.removed) else { return Self::Create };
        let is_under_way = match &spec.service {
            Some(service) => job.good_version != job.version && (service.count > 0 || service.on_all_workers),
            None => spec.schedule.is_empty() && stored.runs.last().is_some_and(|run| run.phase() == RunPhase::Running),
        };
        match (is_same(spec, &newest(stored)), is_current(spec, stored)) {
            (false, _) => Self::Update,
            (true, false) => Self::Start,
            (true, true) if is_under_way => Self::Wait,
            (true, true) => Self::Keep,
        }
    }
}

/// A job of the folder.
pub(super) struct Item {
    path: PathBuf,
    pub(super) local: LocalJob,
    pub(super) action: Action,
    pub(super) after: BTreeSet<String>,
    /// The version that it was compared with.
    pub(super) version: u64,
    changes: Vec<String>,
    /// The jobs outside the folder that it needs.
    pub(super) outside_needs: Vec<String>,
    /// The job as it was when this apply began.
    pub(super) at_start: JobSummary,
}

impl Item {
    pub(super) fn name(&self) -> &str {
        &self.local.draft.spec.name
    }
}

/// What an apply would do with each job.
pub struct Plan {
    /// Its name, qualified as a job's is. Empty before format 8.
    pub folder: String,
    pub(super) items: Vec<Item>,
    pub(super) pruned: Vec<(String, Action)>,
    /// The jobs as they were before the files were compared with them.
    before: Vec<JobSummary>,
}

/// Fails if a folder has errors. The failure has the last of them, so that the stored deploy names a cause.
pub fn refuse_any(progress: &dyn Progress, errors: &[String]) -> Result<(), Failure> {
    let Some((last, others)) = errors.split_last() else { return Ok(()) };
    for error in others {
        progress.report(Level::Error, error.clone());
    }
    Err(Failure::Refused(format!("{last}\nThe folder cannot be applied; nothing is changed.")))
}

impl Plan {
    pub(super) async fn new(
        apply: &Request<'_>,
        client: &Client,
        progress: &dyn Progress,
        folder: String,
        files: Files,
    ) -> Result<Self, Failure> {
        let mut order =
            order::of(&Vec::from_iter(files.values().map(|(_, it)| &it.draft))).map_err(Failure::Refused)?;
        let before = job::all(&client.in_namespace("")).await?;
        let mut plan = Self { folder, items: Vec::new(), pruned: Vec::new(), before };
        let remaining = plan.find_leavers(apply, progress, &files)?;
        let mut errors = Vec::new();
        for (job, _) in &plan.pruned {
            if let Some(users) = plan.other_users(client, job, |user| files.contains_key(user)).await? {
                errors.push(format!("the job {job} would be pruned, but is still used by {users}"));
            }
        }
        let names = BTreeSet::from_iter(files.keys().cloned());
        for (name, (path, local)) in files {
            let needs = BTreeSet::from_iter(local.draft.needs.iter().map(|need| order::named(&local.draft, need)));
            let outside_needs = Vec::from_iter(needs.difference(&names).cloned());
            let missing =
                local.draft.needs.iter().filter(|need| !remaining.contains(&order::named(&local.draft, need)));
            errors.extend(
                missing.map(|need| format!("{}: it needs {need}, and there would be no such job", path.display())),
            );
            let used = plan.pruned.iter().filter(|(job, _)| uses(&local.draft.spec, job));
            errors.extend(
                used.map(|(job, _)| format!("{}: it uses the job {job}, which would be pruned", path.display())),
            );
            match plan.compare(apply, &client.in_namespace(namespace::of(&name)), progress, path.clone(), local).await {
                Ok(item) => {
                    plan.items.push(Item { after: order.remove(&name).unwrap_or_default(), outside_needs, ..item })
                }
                Err(
                    failure @ Failure::Client(ClientError::Unavailable(_) | ClientError::Rejected(Reject::Auth(_))),
                ) => return Err(failure),
                Err(failure) => errors.push(format!("{}: {failure}", path.display())),
            }
        }
        refuse_any(progress, &errors)?;
        for item in plan.judged() {
            plan.warn(&client.in_namespace(namespace::of(item.name())), progress, &item.local.draft.spec).await?;
        }
        Ok(plan)
    }

    /// The changed jobs, but for those that need a new one: the cluster cannot judge a job before those exist.
    pub(super) fn judged(&self) -> impl Iterator<Item = &Item> {
        let changed = || self.items.iter().filter(|it| ![Action::Keep, Action::Wait].contains(&it.action));
        changed().filter(move |item| !changed().any(|it| it.action == Action::Create && item.after.contains(it.name())))
    }

    /// Compares the files again if one of the folder's jobs has changed since the first time.
    pub(super) async fn refreshed(
        self,
        apply: &Request<'_>,
        client: &Client,
        progress: &dyn Progress,
    ) -> Result<Self, Failure> {
        let own = |jobs: &[JobSummary]| {
            let jobs = jobs.iter().filter_map(|it| it.job.as_ref().zip(it.spec.as_ref()));
            let own = jobs.filter(|(job, spec)| {
                !self.folder.is_empty() && spec.folder == self.folder
                    || self.items.iter().any(|it| it.name() == job.name)
            });
            Vec::from_iter(own.map(|(job, _)| (job.name.clone(), job.version, job.stopped, job.removed)))
        };
        if own(&self.before) == own(&job::all(&client.in_namespace("")).await?) {
            return Ok(self);
        }
        let files = self.items.into_iter().map(|item| (item.name().into(), (item.path, item.local))).collect();
        let mut plan = Self::new(apply, client, progress, self.folder, files).await?;
        for item in &mut plan.items {
            item.at_start = find(&self.before, item.name()).cloned().unwrap_or_default();
        }
        Ok(plan)
    }

    /// Names the live jobs that use one, apart from those that are pruned too or are `is_replaced`.
    pub(super) async fn other_users(
        &self,
        client: &Client,
        job: &str,
        is_replaced: impl Fn(&str) -> bool,
    ) -> Result<Option<String>, Failure> {
        if client.is_before(format::DEPLOYS).await? {
            return Ok(None);
        }
        let found = client.in_namespace("").list_dependents(job).await?;
        let mut users = found.jobs;
        users.retain(|user| !is_replaced(user) && self.pruned.iter().all(|(name, _)| name != user));
        if found.hidden > 0 {
            users.push(format!("jobs that you may not view ({})", found.hidden));
        }
        Ok((!users.is_empty()).then(|| users.join(", ")))
    }

    /// Whether a job had an instance that could not be replaced.
    pub(super) fn was_blocked(&self, name: &str) -> bool {
        let mut jobs = self.before.iter().flat_map(|it| &it.job);
        jobs.any(|job| job.name == name && job.status.as_ref().is_some_and(|status| !status.blocked.is_empty()))
    }

    /// The healthy instances that a job had.
    pub(super) fn healthy_before(&self, name: &str) -> u32 {
        find(&self.before, name).map_or(0, |it| it.healthy)
    }

    async fn warn(&self, client: &Client, progress: &dyn Progress, spec: &JobSpec) -> Result<(), Failure> {
        let placed = placement(client, spec).await?.unwrap_or_default();
        let mut lines = unplaceable_lines(&spec.name, &placed.unplaceable);
        let steps = placed.tasks.iter().filter(|it| !it.why.is_empty());
        lines.extend(steps.map(|it| format!("{} would wait: {}", it.name, it.why)));
        if !lines.is_empty()
            && let Some((job, _)) = self.pruned.first()
        {
            lines.push(format!("pruning comes last; if a job such as {job} is in the way: cairn job stop {job}"));
        }
        lines.iter().for_each(|line| warning!(progress, "{line}"));
        Ok(())
    }

    /// Notes the jobs to prune. Returns the names of all jobs that there will be.
    fn find_leavers(
        &mut self,
        apply: &Request<'_>,
        progress: &dyn Progress,
        files: &Files,
    ) -> Result<BTreeSet<String>, Failure> {
        let all = self.before.iter().filter_map(|it| it.job.as_ref().zip(it.spec.as_ref()));
        let all: Vec<_> = all.filter(|(job, _)| !job.removed).collect();
        // With a variable as their namespace, the same files serve several environments.
        let used: BTreeSet<&str> = files.keys().chain([&self.folder]).map(|name| namespace::of(name)).collect();
        let applied = all.iter().filter(|(_, spec)| !self.folder.is_empty() && spec.folder == self.folder);
        let (own, elsewhere): (Vec<_>, Vec<_>) = applied.partition(|(job, _)| used.contains(namespace::of(&job.name)));
        if apply.prunes
            && let Some((job, _)) = elsewhere.first()
        {
            warning!(progress, "jobs such as {} are not pruned, because no file has their namespace", job.name);
        }
        let own = || own.iter();
        // Many repositories have a folder called jobs.
        if !apply.is_named
            && own().all(|(job, _)| !files.contains_key(&job.name))
            && let Some((job, _)) = own().next()
        {
            let name = namespace::split(&self.folder).1;
            let found = format!("a folder called {name} has applied only other jobs, such as {}", job.name);
            return Err(Failure::Refused(format!(
                "{found}; give another --name, or --name {name} if this is that folder"
            )));
        }
        let mut remaining: BTreeSet<String> =
            all.iter().map(|(job, _)| &job.name).chain(files.keys()).cloned().collect();
        for (job, spec) in own().filter(|(job, _)| !files.contains_key(&job.name)) {
            let name = &job.name;
            if !apply.prunes {
                warning!(progress, "the folder no longer has the job {name}; to delete such jobs, add --prune");
                continue;
            }
            if let Some(json) = apply.unread.get(namespace::split(name).1) {
                return Err(Failure::Refused(format!(
                    "the job {name} would be pruned, because {} is not a *.toml file",
                    json.display()
                )));
            }
            remaining.remove(name);
            if vm::of(spec).is_none() && job.volume.is_empty() {
                self.pruned.push((name.clone(), Action::Delete));
            } else {
                warning!(progress, "the VM {name} keeps its disk until: cairn vm delete {name}");
                self.pruned.extend((!job.stopped).then(|| (name.clone(), Action::Stop)));
            }
        }
        Ok(remaining)
    }

    async fn compare(
        &self,
        apply: &Request<'_>,
        client: &Client,
        progress: &dyn Progress,
        path: PathBuf,
        mut local: LocalJob,
    ) -> Result<Item, Failure> {
        local.pin(apply.workstation, Some(client)).await?;
        let spec = &mut local.draft.spec;
        let mut stored = client.get_job(&spec.name).await?;
        cairn_jobs::change::assume_password(&mut stored, spec);
        if local.draft.keeps_count {
            keep_count(spec, &stored);
        }
        spec.folder.clone_from(&self.folder);
        let before = newest(&stored);
        let action = match Action::of(spec, &stored) {
            action if action == Action::Create || before.folder == self.folder => action,
            _ if apply.adopts => Action::Update,
            action if before.folder.is_empty() => {
                if [Action::Keep, Action::Wait].contains(&action) {
                    warning!(
                        progress,
                        "--prune will not know the job {}, which no folder has applied; add --adopt",
                        spec.name
                    );
                }
                action
            }
            _ => {
                let why = format!(
                    "the folder {} has applied the job {}; to take it over, add --adopt",
                    before.folder, spec.name
                );
                return Err(Failure::Refused(why));
            }
        };
        if ![Action::Keep, Action::Wait].contains(&action) {
            objection(client, spec, &stored).await?.map_or(Ok(()), |why| Err(Failure::Refused(why)))?;
        }
        let changes = if action == Action::Update { changed_keys(&before, spec) } else { Vec::new() };
        Ok(Item {
            at_start: find(&self.before, &spec.name).cloned().unwrap_or_default(),
            outside_needs: Vec::new(),
            path,
            local,
            action,
            after: BTreeSet::new(),
            version: stored.job.map_or(0, |job| job.version),
            changes,
        })
    }

    /// Each job with its action and its changed settings.
    pub fn rows(&self) -> impl Iterator<Item = (&str, Action, &[String])> {
        let own = self.items.iter().map(|it| (it.name(), it.action, &it.changes[..]));
        own.chain(self.pruned.iter().map(|(name, action)| (&**name, *action, &[][..])))
    }
}

fn find<'a>(jobs: &'a [JobSummary], name: &str) -> Option<&'a JobSummary> {
    jobs.iter().find(|it| it.job.as_ref().is_some_and(|job| job.name == name))
}
