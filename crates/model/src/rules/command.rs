//! Validates commands, and decodes rejects from replies.

use super::kind::{Batching, traits};
use super::{
    access, actor, alarm, auth, credential, job, kv, lease, network, service, task, tuple, volume, worker, workflow,
};
use crate::error::{AuthReject, KvReject, Reject};
use crate::executor;
use crate::ids::{LeaseId, NodeId, Seq, SessionId, Token};
use crate::limits::{
    COMMAND_BYTES_MAX, REFUSAL_BYTES_MIN, RUN_COMMAND_BYTES_MAX, RUN_VALUE_BYTES_MAX, TXN_OPERATIONS_CEILING,
};
use crate::proto::v1::{self, command, rejection};
use crate::rules::damage;
use crate::wire::Wire as _;

/// Creates a command from `user` without a session. The cluster's own commands use [`auth::ROOT`].
pub fn plain(user: &str, kind: command::Kind) -> v1::Command {
    v1::Command { kind: Some(kind), user: user.into(), ..v1::Command::default() }
}

/// Validates a command without reading the state.
///
/// # Errors
/// Names the part that is missing or out of bounds.
pub fn check(command: &v1::Command) -> Result<(), Reject> {
    let invalid = |field: &str, why: String| Err(Reject::Invalid { field: field.into(), why });
    let most = if command.kind.as_ref().is_some_and(is_large) { RUN_COMMAND_BYTES_MAX } else { COMMAND_BYTES_MAX };
    if command.encoded_len() > most {
        return invalid("command", format!("{} bytes; at most {most}", command.encoded_len()));
    }
    super::deploy::check_receipt(command)?;
    match &command.kind {
        None => invalid("kind", "missing, or from a newer version than this member's".into()),
        Some(command::Kind::KeepSession(_)) if command.session.is_none() => {
            invalid("session", "missing; it names the session to keep".into())
        }
        Some(kind) => check_kind(kind),
    }
}

/// Whether a command may have a large value of a run. Its format keeps it from members that would refuse its entry.
fn is_large(kind: &command::Kind) -> bool {
    use command::Kind::{ChangeDeployment, ChangeRun, Invoke, RecordRuns, SignalInvocation};
    matches!(kind, ChangeDeployment(_) | ChangeRun(_) | Invoke(_) | RecordRuns(_) | SignalInvocation(_))
        && traits(kind).format >= super::format::LARGE_RUNS
}

