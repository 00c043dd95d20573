//! Compares a restored state with what its workers report: what has happened after the backup, and what may repeat.

use std::collections::{BTreeMap, BTreeSet};

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::limits::RESTORE_FINDINGS_MAX;
use cairn_model::proto::v1::{
    FormerAttempt, FormerWork, GetRestoreReply, Head, JobSpec, RestoreFinding, RestoreRecord,
};
use cairn_model::rules::restore::{SHARES_REPOSITORY, release_of, repository_warning};
use cairn_model::rules::schedule::Schedule;
use cairn_model::rules::service::{hook_command, instance_of, owns_volume, volume_names, wanted};
use cairn_model::rules::volume::owner_prefix;
use cairn_model::time::WallTime;
use cairn_state::table::View;
use cairn_state::volume::guards;
use cairn_state::{calendar, job, restore, task, volume, worker};

/// Skipped times of a schedule that are counted.
const SKIPPED_MAX: usize = 100;

/// The state of the latest restore. After the release, only the guards of volumes are still of interest.
///
/// `lacks_sealing_key` says that the answering server cannot open all secrets.
pub fn status(head: &Head, rows: &View, lacks_sealing_key: bool) -> Result<GetRestoreReply, Fault> {
    let record = restore::record(rows)?;
    let mut review = Review {
        rows,
        record: record.clone().unwrap_or_default(),
        findings: BTreeMap::new(),
        returned: BTreeSet::new(),
        running_jobs: BTreeSet::new(),
        last_instances: BTreeMap::new(),
        unknown_volumes: BTreeMap::new(),
        succeeded: BTreeMap::new(),
        last_releases: BTreeMap::new(),
    };
    let mut returned_workers = 0;
    restore::each_return(rows, |id, work| {
        returned_workers += 1;
        if restore::is_held(head) { review.read_report(id, work) } else { Ok(()) }
    })?;
    review.check_volumes()?;
    if restore::is_held(head) {
        review.check_workers()?;
        review.check_jobs(calendar::now(head).unwrap_or_default())?;
        review.check_tasks()?;
        for job in restore::backed_up_jobs(rows)? {
            review.note(SHARES_REPOSITORY, &job, repository_warning(&job));
        }
        if head.runs_live > 0 {
            let text = format!(
                "{} runs go on from the backup, and their later steps may repeat; see: cairn workflow list",
                head.runs_live
            );
            review.note("may_repeat", "workflows", text);
        }
        if lacks_sealing_key {
            review.decide(
                "sealing_key_missing",
                "secrets",
                "jobs with secrets cannot start; see: cairn cluster status".into(),
            );
        }
    }
    let mut findings = Vec::from_iter(review.findings.into_values());
    findings.sort_by_key(|finding| !finding.needs_decision);
    let omitted = findings.len().saturating_sub(RESTORE_FINDINGS_MAX) as u64;
    findings.truncate(RESTORE_FINDINGS_MAX);
    Ok(GetRestoreReply { record, hold: head.hold, returned_workers, findings, omitted })
}

struct Review<'a> {
    rows: &'a View,
    record: RestoreRecord,
    /// One for each kind and subject.
    findings: BTreeMap<(&'static str, String), RestoreFinding>,
    /// The former ids of the workers that have returned.
    returned: BTreeSet<u64>,
    running_jobs: BTreeSet<String>,
    /// Each service's newest attempt that has ended.
    last_instances: BTreeMap<String, FormerAttempt>,
    /// The volumes from after the backup, and their workers.
    unknown_volumes: BTreeMap<String, NodeId>,
    /// The names of tasks, by their ids in the old cluster.
    succeeded: BTreeMap<u64, String>,
    /// The generation and the release of each volume's newest copy.
    last_releases: BTreeMap<String, (u64, u64)>,
}

