//! The problems of jobs, services and VMs, and tasks that wait for a worker. A start or an update that is on its way is
//! none.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::ids::{NodeId, TaskId};
use cairn_model::limits::{FAILURES_APART, UPDATE_FAILURES};
use cairn_model::problems::{Impact, Kind, Part, Problem, Scope, Subject, exit_text};
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::vm_status::State;
use cairn_model::proto::v1::{Exit, Head, Job, JobSpec, ListEvents, ListJobs, RunPhase, Task, TaskPhase, Volume};
use cairn_model::time::ClusterTime;
use cairn_state::table::View;
use cairn_state::{calendar, event, job, namespace, problem, publish, service, task, vm, volume, worker};

use super::{Findings, RECENT};
use crate::scheduler::explain_task;

/// How long a task may wait for a worker.
const PLACEMENT_GRACE: Duration = Duration::from_secs(10);
/// How long an instance may take to become healthy, beyond its `start_period`.
const START_GRACE: Duration = Duration::from_secs(60);
/// Scheduled times in a row that a run may not outlast.
const SKIPS_MIN: u32 = 3;
/// Waiting tasks whose cause is given. Each takes a pass over all workers.
const EXPLAINED_MAX: usize = 50;

pub(super) fn examine(head: &Head, rows: &View, now: ClusterTime, findings: &mut Findings) -> Result<(), Fault> {
    let rules = Rules { head, rows, now, explained: Cell::new(0) };
    // The number of waiting tasks and the oldest, by namespace and job.
    let mut waiting = BTreeMap::<(String, String), (u64, Task)>::new();
    let mut retrying = BTreeMap::new();
    task::each_live(rows, |task| {
        if task.instance.is_none() && task.failures >= UPDATE_FAILURES {
            retrying.entry(task.job.clone()).or_insert_with(|| failing(&task));
        }
        let namespace = namespace::of_task(&task).to_owned();
        findings.count(Subject::Task, Scope::Namespace(namespace.clone()), 1);
        if rules.waits(&task) {
            waiting.entry((namespace, task.job.clone())).or_insert((0, task)).0 += 1;
        }
    })?;
    // Most clusters have no group of backups, and need not read all volumes.
    let mut split_groups = None;
    let mut asked = ListJobs::default();
    while let page = job::list(rows, &asked)?.jobs
        && !page.is_empty()
    {
        for summary in page {
            let has_failed = summary.last_result() == RunPhase::Failed;
            let is_running = summary.run.as_ref().is_some_and(|run| run.phase() == RunPhase::Running);
            let (job, spec) = (summary.job.unwrap_or_default(), summary.spec.unwrap_or_default());
            let (name, namespace) = (&job.name, namespace::of(&job.name).to_owned());
            let mut found = match spec.service {
                _ if let Some(exit) = job.finished.as_ref().filter(|exit| exit.code != Some(0)) => {
                    vec![(Kind::JobFailed, format!("has failed, and is not restarted: it {}", exit_text(exit)))]
                }
                _ if job.stopped => Vec::new(),
                Some(_) => rules.of_service(&job, &spec)?,
                None if has_failed => vec![(Kind::JobFailed, rules.failure(&job)?)],
                None => Vec::new(),
            };
            if is_running && !job.stopped {
                found.extend(retrying.remove(name).or(rules.overrun(&job)?).map(|text| (Kind::JobStalled, text)));
            }
            let today = calendar::at(head, now).unwrap_or_default();
            let mut backups = super::backups::of_job(rows, &job, &spec, today)?;
            if backups.is_none() && spec.backup.as_ref().is_some_and(|policy| !policy.group.is_empty()) {
                if split_groups.is_none() {
                    split_groups = Some(super::backups::of_groups(rows)?);
                }
                backups = split_groups.as_mut().and_then(|texts| texts.remove(name));
            }
            found.extend(backups.map(|text| (Kind::VolumeBackup, text)));
            let repository = super::backups::of_repository(rows, &job, &spec, today)?;
            found.extend(repository.map(|text| (Kind::BackupRepository, text)));
            found.extend(rules.stalled_order(&job)?.map(|text| (Kind::ServiceImpaired, text)));
            let waiting = waiting.remove(&(namespace.clone(), name.clone()));
            if let Some((count, task)) = &waiting
                && found.iter().all(|(kind, _)| *kind != Kind::ServiceDegraded)
            {
                found.push((Kind::TasksWait, format!("cannot be placed: {}", rules.wait(task, *count)?)));
            }
            let (subject, noun) = if vm::of(&spec).is_some() { (Subject::Vm, "VM") } else { (Subject::Job, "Job") };
            let scope = Scope::Namespace(namespace);
            for (kind, text) in found {
                let problem = Problem::new(kind, subject, name, format!("{noun} {name} {text}"));
                let mut problem = rules.relate(problem, &job, &spec)?;
                if let (Kind::TasksWait, Some((_, task))) = (kind, &waiting) {
                    problem.remedy = remedy_for_wait(task);
                }
                findings.problems.push(problem.within(scope.clone(), ""));
            }
            findings.count(subject, scope, 1);
            asked.after = job.name;
        }
    }
    for ((namespace, _), (count, task)) in waiting {
        let text = format!("Task {}", rules.wait(&task, count)?);
        let mut problem = Problem::new(Kind::TasksWait, Subject::Task, &namespace, text);
        problem.remedy = remedy_for_wait(&task);
        findings.problems.push(problem.within(Scope::Namespace(namespace), task.id));
    }
    Ok(())
}

