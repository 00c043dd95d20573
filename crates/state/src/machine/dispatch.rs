//! Takes a command through the checks that all commands share, and hands it to its domain.

use bytes::Bytes;
use cairn_model::error::{AuthReject, Context, Fault};
use cairn_model::ids::{SessionId, TaskId};
use cairn_model::limits::REFUSAL_BYTES_MAX;
use cairn_model::proto::v1::{self, command, reply};
use cairn_model::rules::format;
use cairn_model::wire::Wire as _;

use super::meter::{self, Meter};
use crate::apply::namespace::blobs;
use crate::apply::older::{fields, upgrade};
use crate::apply::session::{self, Begin};
use crate::apply::workflow::{self, object};
use crate::apply::{
    self, Apply, access, actor, alarm, assign, audit, auth, calendar, damage, deploy, disconnect, event, executor,
    host_path, job, kv, lease, network, problem, project, receipt, repair, restore, route, secret, service, suspicion,
    task, tuple, volume, worker,
};
use crate::command::{is_put_off, refusal, shorten_refusal};
use crate::error::ApplyError;
use crate::rows::credential;
use crate::wording::word_reply;

/// Applies one command and returns the encoded reply.
///
/// # Errors
/// The command is unknown to this version, or the database failed. This member must stop, because others may have
/// applied the command.
pub(crate) fn execute(apply: &mut Apply<'_>, encoded: &Bytes, meter: Option<&dyn Meter>) -> Result<Bytes, Fault> {
    let began = meter.map(Meter::begin);
    // The decoded command shares the entry's buffer, so any part that is retained must be copied.
    let mut command = v1::Command::decode(encoded.clone()).context(|| "decode a command of the log".into())?;
    fields::drop_newer_fields(apply, &mut command);
    let read_before = apply.budget.read();
    fields::keep_newer_fields(apply, &mut command)?;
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
        if let Some(reply) = receipt::replay(apply, command)? {
            return Ok(reply);
        }
        let mut reply = run(apply, &command.user, kind)?;
        receipt::store(apply, command, &reply)?;
        if apply.has(format::CONTAINMENT) {
            shorten_refusal(&mut reply, REFUSAL_BYTES_MAX);
        }
        audit::on_command(apply, command, &reply).map(|()| reply)
    };
    let Some(header) = &command.session else {
        let mut reply = run_audited(apply)?;
        word_reply(&mut reply);
        return Ok(reply.encode_to_vec().into());
    };
    // A user who has lost access does not get cached replies either.
    if let Err(reject) = apply.auth.rights(&command.user) {
        return Ok(refusal(&reject.into()).encode_to_vec().into());
    }
    match session::begin(apply, header, &command.user)? {
        Begin::Replay(cached) => {
            let reply = v1::Reply::decode(cached.clone()).context(|| "decode a cached reply".into())?;
            Ok(worded(reply, cached))
        }
        Begin::Refuse(reject) => Ok(refusal(&reject).encode_to_vec().into()),
        Begin::Fresh => {
            let reply = run_audited(apply)?;
            // A deferred command's reply is not cached, so that a retry can apply it.
            let encoded =
                if is_put_off(&reply) { reply.encode_to_vec().into() } else { session::finish(apply, header, &reply)? };
            Ok(worded(reply, encoded))
        }
    }
}

/// A reply as its caller gets it. That is its stored form, `encoded`, unless it has a coded refusal.
fn worded(mut reply: v1::Reply, encoded: Bytes) -> Bytes {
    if word_reply(&mut reply) { reply.encode_to_vec().into() } else { encoded }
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
    match admit(apply, user, kind).and_then(|()| run_admitted(apply, user, kind)) {
        Ok(kind) => Ok(v1::Reply { kind: Some(kind) }),
        Err(error) => error.into_reply(apply.head.format),
    }
}

/// The checks that all commands share.
fn admit(apply: &mut Apply<'_>, user: &str, kind: &command::Kind) -> Result<(), ApplyError> {
    if let Err(error) = access::admit(apply, user, kind) {
        sometimes!("a user was refused what it may not do");
        return Err(error);
    }
    if let Some(reject) = alarm::refusal(&apply.head, kind) {
        sometimes!("an alarm kept something from being done");
        return Err(reject.into());
    }
    damage::admit(apply, kind)?;
    deploy::admit(apply, kind)?;
    route::admit(apply, user, kind)
}

