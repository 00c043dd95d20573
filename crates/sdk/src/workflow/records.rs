//! The records that a workflow host sends on behalf of a handler, and the names of calls.

use bytes::Bytes;
use cairn_model::limits::{REQUEST_BYTES_MAX, RUN_ERROR_BYTES_MAX};
use cairn_model::proto::v1::run_entry::Kind;
use cairn_model::proto::v1::run_record::Kind as Said;
use cairn_model::proto::v1::{self, RunName, RunRecord};
use cairn_model::rules::{command, task};
use cairn_model::wire::Wire as _;

/// A record that has no sequence number yet.
pub(super) struct Record {
    pub(super) call: u64,
    pub(super) name: String,
    /// How many journal entries the handler had consumed when the record was made.
    pub(super) seen: u64,
    pub(super) said: Said,
    pub(super) yields_to_cancel: bool,
    pub(super) is_repeat: bool,
}

impl Record {
    /// Creates a record about the run as a whole rather than one call.
    pub(super) fn of_run(said: Said) -> Self {
        Self { call: 0, name: String::new(), seen: 0, said, yields_to_cancel: false, is_repeat: false }
    }

    /// Converts to the wire format. `number` is the record's sequence number under the run's fencing token.
    pub(super) fn numbered(self, run: &v1::Run, number: u64) -> RunRecord {
        let Self { call, name, seen, said, yields_to_cancel, is_repeat } = self;
        RunRecord {
            run: Some(RunName { workflow: run.workflow.clone(), id: run.id.clone() }),
            fence: run.fence,
            number,
            call,
            name,
            seen,
            kind: Some(said),
            yields_to_cancel,
            is_repeat,
            ..RunRecord::default()
        }
    }
}

/// The user-facing name of an entry kind.
pub(super) fn word(kind: Kind) -> &'static str {
    match kind {
        Kind::Step => "step",
        Kind::Sleep => "sleep",
        Kind::Signal => "signal",
        Kind::Change => "change",
        Kind::Child => "run",
        Kind::Task => "task",
        Kind::Start => "start",
        Kind::Cancel => "cancel",
        Kind::SetAside => "set aside",
        Kind::Command => "command",
        Kind::Answer => "answer",
        Kind::End => "end",
        Kind::Unspecified => "something of a newer version",
    }
}

pub(super) fn named(kind: Kind, name: &str) -> String {
    if kind == Kind::Answer && !name.is_empty() {
        return format!("{name:?}");
    }
    if name.is_empty() { word(kind).into() } else { format!("{} {name:?}", word(kind)) }
}

/// Encodes a command for a record.
///
/// # Errors
/// It exceeds [`REQUEST_BYTES_MAX`], or `for_runs` bytes if it starts or signals a run.
pub(super) fn command(kind: v1::command::Kind, for_runs: usize) -> Result<Bytes, String> {
    let most = if matches!(kind, v1::command::Kind::ChangeRun(_)) { for_runs } else { REQUEST_BYTES_MAX };
    let command = command::plain("", kind).encode_to_vec();
    match command.len() {
        bytes if bytes <= most => Ok(command.into()),
        bytes => Err(format!("the change has {bytes} bytes; at most {most}")),
    }
}

/// Prepares an error for the journal: never empty, and truncated to [`RUN_ERROR_BYTES_MAX`].
pub(super) fn error(why: &str) -> String {
    if why.is_empty() { "failed".into() } else { task::cut(why, RUN_ERROR_BYTES_MAX).into() }
}