/// Validates a command's operation without reading the state.
///
/// # Errors
/// Which part is missing or out of bounds.
pub fn check_kind(kind: &command::Kind) -> Result<(), Reject> {
    match kind {
        command::Kind::Put(put) => kv::check_put(put).map_err(Reject::from),
        command::Kind::DeleteRange(delete) => kv::check_delete_range(delete).map_err(Reject::from),
        command::Kind::Txn(txn) => kv::check_txn_within(txn, TXN_OPERATIONS_CEILING).map_err(Reject::from),
        command::Kind::LeaseGrant(grant) => lease::check_grant(grant).map_err(Reject::from),
        command::Kind::Alarm(request) => alarm::check(request),
        command::Kind::ChangeAuth(change) => auth::check_change(change),
        command::Kind::ChangeAccess(change) => access::check(change),
        command::Kind::SetCredentialKey(set) => credential::check_key(set),
        command::Kind::SubmitTask(submit) => task::check_submitted(submit.spec.as_ref()),
        command::Kind::SubmitWith(submit) => task::check_with(submit),
        command::Kind::RegisterWorker(register) => worker::check_offer(register),
        command::Kind::RenewWorker(renew) => renew.registered.as_ref().map_or(Ok(()), worker::check_offer),
        command::Kind::RenewWorkers(renew) => worker::check_renewals(renew),
        command::Kind::ReportAttempt(report) => task::check_exit(report.exit.as_ref()),
        command::Kind::PutJob(put) => job::check_put(put),
        command::Kind::RaiseFormat(_)
        | command::Kind::SetCalendar(_)
        | command::Kind::StartJobRun(_)
        | command::Kind::ScheduleBackup(_)
        | command::Kind::ScheduleMaintenance(_)
        | command::Kind::ReportTrial(_)
        | command::Kind::PutOrder(_)
        | command::Kind::NoteProblems(_)
        | command::Kind::NoteDelivery(_)
        | command::Kind::ChangeInstances(_)
        | command::Kind::ExpireTuples(_)
        | command::Kind::NoteLeader(_)
        | command::Kind::EnableExecutor(_)
        | command::Kind::TurnRuns(_) => {
            let why = "only the leader proposes this, by itself";
            Err(Reject::Invalid { field: "kind".into(), why: why.into() })
        }
        command::Kind::Batch(batch) => batch.commands.iter().try_for_each(check_of_batch),
        // These are validated during apply.
        command::Kind::Compact(_) | command::Kind::SweepVersions(_) => Ok(()),
        command::Kind::LeaseRevoke(_) | command::Kind::LeaseKeepAlive(_) | command::Kind::ExpireLeases(_) => Ok(()),
        command::Kind::OpenSession(_) | command::Kind::KeepSession(_) => Ok(()),
        command::Kind::CloseSession(_) | command::Kind::ExpireSessions(_) => Ok(()),
        command::Kind::StopTask(_) | command::Kind::AssignTasks(_) => Ok(()),
        command::Kind::SetWorkerStatus(_)
        | command::Kind::DeclareDead(_)
        | command::Kind::ExpireWorkers(_)
        | command::Kind::StopJob(_) => Ok(()),
        command::Kind::ReportHealth(_) | command::Kind::RecordAudit(_) | command::Kind::SetSuspicions(_) => Ok(()),
        command::Kind::RecordRuns(record) => workflow::check_records(record),
        command::Kind::ChangeRun(change) => workflow::check_change(change),
        command::Kind::KeepHost(keep) => workflow::check_host(keep),
        command::Kind::ConfigureWorkflow(configure) => workflow::check_settings(configure),
        command::Kind::ChangeDeployment(change) => workflow::object::check_change(change),
        command::Kind::Invoke(invoke) => workflow::object::check_invoke(invoke),
        command::Kind::SignalInvocation(signal) => workflow::object::check_signal(signal, RUN_VALUE_BYTES_MAX),
        command::Kind::ChangeActors(change) => actor::check(change),
        command::Kind::ChangeTuples(change) => tuple::check(change),
        command::Kind::RunExecutor(request) => executor::check(request),
        command::Kind::OrderVolume(it) if it.order.as_ref().is_some_and(|order| order.is_of_drain) => {
            Err(Reject::Invalid { field: "is_of_drain".into(), why: "only the leader sets this".into() })
        }
        command::Kind::OrderVolume(order) => volume::check_order(order).and(check_job_reference(&order.job)),
        command::Kind::ReportVolumes(report) => volume::check_report(report),
        command::Kind::ReportAway(report) => service::check_away(report),
        command::Kind::Repair(repair) => damage::check(repair).map(drop),
        command::Kind::ChangeSecret(change) => super::secret::check_change(change),
        command::Kind::PutProject(put) => super::project::check_put(put),
        command::Kind::ChangeDeploy(request) => super::deploy::check_change(request),
        command::Kind::AllowPath(request) => super::host_path::check_allow(request),
        command::Kind::ChangeRoutes(change) => super::route::check_change(change),
        command::Kind::SetWebhook(set) => super::webhook::check(set),
        command::Kind::RunBackup(request) => super::backup::check_request(request, super::format::NEWEST),
        command::Kind::ReportBackup(report) => super::repository::check_report(report),
        command::Kind::MaintainRepository(request) => super::repository::check_request(request),
        command::Kind::ReportReturn(report) => super::restore::check_return(report),
        command::Kind::ChangeRestore(change) => super::restore::check_change(change),
        command::Kind::ReserveBlob(blob) => super::namespace::quota::check_blob(blob),
        command::Kind::ChangeNetwork(change) => network::check(change),
        command::Kind::DecideCopy(_) | command::Kind::DeleteVolume(_) => Ok(()),
        command::Kind::ControlJob(control) => check_job_reference(&control.name),
        command::Kind::RevertJob(revert) => check_job_reference(&revert.name),
    }
}

/// No job has a zero byte in its name. Members of version 0.4 stop at such a name, so it must not reach the log.
fn check_job_reference(name: &str) -> Result<(), Reject> {
    if name.contains('\0') {
        return Err(Reject::NotFound(format!("job {:?}", task::cut(name, REFUSAL_BYTES_MIN))));
    }
    Ok(())
}

fn check_of_batch(command: &v1::Command) -> Result<(), Reject> {
    let is_bare = command.session.is_none() && command.user.is_empty() && command.since.is_none();
    let may_share = |kind| traits(kind).batching == Batching::Batched;
    if !is_bare || !command.kind.as_ref().is_some_and(may_share) {
        let why =
            "only puts, removals and transactions, which are under no session of their own and no user's of their own";
        return Err(Reject::Invalid { field: "batch".into(), why: why.into() });
    }
    check(command)
}

