//! The table of all commands. A new kind of command does not compile without its row.

use cairn_model::proto::etcdserverpb as etcd;
use cairn_model::proto::v1::{self, command::Kind};
use cairn_state::format::NEWEST;
use cairn_state::table::View;

use crate::draw::{Draw, Source, default};
use crate::{runs, store, work};

/// A group of commands. A case that keeps to few of them gets deeper.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Area {
    /// Keys, users, sessions, actors, tuples, executors, and the cluster itself.
    Store,
    /// Tasks, jobs, workers and volumes.
    Work,
    /// Workflows and durable objects.
    Runs,
}

type Make = fn(&Source<'_, '_>) -> Kind;

macro_rules! kinds {
    (|$source:ident| $($kind:ident ($area:ident, $weight:literal) => $make:expr,)*) => {
        /// The names of all kinds of commands.
        pub const KINDS: &[&str] = &[$(stringify!($kind)),*];

        #[allow(unused_variables)]
        const TABLE: &[(Area, usize, Make)] = &[$((Area::$area, $weight, |$source| Kind::$kind($make))),*];

        pub(crate) fn name(kind: &Kind) -> &'static str {
            match kind {
                $(Kind::$kind(_) => stringify!($kind),)*
            }
        }
    };
}

kinds! { |it|
    Put (Store, 6) => store::put(it),
    DeleteRange (Store, 2) => store::delete(it),
    Txn (Store, 3) => store::txn(it),
    Batch (Store, 1) => store::batch(it),
    Compact (Store, 1) => store::compact(it),
    SweepVersions (Store, 1) => v1::SweepVersions { bytes_max: it.below(200) },
    LeaseGrant (Store, 2) => store::grant(it),
    LeaseRevoke (Store, 1) => etcd::LeaseRevokeRequest { id: store::lease(it) },
    LeaseKeepAlive (Store, 1) => etcd::LeaseKeepAliveRequest { id: store::lease(it) },
    ExpireLeases (Store, 1) => v1::ExpireLeases { leases: vec![1, 2, 3], ..default() },
    Alarm (Store, 1) => store::alarm(it),
    OpenSession (Store, 2) => v1::OpenSession { id: 1 + it.below(2) },
    KeepSession (Store, 1) => default(),
    CloseSession (Store, 1) => v1::CloseSession { session: it.below(3) },
    ExpireSessions (Store, 1) => v1::ExpireSessions { sessions: vec![1, 2] },
    ChangeAuth (Store, 4) => store::auth(it),
    ChangeAccess (Store, 3) => store::access(it),
    SetCredentialKey (Store, 1) => v1::SetCredentialKey { key: vec![7; 32].into() },
    RecordAudit (Store, 1) => cairn_state::audit::entry("exec", "a", ""),
    ChangeActors (Store, 4) => store::actors(it),
    ChangeTuples (Store, 6) => store::tuples(it),
    ExpireTuples (Store, 1) => default(),
    EnableExecutor (Store, 1) => store::enable_executor(),
    RunExecutor (Store, 2) => store::run_executor(it),
    SetCalendar (Store, 1) => store::calendar(it),
    NoteLeader (Store, 1) => v1::NoteLeader { term: it.head.applied_term, ..default() },
    RaiseFormat (Store, 1) => v1::RaiseFormat { to: NEWEST, members: vec![1] },
    Repair (Store, 1) => default(),
    ReserveBlob (Store, 1) => v1::ReserveBlob { hash: it.text(&["a", "b", "c"]).repeat(64), bytes: it.below(1_000) },
    SubmitTask (Work, 1) => v1::SubmitTask { spec: work::submit(it).spec },
    SubmitWith (Work, 2) => work::submit(it),
    StopTask (Work, 2) => v1::StopTask { id: work::live_task(it).id },
    AssignTasks (Work, 2) => work::assign(it),
    ReportAttempt (Work, 14) => work::report(it),
    ReportHealth (Work, 8) => work::health(it),
    ReportAway (Work, 1) => work::away(it),
    RegisterWorker (Work, 4) => work::register(it),
    RenewWorker (Work, 3) => work::renew(it),
    RenewWorkers (Work, 1) => work::renew_many(it),
    SetWorkerStatus (Work, 1) => work::status(it),
    ChangeSecret (Work, 1) => store::secret(it),
    DeclareDead (Work, 1) => v1::DeclareDead { worker: it.pick(&[1, 2, 3]), ..default() },
    ExpireWorkers (Work, 1) => v1::ExpireWorkers { workers: vec![1, 2, 3] },
    PutJob (Work, 8) => work::put_job(it),
    RevertJob (Work, 2) => work::revert_job(it),
    StopJob (Work, 2) => work::stop_job(it),
    ControlJob (Work, 2) => work::control_job(it),
    StartJobRun (Work, 1) => work::start_run(it),
    ChangeInstances (Work, 8) => work::change_instances(it),
    OrderVolume (Work, 2) => work::order(it),
    ReportVolumes (Work, 4) => work::volumes(it),
    DecideCopy (Work, 1) => work::decide_copy(it),
    DeleteVolume (Work, 1) => work::delete_volume(it),
    RunBackup (Work, 2) => work::run_backup(it),
    ScheduleBackup (Work, 1) => work::schedule_backup(it),
    ReportBackup (Work, 2) => work::report_backup(it),
    MaintainRepository (Work, 1) => work::maintain_repository(it),
    ScheduleMaintenance (Work, 1) => work::schedule_maintenance(it),
    ReportReturn (Work, 1) => work::report_return(it),
    ChangeRestore (Work, 1) => work::change_restore(it),
    PutProject (Work, 1) => work::put_project(it),
    ChangeDeploy (Work, 1) => work::change_deploy(it),
    AllowPath (Work, 1) => work::allow_path(it),
    ChangeRoutes (Work, 1) => work::change_routes(it),
    SetSuspicions (Work, 1) => work::set_suspicions(it),
    ReportTrial (Work, 1) => work::report_trial(it),
    PutOrder (Work, 1) => work::put_order(it),
    ChangeNetwork (Work, 1) => work::network(it),
    ChangeRun (Runs, 14) => runs::change(it),
    KeepHost (Runs, 6) => runs::host(it),
    RecordRuns (Runs, 45) => runs::records(it),
    TurnRuns (Runs, 4) => default(),
    ConfigureWorkflow (Runs, 1) => runs::configure(it),
    ChangeDeployment (Runs, 3) => runs::deployment(it),
    Invoke (Runs, 4) => runs::invoke(it),
    SignalInvocation (Runs, 1) => runs::signal(it),
}

/// Makes one command that suits a state. It is not validated. A few hundred bytes of `choices` are enough.
pub fn draw_command(choices: &[u8], head: &v1::Head, rows: &View, area: Area) -> Kind {
    generate(&Source { draw: &Draw::new(choices), head, rows }, area)
}

pub(crate) fn generate(source: &Source<'_, '_>, area: Area) -> Kind {
    let rows = TABLE.iter().filter(|row| row.0 == area);
    let weighted: Vec<_> = rows.flat_map(|(_, weight, make)| std::iter::repeat_n(make, *weight)).collect();
    weighted[source.evenly(weighted.len() as u64) as usize](source)
}