/// Hands a command to its domain.
fn run_admitted(apply: &mut Apply<'_>, user: &str, kind: &command::Kind) -> Result<reply::Kind, ApplyError> {
    use command::Kind as Command;
    use reply::Kind as Reply;
    Ok(match kind {
        Command::Put(put) => Reply::Put(kv::put(apply, put)?),
        Command::DeleteRange(delete) => Reply::DeleteRange(kv::delete_range(apply, delete)?),
        Command::Txn(txn) => Reply::Txn(kv::txn(apply, txn)?),
        Command::Compact(compact) => Reply::Compact(kv::compact(apply, compact)?),
        Command::SweepVersions(sweep) => {
            Reply::SweepVersions(v1::SweepVersionsReply { swept: kv::sweep(apply, sweep)? })
        }
        Command::LeaseGrant(grant) => Reply::LeaseGrant(lease::grant(apply, grant)?),
        Command::LeaseRevoke(revoke) => Reply::LeaseRevoke(lease::revoke(apply, revoke)?),
        Command::LeaseKeepAlive(keep) => Reply::LeaseKeepAlive(lease::keep_alive(apply, keep)?),
        Command::ExpireLeases(expire) => {
            let expired = lease::expire(apply, expire)?;
            Reply::ExpireLeases(v1::ExpireLeasesReply { expired })
        }
        Command::Alarm(request) => Reply::Alarm(alarm::change(apply, request)?),
        Command::ChangeAuth(change) => Reply::ChangeAuth(auth::change(apply, change)?),
        Command::ChangeAccess(change) => Reply::ChangeAccess(access::change(apply, change)?),
        Command::SetCredentialKey(set) => {
            apply::credential::set_key(apply, set)?;
            Reply::SetCredentialKey(v1::SetCredentialKeyReply {})
        }
        Command::RecordAudit(record) => {
            audit::append(apply, record)?;
            Reply::RecordAudit(v1::RecordAuditReply {})
        }
        Command::RaiseFormat(raise) => Reply::RaiseFormat(upgrade::raise(apply, raise)?),
        Command::SetCalendar(set) => {
            let debt_ms = apply.head.calendar_debt_ms;
            let (reply, back) = calendar::set(apply, set);
            if !back.is_zero() {
                job::go_back(apply, back)?;
            } else if let repaid_ms @ 1.. = debt_ms.saturating_sub(apply.head.calendar_debt_ms) {
                job::go_forward(apply, repaid_ms)?;
            }
            Reply::SetCalendar(reply)
        }
        Command::PutJob(put) => Reply::PutJob(job::put(apply, put)?),
        Command::RevertJob(revert) => Reply::PutJob(job::revert(apply, revert)?),
        Command::StopJob(stop) => Reply::StopJob(job::stop(apply, stop)?),
        Command::StartJobRun(start) => Reply::StartJobRun(v1::StartJobRunReply { run: job::start_run(apply, start)? }),
        Command::ReportHealth(report) => Reply::ReportHealth(service::report_health(apply, report)?),
        Command::ChangeInstances(change) => {
            Reply::ChangeInstances(v1::ChangeInstancesReply { done: service::change(apply, change)? })
        }
        Command::ChangeRun(change)
            if let Some(v1::change_run::Change::Resume(v1::ResumeRun { version: Some(version), .. })) =
                change.change =>
        {
            Reply::ChangeRun(workflow::move_to_version(apply, change, version, user)?)
        }
        Command::ChangeRun(change) => Reply::ChangeRun(workflow::change(apply, change, user)?),
        Command::KeepHost(keep) => Reply::KeepHost(workflow::keep_host(apply, keep, user)?),
        Command::RecordRuns(record) => Reply::RecordRuns(workflow::record(apply, record, user)?),
        Command::ConfigureWorkflow(configure) => Reply::ConfigureWorkflow(workflow::configure(apply, configure, user)?),
        Command::ChangeDeployment(change) => Reply::ChangeDeployment(object::change_deployment(apply, change)?),
        Command::Invoke(it) => Reply::Invoke(object::invoke_from_outside(apply, it, user)?),
        Command::SignalInvocation(it) => Reply::SignalInvocation(object::signal_from_outside(apply, it, user)?),
        Command::TurnRuns(_) => Reply::TurnRuns(v1::TurnRunsReply { done: workflow::turn(apply)? }),
        Command::ChangeActors(change) => Reply::ChangeActors(actor::change(apply, change, user)?),
        Command::ChangeTuples(change) => Reply::ChangeTuples(tuple::change(apply, change, user)?),
        Command::ReserveBlob(it) => Reply::ReserveBlob(blobs::reserve(apply, it, user)?),
        Command::ChangeSecret(it) => Reply::ChangeSecret(secret::change(apply, it)?),
        Command::DeclareDead(it) => Reply::DeclareDead(disconnect::declare_dead(apply, it)?),
        Command::Repair(it) => Reply::Repair(repair::repair(apply, it)?),
        Command::NoteLeader(it) => Reply::NoteLeader(event::note_leader(apply, it)?),
        Command::ExpireTuples(_) => Reply::ExpireTuples(tuple::expire(apply)?),
        Command::EnableExecutor(enable) => Reply::EnableExecutor(executor::enable(apply, enable)?),
        Command::RunExecutor(request) => Reply::RunExecutor(executor::run(apply, request, user)?),
        Command::OrderVolume(order) => Reply::OrderVolume(volume::order(apply, order)?),
        Command::ReportVolumes(report) => Reply::ReportVolumes(volume::report(apply, report)?),
        Command::DecideCopy(decide) => Reply::DecideCopy(volume::decide(apply, decide)?),
        Command::ChangeNetwork(change) => Reply::ChangeNetwork(network::change(apply, change)?),
        Command::PutProject(it) => Reply::PutProject(project::put(apply, it)?),
        Command::ChangeDeploy(it) => Reply::ChangeDeploy(deploy::change(apply, user, it)?),
        Command::ReportTrial(it) => Reply::ReportTrial(service::trial::report(apply, it)?),
        Command::SetSuspicions(it) => Reply::SetSuspicions(suspicion::set(apply, it)?),
        Command::AllowPath(it) => Reply::AllowPath(host_path::allow(apply, it)?),
        Command::ChangeRoutes(it) => Reply::ChangeRoutes(route::change(apply, user, it)?),
        Command::PutOrder(it) => Reply::PutOrder(route::put_order(apply, it)?),
        Command::NoteProblems(it) => Reply::ProblemLog(problem::note(apply, it)?),
        Command::NoteDelivery(it) => Reply::ProblemLog(problem::note_delivery(apply, it)?),
        Command::SetWebhook(it) => Reply::ProblemLog(problem::set_webhook(apply, it)?),
        Command::RunBackup(it) => Reply::RunBackup(volume::backups::run(apply, it)?),
        Command::ScheduleBackup(it) => Reply::RunBackup(volume::backups::schedule(apply, it)?),
        Command::ReportBackup(it) => Reply::ReportBackup(volume::backups::report(apply, it)?),
        Command::MaintainRepository(it) => Reply::RunBackup(volume::maintenance::run(apply, it)?),
        Command::ScheduleMaintenance(it) => Reply::RunBackup(volume::maintenance::schedule(apply, it)?),
        Command::ReportReturn(it) => Reply::Restore(restore::report(apply, it)?),
        Command::ChangeRestore(it) => Reply::Restore(restore::change(apply, it)?),
        Command::DeleteVolume(delete) => Reply::DeleteVolume(volume::delete(apply, delete)?),
        Command::ControlJob(control) => Reply::ControlJob(job::control(apply, control)?),
        Command::ReportAway(report) => Reply::ReportAway(service::report_away(apply, report)?),
        Command::OpenSession(open) => Reply::OpenSession(session::open(apply, open, user)?),
        Command::KeepSession(_) => Reply::KeepSession(v1::KeepSessionReply {}),
        Command::CloseSession(close) => {
            session::close(apply, SessionId(close.session), user)?;
            Reply::CloseSession(v1::CloseSessionReply {})
        }
        Command::ExpireSessions(expire) => {
            let expired = session::expire(apply, &expire.sessions)?;
            Reply::ExpireSessions(v1::ExpireSessionsReply { expired })
        }
        Command::SubmitTask(submit) => Reply::SubmitTask(task::submit(apply, submit)?),
        Command::SubmitWith(submit) => Reply::SubmitTask(task::submit_with(apply, submit)?),
        Command::StopTask(stop) => Reply::StopTask(task::stop(apply, TaskId(stop.id))?),
        Command::AssignTasks(assign) => {
            let assigned = assign::apply(apply, assign)?;
            Reply::AssignTasks(v1::AssignTasksReply { assigned })
        }
        Command::ReportAttempt(report) => Reply::ReportAttempt(task::report(apply, report)?),
        Command::RegisterWorker(register) => Reply::WorkerLease(worker::register(apply, register)?),
        Command::RenewWorker(renew) => Reply::WorkerLease(worker::renew(apply, renew)?),
        Command::RenewWorkers(renew) => Reply::RenewWorkers(worker::renew_many(apply, renew)?),
        Command::SetWorkerStatus(set) => {
            worker::set_status(apply, set)?;
            Reply::SetWorkerStatus(v1::SetWorkerStatusReply {})
        }
        Command::ExpireWorkers(expire) => {
            let expired = worker::expire(apply, &expire.workers)?;
            Reply::ExpireWorkers(v1::ExpireWorkersReply { expired })
        }
        Command::Batch(_) => return Err(Fault::new("the log holds a batch in a batch, which no member lets in").into()),
    })
}