struct Rules<'a> {
    head: &'a Head,
    rows: &'a View,
    now: ClusterTime,
    explained: Cell<usize>,
}

impl Rules<'_> {
    /// Adds what a job's problem depends on, and what its instances and volumes say of its impact and its remedy.
    fn relate(&self, problem: Problem, job: &Job, spec: &JobSpec) -> Result<Problem, Fault> {
        let own = Part::Job(job.name.clone());
        match problem.kind {
            Kind::ServiceFailing => return Ok(problem.needing([own])),
            Kind::ServiceDegraded
            | Kind::ServiceBlocked
            | Kind::ServiceImpaired
            | Kind::TasksWait
            | Kind::VolumeBackup => {}
            _ => return Ok(problem),
        }
        let instances = service::instances(self.rows, &job.name)?;
        let mut volumes = volume::of_job(self.rows, job)?;
        // A volume outlives its instance, as after a scale-down.
        let is_used = |number| instances.iter().any(|task| !task::is_ended(task) && place(task) == Some(number));
        volumes.retain(|volume| volume.place.is_none_or(is_used));
        let homes = |volumes: &[Volume]| Vec::from_iter(volumes.iter().map(|volume| Part::Node(volume.home)));
        if problem.kind == Kind::VolumeBackup {
            // A backup that has failed has its own cause.
            volumes.retain(|volume| volume::backups::status(volume).failed_task == 0);
            return Ok(problem.needing(homes(&volumes)));
        }
        if problem.kind != Kind::ServiceDegraded {
            return Ok(problem.needing([own]).needing(homes(&volumes)));
        }
        let served = BTreeSet::from_iter(instances.iter().filter(|task| publish::is_fit(task)).map(place));
        volumes.retain(|volume| !served.contains(&volume.place));
        let mut problem = problem.breaking(own).needing(homes(&volumes)).needing(missed_workers(&instances, &served));
        if served.is_empty() {
            problem = problem.with_impact(Impact::Outage, "No instance serves.");
        }
        let mut unserved = instances.iter().filter(|task| !task::is_ended(task) && !served.contains(&place(task)));
        problem.is_of_node = unserved.clone().any(is_silent);
        let today = calendar::at(self.head, self.now).unwrap_or_default();
        if let Some(remedy) = super::volumes::remedy(self.rows, spec, &volumes, (self.now, today))? {
            problem.is_of_node = true;
            problem.set_remedy(&remedy);
        } else if let Some(task) = unserved.find(|task| task.failures == 0 && self.waits(task)) {
            problem.remedy = remedy_for_wait(task);
        }
        Ok(problem)
    }

    /// The time since a calendar time.
    fn age(&self, calendar_ms: u64) -> Duration {
        Duration::from_millis(calendar::at(self.head, self.now).unwrap_or_default().0.saturating_sub(calendar_ms))
    }

    /// A task with a reservation only waits for its predecessor to stop.
    fn waits(&self, task: &Task) -> bool {
        let since = task.submitted_ms.max(task.not_before_ms).max(task.attempts.last().map_or(0, |it| it.ended_ms));
        let is_reserved = task.attempts.is_empty() && task.instance.as_ref().is_some_and(|it| it.reserved_on > 0);
        let grace = if is_reserved { START_GRACE } else { PLACEMENT_GRACE };
        task.phase() == TaskPhase::Pending && self.now.since(ClusterTime(since)) >= grace
    }

    /// Why the first of `count` tasks waits.
    fn wait(&self, task: &Task, count: u64) -> Result<String, Fault> {
        let mut why = String::new();
        if self.explained.replace(self.explained.get() + 1) < EXPLAINED_MAX {
            why = explain_task(self.head, self.rows, task.clone(), false)?.waiting_for;
        }
        let why = if why.is_empty() { format!("see cairn task why {}", task.id) } else { why };
        let others = if count > 1 { format!(" (and {} more)", count - 1) } else { String::new() };
        Ok(format!("{}{others} waits: {why}", task::name(task)))
    }

    fn failure(&self, job: &Job) -> Result<String, Fault> {
        let runs = job::get(self.rows, &job.name)?.runs;
        let since_success = runs.iter().rev().take_while(|run| run.phase() != RunPhase::Succeeded);
        let failed: Vec<_> = since_success.filter(|run| run.phase() == RunPhase::Failed).collect();
        let mut steps = failed.iter().take(1).flat_map(|run| &run.steps);
        let step = steps.find(|step| matches!(step.phase(), TaskPhase::Failed | TaskPhase::Lost | TaskPhase::Stopped));
        let step = step.cloned().unwrap_or_default();
        let cause = match task::find(self.rows, TaskId(step.task))?.as_ref().and_then(last_exit) {
            Some(exit) => exit,
            None if !step.workflow_run.is_empty() => format!("see cairn workflow status {}", step.workflow_run),
            None => format!("see cairn events --job {}", job.name),
        };
        let times = if failed.len() > 1 { format!(" in its last {} runs", failed.len()) } else { String::new() };
        Ok(format!("has failed{times}: {cause}"))
    }

    /// A run that makes its schedule skip one time after another.
    fn overrun(&self, job: &Job) -> Result<Option<String>, Fault> {
        let newest = ListEvents { job: job.name.clone(), limit: SKIPS_MIN, ..ListEvents::default() };
        let mut events = event::list(self.rows, &newest)?.events;
        events.retain(|event| event.kind == "skipped");
        Ok(events.get(SKIPS_MIN as usize - 1).map(|event| format!("keeps skipping its schedule: {}", event.text)))
    }

    fn of_service(&self, job: &Job, spec: &JobSpec) -> Result<Vec<(Kind, String)>, Fault> {
        let all = service::instances(self.rows, &job.name)?;
        let (ended, instances): (Vec<_>, Vec<_>) = all.into_iter().partition(task::is_ended);
        let mut found = Vec::new();
        found.extend(self.shortfall(job, spec, &instances, &ended)?.map(|text| (Kind::ServiceDegraded, text)));
        if let Some(task) = instances.iter().find(|task| keeps_failing(task, self.now)) {
            found.push((Kind::ServiceFailing, failing(task)));
        }
        if let Some(status) = job.status.as_ref().filter(|status| !status.blocked.is_empty()) {
            // An instance that waits for its volume's worker would be listed twice.
            let is_degraded = found.iter().any(|(kind, _)| *kind == Kind::ServiceDegraded);
            let is_kept = |task: &Task| is_silent(task) && service::has_volume(task);
            if !is_degraded || !instances.iter().any(is_kept) {
                found.push((Kind::ServiceBlocked, format!("is blocked: {}", status.blocked)));
            }
        } else if let Some(status) = job.status.as_ref().filter(|status| !status.halted.is_empty()) {
            found.push((Kind::ServiceBlocked, format!("has halted: {}", status.halted)));
        }
        found.extend(instances.iter().find_map(impairment).map(|text| (Kind::ServiceImpaired, text)));
        if job.gone_back_from > 0
            && let Some(version) = job::get(self.rows, &job.name)?.versions.pop()
            && self.age(version.put_ms) < RECENT
            && job.updated_ms <= version.put_ms
        {
            let why = version.why.split_once(": ").map_or(&*version.why, |(_, why)| why);
            let text = format!(
                "was rolled back from version {}: {why}. This is listed for an hour, or until its next deploy",
                job.gone_back_from
            );
            found.push((Kind::UpdateRolledBack, text));
        }
        Ok(found)
    }

    /// Why a service has fewer healthy instances than it wants.
    fn shortfall(
        &self,
        job: &Job,
        spec: &JobSpec,
        instances: &[Task],
        ended: &[Task],
    ) -> Result<Option<String>, Fault> {
        let on_all_workers = spec.service.as_ref().is_some_and(|service| service.on_all_workers);
        let (healthy, wanted) = (publish::healthy_places(instances), service::wanted(job, spec));
        let is_settled = self.age(job.updated_ms) >= PLACEMENT_GRACE;
        if on_all_workers && wanted == 0 && is_settled {
            return Ok(Some("has no instance: no worker that is online matches it".into()));
        }
        if healthy >= wanted {
            return Ok(None);
        }
        // A silent instance stays in a place that its successor serves.
        let served: BTreeSet<_> = instances.iter().filter(|task| publish::is_fit(task)).map(place).collect();
        // An instance that leaves after a scale-down gets no successor, so it does not explain a missing one.
        let is_surplus = |task: &Task| !on_all_workers && is_leaving(task) && place(task) >= Some(wanted);
        let unfit = || instances.iter().filter(|task| !served.contains(&place(task)) && !is_surplus(task));
        // A hook that was stopped before it began has no exit, and explains nothing.
        let hook = service::hook(self.rows, job)?.filter(|hook| {
            hook.phase() != TaskPhase::Succeeded && (!task::is_ended(hook) || last_exit(hook).is_some())
        });
        let cause = match (unfit().find_map(|task| self.why_unfit(task, ended).transpose()), hook) {
            (Some(cause), _) => Some(cause?),
            (None, Some(hook)) if job.good_version != job.version => match task::is_ended(&hook) {
                true => last_exit(&hook),
                false => (self.now.since(ClusterTime(hook.submitted_ms)) >= START_GRACE)
                    .then(|| format!("{} has not ended", task::name(&hook))),
            },
            (None, _) if unfit().next().is_some() || !is_settled => None,
            (None, _) if job.paused => Some("it is paused".into()),
            (None, _) => Some(format!("see cairn job status {}", job.name)),
        };
        let (subject, what) = match vm::of(spec) {
            Some(_) => (Subject::Vm, "is down".into()),
            None => (Subject::Job, format!("has {healthy} of {wanted} instances healthy")),
        };
        // A start is no problem, but neither does it end one.
        if cause.is_none()
            && problem::is_open(self.rows, &Problem::new(Kind::ServiceDegraded, subject, &job.name, "").id())?
        {
            return Ok(Some(format!("{what}: it is starting again")));
        }
        Ok(cause.map(|cause| format!("{what}: {cause}")))
    }

    /// `None` for an instance that starts or leaves as planned.
    fn why_unfit(&self, task: &Task, ended: &[Task]) -> Result<Option<String>, Fault> {
        let (name, instance) = (task::name(task), task.instance.clone().unwrap_or_default());
        let attempt = task.attempts.last().cloned().unwrap_or_default();
        let start_period = task.options.as_ref().and_then(|it| it.health.as_ref()).map_or(0, |it| it.start_period_ms);
        let is_late = self.now.since(ClusterTime(attempt.assigned_ms.saturating_add(start_period))) >= START_GRACE;
        Ok(if instance.silent {
            Some(format!(
                "{name} is on worker {}, which is unreachable",
                worker::title_of(self.rows, NodeId(attempt.worker))?
            ))
        } else if is_leaving(task) {
            None
        } else if self.waits(task) || task.phase() == TaskPhase::Pending && volume::has_lost_home(self.rows, task)? {
            Some(self.wait(task, 1)?)
        } else if task.phase() != TaskPhase::Pending && (is_late || instance.health_since_ms > 0) {
            let why = [&*instance.trouble, &attempt.progress].into_iter().find(|why| !why.is_empty());
            Some(format!("{name} is not healthy: {}", why.unwrap_or("its worker has reported no result")))
        } else {
            last_exit(task).filter(|_| task.failures > 0).or_else(|| loss(task, ended))
        })
    }

    fn stalled_order(&self, job: &Job) -> Result<Option<String>, Fault> {
        let order = volume::find(self.rows, &job.volume)?.and_then(|volume| volume.orders.into_iter().next());
        let trouble = order.and_then(|order| order.progress).map(|it| it.trouble).filter(|it| !it.is_empty());
        Ok(trouble.map(|trouble| format!("waits for an order on its volume: {trouble}")))
    }
}

