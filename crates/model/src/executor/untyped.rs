//! Calls an executor with requests and results as JSON.

use std::panic::{AssertUnwindSafe, catch_unwind};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Abort, CommandExecutor, Rows, refusal, to_json};
use crate::error::Reject;
use crate::limits::{EXECUTOR_ANSWER_BYTES_MAX, EXECUTOR_REPLY_BYTES_MAX};
use crate::proto::v1::ExecutorReply;

/// A [`CommandExecutor`] whose requests and results are JSON.
pub trait Untyped: Send + Sync {
    /// Decodes and applies a command; a panic or a reply over `EXECUTOR_REPLY_BYTES_MAX` is a reject.
    fn apply(&self, rows: &mut Rows<'_>, command: &[u8]) -> Result<ExecutorReply, Reject>;
    /// Decodes and answers a query; a panic or an answer over `EXECUTOR_ANSWER_BYTES_MAX` is a reject.
    fn query(&self, rows: &Rows<'_>, query: &[u8]) -> Result<ExecutorReply, Reject>;
}

impl<E: CommandExecutor> Untyped for E {
    fn apply(&self, rows: &mut Rows<'_>, command: &[u8]) -> Result<ExecutorReply, Reject> {
        call::<E, _, _>(command, EXECUTOR_REPLY_BYTES_MAX, |command| CommandExecutor::apply(self, rows, command))
    }

    fn query(&self, rows: &Rows<'_>, query: &[u8]) -> Result<ExecutorReply, Reject> {
        call::<E, _, _>(query, EXECUTOR_ANSWER_BYTES_MAX, |query| CommandExecutor::query(self, rows, query))
    }
}

/// Runs the program's code, which includes its serde implementations. A panic is a reject: as a fault it would stop
/// every member at the same entry, again at each start.
fn call<E: CommandExecutor, Request: DeserializeOwned, Response: Serialize>(
    request: &[u8],
    bytes_max: usize,
    handle: impl FnOnce(Request) -> Result<Response, Abort<E::Error>>,
) -> Result<ExecutorReply, Reject> {
    let logged = |what: &str, error: serde_json::Error| {
        tracing::warn!(executor = E::NAME, %error, "{what}");
        format!("{what}; the members log the cause")
    };
    let run = || {
        let request = serde_json::from_slice(request);
        let request =
            request.map_err(|error| logged(&format!("version {} cannot decode the request", E::VERSION), error))?;
        let (body, is_error) = match handle(request) {
            Ok(response) => (to_json(&response), false),
            Err(Abort::Reject(error)) => (to_json(&error), true),
            Err(Abort::Rows(error)) => return Err(error.to_string()),
        };
        match body.map_err(|error| logged("the result cannot be encoded as JSON", error))? {
            body if body.len() <= bytes_max => Ok(ExecutorReply { body: body.into(), is_error }),
            body => Err(format!("the result has {} bytes as JSON; at most {bytes_max}", body.len())),
        }
    };
    let panicked = |_| Err("it panicked, and nothing has changed; the members print the message".into());
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(panicked).map_err(|why| refusal(E::NAME, why))
}
