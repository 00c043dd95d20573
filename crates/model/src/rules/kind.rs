//! The table of command properties, with one row for each kind. All code that distinguishes commands reads it.
//!
//! | column | read by | decides |
//! |---|---|---|
//! | sender | `api::store`, [`auth`](super::auth) | who may send it |
//! | growth | `server::propose`, `state::alarm`, the client | whether it is refused while space is short, before it is proposed and when it is applied |
//! | corrupt | `state::alarm` | whether apply refuses it while the alarm CORRUPT is raised |
//! | batching | [`command`](super::command), the client | whether it may be part of a batch |
//! | short reply | `server::propose`, the client | whether it shares a call to the leader, where one reply waits for all |
//! | visibility | `server::propose` | whether a follower answers only once its own state has the effect |
//! | format | `server::propose` | the first format that allows it in the log: older members stop at an unknown command |
//!
//! There is no default: a new kind does not compile until it has its row. The columns `growth`, `corrupt` and `sender`
//! affect apply, so changing them needs a [new format](super::format).

use super::repository::address;
use super::{format, kv, schedule, service, task, workflow};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest};
use crate::proto::v1::command::Kind;
use crate::proto::v1::{
    ChangeAccess, ChangeActors, ChangeDeployment, ChangeNetwork, ChangeRun, ChangeSecret, ChangeTuples, ControlJob,
    HealthCheck, KeepHost, OrderVolume, PutJob, RecordRuns, RenewWorker, RunRecord, SetWorkerStatus, SignalInvocation,
    SubmitWith, TaskSpec, change_actors, change_deployment, change_network, change_run, change_secret, change_tuples,
    control_job, volume_order,
};
use crate::wire::Wire as _;

/// Who may send a command.
#[derive(Clone, Copy, Debug)]
pub enum Sender<'a> {
    /// Only the leader, which proposes it directly. Every API refuses it.
    Leader,
    /// Members and workers, for their own work. Apply checks no permissions.
    Member,
    /// Every user, unless apply asks for more: jobs, tasks and volumes need a permission in their namespace
    /// (`namespace::permit`), and workflows one on their keys.
    User,
    /// Users with permissions on the keys that it names.
    KeyUser(KeyRequest<'a>),
    /// Root.
    Root,
    /// A batch: each of its commands is authorized separately.
    Each,
}

/// A command whose permissions depend on its keys.
#[derive(Clone, Copy, Debug)]
pub enum KeyRequest<'a> {
    /// Sets a key.
    Put(&'a PutRequest),
    /// Removes keys.
    Delete(&'a DeleteRangeRequest),
    /// Reads, sets and removes keys.
    Txn(&'a TxnRequest),
    /// Removes the keys under this lease.
    Lease(i64),
    /// Changes a workflow run, which is authorized like a write to the run's key.
    Run(&'a ChangeRun),
}

/// Which part of the state a command grows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Growth {
    /// No lasting growth. The command is always accepted, because operators need it to free space.
    None,
    /// The table of tasks: it is refused before it is proposed while the servers are short of space. Apply does not refuse it.
    Tasks,
    /// Keys or leases: it is refused before it is proposed while the servers are short of space, and by apply while the alarm
    /// NOSPACE is raised.
    Keys,
}

/// Whether a command is applied while the CORRUPT alarm is active.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Corrupt {
    /// The command is applied.
    Applied,
    /// The command is refused.
    Refused,
}

/// Whether a command may be part of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Batching {
    /// The command is sent alone.
    Single,
    /// The command may share a session sequence number with others.
    Batched,
}

/// Whether clients expect to read a command's effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Visibility {
    /// No client reads the effect, so a follower forwards the reply immediately.
    Hidden,
    /// A follower answers once its own state has the effect.
    Visible,
}

