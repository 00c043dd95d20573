//! Takes a command through the checks that all commands share, and hands it to its domain.

use bytes::Bytes;
use cairn_model::error::{AuthReject, Context, Fault};
use cairn_model::ids::{SessionId, TaskId};
use cairn_model::limits::REFUSAL_BYTES_MAX;
use cairn_model::proto::v1::{self, command, reply};
use cairn_model::rules::format;
use cairn_model::rules::kv::NoAnswer;
use cairn_model::wire::Wire as _;

use super::meter::{self, Meter};
use crate::apply::namespace::blobs;
use crate::apply::session::{self, Begin};
use crate::apply::workflow::{self, object};
use crate::apply::{
    self, Apply, access, actor, alarm, assign, audit, auth, calendar, damage, deploy, disconnect, event, executor,
    host_path, job, kv, lease, network, newer_fields, problem, project, receipt, repair, restore, route, secret,
    service, suspicion, task, tuple, upgrade, volume, worker,
};
use crate::command::{is_put_off, refusal, shorten_refusal};
use crate::rows::credential;
use crate::wording::{Refusal, word_reply};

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
    newer_fields::keep_newer_fields(apply, &mut command)?;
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
    if let Some(refusal) = deploy::refusal(apply, kind)? {
        return Ok(refusal.stored(apply.head.format));
    }
    if let Some(refusal) = route::refusal(apply, user, kind)? {
        return Ok(refusal.stored(apply.head.format));
    }
    Ok(match run_admitted(apply, user, kind)? {
        Ok(kind) => v1::Reply { kind: Some(kind) },
        Err(refusal) => refusal.stored(apply.head.format),
    })
}

/// A command's reply, or why it is refused.
type Answer<'a> = Result<reply::Kind, Refusal<'a>>;

fn answer<'a, T>(result: Result<T, impl Into<Refusal<'a>>>, kind: fn(T) -> reply::Kind) -> Answer<'a> {
    match result {
        Ok(reply) => Ok(kind(reply)),
        Err(refusal) => Err(refusal.into()),
    }
}

