//! Commands and queries.

use std::time::Duration;

use cairn_model::error::AuthReject::TokenInvalid;
use cairn_model::error::Reject;
use cairn_model::headers::HEDGE;
use cairn_model::io::CREDENTIAL_INVALID;
use cairn_model::limits::{BATCHER_ITEMS_MAX, REQUEST_TIMEOUT_MAX};
use cairn_model::proto::v1::change_access::Change::CreateToken;
use cairn_model::proto::v1::change_actors::Change::Put;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{self, Command, PassOnReply, PassOnRequest, Passed, query_reply, reply};
use cairn_model::rules::kind::traits;
use cairn_server::budget::Room;
use cairn_server::{Caller, Server, forward, internal};
use cairn_state::command::Checked;
use cairn_state::lease;
use cairn_state::{actor, command, credential, format, kv, task};
use futures_util::future::join_all;
use tonic::{Code, Status};

use crate::api::answer::Answer;
use crate::api::dispatch::Call;
use crate::api::run_spans;

/// Turns an invalid-token reject into the `UNAUTHENTICATED` that authorization on an up-to-date member returns, so that the
/// client logs in again.
fn check_token(caller: &Caller, rejection: &v1::Rejection) -> Result<(), Status> {
    match command::reject(rejection) {
        Some(Reject::Auth(TokenInvalid)) if caller.principal().is_some() => {
            Err(Status::unauthenticated(CREDENTIAL_INVALID))
        }
        Some(Reject::Auth(reject @ TokenInvalid)) => Err(Status::unauthenticated(reject.to_string())),
        _ => Ok(()),
    }
}

/// Refuses a hedged request while this member is busy. Its first copy is most likely slow for that reason.
fn check_hedge(Call { server, metadata, .. }: &Call) -> Result<(), Status> {
    if metadata.contains_key(HEDGE) && server.admission.is_busy(server.io.clock.now()) {
        return Err(forward::not_done(Code::ResourceExhausted, "not done: too busy for a hedged request".into()));
    }
    Ok(())
}

pub(in crate::api) async fn execute(mut call: Call) -> Result<Answer, Status> {
    check_hedge(&call)?;
    let mut command: Box<Command> = Box::new(call.message().await?);
    let Call { server, caller, deadline, metadata, span, .. } = call;
    span.iter().zip(&command.kind).for_each(|(span, kind)| span.name_command(kind));
    forward::check_name(server.identity, &metadata)?;
    command.kind.as_ref().map_or(Ok(()), |kind| check_sender(&server, &caller, kind))?;
    if let Err(reject) = caller.may_propose() {
        return Answer::of(&command::refusal(&reject.into()));
    }
    (command.user, command.since) = (caller.user.to_string(), caller.since);
    let creates_token =
        matches!(&command.kind, Some(Kind::ChangeAccess(it)) if matches!(it.change, Some(CreateToken(_))));
    if creates_token || matches!(&command.kind, Some(Kind::ChangeAuth(_))) {
        // Check permissions before hashing a password, which is slow, or generating a key.
        let may = caller.rights(&server.reader.auth()).and_then(|rights| rights.all());
        may.map_err(|reject| match reject {
            TokenInvalid => Status::unauthenticated(reject.to_string()),
            _ => Status::permission_denied(reject.to_string()),
        })?;
    }
    if let Some(Kind::LeaseKeepAlive(keep)) = &command.kind {
        let check =
            server.read_here(&caller, deadline, |_, rows, rights| Ok(lease::check_renewal(rows, rights, keep.id)?));
        if let Err(reject) = Box::pin(check).await?.1 {
            check_token(&caller, &command::rejection(&reject))?;
            return Answer::of(&command::refusal(&reject));
        }
    }
    server.fill_in(&mut command).await?;
    if let (Some(span), Some(kind)) = (&span, &mut command.kind)
        && server.reader.shared_view().is_ok_and(|view| view.0.format >= format::TRACED)
    {
        note_span(kind, &span.context.to_string());
    }
    let invalid = |reject: Reject| Status::invalid_argument(reject.to_string());
    command.kind.as_ref().map_or(Ok(()), |kind| check_txns(kind, server.bounds.txn_operations)).map_err(invalid)?;
    let command = Checked::of_boxed(command).map_err(invalid)?;
    super::blobs::check_sizes(&server, command.kind()).await?;
    let registers = match command.kind() {
        Kind::ChangeActors(v1::ChangeActors { node, change: Some(Put(_)), .. }) => Some(node),
        _ => None,
    };
    let pins = match command.kind() {
        Kind::ChangeAccess(v1::ChangeAccess { change: Some(CreateToken(it)) }) if it.certifies => {
            super::enrolment::pins(&server)?
        }
        _ => String::new(),
    };
    if creates_token || registers.is_some() {
        Box::pin(server.ensure_credential_key(deadline)).await?;
    }
    let mut reply = server.execute_borrowed(&command, deadline).await?;
    // Signed here, because the state caches its replies, and backups have those.
    if let Some(reply::Kind::ChangeAccess(v1::ChangeAccessReply { token: Some(token), secret })) = &mut reply.kind {
        *secret = credential::of_token(&server.reader.shared_view().map_err(internal)?.0, token).unwrap_or_default();
        *secret += &pins;
    }
    if let (Some(node), Some(reply::Kind::ChangeActors(reply))) = (registers, &mut reply.kind)
        && reply.incarnation > 0
        // A cached reply may belong to another request.
        && command.command().session.is_none()
    {
        reply.ticket_key =
            actor::ticket_key(&server.reader.shared_view().map_err(internal)?.0, node, reply.incarnation);
    }
    if let Some(reply) = &reply.kind
        && run_spans::is_traced(&server, command.kind())
    {
        run_spans::record(&server, command.kind(), reply);
    }
    if let Some(reply::Kind::Rejection(rejection)) = &reply.kind {
        span.iter().for_each(|span| span.reject());
        check_token(&caller, rejection)?;
    }
    Answer::of(&reply)
}