/// A command's properties.
#[derive(Clone, Copy, Debug)]
pub struct Traits<'a> {
    /// Who may send it.
    pub sender: Sender<'a>,
    /// Which part of the state it grows.
    pub growth: Growth,
    /// Whether it is applied while the CORRUPT alarm is active.
    pub corrupt: Corrupt,
    /// Whether it may be part of a batch.
    pub batching: Batching,
    /// Whether its reply is short whatever the state holds.
    pub has_short_reply: bool,
    /// Whether clients expect to read its effect.
    pub visibility: Visibility,
    /// The first format of the state in which it may be proposed.
    pub format: u32,
}

/// Returns a command's properties.
#[rustfmt::skip]
pub fn traits(kind: &Kind) -> Traits<'_> {
    use self::Batching::Batched;
use self::Batching::Single;
    use self::Corrupt::Applied;
use self::Corrupt::Refused;
    use self::Sender::Each;
use self::Sender::KeyUser;
use self::Sender::Leader;
use self::Sender::Member;
use self::Sender::Root;
use self::Sender::User;
    use self::Visibility::Hidden;
use self::Visibility::Visible;
    const SHORT: bool = true;
    const LONG: bool = false;
    let row = |sender, growth, corrupt, batching, has_short_reply, visibility, format| {
        Traits { sender, growth, corrupt, batching, has_short_reply, visibility, format }
    };
    match kind {
        Kind::ChangeRun(it)      => row(KeyUser(KeyRequest::Run(it)),              of_run(it),    Applied, Single,  SHORT,           Visible, of_change(it)),
        Kind::ConfigureWorkflow(_) => row(User,                                    Growth::None,  Applied, Single,  SHORT,           Visible, 7),
        Kind::KeepHost(it)       => row(User,                                      Growth::None,  Applied, Single,  SHORT,           Hidden,  of_host(it)),
        Kind::RecordRuns(it)     => row(User,                                      Growth::None,  Applied, Single,  SHORT,           Hidden,  of_records(it)),
        Kind::TurnRuns(_)        => row(Leader,                                    Growth::None,  Applied, Single,  SHORT,           Hidden,  5),
        Kind::Put(put)           => row(KeyUser(KeyRequest::Put(put)),             Growth::Keys,  Refused, Batched, !put.prev_kv,    Visible, 1),
        Kind::DeleteRange(it)    => row(KeyUser(KeyRequest::Delete(it)),           Growth::None,  Refused, Batched, !it.prev_kv,     Visible, 1),
        Kind::Txn(txn)           => row(KeyUser(KeyRequest::Txn(txn)),             of_txn(txn),   Refused, Batched, is_told_briefly(txn), Visible, 1),
        Kind::Compact(_)         => row(Root,                                      Growth::None,  Refused, Single,  LONG,            Visible, 1),
        Kind::LeaseGrant(_)      => row(User,                                      Growth::Keys,  Refused, Single,  SHORT,           Visible, 1),
        Kind::LeaseRevoke(it)    => row(KeyUser(KeyRequest::Lease(it.id)),         Growth::None,  Refused, Single,  SHORT,           Visible, 1),
        Kind::LeaseKeepAlive(_)  => row(User,                                      Growth::None,  Applied, Single,  SHORT,           Hidden,  1),
        Kind::Alarm(_)           => row(Root,                                      Growth::None,  Applied, Single,  LONG,            Visible, 1),
        Kind::ChangeAuth(_)      => row(Root,                                      Growth::None,  Applied, Single,  LONG,            Visible, 1),
        Kind::ChangeAccess(it)   => row(Root,                                      Growth::None,  Applied, Single,  LONG,            Visible, of_access(it)),
        Kind::ReserveBlob(_)     => row(User,                                      Growth::Tasks, Applied, Single,  SHORT,           Visible, 8),
        Kind::SetCredentialKey(_) => row(Member,                                   Growth::None,  Applied, Single,  SHORT,           Visible, 7),
        Kind::RecordAudit(_)     => row(Member,                                    Growth::None,  Applied, Single,  SHORT,           Hidden,  7),
        Kind::OpenSession(_)     => row(User,                                      Growth::None,  Applied, Single,  SHORT,           Hidden,  1),
        Kind::KeepSession(_)     => row(User,                                      Growth::None,  Applied, Single,  SHORT,           Hidden,  1),
        Kind::CloseSession(_)    => row(User,                                      Growth::None,  Applied, Single,  SHORT,           Hidden,  1),
        Kind::SubmitTask(it)     => row(User,                                      Growth::Tasks, Applied, Single,  SHORT,           Visible, of_task(it.spec.as_ref())),
        Kind::SubmitWith(it)     => row(User,                                      Growth::Tasks, Applied, Single,  SHORT,           Visible, of_options(it)),
        Kind::StopTask(_)        => row(User,                                      Growth::None,  Applied, Single,  LONG,            Visible, 1),
        Kind::SetWorkerStatus(it) => row(Root,                                     Growth::None,  Applied, Single,  LONG,            Visible, of_status(it)),
        Kind::RegisterWorker(_)  => row(Member,                                    Growth::None,  Applied, Single,  LONG,            Hidden,  1),
        Kind::RenewWorker(it)    => row(Member,                                    Growth::None,  Applied, Single,  has_no_volumes(it), Hidden, 1),
        Kind::RenewWorkers(_)    => row(Member,                                    Growth::None,  Applied, Single,  LONG,            Visible, 8),
        Kind::ReportAttempt(_)   => row(Member,                                    Growth::None,  Applied, Single,  SHORT,           Hidden,  1),
        Kind::AssignTasks(_)     => row(Member,                                    Growth::None,  Applied, Single,  LONG,            Hidden,  1),
        Kind::SweepVersions(_)   => row(Member,                                    Growth::None,  Applied, Single,  LONG,            Hidden,  1),
        Kind::ExpireLeases(_)    => row(Member,                                    Growth::None,  Applied, Single,  LONG,            Hidden,  1),
        Kind::ExpireSessions(_)  => row(Member,                                    Growth::None,  Applied, Single,  LONG,            Hidden,  1),
        Kind::ExpireWorkers(_)   => row(Member,                                    Growth::None,  Applied, Single,  LONG,            Hidden,  1),
        Kind::RaiseFormat(_)     => row(Leader,                                    Growth::None,  Applied, Single,  LONG,            Hidden,  1),
        Kind::SetCalendar(_)     => row(Leader,                                    Growth::None,  Applied, Single,  SHORT,           Hidden,  4),
        Kind::PutJob(put)        => row(User,                                      of_put(put),   Applied, Single,  SHORT,           Visible, of_job(put)),
        Kind::RevertJob(it)      => row(User,                                      Growth::None,  Applied, Single,  SHORT,           Visible, of_revert(it)),
        Kind::StopJob(stop)      => row(User,                                      Growth::None,  Applied, Single,  SHORT,           Visible, of_stop(stop)),
        Kind::StartJobRun(_)     => row(Leader,                                    Growth::None,  Applied, Single,  SHORT,           Hidden,  4),
        Kind::ReportHealth(_)    => row(Member,                                    Growth::None,  Applied, Single,  SHORT,           Hidden,  5),
        Kind::ChangeInstances(_) => row(Leader,                                    Growth::None,  Applied, Single,  SHORT,           Hidden,  5),
        Kind::OrderVolume(it)    => row(User,                                      Growth::None,  Applied, Single,  SHORT,           Visible, of_order(it)),
        Kind::DecideCopy(_)      => row(Root,                                      Growth::None,  Applied, Single,  SHORT,           Visible, 7),
        Kind::ChangeNetwork(it)  => row(Root,                                      Growth::None,  Applied, Single,  SHORT,           Visible, of_network(it)),
        Kind::DeleteVolume(_)    => row(User,                                      Growth::None,  Applied, Single,  SHORT,           Visible, 7),
        Kind::ControlJob(it)     => row(User,                                      of_verb(it),   Applied, Single,  SHORT,           Visible, 7),
        Kind::ReportAway(_)      => row(Member,                                    Growth::None,  Applied, Single,  SHORT,           Hidden,  7),
        Kind::ReportVolumes(_)   => row(Member,                                    Growth::None,  Applied, Single,  SHORT,           Hidden,  7),
        Kind::ChangeActors(it)   => row(User,                                      of_actors(it), Applied, Single,  LONG,            Visible, 7),
        Kind::ChangeTuples(it)   => row(User,                                      of_tuples(it), Applied, Single,  SHORT,           Visible, super::tuple::format(it)),
        Kind::NoteLeader(_)      => row(Leader,                                    Growth::None,  Applied, Single,  SHORT,           Hidden,  7),
        Kind::ExpireTuples(_)    => row(Leader,                                    Growth::None,  Applied, Single,  SHORT,           Hidden,  7),
        Kind::ChangeDeployment(it) => row(Root,                                    of_state(it),  Applied, Single,  LONG,            Visible, of_deployment(it)),
        Kind::Invoke(it)         => row(User,                                      Growth::Tasks, Applied, Single,  SHORT,           Visible, of_value(it.input.len(), 7)),
        Kind::SignalInvocation(it) => row(User,                                    of_signal(it), Applied, Single,  SHORT,           Visible, of_outcome(it)),
        Kind::EnableExecutor(_)  => row(Leader,                                    Growth::None,  Applied, Single,  SHORT,           Hidden,  7),
        Kind::RunExecutor(_)     => row(User,                                      Growth::Tasks, Refused, Single,  SHORT,           Visible, 7),
        Kind::Repair(_)          => row(Root,                                      Growth::None,  Applied, Single,  LONG,            Visible, 8),
        Kind::DeclareDead(_)     => row(Root,                                      Growth::None,  Applied, Single,  SHORT,           Visible, 9),
        Kind::ChangeSecret(it)   => row(User,                                      of_secret(it), Applied, Single,  SHORT,           Visible, 9),
        Kind::RunBackup(it)      => row(User,                                      Growth::Tasks, Applied, Single,  SHORT,           Visible, of_backup(it)),
        Kind::ScheduleBackup(_)  => row(Leader,                                    Growth::None,  Applied, Single,  SHORT,           Hidden,  9),
        Kind::ReportReturn(_)    => row(Member,                                    Growth::None,  Applied, Single,  SHORT,           Hidden,  9),
        Kind::ChangeRestore(_)   => row(Root,                                      Growth::None,  Applied, Single,  SHORT,           Visible, 9),
        Kind::ChangeRoutes(_)    => row(User,                                      Growth::None,  Applied, Single,  SHORT,           Visible, 9),
        Kind::PutProject(it)     => row(User,                                     of_project(it), Applied, Single,  SHORT,           Visible, format_of_project(it)),
        Kind::ChangeDeploy(_)    => row(User,                                      Growth::None,  Applied, Single,  SHORT,           Visible, 9),
        Kind::AllowPath(_)       => row(Root,                                      Growth::None,  Applied, Single,  SHORT,           Visible, 9),
        Kind::SetSuspicions(_)   => row(Member,                                    Growth::None,  Applied, Single,  SHORT,           Visible, 9),
        Kind::ReportTrial(_)     => row(Leader,                                    Growth::None,  Applied, Single,  SHORT,           Hidden,  9),
        Kind::PutOrder(_)        => row(Leader,                                    Growth::None,  Applied, Single,  SHORT,           Hidden,  9),
        Kind::ReportBackup(_)    => row(Member,                                    Growth::None,  Applied, Single,  SHORT,           Hidden,  10),
        Kind::MaintainRepository(_) => row(User,                                   Growth::Tasks, Applied, Single,  SHORT,           Visible, 10),
        Kind::ScheduleMaintenance(_) => row(Leader,                                Growth::None,  Applied, Single,  SHORT,           Hidden,  10),
        Kind::NoteProblems(_)    => row(Leader,                                    Growth::None,  Applied, Single,  SHORT,           Hidden,  10),
        Kind::NoteDelivery(_)    => row(Leader,                                    Growth::None,  Applied, Single,  SHORT,           Hidden,  10),
        Kind::SetWebhook(_)      => row(Root,                                      Growth::None,  Applied, Single,  SHORT,           Visible, 10),
        Kind::Batch(batch) => {
            let all = || batch.commands.iter().filter_map(|command| command.kind.as_ref()).map(traits);
            let growth = all().map(|one| one.growth).max().unwrap_or(Growth::None);
            row(Each, growth, Applied, Single, all().all(|one| one.has_short_reply), Visible, 1)
        }
    }
}

