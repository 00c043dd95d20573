//! The released programs of the workflow load, and the functions that take them.

use std::sync::Arc;

use cairn_model::io::RngStream;
use cairn_model::proto::v1::change_run::Change;
use cairn_sdk::client::Client;
use serde::{Deserialize, Serialize};

use crate::load::workflows::program::{self, Came, Features};
use crate::oracle::Violations;
use crate::oracle::workflows::{self as oracle, Ledger, Life};

/// One operation of a run's program.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Op {
    /// A step of so many milliseconds, which sometimes fails after its effect.
    Step(u64),
    /// This many concurrent steps.
    Steps(u64),
    /// A step that always fails; with `true`, by an error that is not retried.
    Fail(bool),
    /// A step whose first attempt hangs.
    Hang,
    /// A step that kills its host.
    Poison,
    /// Sets a key of its own.
    Put,
    /// Sets the key that all runs share.
    Count,
    /// Creates a key by a transaction, and deletes it.
    Scratch,
    /// Reads the run's time and a random number.
    Draw,
    /// Sleeps for so many milliseconds.
    Sleep(u64),
    /// Waits for a signal, for so many milliseconds at most.
    Race(u64),
    /// Asks for two signals, sleeps, and then takes one of them. Hosts poll the two in different orders.
    LateRace,
    /// Waits for two signals that never come, after a call that it never awaits.
    Forever,
    /// Waits for a child run.
    Child(Vec<Op>),
    /// Starts a helper, and signals it.
    Helper,
    /// Submits a task.
    Submit,
    /// Waits for a task that exits with this status.
    Task(i32),
    /// Restarts with the rest of the program; with `true`, on the newest version.
    Restart(bool),
}

impl From<&Op> for program::Op {
    fn from(op: &Op) -> Self {
        match op {
            Op::Step(span_ms) => Self::Step(*span_ms),
            Op::Steps(count) => Self::Steps(*count),
            Op::Fail(is_final) => Self::Fail(*is_final),
            Op::Hang => Self::Hang,
            Op::Poison => Self::Poison,
            Op::Put => Self::Put,
            Op::Count => Self::Count,
            Op::Scratch => Self::Scratch,
            Op::Draw => Self::Draw,
            Op::Sleep(span_ms) => Self::Sleep(*span_ms),
            Op::Race(span_ms) => Self::Race(*span_ms),
            Op::LateRace => Self::LateRace,
            Op::Forever => Self::Forever,
            Op::Child(ops) => Self::Child(to_private(ops)),
            Op::Helper => Self::Helper,
            Op::Submit => Self::Submit,
            Op::Task(status) => Self::Task(*status),
            Op::Restart(on_newest) => Self::Restart(*on_newest),
        }
    }
}

fn to_private(ops: &[Op]) -> Vec<program::Op> {
    ops.iter().map(program::Op::from).collect()
}

/// Leaves out the operations that [`Op`] cannot express.
fn to_released(ops: &[program::Op]) -> Vec<Op> {
    let mut released = Vec::new();
    for op in ops {
        released.push(match op {
            program::Op::Step(span_ms) => Op::Step(*span_ms),
            program::Op::Steps(count) => Op::Steps(*count),
            program::Op::Fail(is_final) => Op::Fail(*is_final),
            program::Op::Hang => Op::Hang,
            program::Op::Poison => Op::Poison,
            program::Op::Put => Op::Put,
            program::Op::Count => Op::Count,
            program::Op::Scratch => Op::Scratch,
            program::Op::Draw => Op::Draw,
            program::Op::Sleep(span_ms) => Op::Sleep(*span_ms),
            program::Op::Race(span_ms) => Op::Race(*span_ms),
            program::Op::LateRace => Op::LateRace,
            program::Op::Forever => Op::Forever,
            program::Op::Child(ops) => Op::Child(to_released(ops)),
            program::Op::Helper => Op::Helper,
            program::Op::Submit => Op::Submit,
            program::Op::Task(status) => Op::Task(*status),
            program::Op::Restart(on_newest) => Op::Restart(*on_newest),
            program::Op::AbandonChild | program::Op::TasksOverQuota(_) | program::Op::Close => continue,
        });
    }
    released
}

/// Draws a program.
pub fn draw(rng: &mut RngStream, features: Features, depth: u32) -> Vec<Op> {
    to_released(&program::draw(rng, features, depth))
}

/// Starts a program.
pub fn start(ops: &[Op]) -> Change {
    crate::load::workflows::start(&to_private(ops))
}

/// Whether this is a valid outcome of the operation, apart from cancellations.
pub fn may_come(op: &Op, came: &Came, features: Features) -> bool {
    program::may_come(&op.into(), came, features)
}

/// Whether a program kills its hosts.
pub fn is_poison(ops: &[Op]) -> bool {
    oracle::is_poison(&to_private(ops))
}

impl Life {
    /// Notes that a run begins an operation.
    pub fn begin_op(&self, run: &str, op: &Op) {
        self.begin_operation(run, &op.into());
    }

    /// Notes the outcome of a run's operation.
    pub fn end_op(&self, run: &str, number: usize, op: &Op, came: &Came) {
        self.end_operation(run, number, &op.into(), came);
    }
}

/// What is known of a top run that was started.
#[derive(Clone, Debug, Default)]
pub struct Started {
    /// Its program.
    pub ops: Vec<Op>,
    /// The signals that it certainly got.
    pub signals: Vec<u64>,
}

/// Drives all runs to their end on a healed cluster, and checks their outcomes.
#[allow(missing_docs)] // the load's records, as it leaves them
pub struct Check<'a> {
    pub client: Client,
    pub ledger: Arc<Ledger>,
    pub started: Vec<Started>,
    pub features: Features,
    pub has_user: bool,
    pub violations: &'a Violations,
}

impl Check<'_> {
    /// # Errors
    /// Runs do not end, or the cluster does not answer.
    pub async fn run(&self) -> Result<(), String> {
        let convert = |run: &Started| oracle::Started { ops: to_private(&run.ops), signals: run.signals.clone() };
        let check = oracle::Check {
            client: self.client.clone(),
            ledger: self.ledger.clone(),
            started: self.started.iter().map(convert).collect(),
            features: self.features,
            has_user: self.has_user,
            violations: self.violations,
        };
        check.run().await
    }
}

#[cfg(test)]
mod tests {
    use cairn_model::io::Rng;

    use super::*;

    #[test]
    fn a_released_program_keeps_its_operations() {
        let mut rng = Rng::from_seed([1; 32]).stream("programs");
        for _ in 0..200 {
            let ops = draw(&mut rng, Features { is_modern: true, has_quota: false }, 0);
            assert_eq!(serde_json::to_string(&to_private(&ops)).unwrap(), serde_json::to_string(&ops).unwrap());
        }
    }
}
