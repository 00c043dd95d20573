//! The table of all commands. A new kind of command does not compile without its row.
//!
//! Commands use few names, so that they collide, and mostly refer to existing rows.
//!
//! | file | owns |
//! |---|---|
//! | `store`, `work`, `runs` | plausible commands of each area |
//! | `edges` | replacing one field of a command by an extreme value |
//! | `draw` | choices |

mod draw;
mod edges;
mod runs;
mod store;
mod work;

use cairn_model::proto::etcdserverpb as etcd;
use cairn_model::proto::v1::{self, command::Kind};
use cairn_model::rules::kind::traits;
use cairn_state::format::NEWEST;
use cairn_state::table::View;

use self::draw::default;
pub(crate) use self::draw::{Draw, Source};
pub(crate) use self::edges::distort;
pub use self::edges::distort_command;
pub(crate) use self::store::{Numbers, enable_executor};
use crate::plan::Generated;

/// A group of commands. A case that keeps to few of them gets deeper.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Area {
    /// Keys, users, sessions, actors, tuples, executors, and the cluster itself.
    Store,
    /// Tasks, jobs, workers and volumes.
    Work,
    /// Workflows and durable objects.
    Runs,
}

/// How the commands of one kind are made.
struct Row {
    area: Area,
    /// How often it is drawn, beside the others of its area.
    weight: usize,
    make: fn(&Source<'_, '_>) -> Kind,
    /// Whether only workers and the leader send it.
    is_internal: fn() -> bool,
}

macro_rules! kinds {
    (|$source:ident| $($kind:ident ($area:ident, $weight:literal) => $make:expr,)*) => {
        /// The names of all kinds of commands.
        pub const KINDS: &[&str] = &[$(stringify!($kind)),*];

        #[allow(unused_variables)]
        const TABLE: &[Row] = &[$(Row {
            area: Area::$area,
            weight: $weight,
            make: |$source| Kind::$kind($make),
            is_internal: || traits(&Kind::$kind(default())).sender.is_member(),
        }),*];

        /// The name of a command's kind.
        pub fn name_of(kind: &Kind) -> &'static str {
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
    NoteProblems (Work, 1) => work::note_problems(it),
    NoteDelivery (Work, 1) => v1::NoteDelivery { number: it.below(4), is_retried: it.one_in(2), ..default() },
    SetWebhook (Work, 1) => v1::SetWebhook { url: it.text(&["", "https://chat.test/hook"]) },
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
    choose(&Source { draw: &Draw::new(choices), head, rows }, area, true)
}

pub(crate) fn generate(source: &Source<'_, '_>, generated: &Generated) -> Kind {
    choose(source, generated.area, generated.is_forged)
}

fn choose(source: &Source<'_, '_>, area: Area, may_forge: bool) -> Kind {
    let rows = TABLE.iter().filter(|row| row.area == area && (may_forge || !(row.is_internal)()));
    let weighted: Vec<_> = rows.flat_map(|row| std::iter::repeat_n(row.make, row.weight)).collect();
    weighted[source.evenly(weighted.len() as u64) as usize](source)
}
