//! The indexes of runs. Most follow from a run's row: [`take`](super::take) removes their keys, and
//! [`put`](super::put) adds them again.
//!
//! | tag in `RunIndexes` | key | value |
//! |---|---|---|
//! | `Stuck`, `Blocked`, `Queued`, `Retrying` | workflow, a zero byte, run | the run's key |
//! | `Failed` | calendar time of the end, run | the run's key |
//! | `Charged` | namespace, a zero byte, whether it is a call, calendar time of the end, run | the run's key |
//! | `Suspect` | host, whether the run is on trial, the change at which it started, run | the run's key |
//! | `Cancelling` | the run's key | whether by force |
//! | `TaskWaiter` | task, run, call | the run's key |
//! | `Timer` | run, calendar time, call | the timer |
//! | `Child` | run, number of the child | the child's key |
//! | `Promise` | run, hash of the promise's name | |
//! | `Task` | run, call, task | the pending call |
//! | `SignalKey` | run, hash of the idempotency key | hash of the signal |
//! | `SignalOrder` | run, number of the idempotency key | hash of the key |

use cairn_model::proto::v1::{Run, RunState};
use cairn_model::table::{KeyRange, Table, prefix_range};

use super::{object, quarantine, served_by};
use crate::table::number_key;

/// The first byte of a key in `RunIndexes`. The numbers are a stored format.
#[derive(Clone, Copy)]
pub(super) enum Tag {
    Stuck = 1,
    Blocked = 2,
    Queued = 3,
    Suspect = 4,
    Cancelling = 5,
    TaskWaiter = 6,
    SignalKey = 7,
    SignalOrder = 8,
    Failed = 9,
    Retrying = 10,
    Charged = 11,
    Timer = 12,
    Child = 13,
    Promise = 14,
    Task = 15,
}

impl Tag {
    pub(super) fn key(self, parts: &[&[u8]]) -> Vec<u8> {
        [&[self as u8], &parts.concat()[..]].concat()
    }

    pub(super) fn range(self, parts: &[&[u8]]) -> KeyRange {
        prefix_range(&self.key(parts))
    }
}

/// The index keys that follow from a run's row. `RunIndexes` exists if `is_durable`.
pub(super) fn of(run: &Run, is_durable: bool) -> Vec<(Table, Vec<u8>)> {
    let (number, is_running) = (number_key(run.number), run.state() == RunState::Running);
    let named = |tag: Tag| (Table::RunIndexes, tag.key(&[run.workflow.as_bytes(), &[0], &number]));
    let mut keys = Vec::new();
    if run.host > 0 {
        // A run that an operator has ended stays under its host, so that the host is notified.
        keys.push((Table::RunsHosted, [number_key(run.host), number_key(run.change)].concat()));
    } else if is_running && run.is_queued {
        keys.push(named(Tag::Queued));
    } else if is_running && object::is_admitted(run) {
        keys.push((Table::RunsWaiting, [&served_by(run)[..], &number].concat()));
    }
    if !is_durable {
        return keys;
    }
    keys.extend((run.state() == RunState::Stuck).then(|| named(Tag::Stuck)));
    keys.extend((is_running && !run.blocked.is_empty()).then(|| named(Tag::Blocked)));
    keys.extend((is_running && keeps_failing(run)).then(|| named(Tag::Retrying)));
    if !run.charged_to.is_empty() {
        let kind = [0, object::is_call(run).into()];
        keys.push((
            Table::RunIndexes,
            Tag::Charged.key(&[run.charged_to.as_bytes(), &kind, &number_key(run.ended_at_ms), &number]),
        ));
    }
    if super::is_reported_failure(run) {
        keys.push((Table::RunIndexes, Tag::Failed.key(&[&number_key(run.ended_at_ms), &number])));
    }
    if is_running && run.host > 0 && run.losses > 0 && !run.idle {
        let is_on_trial = [u8::from(quarantine::is_on_trial(run))];
        let key = Tag::Suspect.key(&[&number_key(run.host), &is_on_trial, &number_key(run.marked), &number]);
        keys.push((Table::RunIndexes, key));
    } else if is_running && !run.lost_hosts.is_empty() {
        // It executes on no host, and is listed last so that it can be acquitted. Only format 8 has `lost_hosts`.
        keys.push((Table::RunIndexes, Tag::Suspect.key(&[&number_key(u64::MAX), &[0], &number_key(0), &number])));
    }
    keys
}

/// Whether a step or a deployment has failed three times in a row. An attempt that found no instance is not counted,
/// and leaves only its error.
fn keeps_failing(run: &Run) -> bool {
    match run.invocation.as_ref().filter(|it| it.is_deployed) {
        Some(invocation) => !run.trouble.is_empty() && !matches!(invocation.failures, 1 | 2),
        None => run.pending.iter().any(|call| call.attempts >= 3),
    }
}
