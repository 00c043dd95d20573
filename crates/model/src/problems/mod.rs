//! The kinds of problems, and the rules that need no state. `cairn-control` has the other rules.

pub mod members;

use crate::limits::PROBLEM_BYTES_MAX;
use crate::proto::v1::exit::Reason;
use crate::proto::v1::{self, Exit, NamespacePermission};
use crate::rules::actor::NODES;
use crate::rules::auth::{DASHBOARD_ROLE, Rights};
use crate::rules::{task, workflow};

/// The page that problems refer to: in the repository, and below /usr/share/doc/cairn.
pub const RUNBOOKS: &str = "docs/guides/runbooks.md";
/// The page on faulty hardware, in the same places.
pub const RECOVERY: &str = "docs/guides/recovery.md";

/// The text of the problem `clock_skew`.
#[doc(hidden)]
pub fn describe_skew(machine: &str, ahead_ms: i64) -> String {
    let size = jiff::SignedDuration::from_secs((ahead_ms.saturating_abs().saturating_add(500)) / 1_000);
    let direction = if ahead_ms > 0 { "ahead of" } else { "behind" };
    format!(
        "The clock of {machine} is {size:#} {direction} the cluster's time. Check that machine's time synchronisation."
    )
}

/// Defines an enum whose variants have public names.
macro_rules! named {
    ($(#[$doc:meta])* $name:ident { $($variant:ident = $text:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum $name { $(#[doc = concat!("`", $text, "`")] $variant,)* }

        impl $name {
            /// All variants, in order.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// The name in metrics and JSON.
            pub fn name(self) -> &'static str {
                match self { $(Self::$variant => $text,)* }
            }
        }
    };
}

named! {
    /// Each has an alert, and a row in docs/reference/monitoring.md.
    Kind {
        NoLeader = "no_leader",
        Alarm = "alarm",
        StatesDiffer = "states_differ",
        Damaged = "damaged",
        DiskDamaged = "disk_damaged",
        BlobMissing = "blob_missing",
        SealingKeyMissing = "sealing_key_missing",
        DiskShort = "disk_short",
        QuotaNear = "quota_near",
        ExecutorWaits = "executor_waits",
        MemberUnreachable = "member_unreachable",
        MemberBehind = "member_behind",
        ClockSkew = "clock_skew",
        Overloaded = "overloaded",
        CertificateExpires = "certificate_expires",
        TokenExpires = "token_expires",
        LogsUnshipped = "logs_unshipped",
        BackupStale = "backup_stale",
        RestoreHeld = "restore_held",
        WorkerOffline = "worker_offline",
        PathBroken = "path_broken",
        JobFailed = "job_failed",
        JobStalled = "job_stalled",
        ServiceDegraded = "service_degraded",
        ServiceFailing = "service_failing",
        ServiceBlocked = "service_blocked",
        ServiceImpaired = "service_impaired",
        UpdateRolledBack = "update_rolled_back",
        VolumeBackup = "volume_backup",
        BackupRepository = "backup_repository",
        PortMoved = "port_moved",
        RouteUnserved = "route_unserved",
        RouteCertificate = "route_certificate",
        DropUnconfirmed = "drop_unconfirmed",
        TasksWait = "tasks_wait",
        RunsStuck = "runs_stuck",
        RunsWithoutHost = "runs_without_host",
        RunsWait = "runs_wait",
        RunsBlocked = "runs_blocked",
        RunsRetrying = "runs_retrying",
        RunsFailed = "runs_failed",
        ApplicationFailed = "application_failed",
        ActorNodeUnreachable = "actor_node_unreachable",
        ActorsStuck = "actors_stuck",
    }
}

impl Kind {
    /// True for a missing leader, an alarm, diverged states, and a damaged or full disk.
    pub fn is_critical(self) -> bool {
        matches!(self, Self::NoLeader | Self::Alarm | Self::StatesDiffer | Self::DiskDamaged | Self::DiskShort)
    }
}

named! {
    /// What a problem is about, in the order of the list.
    Subject {
        Member = "member",
        Worker = "worker",
        Job = "job",
        Vm = "vm",
        Task = "task",
        Run = "run",
        Application = "application",
    }
}

/// The permission that shows a problem.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// Needs no particular permission.
    Cluster,
    /// Needs the permission to view this namespace.
    Namespace(String),
    /// Needs read permission for this workflow's key range.
    Workflow(String),
    /// Needs read permission for this node's key in the actor directory.
    ActorNode(String),
}