impl Review<'_> {
    fn note(&mut self, kind: &'static str, subject: &str, text: String) -> &mut RestoreFinding {
        // Workers choose the names that they report.
        let subject = task::cut(subject, 200).to_owned();
        let finding = RestoreFinding { kind: kind.into(), subject: subject.clone(), text, needs_decision: false };
        self.findings.entry((kind, subject)).or_insert(finding)
    }

    fn decide(&mut self, kind: &'static str, subject: &str, text: String) {
        self.note(kind, subject, text).needs_decision = true;
    }

    fn read_report(&mut self, id: NodeId, work: FormerWork) -> Result<(), Fault> {
        self.returned.insert(work.worker);
        for attempt in &work.attempts {
            if attempt.has_succeeded {
                self.succeeded.insert(attempt.task, attempt.name.clone());
            }
            // The tasks of a job's runs are numbered like instances, and have no release.
            let of_service = instance_of(&attempt.name).filter(|_| attempt.release > 0);
            match of_service {
                Some((job, _)) if attempt.is_running => {
                    self.running_jobs.insert(job.into());
                    self.compare_instance(job, attempt)?;
                }
                Some((job, _)) if self.last_instances.get(job).is_none_or(|last| last.token < attempt.token) => {
                    self.last_instances.insert(job.into(), attempt.clone());
                }
                None if attempt.token > self.record.last_token => {
                    let end = if attempt.has_succeeded { "succeeded" } else { "was started" };
                    let name = &attempt.name;
                    let worker = worker::title_of(self.rows, id)?;
                    let text = format!("{name:.200} {end} on worker {worker} after the backup");
                    self.note("ran_after_backup", name.split('/').next().unwrap_or_default(), text);
                }
                Some(_) | None => {}
            }
        }
        for copy in work.volumes {
            if copy.generation > self.record.last_token && volume::find(self.rows, &copy.name)?.is_none() {
                let text = format!(
                    "the backup lacks this volume; to use it: cairn volume adopt {:.200} --worker {id}",
                    copy.name
                );
                self.note("volume_unknown", &copy.name, text);
                self.unknown_volumes.insert(copy.name.clone(), id);
            }
            let known = self.last_releases.entry(copy.name).or_default();
            *known = (copy.generation, copy.release).max(*known);
        }
        Ok(())
    }

    fn compare_instance(&mut self, name: &str, attempt: &FormerAttempt) -> Result<(), Fault> {
        let row = job::find(self.rows, name)?;
        // A worker keeps the attempts of a job that was removed before the backup for a while.
        if row.is_none() && !attempt.is_running && attempt.token <= self.record.last_token {
            return Ok(());
        }
        // The operator may have deployed it under the hold, and then stopped it on purpose.
        let is_known = |row: &cairn_model::proto::v1::Job| !row.stopped || row.updated_ms >= self.record.restored_ms;
        let Some(row) = row.filter(|row| is_known(row) || attempt.token <= self.record.last_token) else {
            let text = "it was started after the backup, and will not run after the release; deploy its file";
            self.note("job_unknown", name, text.into()).needs_decision = attempt.is_running;
            return Ok(());
        };
        let release = release_of(&job::spec(self.rows, &row)?);
        if attempt.token > self.record.last_token && attempt.release != release {
            if !restore::releases_in_backup(self.rows, &self.record, name)?.contains(&release) {
                self.note(
                    "job_changed",
                    name,
                    "the file that was deployed after the restore differs from what runs".into(),
                );
            } else {
                let text =
                    "it has run another release than the backup's, to which it would go back; deploy its current file";
                self.decide("job_changed", name, text.into());
            }
        }
        Ok(())
    }

    fn check_volumes(&mut self) -> Result<(), Fault> {
        for volume in volume::all(self.rows)?.into_iter().filter(|volume| volume.guard.is_some()) {
            if let Some(text) = guards::orphan_obstacle(self.rows, &volume)? {
                self.decide("volume_orphaned", &volume.owner(), text);
            }
            let Some(row) = job::find(self.rows, &volume.job)? else { continue };
            let stored = volume.manifest.as_ref().map_or(0, |manifest| manifest.release);
            let last = self.last_releases.get(&volume.name).map_or(stored, |(_, release)| *release);
            if let Some(text) = guards::release_obstacle(&volume, release_of(&job::spec(self.rows, &row)?), last) {
                self.decide("volume_newer", &volume.owner(), text);
            }
        }
        Ok(())
    }

    fn check_workers(&mut self) -> Result<(), Fault> {
        for id in self.record.workers.clone() {
            if !self.returned.contains(&id) {
                let text = "it has not returned, and its instances may still run. Unless its machine is gone, restart it, with a new \
                            join token if it had one, and give it half a minute";
                self.decide(
                    "worker_missing",
                    &format!("worker {}", worker::title_of(self.rows, NodeId(id))?),
                    text.into(),
                );
            }
        }
        Ok(())
    }

    /// Checks the instances that get their volume's row, and so its guard, only at the release.
    fn check_new_instances(&mut self, job: &str, spec: &JobSpec) -> Result<(), Fault> {
        let Some(service) = &spec.service else { return Ok(()) };
        let prefix = owner_prefix(job, None);
        let mut orphaned = Vec::new();
        for (name, worker) in self.unknown_volumes.clone() {
            let place = name.strip_prefix(&prefix).and_then(|rest| rest.rsplit_once('-')?.0.parse::<u32>().ok());
            let owner = match place {
                Some(_) if service.on_all_workers => format!("{job}/{worker}"),
                Some(place) if place < service.count => format!("{job}/{place}"),
                _ => continue,
            };
            if volume::of_owner(self.rows, &owner)?.is_none() {
                self.findings.remove(&("volume_unknown", name.clone()));
                let text =
                    format!("it would wait for its volume; first: cairn volume adopt {name:.200} --worker {worker}");
                self.decide("volume_orphaned", &owner, text);
                orphaned.push(owner);
            }
        }

        let is_worker_missing = !self.record.workers.iter().all(|id| self.returned.contains(id));
        let mut starts_empty = false;
        for place in (0..service.count).filter(|place| owns_volume(spec, *place) && !volume_names(spec).is_empty()) {
            let owner = format!("{job}/{place}");
            starts_empty |=
                !orphaned.contains(&owner) && volume::of_owner(self.rows, &owner)?.is_none_or(|it| !it.is_made);
        }
        let subject = if starts_empty {
            "an instance"
        } else if service.on_all_workers && is_worker_missing && spec.backup.is_some() {
            "the instance on a worker that replaces a missing one"
        } else {
            return Ok(());
        };
        // Its data may be in the job's backups, also if it was on a worker that the cluster's backup does not know.
        let text = format!("{subject} starts on a new, empty volume; to restore a backup first: cairn job stop {job}");
        self.note("volume_empty", job, text).needs_decision = spec.backup.is_some();
        Ok(())
    }

    fn check_jobs(&mut self, now: WallTime) -> Result<(), Fault> {
        // After a power cut, no instance runs.
        for (name, attempt) in std::mem::take(&mut self.last_instances) {
            if !self.running_jobs.contains(&name) {
                self.compare_instance(&name, &attempt)?;
            }
        }
        for row in job::all(self.rows)?.into_iter().filter(|row| !row.stopped) {
            let name = &row.name;
            let spec = job::spec(self.rows, &row)?;
            self.check_new_instances(name, &spec)?;
            if wanted(&row, &spec) > 0 && !self.running_jobs.contains(name) {
                self.note(
                    "job_starts",
                    name,
                    format!("no returned worker runs it; to keep it from starting: cairn job stop {name}"),
                );
            }
            if !hook_command(&spec).is_empty()
                && row.rollout.as_ref().is_some_and(|it| !it.hook_succeeded && it.hook == 0)
            {
                self.note(
                    "may_repeat",
                    &format!("{name}/before"),
                    "this migration runs at the release, and may have run before".into(),
                );
            }
            let Some(schedule) = Schedule::read(&spec.schedule, &spec.timezone).ok().filter(|_| !row.paused) else {
                continue;
            };
            let skipped = Vec::from_iter(schedule.upcoming(&row).take_while(|time| *time <= now).take(SKIPPED_MAX));
            if let Some(first) = skipped.first() {
                let count = if skipped.len() < SKIPPED_MAX {
                    skipped.len().to_string()
                } else {
                    format!("{SKIPPED_MAX} or more")
                };
                let text = format!(
                    "{count} from {} on; to run it once after the release: cairn job trigger {name}",
                    schedule.text(*first)
                );
                self.note("times_skipped", name, text);
            }
        }
        Ok(())
    }

    fn check_tasks(&mut self) -> Result<(), Fault> {
        task::each_live(self.rows, |live| {
            let is_harmless =
                live.instance.is_some() || live.prepares_on > 0 || cairn_model::rules::backup::work(&live).is_some();
            if is_harmless || live.stop_wanted || live.submitted_at_ms > self.record.backup_ms {
                return;
            }
            let name = task::name(&live);
            let stop = format!("to prevent that: cairn task stop {}", live.id);
            if self.succeeded.get(&live.id).is_some_and(|other| other == name) {
                self.decide(
                    "would_repeat",
                    name,
                    format!("it has succeeded after the backup, and would run again; {stop}"),
                );
            } else {
                self.note(
                    "may_repeat",
                    name,
                    format!("it had not ended in the backup, and runs at the release; {stop}"),
                );
            }
        })
    }
}
