//! The list of what is wrong, which the dashboard, the alerts, `cairn top` and `cairn cluster status --check` share.
//!
//! The rules are pure functions of the state and of what nodes have answered. `api::survey` gathers those.

pub mod applications;
mod backups;
mod damage;
mod jobs;
mod namespaces;
mod projects;
mod routes;
mod runs;
mod tokens;
mod workers;

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::natural;
use cairn_model::problems::{Kind, Problem, Scope, Subject};
use cairn_model::proto::v1::Head;
use cairn_model::time::ClusterTime;
use cairn_state::table::View;

pub use self::jobs::keeps_failing;
pub use self::runs::add_stranded_runs;

/// How long a failed run and a rollback stay in the list. No later success clears them.
const RECENT: Duration = Duration::from_secs(3_600);

/// The problems, and the number of things that were examined.
#[derive(Default)]
pub struct Findings {
    /// The problems of all scopes, in the order of discovery until `sort` is called.
    pub problems: Vec<Problem>,
    /// How many objects were examined, with or without a problem, by subject and scope.
    pub counts: BTreeMap<(Subject, Scope), u64>,
}

impl Findings {
    /// Examines the state. It reads all live tasks: run it on the pool.
    pub fn of_state(head: &Head, rows: &View, now: ClusterTime) -> Result<Self, Fault> {
        let mut findings = Self::default();
        damage::examine(head, rows, &mut findings)?;
        namespaces::examine(rows, &mut findings)?;
        tokens::examine(head, rows, now, &mut findings)?;
        workers::examine(head, rows, &mut findings)?;
        jobs::examine(head, rows, now, &mut findings)?;
        projects::examine(rows, &mut findings)?;
        runs::examine(head, rows, now, &mut findings)?;
        if cairn_state::restore::is_held(head) {
            // No worker is registered and nothing is placed, for this one reason.
            findings.problems.retain(|it| {
                let is_of_backups = matches!(it.kind, Kind::VolumeBackup | Kind::BackupRepository);
                !is_of_backups && !matches!(it.kind, Kind::WorkerOffline | Kind::TasksWait | Kind::ServiceDegraded)
            });
            let text = "The cluster is held after a restore, and starts nothing. See: cairn restore status".to_owned();
            findings.problems.push(Problem::new(Kind::RestoreHeld, Subject::Member, "cluster", text));
        } else {
            routes::examine(head, rows, &mut findings)?;
        }
        Ok(findings)
    }

    /// Puts critical problems first, then orders by subject, then by name in natural order.
    pub fn sort(&mut self) {
        self.problems.sort_by_cached_key(|it| (!it.kind.is_critical(), it.subject, natural::key(&it.name)));
    }

    fn count(&mut self, subject: Subject, scope: Scope, count: u64) {
        *self.counts.entry((subject, scope)).or_default() += count;
    }
}
