//! Which workers prepare a package before an instance is stopped for its successor.

use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{ChangeInstances, Package, Preparation, Task, TaskPhase};
use cairn_model::rules::package;
use cairn_state::task;

use super::view::{ServiceView, Version};

/// The preparations that one decision needs. It discards the others.
pub(super) struct Preparations<'a> {
    view: &'a ServiceView<'a>,
    used: Vec<u64>,
    new: Vec<Preparation>,
}

/// How far a worker is with a successor's package.
pub(super) enum Readiness {
    Ready,
    UnderWay,
    /// It is retried.
    Failing(String),
}

impl<'a> Preparations<'a> {
    pub(super) fn new(view: &'a ServiceView<'a>) -> Self {
        Self { view, used: Vec::new(), new: Vec::new() }
    }

    /// Begins or keeps the preparation of `successor` on a worker.
    pub(super) fn require(&mut self, successor: &Task, version: Version, worker: u64) -> Readiness {
        let Some(package) = package::of(successor) else { return Readiness::Ready };
        let Some(found) = self.view.preparations_of(package).find(|task| task.prepares_on == worker) else {
            let wanted = Preparation { worker, is_good: version == Version::Good };
            if !self.new.contains(&wanted) {
                self.new.push(wanted);
            }
            return Readiness::UnderWay;
        };
        self.used.push(found.id);
        match found.phase() {
            TaskPhase::Succeeded => Readiness::Ready,
            _ => failure(found).map_or(Readiness::UnderWay, Readiness::Failing),
        }
    }

    pub(super) fn finish(self, change: &mut ChangeInstances) {
        let is_stopping = |task: &Task| task.stop_wanted && !task::is_ended(task);
        let unused = self.view.preparations.iter().filter(|task| !self.used.contains(&task.id) && !is_stopping(task));
        change.unprepare = unused.map(|task| task.id).collect();
        change.prepare = self.new;
    }
}

impl ServiceView<'_> {
    /// The preparations of a package that have succeeded, or still may.
    fn preparations_of(&self, package: &Package) -> impl Iterator<Item = &Task> {
        let is_good = |task: &&Task| task.phase() == TaskPhase::Succeeded || !task::is_ended(task) && !task.stop_wanted;
        self.preparations.iter().filter(is_good).filter(move |task| package::of(task) == Some(package))
    }

    /// Those of the newest version.
    pub(super) fn newest_preparations(&self) -> impl Iterator<Item = &Task> {
        let package = self.spec.steps.first().and_then(|step| step.options.as_ref()?.package.as_ref());
        package.into_iter().flat_map(|package| self.preparations_of(package))
    }
}

/// Why the last attempt of a preparation has failed.
pub(super) fn failure(preparation: &Task) -> Option<String> {
    let exit = preparation.attempts.iter().rev().find_map(|attempt| attempt.exit.as_ref())?;
    let worker = preparation.prepares_on;
    (exit.reason() == Reason::NotStarted).then(|| format!("worker {worker} cannot prepare it: {}", exit.message))
}