impl Sender<'_> {
    /// Whether only members and workers send it.
    pub fn is_member(self) -> bool {
        matches!(self, Self::Member | Self::Leader)
    }
}

/// The format that a job needs. Services and secrets need a later one than plain jobs.
fn of_job(put: &PutJob) -> u32 {
    let Some(spec) = &put.spec else { return format::CALENDAR };
    let options = || spec.steps.iter().filter_map(|step| step.options.as_ref());
    let is_for_leader = |check: &HealthCheck| check.start_period_ms > 0 || check.restart_after_ms.is_some();
    let is_newest = options().any(|it| task::understanding(Some(it)) >= task::VOLUMES || it.scheduling.is_some())
        || options().filter_map(|it| it.health.as_ref()).any(is_for_leader)
        || spec.service.as_ref().is_some_and(service::needs_rollouts)
        || spec.name.contains(':')
        || schedule::is_extended(&spec.schedule)
        || spec.steps.iter().any(|step| step.workflow.is_some());
    match () {
        () if spec.backup.iter().any(|policy| address::has_placeholders(&policy.repository)) => format::REPOSITORIES,
        () if spec.backup.iter().any(|policy| !policy.group.is_empty()) => format::BACKUP_GROUPS,
        () if super::route::of(spec).iter().any(|route| route.has_raw_path) => format::SHARED_PROXY,
        () if options().any(super::route::has_raw_paths) => format::SHARED_PROXY,
        () if put.skips_backup || !put.port_homes.is_empty() => format::PLANNED_DEPLOYS,
        () if !put.deploy.is_empty() => format::DEPLOYS,
        () if !super::route::of(spec).is_empty() => format::ROUTES,
        () if spec.service.as_ref().is_some_and(service::needs_projects) => format::PROJECTS,
        () if spec.backup.is_some() => format::BACKUPS,
        () if options().any(|it| task::understanding(Some(it)) >= task::SECRETS) => format::SECRETS,
        () if options().any(|it| task::understanding(Some(it)) >= task::DISCONNECT) => format::DISCONNECT,
        () if spec.service.iter().flat_map(|it| &it.update).any(|it| it.before_timeout_ms > 0) => format::RELEASES,
        () if !spec.folder.is_empty() => format::FOLDERS,
        () if is_newest => format::ROLLOUTS,
        () if service::is_needed(spec) => format::SERVICES,
        () => format::CALENDAR,
    }
}

