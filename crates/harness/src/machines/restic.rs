//! Repositories of backups, and what the cluster must know of them (promised in docs/reference/repositories.md).

use std::collections::{BTreeMap, BTreeSet};

use cairn_control::problems::Findings;
use cairn_model::problems::Kind;
use cairn_model::proto::v1::{BackupReport, BackupSource, BackupVerb, BackupWork, Head, StoredBackup, Task};
use cairn_model::rules::namespace;
use cairn_model::time::ClusterTime;
use cairn_state::{calendar, job};

use crate::Cluster;
use crate::models::Broken;

const EXPECTED: &str = "a maintenance looks for every reported backup";
const MISSED: &str = "a lost backup is a problem";

/// All repositories, by id.
#[derive(Clone, Default)]
pub(crate) struct Restic {
    repositories: BTreeMap<String, Repository>,
    stored: u64,
    /// What the tasks of this turn have found wrong in their orders.
    broken: Option<Broken>,
    /// The addresses at which a maintenance of this turn has missed a backup, with their namespaces.
    missed: Vec<(String, String)>,
}

#[derive(Clone, Default)]
struct Repository {
    snapshots: BTreeSet<String>,
    /// The backups that were reported and not forgotten, each with the last task that existed then.
    reported: Vec<(StoredBackup, u64)>,
}

impl Restic {
    pub(crate) fn lose_backups(&mut self) {
        self.repositories.values_mut().for_each(|repository| drop(repository.snapshots.pop_first()));
    }

    /// Does a task's work on a worker. Returns its report, unless it fails.
    pub(super) fn run(&mut self, task: &Task, work: &BackupWork, worker: u64, head: &Head) -> Option<BackupReport> {
        // A path leads to each worker's own disk.
        let place = if work.repository.starts_with('/') { worker } else { 0 };
        let id = format!(
            "{:08x}",
            work.repository.bytes().fold(place, |sum, byte| sum.wrapping_mul(31) ^ u64::from(byte)) as u32
        );
        let exists = self.repositories.contains_key(&id);
        let expected = work.expected.clone().unwrap_or_default();
        let is_expected =
            if exists { expected.ids.is_empty() || expected.ids.contains(&id) } else { !expected.is_known };
        if !is_expected && !work.accepts_repository {
            return None;
        }
        let mut report = BackupReport { number: 1, repository_id: id.clone(), ..BackupReport::default() };
        match work.verb() {
            BackupVerb::Store => {
                let repository = self.repositories.entry(id).or_default();
                for BackupSource { source, .. } in cairn_model::rules::backup::sources(work) {
                    self.stored += 1;
                    let at_ms = calendar::now(head).unwrap_or_default().0;
                    let stored =
                        StoredBackup { id: format!("{:08x}", self.stored), at_ms, source, ..Default::default() };
                    repository.snapshots.insert(stored.id.clone());
                    repository.reported.push((stored.clone(), head.tasks_submitted));
                    match report.stored {
                        None => report.stored = Some(stored),
                        Some(_) => report.stored_companions.push(stored),
                    }
                }
                report.is_captured = true;
            }
            BackupVerb::Maintain if exists => self.maintain(task, work, &mut report),
            BackupVerb::List if exists => {}
            _ => return None,
        }
        Some(report)
    }

    fn maintain(&mut self, task: &Task, work: &BackupWork, report: &mut BackupReport) {
        (report.is_checked, report.is_compared) = (true, true);
        report.read_shares.clone_from(&work.shares);
        let Some(expected) = work.backups.as_ref().filter(|it| it.repository_id == report.repository_id) else {
            return;
        };
        let repository = self.repositories.get_mut(&report.repository_id).unwrap();
        let within = namespace::of(&work.source);
        for (backup, last_task) in &repository.reported {
            if *last_task < task.id && namespace::of(&backup.source) == within && !expected.ids.contains(&backup.id) {
                self.broken =
                    Some((EXPECTED, format!("task {} expects {:?}, and not {backup:?}", task.id, expected.ids)));
            }
        }
        let gone = Vec::from_iter(expected.ids.iter().filter(|id| !repository.snapshots.contains(*id)).cloned());
        if expected.forgets_missing {
            repository.reported.retain(|(backup, _)| !gone.contains(&backup.id));
            report.forgotten = gone;
        } else if !gone.is_empty() {
            self.missed.push((within.into(), work.repository.clone()));
            report.missing = gone;
        }
    }

    /// Checks the cluster after it has got the reports of a turn.
    pub(crate) fn check(&mut self, cluster: &Cluster) -> Result<(), Broken> {
        if let Some(broken) = self.broken.take() {
            return Err(broken);
        }
        for (within, address) in std::mem::take(&mut self.missed) {
            let (head, rows) = cluster.view();
            let mut is_used = false;
            for job in job::all(&rows).unwrap().iter().filter(|job| !job.removed && namespace::of(&job.name) == within)
            {
                is_used |= job::spec(&rows, job).unwrap().backup.is_some_and(|policy| policy.repository == address);
            }
            let problems = Findings::of_state(&head, &rows, ClusterTime(cluster.now_ms)).unwrap().problems;
            if is_used && !problems.iter().any(|problem| problem.kind == Kind::BackupRepository) {
                return Err((MISSED, format!("{address} lacks a backup, and the problems are {problems:?}")));
            }
        }
        Ok(())
    }
}
