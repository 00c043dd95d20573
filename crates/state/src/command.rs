//! Decodes and dispatches commands, and encodes their replies and rejects.

use bytes::Bytes;
use cairn_model::error::{AuthReject, Context, Fault, KvReject, Reject};
use cairn_model::ids::{Seq, SessionId, TaskId};
use cairn_model::limits::REFUSAL_BYTES_MAX;
use cairn_model::proto::v1::{self, command, rejection, reply};
pub use cairn_model::rules::command::{check, check_kind, plain, reject};
use cairn_model::rules::kv::NoAnswer;
use prost::Message;

use crate::machine::Apply;
use crate::meter::{self, Meter};
use crate::{
    access, actor, alarm, assign, audit, auth, calendar, credential, damage, event, executor, format, job, kv, lease,
    network, service, session, task, tuple, volume, worker, workflow,
};

/// A validated command. A member proposes only these on behalf of callers.
#[derive(Clone, Debug)]
pub struct Checked {
    /// Boxed, because futures hold it, and are moved as a whole.
    command: Box<v1::Command>,
    encoded: Bytes,
}

impl Checked {
    /// Validates a command without reading the state.
    ///
    /// # Errors
    /// Names the part that is missing or out of bounds.
    pub fn new(command: v1::Command) -> Result<Self, Reject> {
        check(&command)?;
        let encoded = command.encode_to_vec().into();
        Ok(Self { command: Box::new(command), encoded })
    }

    /// Decodes and checks a command.
    ///
    /// # Errors
    /// The bytes cannot be decoded, or the command is invalid; see [`Self::new`].
    pub fn decode(encoded: Bytes) -> Result<Self, Reject> {
        let command = v1::Command::decode(encoded.clone())
            .map_err(|error| Reject::Invalid { field: "command".into(), why: error.to_string() })?;
        check(&command)?;
        Ok(Self { command: Box::new(command), encoded })
    }

    /// The command.
    pub fn command(&self) -> &v1::Command {
        &self.command
    }

    /// The requested operation.
    pub fn kind(&self) -> &command::Kind {
        self.command.kind.as_ref().expect("a checked command has a kind")
    }

    /// The command as it is encoded in the log.
    pub fn encoded(&self) -> Bytes {
        self.encoded.clone()
    }
}

/// Applies one command and returns the encoded reply.
///
/// # Errors
/// The command is unknown to this version, or the database failed. This member must stop, because others may have
/// applied the command.
pub(crate) fn execute(apply: &mut Apply<'_>, encoded: &Bytes, meter: Option<&dyn Meter>) -> Result<Bytes, Fault> {
    let began = meter.map(Meter::begin);
    // The decoded command shares the entry's buffer, so any part that is retained must be copied.
    let mut command = v1::Command::decode(encoded.clone()).context(|| "decode a command of the log".into())?;
    format::drop_newer_fields(apply, &mut command);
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
        session::Begin::Replay(reply) => Ok(reply),
        session::Begin::Refuse(reject) => Ok(refusal(&reject).encode_to_vec().into()),
        session::Begin::Fresh => {
            let reply = run_audited(apply)?;
            // A deferred command's reply is not cached, so that a retry can apply it.
            if is_put_off(&reply) { Ok(reply.encode_to_vec().into()) } else { session::finish(apply, header, &reply) }
        }
    }
}

/// Whether the command must be proposed again because its entry's read budget was used up.
pub fn is_put_off(reply: &v1::Reply) -> bool {
    matches!(refused(reply), Some(rejection::Kind::Keys(keys)) if keys.why() == rejection::keys::Why::EntryFull)
}

/// Why a command was refused, if it was.
pub fn refused(reply: &v1::Reply) -> Option<&rejection::Kind> {
    match &reply.kind {
        Some(reply::Kind::Rejection(rejection)) => rejection.kind.as_ref(),
        _ => None,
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
            credential::set_key(apply, set)?;
            Ok(reply::Kind::SetCredentialKey(v1::SetCredentialKeyReply {}))
        }
        command::Kind::RecordAudit(record) => {
            audit::append(apply, record)?;
            Ok(reply::Kind::RecordAudit(v1::RecordAuditReply {}))
        }
        command::Kind::RaiseFormat(raise) => Ok(reply::Kind::RaiseFormat(format::raise(apply, raise)?)),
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
            workflow::object::change_deployment(apply, change)?.map(reply::Kind::ChangeDeployment)
        }
        command::Kind::Invoke(it) => workflow::object::invoke_from_outside(apply, it, user)?.map(reply::Kind::Invoke),
        command::Kind::SignalInvocation(it) => {
            workflow::object::signal_from_outside(apply, it, user)?.map(reply::Kind::SignalInvocation)
        }
        command::Kind::TurnRuns(_) => Ok(reply::Kind::TurnRuns(v1::TurnRunsReply { done: workflow::turn(apply)? })),
        command::Kind::ChangeActors(change) => {
            NoAnswer::in_apply(actor::change(apply, change, user))?.map(reply::Kind::ChangeActors)
        }
        command::Kind::ChangeTuples(change) => {
            NoAnswer::in_apply(tuple::change(apply, change, user))?.map(reply::Kind::ChangeTuples)
        }
        command::Kind::ReserveBlob(it) => {
            crate::namespace::blobs::reserve(apply, it, user)?.map(reply::Kind::ReserveBlob)
        }
        command::Kind::Repair(it) => damage::repair(apply, it)?.map(reply::Kind::Repair),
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