fn of_backup(request: &crate::proto::v1::RunBackup) -> u32 {
    let has_placeholders = request.policy.iter().any(|policy| address::has_placeholders(&policy.repository));
    if request.accepts_repository || has_placeholders { format::REPOSITORIES } else { format::BACKUPS }
}

fn of_stop(stop: &crate::proto::v1::StopJob) -> u32 {
    if stop.deploy.is_empty() { format::CALENDAR } else { format::DEPLOYS }
}

fn of_secret(change: &ChangeSecret) -> Growth {
    if change.verb() == change_secret::Verb::Set { Growth::Tasks } else { Growth::None }
}

fn of_project(put: &crate::proto::v1::PutProject) -> Growth {
    if put.deletes { Growth::None } else { Growth::Tasks }
}

fn format_of_project(put: &crate::proto::v1::PutProject) -> u32 {
    let has_history = |it: &crate::proto::v1::Project| {
        it.is_unsettled || it.is_half_restored || !it.checkpoints.is_empty() || !it.unconfirmed_drops.is_empty()
    };
    if !put.deploy.is_empty() || put.project.iter().any(has_history) {
        format::PLANNED_DEPLOYS
    } else {
        format::PROJECTS
    }
}

fn of_revert(revert: &crate::proto::v1::RevertJob) -> u32 {
    if revert.deploy.is_empty() { format::RELEASES } else { format::PLANNED_DEPLOYS }
}

