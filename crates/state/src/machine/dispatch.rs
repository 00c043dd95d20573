//! Takes a command through the checks that all commands share, and hands it to its domain.

use bytes::Bytes;
use cairn_model::error::{AuthReject, Context, Fault};
use cairn_model::ids::{SessionId, TaskId};
use cairn_model::limits::REFUSAL_BYTES_MAX;
use cairn_model::proto::v1::{self, command, reply};
use cairn_model::rules::format;
use cairn_model::rules::kv::NoAnswer;
use prost::Message;

use super::meter::{self, Meter};
use crate::apply::namespace::blobs;
use crate::apply::session::{self, Begin};
use crate::apply::workflow::{self, object};
use crate::apply::{
    self, Apply, access, actor, alarm, assign, audit, auth, calendar, damage, event, executor, job, kv, lease, network,
    newer_fields, repair, service, task, tuple, upgrade, volume, worker,
};
use crate::command::{is_put_off, refusal, shorten_refusal};
use crate::rows::credential;

/// Applies one command and returns the encoded reply.
///
/// # Errors
/// The command is unknown to this version, or the database failed. This member must stop, because others may have
/// applied the command.
pub(crate) fn execute(apply: &mut Apply<'_>, encoded: &Bytes, meter: Option<&dyn Meter>) -> Result<Bytes, Fault> {
    let began = meter.map(Meter::begin);
    // The decoded command shares the entry's buffer, so any part that is retained must be copied.
    let mut command = v1::Command::decode(encoded.clone()).context(|| "decode a command of the log".into())?;
    newer_fields::drop_newer_fields(apply, &mut command);
    let read_before = apply.budget.read();
    let reply = execute_decoded(apply, &command);
    meter::note_work(encoded.len() as u64 + apply.budget.read().saturating_sub(read_before));
    if let Some((meter, began)) = meter.zip(began) {
        meter.end(began, &command, encoded.len());
    }
    reply
}

fn execute_decoded(apply: &mut Apply<'_>, command: &v1::Command) -> Result<Bytes, Fault> {
    let kind = known(command)?;
    if apply.has(format::BOUNDED)
        && let Err(reject) = apply.auth.check_token(&command.user, command.since)
    {
        sometimes!("a command came with a token that was good no more");
        return Ok(refusal(&reject.into()).encode_to_vec().into());
    }
    if apply.has(format::ACCESS) && !credential::is_valid(&apply.head, &apply.rows, &command.user)? {
        return Ok(refusal(&AuthReject::TokenInvalid.into()).encode_to_vec().into());
    }
    let run_audited = |apply: &mut Apply<'_>| {
        let mut reply = run(apply, &command.user, kind)?;
        if apply.has(format::CONTAINMENT) {
            shorten_refusal(&mut reply, REFUSAL_BYTES_MAX);
        }
        audit::on_command(apply, command, &reply).map(|()| reply)
    };
    let Some(header) = &command.session else {
        return Ok(run_audited(apply)?.encode_to_vec().into());
    };
    // A user who has lost access does not get cached replies either.
    if let Err(reject) = apply.auth.rights(&command.user) {
        return Ok(refusal(&reject.into()).encode_to_vec().into());
    }
    match session::begin(apply, header, &command.user)? {
        Begin::Replay(reply) => Ok(reply),
        Begin::Refuse(reject) => Ok(refusal(&reject).encode_to_vec().into()),
        Begin::Fresh => {
            let reply = run_audited(apply)?;
            // A deferred command's reply is not cached, so that a retry can apply it.
            if is_put_off(&reply) { Ok(reply.encode_to_vec().into()) } else { session::finish(apply, header, &reply) }
        }
    }
}

fn known(command: &v1::Command) -> Result<&command::Kind, Fault> {
    let unknown = || Fault::new("the log holds a command that this version does not know; upgrade this member");
    command.kind.as_ref().ok_or_else(unknown)
}

/// Applies a command, or each command of a batch independently.
fn run(apply: &mut Apply<'_>, user: &str, kind: &command::Kind) -> Result<v1::Reply, Fault> {
    let command::Kind::Batch(batch) = kind else { return run_one(apply, user, kind) };
    let one = |command| run_one(apply, user, known(command)?);
    let replies = batch.commands.iter().map(one).collect::<Result<_, _>>()?;
    Ok(v1::Reply { kind: Some(reply::Kind::Batch(v1::CommandBatchReply { replies })) })
}

