//! Calls an executor with requests and results as JSON.

use std::panic::{AssertUnwindSafe, catch_unwind};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Abort, Causes, CommandExecutor, Rows, refusal, to_json};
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
        catch_panic(E::NAME, || apply(self, rows, command))
    }

    fn query(&self, rows: &Rows<'_>, request: &[u8]) -> Result<ExecutorReply, Reject> {
        catch_panic(E::NAME, || query(self, rows, request))
    }
}

/// Like [`Untyped::apply`], but passes a panic on.
pub fn apply<E: CommandExecutor>(executor: &E, rows: &mut Rows<'_>, command: &[u8]) -> Result<ExecutorReply, Reject> {
    call::<E, _, _>(command, EXECUTOR_REPLY_BYTES_MAX, rows.causes(), |command| {
        CommandExecutor::apply(executor, rows, command)
    })
}

/// Like [`Untyped::query`], but passes a panic on.
pub fn query<E: CommandExecutor>(executor: &E, rows: &Rows<'_>, query: &[u8]) -> Result<ExecutorReply, Reject> {
    call::<E, _, _>(query, EXECUTOR_ANSWER_BYTES_MAX, rows.causes(), |query| {
        CommandExecutor::query(executor, rows, query)
    })
}

/// A panic is a reject: as a fault it would stop every member at the same entry, again at each start.
fn catch_panic(name: &str, run: impl FnOnce() -> Result<ExecutorReply, Reject>) -> Result<ExecutorReply, Reject> {
    let panicked = |_| Err(refusal(name, "it panicked, and nothing has changed; the members print the message"));
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(panicked)
}

/// Runs the program's code, which includes its serde implementations.
fn call<E: CommandExecutor, Request: DeserializeOwned, Response: Serialize>(
    request: &[u8],
    bytes_max: usize,
    causes: Causes,
    handle: impl FnOnce(Request) -> Result<Response, Abort<E::Error>>,
) -> Result<ExecutorReply, Reject> {
    let explain = |what: &str, error| refusal(E::NAME, causes.explain(E::NAME, what, &error));
    let request = serde_json::from_slice(request)
        .map_err(|error| explain(&format!("version {} cannot decode the request", E::VERSION), error))?;
    let (body, is_error) = match handle(request) {
        Ok(response) => (to_json(&response), false),
        Err(Abort::Reject(error)) => (to_json(&error), true),
        Err(Abort::Rows(error)) => return Err(refusal(E::NAME, error)),
    };
    let body = body.map_err(|error| explain("the result cannot be encoded as JSON", error))?;
    if body.len() > bytes_max {
        return Err(refusal(E::NAME, format!("the result has {} bytes as JSON; at most {bytes_max}", body.len())));
    }
    Ok(ExecutorReply { body: body.into(), is_error })
}