impl Scope {
    /// Whether a caller may see the problems in this scope; the dashboard role sees all.
    pub fn is_visible(&self, rights: Rights<'_>) -> bool {
        let may = match self {
            Self::Cluster => Ok(()),
            Self::Namespace(name) => rights.in_namespace(Some(name), NamespacePermission::View),
            Self::Workflow(name) => {
                let (start, end) = workflow::paths(name);
                rights.read(&start, &end)
            }
            Self::ActorNode(name) => rights.read(format!("{NODES}{name}").as_bytes(), b""),
        };
        may.is_ok() || rights.holds(DASHBOARD_ROLE)
    }
}

/// [`v1::Problem`] describes the fields.
#[derive(Clone, Debug)]
pub struct Problem {
    /// What is wrong, which also decides whether the problem is critical.
    pub kind: Kind,
    /// The type of object that `name` refers to.
    pub subject: Subject,
    /// Decides which callers see the problem; it is not sent to clients.
    pub scope: Scope,
    /// The name or id of the affected object.
    pub name: String,
    instance: String,
    /// A one-line description, which `new` cuts to `PROBLEM_BYTES_MAX` bytes.
    pub text: String,
}

impl Problem {
    /// The text may quote a program, so it is cut, and loses its control characters.
    pub fn new(kind: Kind, subject: Subject, name: impl ToString, text: impl AsRef<str>) -> Self {
        let text = task::cut(text.as_ref(), PROBLEM_BYTES_MAX).replace(char::is_control, " ");
        Self { kind, subject, scope: Scope::Cluster, name: name.to_string(), instance: String::new(), text }
    }

    /// Restricts the problem's visibility to a scope, and names the affected instance.
    pub fn within(self, scope: Scope, instance: impl ToString) -> Self {
        Self { scope, instance: instance.to_string(), ..self }
    }

    /// Converts the problem to its protobuf form, which omits the scope.
    pub fn message(&self) -> v1::Problem {
        let Self { kind, subject, name, instance, text, .. } = self.clone();
        let (is_critical, subject) = (kind.is_critical(), subject.name().into());
        v1::Problem { kind: kind.name().into(), is_critical, subject, name, instance, text }
    }
}

/// Describes how an attempt ended, as a phrase such as `exited with status 1`.
pub fn exit_text(exit: &Exit) -> String {
    let how = match exit.reason() {
        Reason::Exited => "exited",
        Reason::TimedOut => "ran into its time limit",
        Reason::Stopped => "stopped",
        Reason::Drained => "ended because its worker was shut down",
        Reason::Suspended => "suspended",
        Reason::LeaseEnded => "ended because its worker could not reach the cluster",
        Reason::NotStarted => "could not be started",
        Reason::Unhealthy => "stopped because it stayed unhealthy",
        Reason::Preempted => "preempted, and ended",
        Reason::Lost => "lost",
        Reason::Unspecified => "ended",
    };
    // Where Cairn has ended it, the status or the signal is not the cause.
    let is_own = matches!(exit.reason(), Reason::Exited | Reason::Unspecified);
    let code = exit
        .code
        .map(|code| if is_own { format!(" with status {code}") } else { format!(" (status {code})") })
        .unwrap_or_default();
    let signal = exit
        .signal
        .map(|signal| if is_own { format!(" by signal {signal}") } else { format!(" (signal {signal})") })
        .unwrap_or_default();
    let message = if exit.message.is_empty() { String::new() } else { format!(": {}", exit.message) };
    format!("{how}{code}{signal}{message}")
}

#[cfg(test)]
mod tests {
    use super::Kind;

    #[test]
    fn each_kind_has_an_alert_and_is_documented() {
        for kind in Kind::ALL {
            let (name, mut rules) =
                (kind.name(), include_str!("../../../../packaging/prometheus/alerts.yml").split("- alert"));
            let rule = rules.find(|rule| rule.contains(&format!("cairn_problem{{kind=\"{name}\"}}"))).expect(name);
            assert_eq!(rule.contains("severity: critical"), kind.is_critical(), "{name}");
            assert!(include_str!("../../../../docs/reference/monitoring.md").contains(&format!("`{name}`")), "{name}");
        }
    }
}
