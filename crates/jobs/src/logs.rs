//! Which attempts a request for output means.

use std::collections::BTreeMap;

use cairn_model::proto::v1::{Attempt, GetJobReply, JobRun, Task};
use cairn_model::rules::task::{is_ended, name};

/// Without either, each task's latest attempt is meant.
#[derive(Clone, Copy, Default)]
pub struct Scope {
    /// Every attempt that has run since then, in seconds since the Unix epoch.
    pub since_s: Option<u32>,
    /// The attempt before the latest; of an instance, the latest that has ended.
    pub is_previous: bool,
}

impl Scope {
    /// Whether output from this second is meant. 0 is a time that is not known.
    pub fn covers(self, at_s: u64) -> bool {
        at_s == 0 || at_s >= self.since_s.unwrap_or(0).into()
    }

    /// The attempts of one task, the oldest first.
    pub fn of_task(self, task: &Task) -> Vec<&Attempt> {
        let attempts = task.attempts.iter();
        match self.since_s {
            Some(_) if !self.is_previous => attempts.filter(|it| self.covers(it.ended_at_ms / 1_000)).collect(),
            _ => attempts.rev().nth(self.is_previous.into()).into_iter().collect(),
        }
    }

    /// The attempts of a service's instances, and of its `update.before`.
    pub fn of_service(self, reply: &GetJobReply) -> Vec<(&Task, &Attempt)> {
        let instances =
            reply.instances.iter().filter(|task| !is_ended(task) || self.is_previous || self.since_s.is_some());
        if !self.is_previous {
            let tasks = reply.hook.iter().chain(instances);
            return tasks.flat_map(|task| self.of_task(task).into_iter().map(move |it| (task, it))).collect();
        }
        let mut ended: Vec<_> = instances
            .flat_map(|task| task.attempts.iter().filter(|it| it.exit.is_some()).map(move |it| (task, it)))
            .collect();
        ended.sort_by_key(|(_, attempt)| attempt.ended_ms);
        BTreeMap::from_iter(ended.into_iter().map(|it| (name(it.0), it))).into_values().collect()
    }

    /// The run with this number, or else those since the time, or else the newest.
    pub fn runs(self, reply: &GetJobReply, number: Option<u64>) -> Vec<&JobRun> {
        match (number, self.since_s) {
            (Some(number), _) => reply.runs.iter().filter(|run| run.run == number).collect(),
            (None, Some(_)) => reply.runs.iter().filter(|run| self.covers(run.ended_ms / 1_000)).collect(),
            (None, None) => reply.runs.last().into_iter().collect(),
        }
    }
}