/// Hands a command to its domain.
fn run_admitted<'a>(apply: &mut Apply<'_>, user: &str, kind: &'a command::Kind) -> Result<Answer<'a>, Fault> {
    Ok(match kind {
        command::Kind::Put(put) => answer(kv::put(apply, put)?, reply::Kind::Put),
        command::Kind::DeleteRange(delete) => answer(kv::delete_range(apply, delete)?, reply::Kind::DeleteRange),
        command::Kind::Txn(txn) => answer(kv::txn(apply, txn)?, reply::Kind::Txn),
        command::Kind::Compact(compact) => answer(kv::compact(apply, compact)?, reply::Kind::Compact),
        command::Kind::SweepVersions(sweep) => {
            Ok(reply::Kind::SweepVersions(v1::SweepVersionsReply { swept: kv::sweep(apply, sweep)? }))
        }
        command::Kind::LeaseGrant(grant) => answer(lease::grant(apply, grant)?, reply::Kind::LeaseGrant),
        command::Kind::LeaseRevoke(revoke) => answer(lease::revoke(apply, revoke)?, reply::Kind::LeaseRevoke),
        command::Kind::LeaseKeepAlive(keep) => Ok(reply::Kind::LeaseKeepAlive(lease::keep_alive(apply, keep)?)),
        command::Kind::ExpireLeases(expire) => {
            let expired = lease::expire(apply, expire)?;
            Ok(reply::Kind::ExpireLeases(v1::ExpireLeasesReply { expired }))
        }
        command::Kind::Alarm(request) => answer(alarm::change(apply, request)?, reply::Kind::Alarm),
        command::Kind::ChangeAuth(change) => answer(auth::change(apply, change)?, reply::Kind::ChangeAuth),
        command::Kind::ChangeAccess(change) => answer(access::change(apply, change)?, reply::Kind::ChangeAccess),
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
            let debt_ms = apply.head.calendar_debt_ms;
            let (reply, back) = calendar::set(apply, set);
            if !back.is_zero() {
                job::go_back(apply, back)?;
            } else if let repaid_ms @ 1.. = debt_ms.saturating_sub(apply.head.calendar_debt_ms) {
                job::go_forward(apply, repaid_ms)?;
            }
            Ok(reply::Kind::SetCalendar(reply))
        }
        command::Kind::PutJob(put) => answer(job::put(apply, put)?, reply::Kind::PutJob),
        command::Kind::RevertJob(revert) => answer(job::revert(apply, revert)?, reply::Kind::PutJob),
        command::Kind::StopJob(stop) => answer(job::stop(apply, stop)?, reply::Kind::StopJob),
        command::Kind::StartJobRun(start) => {
            Ok(reply::Kind::StartJobRun(v1::StartJobRunReply { run: job::start_run(apply, start)? }))
        }
        command::Kind::ReportHealth(report) => {
            answer(service::report_health(apply, report)?, reply::Kind::ReportHealth)
        }
        command::Kind::ChangeInstances(change) => {
            Ok(reply::Kind::ChangeInstances(v1::ChangeInstancesReply { done: service::change(apply, change)? }))
        }
        command::Kind::ChangeRun(change)
            if let Some(v1::change_run::Change::Resume(v1::ResumeRun { version: Some(version), .. })) =
                change.change =>
        {
            answer(workflow::move_to_version(apply, change, version, user)?, reply::Kind::ChangeRun)
        }
        command::Kind::ChangeRun(change) => answer(workflow::change(apply, change, user)?, reply::Kind::ChangeRun),
        command::Kind::KeepHost(keep) => answer(workflow::keep_host(apply, keep, user)?, reply::Kind::KeepHost),
        command::Kind::RecordRuns(record) => answer(workflow::record(apply, record, user)?, reply::Kind::RecordRuns),
        command::Kind::ConfigureWorkflow(configure) => {
            answer(workflow::configure(apply, configure, user)?, reply::Kind::ConfigureWorkflow)
        }
        command::Kind::ChangeDeployment(change) => {
            answer(object::change_deployment(apply, change)?, reply::Kind::ChangeDeployment)
        }
        command::Kind::Invoke(it) => answer(object::invoke_from_outside(apply, it, user)?, reply::Kind::Invoke),
        command::Kind::SignalInvocation(it) => {
            answer(object::signal_from_outside(apply, it, user)?, reply::Kind::SignalInvocation)
        }
        command::Kind::TurnRuns(_) => Ok(reply::Kind::TurnRuns(v1::TurnRunsReply { done: workflow::turn(apply)? })),
        command::Kind::ChangeActors(change) => {
            answer(NoAnswer::in_apply(actor::change(apply, change, user))?, reply::Kind::ChangeActors)
        }
        command::Kind::ChangeTuples(change) => {
            answer(NoAnswer::in_apply(tuple::change(apply, change, user))?, reply::Kind::ChangeTuples)
        }
        command::Kind::ReserveBlob(it) => answer(blobs::reserve(apply, it, user)?, reply::Kind::ReserveBlob),
        command::Kind::ChangeSecret(it) => answer(secret::change(apply, it)?, reply::Kind::ChangeSecret),
        command::Kind::DeclareDead(it) => answer(disconnect::declare_dead(apply, it)?, reply::Kind::DeclareDead),
        command::Kind::Repair(it) => answer(repair::repair(apply, it)?, reply::Kind::Repair),
        command::Kind::NoteLeader(it) => Ok(reply::Kind::NoteLeader(event::note_leader(apply, it)?)),
        command::Kind::ExpireTuples(_) => Ok(reply::Kind::ExpireTuples(tuple::expire(apply)?)),
        command::Kind::EnableExecutor(enable) => answer(executor::enable(apply, enable)?, reply::Kind::EnableExecutor),
        command::Kind::RunExecutor(request) => {
            answer(NoAnswer::in_apply(executor::run(apply, request, user))?, reply::Kind::RunExecutor)
        }
        command::Kind::OrderVolume(order) => answer(volume::order(apply, order)?, reply::Kind::OrderVolume),
        command::Kind::ReportVolumes(report) => answer(volume::report(apply, report)?, reply::Kind::ReportVolumes),
        command::Kind::DecideCopy(decide) => answer(volume::decide(apply, decide)?, reply::Kind::DecideCopy),
        command::Kind::ChangeNetwork(change) => answer(network::change(apply, change)?, reply::Kind::ChangeNetwork),
        command::Kind::PutProject(it) => answer(project::put(apply, it)?, reply::Kind::PutProject),
        command::Kind::ChangeDeploy(it) => answer(deploy::change(apply, user, it)?, reply::Kind::ChangeDeploy),
        command::Kind::ReportTrial(it) => Ok(reply::Kind::ReportTrial(service::trial::report(apply, it)?)),
        command::Kind::SetSuspicions(it) => Ok(reply::Kind::SetSuspicions(suspicion::set(apply, it)?)),
        command::Kind::AllowPath(it) => answer(host_path::allow(apply, it)?, reply::Kind::AllowPath),
        command::Kind::ChangeRoutes(it) => answer(route::change(apply, user, it)?, reply::Kind::ChangeRoutes),
        command::Kind::PutOrder(it) => answer(route::put_order(apply, it)?, reply::Kind::PutOrder),
        command::Kind::NoteProblems(it) => Ok(reply::Kind::ProblemLog(problem::note(apply, it)?)),
        command::Kind::NoteDelivery(it) => Ok(reply::Kind::ProblemLog(problem::note_delivery(apply, it)?)),
        command::Kind::SetWebhook(it) => Ok(reply::Kind::ProblemLog(problem::set_webhook(apply, it)?)),
        command::Kind::RunBackup(it) => answer(volume::backups::run(apply, it)?, reply::Kind::RunBackup),
        command::Kind::ScheduleBackup(it) => Ok(reply::Kind::RunBackup(volume::backups::schedule(apply, it)?)),
        command::Kind::ReportBackup(it) => answer(volume::backups::report(apply, it)?, reply::Kind::ReportBackup),
        command::Kind::MaintainRepository(it) => answer(volume::maintenance::run(apply, it)?, reply::Kind::RunBackup),
        command::Kind::ScheduleMaintenance(it) => Ok(reply::Kind::RunBackup(volume::maintenance::schedule(apply, it)?)),
        command::Kind::ReportReturn(it) => answer(restore::report(apply, it)?, reply::Kind::Restore),
        command::Kind::ChangeRestore(it) => answer(restore::change(apply, it)?, reply::Kind::Restore),
        command::Kind::DeleteVolume(delete) => answer(volume::delete(apply, delete)?, reply::Kind::DeleteVolume),
        command::Kind::ControlJob(control) => answer(job::control(apply, control)?, reply::Kind::ControlJob),
        command::Kind::ReportAway(report) => answer(service::report_away(apply, report)?, reply::Kind::ReportAway),
        command::Kind::OpenSession(open) => answer(session::open(apply, open, user)?, reply::Kind::OpenSession),
        command::Kind::KeepSession(_) => Ok(reply::Kind::KeepSession(v1::KeepSessionReply {})),
        command::Kind::CloseSession(close) => answer(session::close(apply, SessionId(close.session), user)?, |()| {
            reply::Kind::CloseSession(v1::CloseSessionReply {})
        }),
        command::Kind::ExpireSessions(expire) => {
            let expired = session::expire(apply, &expire.sessions)?;
            Ok(reply::Kind::ExpireSessions(v1::ExpireSessionsReply { expired }))
        }
        command::Kind::SubmitTask(submit) => answer(task::submit(apply, submit)?, reply::Kind::SubmitTask),
        command::Kind::SubmitWith(submit) => answer(task::submit_with(apply, submit)?, reply::Kind::SubmitTask),
        command::Kind::StopTask(stop) => answer(task::stop(apply, TaskId(stop.id))?, reply::Kind::StopTask),
        command::Kind::AssignTasks(assign) => {
            let assigned = assign::apply(apply, assign)?;
            Ok(reply::Kind::AssignTasks(v1::AssignTasksReply { assigned }))
        }
        command::Kind::ReportAttempt(report) => answer(task::report(apply, report)?, reply::Kind::ReportAttempt),
        command::Kind::RegisterWorker(register) => answer(worker::register(apply, register)?, reply::Kind::WorkerLease),
        command::Kind::RenewWorker(renew) => answer(worker::renew(apply, renew)?, reply::Kind::WorkerLease),
        command::Kind::RenewWorkers(renew) => Ok(reply::Kind::RenewWorkers(worker::renew_many(apply, renew)?)),
        command::Kind::SetWorkerStatus(set) => {
            answer(worker::set_status(apply, set)?, |()| reply::Kind::SetWorkerStatus(v1::SetWorkerStatusReply {}))
        }
        command::Kind::ExpireWorkers(expire) => {
            let expired = worker::expire(apply, &expire.workers)?;
            Ok(reply::Kind::ExpireWorkers(v1::ExpireWorkersReply { expired }))
        }
        command::Kind::Batch(_) => return Err(Fault::new("the log holds a batch in a batch, which no member lets in")),
    })
}
