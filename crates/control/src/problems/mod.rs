//! The list of what is wrong, which the dashboard, the alerts, `cairn top` and `cairn cluster status --check` share.
//!
//! The rules are pure functions of the state and of what nodes have answered. `api::problem_survey` gathers those.

pub mod applications;
mod backups;
mod damage;
pub mod history;
mod jobs;
mod namespaces;
mod projects;
mod ranking;
mod routes;
mod runs;
mod tokens;
mod volumes;
mod workers;

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_model::error::Fault;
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
    /// The problems of all scopes, in the order of discovery until `rank` is called.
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
        history::examine_webhook(head, rows, now, &mut findings)?;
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
            let text = "The cluster is held after a restore, and starts nothing.";
            let problem = Problem::new(Kind::RestoreHeld, Subject::Member, "cluster", text);
            findings.problems.push(problem.with_remedy("See: cairn restore status"));
        } else {
            routes::examine(head, rows, &mut findings)?;
        }
        Ok(findings)
    }

    /// Adds the problems that the members' answers show, with what the state knows of those nodes.
    pub fn add_members(&mut self, rows: &View, mut problems: Vec<Problem>) -> Result<(), Fault> {
        workers::add_advice(rows, problems.iter_mut().filter(|problem| problem.kind == Kind::MemberUnreachable))?;
        // A node's own answer says more than its lease, so it comes first among the causes.
        self.problems.splice(0..0, problems);
        Ok(())
    }

    /// Finds the problems that others explain. Puts the worst first, each followed by those that it causes.
    pub fn rank(&mut self) {
        ranking::rank(&mut self.problems);
    }

    fn count(&mut self, subject: Subject, scope: Scope, count: u64) {
        *self.counts.entry((subject, scope)).or_default() += count;
    }
}
