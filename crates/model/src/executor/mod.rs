//! The interface of executors: the trait that a program implements, and its rows. `cairn-state` applies their commands.

pub mod definition;
pub mod rows;
pub mod untyped;

pub use self::definition::{Abort, CommandExecutor};
pub use self::rows::{RowError, Rows, to_json};
use crate::error::Reject;
use crate::limits::EXECUTOR_VALUE_BYTES_MAX;
use crate::proto::v1::ExecutorRequest;
use crate::rules::actor::check_name;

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
