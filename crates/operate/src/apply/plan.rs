//! What `cairn apply` would do, or all that prevents it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use cairn_jobs::change::{is_current, is_same, keep_count};
use cairn_model::error::{Context as _, Reject};
use cairn_model::proto::v1::{GetJobReply, JobSpec, JobSummary, RunPhase};
use cairn_model::rules::job::uses;
use cairn_model::rules::{format, namespace, vm};
use cairn_sdk::client::{Client, ClientError};

use super::{Apply, order};
use crate::job::file::Local;
use crate::job::plan::{changed_keys, objection, placement, unplaceable_lines, warn};
use crate::job::{self, newest};
use crate::{Connection, Failure};

const NAME_BYTES_MAX: usize = 255;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Action {
    Keep,
    /// The job is unchanged, and its update or its run has not ended.
    Wait,
    Create,
    Update,
    /// The job is unchanged, and is stopped or its run has failed.
    Start,
    Stop,
    Delete,
}

impl Action {
    pub(super) fn name(self) -> &'static str {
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

    fn of(spec: &JobSpec, stored: &GetJobReply) -> Self {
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
    pub(super) local: Local,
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

pub(super) struct Plan {
    /// Its name, qualified as a job's is. Empty before format 8.
    pub(super) folder: String,
    pub(super) items: Vec<Item>,
    pub(super) pruned: Vec<(String, Action)>,
    /// The jobs as they were before the files were compared with them.
    before: Vec<JobSummary>,
}

/// Each job's file, by the job's name.
pub(super) type Files = BTreeMap<String, (PathBuf, Local)>;

pub(super) fn folder_name(text: &str) -> Result<String, String> {
    match (1..=NAME_BYTES_MAX).contains(&text.len()) && !text.contains(|it: char| it == ':' || it.is_control()) {
        true => Ok(text.into()),
        false => {
            Err(format!("{text:?} cannot name a folder: give --name with 1 to {NAME_BYTES_MAX} bytes and no colon"))
        }
    }
}

/// The failure has the last error, so that the stored deploy names a cause.
fn refuse_any(errors: &[String]) -> Result<(), Failure> {
    let Some((last, others)) = errors.split_last() else { return Ok(()) };
    for error in others {
        tell!("error: {error}");
    }
    Err(Failure::Refused(format!("{last}\nThe folder cannot be applied; nothing is changed.")))
}

/// The job files of a folder.
pub(in crate::job) fn paths(dir: &Path) -> Result<BTreeSet<PathBuf>, Failure> {
    let paths = dir.read_dir().and_then(|all| all.map(|entry| Ok(entry?.path())).collect());
    let mut paths: BTreeSet<PathBuf> = paths.context(|| format!("read the folder {}", dir.display()))?;
    // Editors and archivers leave hidden files.
    paths.retain(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        name.ends_with(".toml") && !name.starts_with('.')
    });
    Ok(paths)
}

/// Parses the folder's files.
pub(super) fn read(apply: &Apply, connection: &Connection) -> Result<Files, Failure> {
    let paths = paths(&apply.dir)?;
    if paths.is_empty() && !(apply.prune && apply.folder.is_some()) {
        return Err(Failure::Refused(format!(
            "{} has no *.toml file; to delete all its jobs, give --prune and --name",
            apply.dir.display()
        )));
    }
    let (mut files, mut errors) = (Files::new(), Vec::new());
    for path in paths {
        match Local::read(&path, &apply.vars, connection)
            .map(|it| files.insert(it.draft.spec.name.clone(), (path.clone(), it)))
        {
            Err(fault) => errors.push(fault.to_string()),
            Ok(Some((other, it))) => errors.push(format!(
                "{} and {} are both the job {}",
                other.display(),
                path.display(),
                it.draft.spec.name
            )),
            Ok(None) => {}
        }
    }
    errors.extend(crate::route::conflict(files.values().map(|(_, local)| &local.draft.spec)));
    refuse_any(&errors)?;
    apply.vars.check_used(files.values().map(|(_, local)| local))?;
    Ok(files)
}

impl Plan {
    pub(super) async fn new(apply: &Apply, client: &Client, folder: String, files: Files) -> Result<Self, Failure> {
        let mut order =
            order::of(&Vec::from_iter(files.values().map(|(_, it)| &it.draft))).map_err(Failure::Refused)?;
        let before = job::all(&client.in_namespace("")).await?;
        let mut plan = Self { folder, items: Vec::new(), pruned: Vec::new(), before };
        let remaining = plan.find_leavers(apply, &files)?;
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
            match plan.compare(apply, &client.in_namespace(namespace::of(&name)), path.clone(), local).await {
                Ok(item) => {
                    plan.items.push(Item { after: order.remove(&name).unwrap_or_default(), outside_needs, ..item })
                }
                Err(
                    failure @ Failure::Client(ClientError::Unavailable(_) | ClientError::Rejected(Reject::Auth(_))),
                ) => return Err(failure),
                Err(failure) => errors.push(format!("{}: {failure}", path.display())),
            }
        }
        refuse_any(&errors)?;
        let changed = || plan.items.iter().filter(|it| ![Action::Keep, Action::Wait].contains(&it.action));
        for item in changed() {
            // The cluster cannot judge a job before those that it needs exist.
            if !changed().any(|it| it.action == Action::Create && item.after.contains(it.name())) {
                plan.warn(apply, &client.in_namespace(namespace::of(item.name())), &item.local.draft.spec).await?;
            }
        }
        Ok(plan)
    }