fn remedy_for_wait(task: &Task) -> String {
    format!("See why each worker refuses it, and what would help: cairn task why {}", task.id)
}

fn is_silent(task: &Task) -> bool {
    task.instance.as_ref().is_some_and(|instance| instance.silent)
}

/// The workers whose failure would explain why some of a service's instances do not serve.
fn missed_workers(instances: &[Task], served: &BTreeSet<Option<u32>>) -> Vec<Part> {
    let is_waiting = instances.iter().any(|task| task.phase() == TaskPhase::Pending && task.failures == 0);
    let mut workers = Vec::new();
    // The newest come first, because an instance may have been lost long ago, too.
    for task in instances.iter().rev().filter(|task| !served.contains(&place(task))) {
        let (Some(instance), last) = (&task.instance, task.attempts.last()) else { continue };
        if !task::is_ended(task) {
            workers.extend([instance.home, instance.pinned_to]);
            workers.extend(task.borrowed.iter().chain(&task.more_borrowed).map(|borrowed| borrowed.home));
        }
        // An instance with a volume waits for that volume's worker, wherever its predecessors have run.
        if !task::is_ended(task) && task.phase() != TaskPhase::Pending || is_waiting && !service::has_volume(task) {
            workers.extend(last.map(|attempt| attempt.worker));
        }
    }
    workers.into_iter().filter(|id| *id > 0).map(Part::Node).collect()
}