/// Converts a reject to its protobuf form.
pub fn rejection(reject: &Reject) -> v1::Rejection {
    use rejection::Kind;
    let stale = |session: &SessionId, seq: &Seq, acknowledged: &Seq| rejection::Stale {
        session: session.0,
        seq: seq.0,
        acknowledged: acknowledged.0,
    };
    let kind = match reject {
        Reject::SessionExpired(session) => Kind::SessionExpired(session.0),
        Reject::Stale { session, seq, acknowledged } => Kind::Stale(stale(session, seq, acknowledged)),
        Reject::WindowFull { session, seq, acknowledged } => Kind::WindowFull(stale(session, seq, acknowledged)),
        Reject::LimitReached { what, limit } => Kind::Limit(rejection::Limit { what: what.clone(), limit: *limit }),
        Reject::AnswerNotKept(bytes) => Kind::AnswerNotKept(*bytes),
        Reject::Kv(reject) => Kind::Keys(keys_rejection(*reject)),
        Reject::Auth(reject) => Kind::Auth(auth_rejection(*reject).into()),
        Reject::NotFound(what) => Kind::NotFound(what.clone()),
        Reject::Conflict(what) => Kind::Conflict(what.clone()),
        Reject::Fenced(token) => Kind::Fenced(token.0),
        Reject::WorkerOffline(worker) => Kind::WorkerOffline(worker.0),
        Reject::Invalid { field, why } => Kind::Invalid(rejection::Invalid { field: field.clone(), why: why.clone() }),
    };
    v1::Rejection { kind: Some(kind) }
}

/// Cuts the text of a refusal to `bytes`.
pub(crate) fn shorten_refusal(reply: &mut v1::Reply, bytes: usize) {
    use rejection::{Invalid, Kind, Limit};
    let Some(reply::Kind::Rejection(v1::Rejection { kind: Some(kind) })) = &mut reply.kind else { return };
    if let Kind::NotFound(text)
    | Kind::Conflict(text)
    | Kind::Invalid(Invalid { why: text, .. })
    | Kind::Limit(Limit { what: text, .. }) = kind
    {
        text.truncate(task::cut(text, bytes).len());
    }
}

/// Wraps a reject in a reply.
pub fn refusal(reject: &Reject) -> v1::Reply {
    v1::Reply { kind: Some(reply::Kind::Rejection(rejection(reject))) }
}

fn auth_rejection(reject: AuthReject) -> rejection::Auth {
    use rejection::Auth;
    match reject {
        AuthReject::UserMissing => Auth::UserMissing,
        AuthReject::TokenInvalid => Auth::TokenInvalid,
        AuthReject::Denied => Auth::Denied,
        AuthReject::PasswordMissing => Auth::PasswordMissing,
        AuthReject::RoleMissing => Auth::RoleMissing,
        AuthReject::PermissionMissing => Auth::PermissionMissing,
        AuthReject::RootUserMissing => Auth::RootUserMissing,
        AuthReject::RootRoleMissing => Auth::RootRoleMissing,
        AuthReject::RootPasswordMissing => Auth::RootPasswordMissing,
        AuthReject::RootNeeded => Auth::RootNeeded,
        AuthReject::UserExists => Auth::UserExists,
        AuthReject::UserNotFound => Auth::UserNotFound,
        AuthReject::RoleExists => Auth::RoleExists,
        AuthReject::RoleNotFound => Auth::RoleNotFound,
        AuthReject::RoleNotGranted => Auth::RoleNotGranted,
        AuthReject::PermissionNotGranted => Auth::PermissionNotGranted,
    }
}

fn keys_rejection(reject: KvReject) -> rejection::Keys {
    use rejection::keys::Why;
    let number = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
    let (why, given, bound) = match reject {
        KvReject::KeyMissing => (Why::KeyMissing, 0, 0),
        KvReject::ValueGiven => (Why::ValueGiven, 0, 0),
        KvReject::LeaseGiven => (Why::LeaseGiven, 0, 0),
        KvReject::KeyNotFound => (Why::KeyNotFound, 0, 0),
        KvReject::LeaseNotFound(lease) => (Why::LeaseNotFound, lease.0, 0),
        KvReject::LeaseExists(lease) => (Why::LeaseExists, lease.0, 0),
        KvReject::TtlTooLarge(seconds) => (Why::TtlTooLarge, seconds, 0),
        KvReject::TooManyOperations(operations) => (Why::TooManyOperations, number(operations), 0),
        KvReject::TooDeep => (Why::TooDeep, 0, 0),
        KvReject::DuplicateKey => (Why::DuplicateKey, 0, 0),
        KvReject::InvalidSort => (Why::InvalidSort, 0, 0),
        KvReject::InvalidCompare => (Why::InvalidCompare, 0, 0),
        KvReject::TooLarge(bytes) => (Why::TooLarge, number(bytes), 0),
        KvReject::EntryFull => (Why::EntryFull, 0, 0),
        KvReject::ReadsTooMuch(bytes) => (Why::ReadsTooMuch, number(bytes), 0),
        KvReject::Compacted { asked, compacted } => (Why::Compacted, number(asked), number(compacted)),
        KvReject::Future { asked, newest } => (Why::Future, number(asked), number(newest)),
        KvReject::NoSpace => (Why::NoSpace, 0, 0),
        KvReject::Corrupt => (Why::Corrupt, 0, 0),
    };
    rejection::Keys { why: why.into(), given, bound }
}