/// Keeps the commands of members and of other workers out of the log. Apply checks a worker's again.
fn check_sender(server: &Server, caller: &Caller, kind: &Kind) -> Result<(), Status> {
    let may = match caller.worker() {
        Some(id) => {
            let (_, rows) = &*server.reader.shared_view().map_err(internal)?;
            credential::allows_worker(rows, id, kind).map_err(internal)?
        }
        None => caller.is_member || !traits(kind).sender.is_member(),
    };
    if may { Ok(()) } else { Err(Status::permission_denied("only members may propose this command")) }
}

pub(in crate::api) async fn pass_on(mut call: Call) -> Result<Answer, Status> {
    let PassOnRequest { commands: passed } = call.message().await?;
    let server = &*call.server;
    forward::check_name(server.identity, &call.metadata)?;
    let now = server.io.clock.now();
    if passed.len() > BATCHER_ITEMS_MAX {
        let text = format!("{} commands in a call; at most {BATCHER_ITEMS_MAX}", passed.len());
        return Err(Status::invalid_argument(text));
    }
    let alone = passed.len() == 1;
    let carry_out = |Passed { command, timeout_ms }| async move {
        let patience = Duration::from_millis(timeout_ms).min(REQUEST_TIMEOUT_MAX);
        forward::outcome(server.execute_forwarded(command, now + patience, alone).await)
    };
    // These futures are large, and `join_all` moves each several times.
    let outcomes = join_all(passed.into_iter().map(|one| Box::pin(carry_out(one)))).await;
    Answer::of(&PassOnReply { outcomes })
}

pub(in crate::api) async fn query(mut call: Call) -> Result<Answer, Status> {
    check_hedge(&call)?;
    let query: Box<v1::QueryRequest> = Box::new(call.message().await?);
    call.span.iter().zip(&query.kind).for_each(|(span, kind)| span.name_query(kind));
    let mut room = Room::default();
    let reply = Box::new(call.server.query_within(&mut room, *query, &call.caller, call.deadline).await?);
    if let Some(query_reply::Kind::Rejection(rejection)) = &reply.kind {
        call.span.iter().for_each(|span| span.reject());
        check_token(&call.caller, rejection)?;
    }
    Answer::of_read(&call.server, *reply, room).await
}

/// Notes the span of a call in the run that it starts, or in its task if the specification has room for that.
fn note_span(kind: &mut Kind, span: &str) {
    if let Kind::ChangeRun(change) = kind {
        change.trace = span.into();
    }
    if let Kind::SubmitTask(v1::SubmitTask { spec: Some(spec) })
    | Kind::SubmitWith(v1::SubmitWith { spec: Some(spec), .. }) = kind
    {
        spec.env.push(v1::EnvVar { name: task::SUBMITTED_IN.into(), value: span.into() });
        if task::check_spec(Some(spec)).is_err() {
            spec.env.pop();
        }
    }
}

/// Checks transactions against this member's limit on operations.
fn check_txns(kind: &Kind, operations_max: usize) -> Result<(), Reject> {
    match kind {
        Kind::Txn(txn) => Ok(kv::check_txn_within(txn, operations_max)?),
        Kind::Batch(batch) => {
            let mut kinds = batch.commands.iter().filter_map(|command| command.kind.as_ref());
            kinds.try_for_each(|kind| check_txns(kind, operations_max))
        }
        _ => Ok(()),
    }
}
