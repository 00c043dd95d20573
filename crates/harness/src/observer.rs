//! What a run tells the oracles outside this crate.

use cairn_model::entry::{Entry, Outcome};
use cairn_model::proto::v1::Task;

use crate::World;

/// Watches a run.
#[allow(unused_variables)] // the default hooks do nothing
pub trait Observer {
    /// A promise does not hold. The run must not go on.
    fn on_violation(&self, promise: &'static str, what: String) -> !;

    /// An entry was applied at this time.
    fn on_entry(&self, entry: &Entry, outcome: &Outcome, now_ms: u64) {}

    /// Something has happened outside the state.
    fn on_news(&self, news: &News, world: &World) {}

    /// The workers and the leader have taken a turn.
    fn on_tick(&self, world: &World) {}
}

/// Something that has really happened, whatever the state says.
#[derive(Clone, Debug)]
pub enum News {
    /// A worker has started the current attempt of this task.
    Launched(Box<Task>),
    /// The program of the attempt with this token has begun to answer.
    Answers(u64),
    /// It has stopped answering.
    Hangs(u64),
    /// Its worker has asked it to stop.
    IsStopped(u64),
    /// It has ended, with a status if it has exited by itself.
    Ended {
        /// The attempt's task.
        task: u64,
        /// The attempt.
        token: u64,
        /// The exit status.
        code: Option<i32>,
    },
    /// This worker has lost its power or its link.
    WorkerFailed(u64),
    /// The leader has changed, or was slow.
    LeaderFailed,
}

/// The observer of tests.
pub struct Panics;

impl Observer for Panics {
    fn on_violation(&self, promise: &'static str, what: String) -> ! {
        panic!("{promise}: {what}")
    }
}