fn of_status(set: &SetWorkerStatus) -> u32 {
    if set.moves_volumes { format::MOVES } else { format::FIRST }
}

fn of_network(request: &ChangeNetwork) -> u32 {
    match &request.change {
        Some(change_network::Change::Create(spec)) if spec.is_for_containers => format::CONTAINER_NETWORKS,
        _ => format::VOLUMES,
    }
}

fn of_order(request: &OrderVolume) -> u32 {
    let cancels = request.order.as_ref().is_some_and(|order| order.verb() == volume_order::Verb::CancelMove);
    if cancels || request.job.contains('/') { format::MOVES } else { format::VOLUMES }
}

/// Earlier formats have no names with a namespace.
fn of_task(spec: Option<&TaskSpec>) -> u32 {
    if spec.is_some_and(|spec| spec.name.contains(':')) { format::ACCESS } else { format::FIRST }
}

fn of_options(submit: &SubmitWith) -> u32 {
    match task::understanding(submit.options.as_ref()) {
        task::SECRETS.. => format::SECRETS,
        task::DISCONNECT => format::DISCONNECT,
        _ if of_task(submit.spec.as_ref()) == format::ACCESS => format::ACCESS,
        _ if submit.options.as_ref().is_some_and(|options| options.scheduling.is_some()) => format::SCHEDULING,
        task::VOLUMES.. => format::ROLLOUTS,
        task::SERVICES => format::SERVICES,
        _ => format::CALENDAR,
    }
}

