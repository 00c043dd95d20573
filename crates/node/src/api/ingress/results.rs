//! An invocation's result, status and id.

use std::time::Duration;

use cairn_model::proto::v1::invocation::Stage;
use cairn_model::proto::v1::{CallOutcome, GetInvocation, HandlerName, InvocationName, InvocationRow, Run};
use cairn_server::{Caller, ReadOptions};
use cairn_state::workflow::{self, object};
use serde::Deserialize;
use serde_json::json;
use tonic::Code;

use super::route::{Refusal, Wanted};
use super::{Answer, Ingress, PATIENCE, document, failure, parsed, refused, respond, unserved, with_id};

/// After this, a member that waits for a result confirms that it is up to date.
const POLL: Duration = Duration::from_secs(2);
/// The status of a result that is not there yet.
const NOT_READY: u16 = 470;

/// The invocation that a request's body names.
pub(super) fn named(body: &[u8]) -> Result<InvocationName, Refusal> {
    #[derive(Deserialize)]
    #[serde(tag = "target", rename_all = "camelCase", rename_all_fields = "camelCase")]
    enum Asked {
        Invocation {
            invocation_id: String,
        },
        Workflow {
            workflow_name: String,
            workflow_key: String,
            scope: Option<String>,
        },
        IdempotentInvocation {
            service: String,
            key: Option<String>,
            handler: String,
            idempotency_key: String,
            scope: Option<String>,
        },
    }
    let (target, idempotency_key) = match parsed(body)? {
        Asked::Invocation { invocation_id: id } => return Ok(InvocationName { id, ..Default::default() }),
        Asked::Workflow { workflow_name: service, workflow_key: key, scope: None } => {
            (HandlerName { service, key, handler: String::new() }, String::new())
        }
        Asked::IdempotentInvocation { service, key, handler, idempotency_key, scope: None } => {
            (HandlerName { service, key: key.unwrap_or_default(), handler }, idempotency_key)
        }
        _ => return Err((501, "scopes are not supported".into())),
    };
    Ok(InvocationName { id: String::new(), target: Some(target), idempotency_key })
}

impl Ingress {
    /// With `is_own`, this member's state is known to have the invocation.
    pub(super) async fn result(
        &self,
        caller: &Caller,
        name: InvocationName,
        (wanted, is_own): (Wanted, bool),
    ) -> Answer {
        let (id, mut row) = self.find(caller, name, (wanted == Wanted::Attach, is_own)).await?;
        let response = match (wanted, row.outcome.take()) {
            (Wanted::Id, _) => document(200, &json!({ "invocationId": id })),
            (Wanted::Status, None) => document(
                200,
                &json!({ "stage": if object::is_admitted(&self.run_of(&row)?) { "started" } else { "created" } }),
            ),
            (Wanted::Status, Some(CallOutcome { code: 0, .. })) => document(200, &json!({ "stage": "completed" })),
            (Wanted::Status, Some(CallOutcome { code, message, .. })) => {
                document(200, &json!({ "stage": "completed", "error": { "code": code, "message": message } }))
            }
            (_, Some(outcome)) => self.outcome(outcome, &row.workflow, &row.handler)?,
            (_, None) => return Err((NOT_READY, "the invocation has not ended yet".into())),
        };
        Ok(with_id(response, &id))
    }

    /// An invocation's id and row; if it `waits`, once that has an outcome.
    pub(super) async fn find(
        &self,
        caller: &Caller,
        name: InvocationName,
        (waits, mut is_own): (bool, bool),
    ) -> Result<(String, InvocationRow), Refusal> {
        if name.target.is_none() && object::parse_id(&name.id).is_none() {
            return Err((400, format!("\"{:.100}\" is not an invocation id", name.id.escape_debug().to_string())));
        }
        let (server, caller) = (&self.server, caller.clone().without_token());
        let get = GetInvocation { name: Some(name), wait_ms: if waits { POLL.as_millis() as u64 } else { 0 } };
        let mut until = server.io.clock.now() + PATIENCE;
        loop {
            let options = ReadOptions { serializable: std::mem::take(&mut is_own), deadline: server.deadline_in(None) };
            let reply = match server.await_invocation(options, &caller, get.clone()).await {
                Err(status) if status.code() == Code::Unavailable && server.pause(until).await => continue,
                found => found.map_err(unserved)?.1.map_err(refused)?,
            };
            until = server.io.clock.now() + PATIENCE;
            match reply.found {
                None => return Err((404, "there is no such invocation, or its result is not kept any more".into())),
                Some(row) if !waits || row.outcome.is_some() => return Ok((reply.id, row)),
                Some(_) => {}
            }
        }
    }

    pub(super) fn run_of(&self, row: &InvocationRow) -> Result<Run, Refusal> {
        Ok(self.view(|rows| workflow::find(rows, &row.workflow, &row.id))?.unwrap_or_default())
    }

    /// When a delayed call is due, or else has started, in Unix milliseconds.
    pub(super) fn execution_time(&self, id: &str) -> Result<Option<u64>, Refusal> {
        let name = InvocationName { id: id.into(), ..Default::default() };
        let run = self.run_of(&self.view(|rows| object::find_invocation(rows, &name))?.found.unwrap_or_default())?;
        let shift_ms =
            self.server.reader.shared_view().map_or(0, |view| cairn_state::calendar::steady_shift_ms(&view.0));
        Ok(run.invocation.map(|it| match run.timers.first() {
            Some(timer) if it.stage() == Stage::Delayed => timer.due_ms.saturating_sub_signed(shift_ms),
            _ => run.started_at_ms,
        }))
    }

    fn outcome(&self, outcome: CallOutcome, service: &str, handler: &str) -> Answer {
        if outcome.code != 0 {
            return Ok(failure(&outcome, "invocation"));
        }
        let service = self.view(|rows| object::service(rows, service))?.unwrap_or_default();
        let value = outcome.value.unwrap_or_default();
        let content_type = match object::handler_of(&service, handler) {
            Ok(handler) if value.is_empty() && !handler.always_has_type => "",
            Ok(handler) => &handler.content_type,
            Err(_) => "application/json",
        };
        Ok(respond(200, content_type, value))
    }
}