    /// Compares the files again if one of the folder's jobs has changed since the first time.
    pub(super) async fn refreshed(self, apply: &Apply, client: &Client) -> Result<Self, Failure> {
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
        let mut plan = Self::new(apply, client, self.folder, files).await?;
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

    async fn warn(&self, apply: &Apply, client: &Client, spec: &JobSpec) -> Result<(), Failure> {
        // A deploy prints these itself.
        if apply.check {
            warn(client, spec, &client.get_job(&spec.name).await?).await?;
        }
        let placed = placement(client, spec).await?.unwrap_or_default();
        let mut lines = unplaceable_lines(&spec.name, &placed.unplaceable);
        let steps = placed.tasks.iter().filter(|it| !it.why.is_empty());
        lines.extend(steps.map(|it| format!("{} would wait: {}", it.name, it.why)));
        if let Some((job, _)) = self.pruned.first().filter(|_| !lines.is_empty()) {
            lines.push(format!("pruning comes last; if a job such as {job} is in the way: cairn job stop {job}"));
        }
        lines.iter().for_each(|line| tell!("warning: {line}"));
        Ok(())
    }

    /// Notes the jobs to prune. Returns the names of all jobs that there will be.
    fn find_leavers(&mut self, apply: &Apply, files: &Files) -> Result<BTreeSet<String>, Failure> {
        let all = self.before.iter().filter_map(|it| it.job.as_ref().zip(it.spec.as_ref()));
        let all: Vec<_> = all.filter(|(job, _)| !job.removed).collect();
        // With a variable as their namespace, the same files serve several environments.
        let used: BTreeSet<&str> = files.keys().chain([&self.folder]).map(|name| namespace::of(name)).collect();
        let applied = all.iter().filter(|(_, spec)| !self.folder.is_empty() && spec.folder == self.folder);
        let (own, elsewhere): (Vec<_>, Vec<_>) = applied.partition(|(job, _)| used.contains(namespace::of(&job.name)));
        if let Some((job, _)) = elsewhere.first().filter(|_| apply.prune) {
            tell!("warning: jobs such as {} are not pruned, because no file has their namespace", job.name);
        }
        let own = || own.iter();
        // Many repositories have a folder called jobs.
        if let Some((job, _)) =
            own().next().filter(|_| apply.folder.is_none() && own().all(|(job, _)| !files.contains_key(&job.name)))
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
            if !apply.prune {
                tell!("warning: the folder no longer has the job {name}; to delete such jobs, add --prune");
                continue;
            }
            let json = apply.dir.join(format!("{}.json", namespace::split(name).1));
            if json.exists() {
                return Err(Failure::Refused(format!(
                    "the job {name} would be pruned, because {} is not a *.toml file",
                    json.display()
                )));
            }
            remaining.remove(name);
            if vm::of(spec).is_none() && job.volume.is_empty() {
                self.pruned.push((name.clone(), Action::Delete));
            } else {
                tell!("warning: the VM {name} keeps its disk until: cairn vm delete {name}");
                self.pruned.extend((!job.stopped).then(|| (name.clone(), Action::Stop)));
            }
        }
        Ok(remaining)
    }

    async fn compare(&self, apply: &Apply, client: &Client, path: PathBuf, mut local: Local) -> Result<Item, Failure> {
        apply.pull.pin(&mut local, client).await?;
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
            _ if apply.adopt => Action::Update,
            action if before.folder.is_empty() => {
                if [Action::Keep, Action::Wait].contains(&action) {
                    tell!(
                        "warning: --prune will not know the job {}, which no folder has applied; add --adopt",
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
    pub(super) fn rows(&self) -> impl Iterator<Item = (&str, Action, &[String])> {
        let own = self.items.iter().map(|it| (it.name(), it.action, &it.changes[..]));
        own.chain(self.pruned.iter().map(|(name, action)| (&**name, *action, &[][..])))
    }
}

fn find<'a>(jobs: &'a [JobSummary], name: &str) -> Option<&'a JobSummary> {
    jobs.iter().find(|it| it.job.as_ref().is_some_and(|job| job.name == name))
}

pub(super) async fn folder(apply: &Apply, client: &Client) -> Result<String, Failure> {
    match client.check_format(format::FOLDERS).await {
        Err(ClientError::Invalid(why)) if !apply.prune && client.is_before(format::FOLDERS).await? => {
            tell!("warning: a later --prune will not know these jobs: {why}");
            return Ok(String::new());
        }
        checked => checked?,
    }
    let path = apply.dir.canonicalize().context(|| format!("find {}", apply.dir.display()))?;
    let own = || folder_name(&path.file_name().unwrap_or_default().to_string_lossy());
    Ok(client.qualified(&apply.folder.clone().map_or_else(own, Ok).map_err(Failure::Usage)?))
}