/// The reply to a renewal lists volumes to discard, which are among those that the worker reports.
fn has_no_volumes(renew: &RenewWorker) -> bool {
    renew.registered.as_ref().is_some_and(|registered| registered.volumes.is_empty())
}

fn of_actors(request: &ChangeActors) -> Growth {
    match &request.change {
        Some(change_actors::Change::Put(_)) => Growth::Keys,
        Some(change_actors::Change::Claims(all)) if all.claims.iter().any(|claim| !claim.releases) => Growth::Keys,
        _ => Growth::None,
    }
}

fn of_tuples(request: &ChangeTuples) -> Growth {
    if matches!(request.change, Some(change_tuples::Change::Write(_) | change_tuples::Change::Forward(_))) {
        Growth::Tasks
    } else {
        Growth::None
    }
}

/// Scaling to zero stays possible while space is short.
fn of_put(put: &PutJob) -> Growth {
    let service = put.spec.as_ref().and_then(|spec| spec.service.as_ref());
    let is_emptied = put.replaces > Some(0) && service.is_some_and(|it| it.count == 0 && !it.on_all_workers);
    if is_emptied { Growth::None } else { Growth::Tasks }
}

fn of_signal(signal: &SignalInvocation) -> Growth {
    if signal.number == workflow::object::CANCEL_SIGNAL { Growth::None } else { Growth::Tasks }
}

fn of_access(request: &ChangeAccess) -> u32 {
    use crate::proto::v1::change_access::Change::{CreateNamespace, CreateToken, Grant, Revoke, UpdateNamespace};
    match &request.change {
        Some(Grant(grant) | Revoke(grant)) if grant.is_assignable() => format::DEPLOYS,
        Some(CreateNamespace(row) | UpdateNamespace(row)) if row.store_quota.is_some() => format::CONTAINMENT,
        Some(CreateToken(create)) if create.certifies => format::CONTAINMENT,
        _ => format::ACCESS,
    }
}