/// Converts a reject from its protobuf form; `None` if it is unknown to this version.
pub fn reject(rejection: &v1::Rejection) -> Option<Reject> {
    use rejection::Kind;
    let stale = |s: &rejection::Stale| (SessionId(s.session), Seq(s.seq), Seq(s.acknowledged));
    Some(match rejection.kind.as_ref()? {
        Kind::SessionExpired(session) => Reject::SessionExpired(SessionId(*session)),
        Kind::Stale(s) => {
            let (session, seq, acknowledged) = stale(s);
            Reject::Stale { session, seq, acknowledged }
        }
        Kind::WindowFull(s) => {
            let (session, seq, acknowledged) = stale(s);
            Reject::WindowFull { session, seq, acknowledged }
        }
        Kind::Limit(l) => Reject::LimitReached { what: l.what.clone(), limit: l.limit },
        Kind::AnswerNotKept(bytes) => Reject::AnswerNotKept(*bytes),
        Kind::Keys(keys) => Reject::Kv(keys_reject(keys)?),
        Kind::Auth(auth) => Reject::Auth(auth_reject(rejection::Auth::try_from(*auth).ok()?)?),
        Kind::NotFound(what) => Reject::NotFound(what.clone()),
        Kind::Conflict(what) => Reject::Conflict(what.clone()),
        Kind::Fenced(token) => Reject::Fenced(Token(*token)),
        Kind::WorkerOffline(worker) => Reject::WorkerOffline(NodeId(*worker)),
        Kind::Invalid(i) => Reject::Invalid { field: i.field.clone(), why: i.why.clone() },
    })
}

fn auth_reject(auth: rejection::Auth) -> Option<AuthReject> {
    use rejection::Auth;
    Some(match auth {
        Auth::Unspecified => return None,
        Auth::UserMissing => AuthReject::UserMissing,
        Auth::TokenInvalid => AuthReject::TokenInvalid,
        Auth::Denied => AuthReject::Denied,
        Auth::PasswordMissing => AuthReject::PasswordMissing,
        Auth::RoleMissing => AuthReject::RoleMissing,
        Auth::PermissionMissing => AuthReject::PermissionMissing,
        Auth::RootUserMissing => AuthReject::RootUserMissing,
        Auth::RootRoleMissing => AuthReject::RootRoleMissing,
        Auth::RootPasswordMissing => AuthReject::RootPasswordMissing,
        Auth::RootNeeded => AuthReject::RootNeeded,
        Auth::UserExists => AuthReject::UserExists,
        Auth::UserNotFound => AuthReject::UserNotFound,
        Auth::RoleExists => AuthReject::RoleExists,
        Auth::RoleNotFound => AuthReject::RoleNotFound,
        Auth::RoleNotGranted => AuthReject::RoleNotGranted,
        Auth::PermissionNotGranted => AuthReject::PermissionNotGranted,
    })
}

fn keys_reject(keys: &rejection::Keys) -> Option<KvReject> {
    use rejection::keys::Why;
    let (given, bound) = (u64::try_from(keys.given).unwrap_or_default(), u64::try_from(keys.bound).unwrap_or_default());
    Some(match keys.why() {
        Why::Unspecified => return None,
        Why::KeyMissing => KvReject::KeyMissing,
        Why::ValueGiven => KvReject::ValueGiven,
        Why::LeaseGiven => KvReject::LeaseGiven,
        Why::KeyNotFound => KvReject::KeyNotFound,
        Why::LeaseNotFound => KvReject::LeaseNotFound(LeaseId(keys.given)),
        Why::LeaseExists => KvReject::LeaseExists(LeaseId(keys.given)),
        Why::TtlTooLarge => KvReject::TtlTooLarge(keys.given),
        Why::TooManyOperations => KvReject::TooManyOperations(given),
        Why::TooDeep => KvReject::TooDeep,
        Why::DuplicateKey => KvReject::DuplicateKey,
        Why::InvalidSort => KvReject::InvalidSort,
        Why::InvalidCompare => KvReject::InvalidCompare,
        Why::TooLarge => KvReject::TooLarge(given),
        Why::EntryFull => KvReject::EntryFull,
        Why::ReadsTooMuch => KvReject::ReadsTooMuch(given),
        Why::Compacted => KvReject::Compacted { asked: given, compacted: bound },
        Why::Future => KvReject::Future { asked: given, newest: bound },
        Why::NoSpace => KvReject::NoSpace,
        Why::Corrupt => KvReject::Corrupt,
    })
}

/// Whether a session does not cache this rejection. Another copy of the same request may then still take effect.
#[doc(hidden)]
pub fn is_uncached(reject: &Reject) -> bool {
    use crate::error::{AuthReject, KvReject};
    matches!(
        reject,
        Reject::SessionExpired(_)
            | Reject::WindowFull { .. }
            | Reject::Stale { .. }
            | Reject::Invalid { .. }
            | Reject::Kv(KvReject::EntryFull)
            | Reject::Auth(AuthReject::UserMissing | AuthReject::Denied)
    )
}

/// Whether a reply is such a rejection.
#[doc(hidden)]
pub fn is_uncached_reply(reply: &v1::Reply) -> bool {
    matches!(&reply.kind, Some(v1::reply::Kind::Rejection(it)) if reject(it).as_ref().is_some_and(is_uncached))
}