pub(crate) fn run_one(apply: &mut Apply<'_>, user: &str, kind: &command::Kind) -> Result<v1::Reply, Fault> {
    if let Err(reject) = access::admit(apply, user, kind)? {
        sometimes!("a user was refused what it may not do");
        return Ok(refusal(&reject));
    }
    if let Some(reject) = alarm::refusal(&apply.head, kind) {
        sometimes!("an alarm kept something from being done");
        return Ok(refusal(&reject.into()));
    }
    if let Some(reject) = damage::refusal(apply, kind)? {
        return Ok(refusal(&reject));
    }
    let answer = match kind {
        command::Kind::Put(put) => kv::put(apply, put)?.map(reply::Kind::Put),
        command::Kind::DeleteRange(delete) => kv::delete_range(apply, delete)?.map(reply::Kind::DeleteRange),
        command::Kind::Txn(txn) => kv::txn(apply, txn)?.map(reply::Kind::Txn),
        command::Kind::Compact(compact) => kv::compact(apply, compact)?.map(reply::Kind::Compact),
        command::Kind::SweepVersions(sweep) => {
            Ok(reply::Kind::SweepVersions(v1::SweepVersionsReply { swept: kv::sweep(apply, sweep)? }))
        }
        command::Kind::LeaseGrant(grant) => lease::grant(apply, grant)?.map(reply::Kind::LeaseGrant),
        command::Kind::LeaseRevoke(revoke) => lease::revoke(apply, revoke)?.map(reply::Kind::LeaseRevoke),
        command::Kind::LeaseKeepAlive(keep) => Ok(reply::Kind::LeaseKeepAlive(lease::keep_alive(apply, keep)?)),
        command::Kind::ExpireLeases(expire) => {
            let expired = lease::expire(apply, expire)?;
            Ok(reply::Kind::ExpireLeases(v1::ExpireLeasesReply { expired }))
        }
        command::Kind::Alarm(request) => alarm::change(apply, request)?.map(reply::Kind::Alarm),
        command::Kind::ChangeAuth(change) => auth::change(apply, change)?.map(reply::Kind::ChangeAuth),
        command::Kind::ChangeAccess(change) => access::change(apply, change)?.map(reply::Kind::ChangeAccess),
        command::Kind::SetCredentialKey(set) => {
            apply::credential::set_key(apply, set)?;
            Ok(reply::Kind::SetCredentialKey(v1::SetCredentialKeyReply {}))
        }
        command::Kind::RecordAudit(record) => {
            audit::append(apply, record)?;
            Ok(reply::Kind::RecordAudit(v1::RecordAuditReply {}))
        }
        command::Kind::RaiseFormat(raise) => Ok(reply::Kind::RaiseFormat(upgrade::raise(apply, raise)?)),
        command::Kind::SetCalendar(set) => {
            let (reply, back) = calendar::set(apply, set);
            if !back.is_zero() {
                job::go_back(apply, back)?;
            }
            Ok(reply::Kind::SetCalendar(reply))
        }
        command::Kind::PutJob(put) => job::put(apply, put)?.map(reply::Kind::PutJob),
        command::Kind::RevertJob(revert) => job::revert(apply, revert)?.map(reply::Kind::PutJob),
        command::Kind::StopJob(stop) => job::stop(apply, stop)?.map(reply::Kind::StopJob),
        command::Kind::StartJobRun(start) => {
            Ok(reply::Kind::StartJobRun(v1::StartJobRunReply { run: job::start_run(apply, start)? }))
        }
        command::Kind::ReportHealth(report) => service::report_health(apply, report)?.map(reply::Kind::ReportHealth),
        command::Kind::ChangeInstances(change) => {
            Ok(reply::Kind::ChangeInstances(v1::ChangeInstancesReply { done: service::change(apply, change)? }))
        }
        command::Kind::ChangeRun(change) => workflow::change(apply, change, user)?.map(reply::Kind::ChangeRun),
        command::Kind::KeepHost(keep) => workflow::keep_host(apply, keep, user)?.map(reply::Kind::KeepHost),
        command::Kind::RecordRuns(record) => workflow::record(apply, record, user)?.map(reply::Kind::RecordRuns),
        command::Kind::ConfigureWorkflow(configure) => {
            workflow::configure(apply, configure, user)?.map(reply::Kind::ConfigureWorkflow)
        }
        command::Kind::ChangeDeployment(change) => {
            object::change_deployment(apply, change)?.map(reply::Kind::ChangeDeployment)
        }
        command::Kind::Invoke(it) => object::invoke_from_outside(apply, it, user)?.map(reply::Kind::Invoke),
        command::Kind::SignalInvocation(it) => {
            object::signal_from_outside(apply, it, user)?.map(reply::Kind::SignalInvocation)
        }
        command::Kind::TurnRuns(_) => Ok(reply::Kind::TurnRuns(v1::TurnRunsReply { done: workflow::turn(apply)? })),
        command::Kind::ChangeActors(change) => {
            NoAnswer::in_apply(actor::change(apply, change, user))?.map(reply::Kind::ChangeActors)
        }
        command::Kind::ChangeTuples(change) => {
            NoAnswer::in_apply(tuple::change(apply, change, user))?.map(reply::Kind::ChangeTuples)
        }
        command::Kind::ReserveBlob(it) => blobs::reserve(apply, it, user)?.map(reply::Kind::ReserveBlob),
        command::Kind::Repair(it) => repair::repair(apply, it)?.map(reply::Kind::Repair),
        command::Kind::NoteLeader(it) => Ok(reply::Kind::NoteLeader(event::note_leader(apply, it)?)),
        command::Kind::ExpireTuples(_) => Ok(reply::Kind::ExpireTuples(tuple::expire(apply)?)),
        command::Kind::EnableExecutor(enable) => executor::enable(apply, enable)?.map(reply::Kind::EnableExecutor),
        command::Kind::RunExecutor(request) => {
            NoAnswer::in_apply(executor::run(apply, request, user))?.map(reply::Kind::RunExecutor)
        }
        command::Kind::OrderVolume(order) => volume::order(apply, order)?.map(reply::Kind::OrderVolume),
        command::Kind::ReportVolumes(report) => volume::report(apply, report)?.map(reply::Kind::ReportVolumes),
        command::Kind::DecideCopy(decide) => volume::decide(apply, decide)?.map(reply::Kind::DecideCopy),
        command::Kind::ChangeNetwork(change) => network::change(apply, change)?.map(reply::Kind::ChangeNetwork),
        command::Kind::DeleteVolume(delete) => volume::delete(apply, delete)?.map(reply::Kind::DeleteVolume),
        command::Kind::ControlJob(control) => job::control(apply, control)?.map(reply::Kind::ControlJob),
        command::Kind::ReportAway(report) => service::report_away(apply, report)?.map(reply::Kind::ReportAway),
        command::Kind::OpenSession(open) => session::open(apply, open, user)?.map(reply::Kind::OpenSession),
        command::Kind::KeepSession(_) => Ok(reply::Kind::KeepSession(v1::KeepSessionReply {})),
        command::Kind::CloseSession(close) => session::close(apply, SessionId(close.session), user)?
            .map(|()| reply::Kind::CloseSession(v1::CloseSessionReply {})),
        command::Kind::ExpireSessions(expire) => {
            let expired = session::expire(apply, &expire.sessions)?;
            Ok(reply::Kind::ExpireSessions(v1::ExpireSessionsReply { expired }))
        }
        command::Kind::SubmitTask(submit) => task::submit(apply, submit)?.map(reply::Kind::SubmitTask),
        command::Kind::SubmitWith(submit) => task::submit_with(apply, submit)?.map(reply::Kind::SubmitTask),
        command::Kind::StopTask(stop) => task::stop(apply, TaskId(stop.id))?.map(reply::Kind::StopTask),
        command::Kind::AssignTasks(assign) => {
            let assigned = assign::apply(apply, assign)?;
            Ok(reply::Kind::AssignTasks(v1::AssignTasksReply { assigned }))
        }
        command::Kind::ReportAttempt(report) => task::report(apply, report)?.map(reply::Kind::ReportAttempt),
        command::Kind::RegisterWorker(register) => worker::register(apply, register)?.map(reply::Kind::WorkerLease),
        command::Kind::RenewWorker(renew) => worker::renew(apply, renew)?.map(reply::Kind::WorkerLease),
        command::Kind::RenewWorkers(renew) => Ok(reply::Kind::RenewWorkers(worker::renew_many(apply, renew)?)),
        command::Kind::SetWorkerStatus(set) => {
            worker::set_status(apply, set)?.map(|()| reply::Kind::SetWorkerStatus(v1::SetWorkerStatusReply {}))
        }
        command::Kind::ExpireWorkers(expire) => {
            let expired = worker::expire(apply, &expire.workers)?;
            Ok(reply::Kind::ExpireWorkers(v1::ExpireWorkersReply { expired }))
        }
        command::Kind::Batch(_) => return Err(Fault::new("the log holds a batch in a batch, which no member lets in")),
    };
    Ok(match answer {
        Ok(kind) => v1::Reply { kind: Some(kind) },
        Err(reject) => refusal(&reject),
    })
}