fn of_verb(control: &ControlJob) -> Growth {
    if control.verb() == control_job::Verb::Trigger { Growth::Tasks } else { Growth::None }
}

/// Starting or signalling a run grows the state.
fn of_run(change: &ChangeRun) -> Growth {
    match &change.change {
        Some(change_run::Change::Start(_) | change_run::Change::Signal(_)) => Growth::Tasks,
        Some(change_run::Change::Cancel(_) | change_run::Change::Retry(_)) | None => Growth::None,
        Some(change_run::Change::Reset(_) | change_run::Change::Delete(_)) => Growth::None,
        Some(change_run::Change::Pause(_) | change_run::Change::Resume(_)) => Growth::None,
    }
}

fn of_change(change: &ChangeRun) -> u32 {
    match &change.change {
        Some(change_run::Change::Reset(_) | change_run::Change::Delete(_)) => format::DURABLE_RUNS,
        Some(change_run::Change::Resume(it)) if it.version.is_some() => format::RUN_QUEUES,
        Some(change_run::Change::Pause(_) | change_run::Change::Resume(_)) => format::LARGE_RUNS,
        Some(change_run::Change::Start(it)) => of_value(it.input.len(), format::SERVICES),
        Some(change_run::Change::Signal(it)) => {
            let least = if it.idempotency_key.is_empty() { format::SERVICES } else { format::DURABLE_RUNS };
            of_value(it.value.len().max(it.start().len()), least)
        }
        Some(change_run::Change::Cancel(_) | change_run::Change::Retry(_)) | None => format::SERVICES,
    }
}

fn of_value(bytes: usize, least: u32) -> u32 {
    if bytes > workflow::Bounds::SMALL.value { format::LARGE_RUNS } else { least }
}

fn of_outcome(signal: &SignalInvocation) -> u32 {
    of_value(signal.outcome.as_ref().map_or(0, |it| it.value().len().max(it.message.len())), format::DURABLE_RUNS)
}

fn of_state(request: &ChangeDeployment) -> Growth {
    match &request.change {
        Some(change_deployment::Change::SetState(it)) if it.value.is_some() => Growth::Tasks,
        _ => Growth::None,
    }
}

fn of_deployment(request: &ChangeDeployment) -> u32 {
    match &request.change {
        Some(change_deployment::Change::SetState(_)) => format::LARGE_RUNS,
        Some(change_deployment::Change::Put(put)) if put.deployment.iter().any(|it| !it.headers.is_empty()) => {
            format::LARGE_RUNS
        }
        _ => format::DURABLE_RUNS,
    }
}

fn of_host(keep: &KeepHost) -> u32 {
    if keep.member > 0 || !keep.objects.is_empty() { format::DURABLE_RUNS } else { format::SERVICES }
}

/// The commands within records are checked by `server::records`.
fn of_records(request: &RecordRuns) -> u32 {
    // The margin is for the command's other fields.
    if request.encoded_len() > crate::limits::COMMAND_BYTES_MAX - 1024 {
        return format::LARGE_RUNS;
    }
    let is_new = |record: &RunRecord| record.kind.as_ref().is_some_and(workflow::needs_protocol);
    if request.records.iter().any(is_new) { format::DURABLE_RUNS } else { format::SERVICES }
}

/// A transaction adds keys if either of its branches may.
fn of_txn(txn: &TxnRequest) -> Growth {
    if kv::puts(txn) { Growth::Keys } else { Growth::None }
}

/// Whether the reply to a transaction holds no values.
fn is_told_briefly(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).all(|operation| match &operation.request {
        Some(Request::RequestRange(_)) | None => false,
        Some(Request::RequestPut(put)) => !put.prev_kv,
        Some(Request::RequestDeleteRange(delete)) => !delete.prev_kv,
        Some(Request::RequestTxn(txn)) => is_told_briefly(txn),
    })
}