fn place(task: &Task) -> Option<u32> {
    task.instance.as_ref().map(|instance| instance.place)
}

fn is_leaving(task: &Task) -> bool {
    task.stop_wanted || task.instance.as_ref().is_some_and(|instance| instance.retired_ms > 0)
}

/// How an instance that is starting, or its predecessor among `ended`, was lost. That counts as no failure of a service.
fn loss(task: &Task, ended: &[Task]) -> Option<String> {
    let is_loss = |exit: &Exit| matches!(exit.reason(), Reason::Lost | Reason::LeaseEnded | Reason::Preempted);
    let is_lost = |other: &&Task| {
        let last = other.attempts.iter().rfind(|attempt| attempt.exit.is_some());
        last.is_some_and(|it| it.ended_ms >= task.submitted_ms && it.exit.as_ref().is_some_and(is_loss))
    };
    ended.iter().filter(|other| place(other) == place(task)).chain([task]).rfind(is_lost).and_then(last_exit)
}

/// What is wrong with an instance that may pass its health check.
fn impairment(task: &Task) -> Option<String> {
    let instance = task.instance.as_ref().filter(|_| task.phase() == TaskPhase::Running)?;
    match (&instance.vm, &instance.templates) {
        (Some(vm), _) if vm.state() == State::Paused => Some(format!("is paused: {}", vm.cause)),
        (Some(vm), _) if !vm.unreached.is_empty() => Some(format!("does not reach its network: {}", vm.unreached)),
        (_, Some(templates)) if !templates.error.is_empty() => {
            Some(format!("has stale templates: {}", templates.error))
        }
        _ => None,
    }
}

/// Whether an instance has failed again and again, and has not stayed healthy since.
pub fn keeps_failing(task: &Task, now: ClusterTime) -> bool {
    let Some(instance) = task.instance.as_ref().filter(|it| it.retired_ms == 0 && !task::is_ended(task)) else {
        return false;
    };
    let started = task::current(task).map_or(0, |attempt| attempt.started_ms);
    let has_recovered =
        instance.healthy && now.since(ClusterTime(instance.health_since_ms.max(started))) >= FAILURES_APART;
    task.failures >= UPDATE_FAILURES && !has_recovered
}

fn failing(task: &Task) -> String {
    format!("keeps failing, {} times so far: {}", task.failures, last_exit(task).unwrap_or_default())
}

fn last_exit(task: &Task) -> Option<String> {
    let exit = task.attempts.iter().rev().find_map(|attempt| attempt.exit.as_ref())?;
    Some(format!("{} {}", task::name(task), exit_text(exit)))
}
