//! The interface of executors: the trait that a program implements, and its rows. `cairn-state` applies their commands.

pub mod attempt;
pub mod definition;
mod json;
pub mod rows;
pub mod untyped;

pub use self::definition::{Abort, CommandExecutor};
pub use self::json::{Causes, is_finite, to_json};
pub use self::rows::{RowError, Rows};
use crate::error::Reject;
use crate::limits::EXECUTOR_VALUE_BYTES_MAX;
use crate::proto::v1::{Command, ExecutorRequest, command};
use crate::rules::actor::check_name;
use crate::wire::Wire as _;

/// A `Reject::Conflict` whose message names the executor.
pub fn refusal(name: &str, why: impl std::fmt::Display) -> Reject {
    Reject::Conflict(format!("executor {name}: {why}"))
}

/// Validates a request without reading the state.
pub fn check(request: &ExecutorRequest) -> Result<(), Reject> {
    let invalid = |why| Reject::Invalid { field: "executor".into(), why };
    check_name("name", &request.name).map_err(invalid)?;
    match request.body.len() {
        0..=EXECUTOR_VALUE_BYTES_MAX => Ok(()),
        bytes => Err(invalid(format!("the request has {bytes} bytes as JSON; at most {EXECUTOR_VALUE_BYTES_MAX}"))),
    }
}

/// Refuses a run that the caller of a command may not start.
pub fn start_denied(name: &str, workflow: &str, id: &str) -> Reject {
    let key = format!("/cairn/workflows/{workflow}/{id}");
    refusal(name, format!("the command starts a run, so its caller needs write permission for the key {key}"))
}

/// Says why a run's command has to wait, if its host's user may not call the executor.
pub fn proposal_denied(name: &str) -> String {
    format!("write permission for the key /cairn/executors/{name}")
}

/// Whether the encoded command in a run's record is an executor's.
pub fn calls_executor(command: &bytes::Bytes) -> bool {
    matches!(Command::decode(command.clone()), Ok(Command { kind: Some(command::Kind::RunExecutor(_)), .. }))
}
