//! The kinds of problems, and the rules that need no state. `cairn-control` has the other rules.

mod advice;
pub mod members;

use crate::limits::{PROBLEM_BYTES_MAX, REMEDY_BYTES_MAX};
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
        WebhookFailing = "webhook_failing",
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

named! {
    /// What users lose by a problem, the worst first.
    Impact {
        Outage = "outage",
        DataAtRisk = "data_at_risk",
        WorkStalled = "work_stalled",
        Degraded = "degraded",
        WorkFailed = "work_failed",
        NoneYet = "none_yet",
    }
}

/// Something whose failure explains other problems. A part depends only on parts of the variants before its own.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    /// A leader with a majority of the voters.
    Quorum,
    /// A server or a worker.
    Node(u64),
    /// The free space of a server.
    Disk(u64),
    /// A service.
    Job(String),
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
    /// The cause, followed by the remedy if the rule has given one.
    pub text: String,
    /// What is wrong, and why.
    pub cause: String,
    /// What to do.
    pub remedy: String,
    /// What users lose.
    pub impact: Impact,
    effect: &'static str,
    /// The part that has failed.
    pub breaks: Option<Part>,
    /// The parts whose failure would explain this problem, the closest first.
    pub needs: Vec<Part>,
    /// The id of the problem that explains it, or an empty text.
    pub caused_by: String,
    /// It is that of a node, or one has failed under it. Then no deploy is suspected.
    pub is_of_node: bool,
    /// Calendar time; 0 if it is not known.
    pub since_ms: u64,
    /// The deploy just before its start.
    pub deploy: Option<v1::PrecedingDeploy>,
}

/// A text may quote a program, so it is cut, and loses its control characters.
fn one_line(text: &str, bytes_max: usize) -> String {
    task::cut(text, bytes_max).replace(char::is_control, " ")
}

impl Problem {
    /// A problem with the impact and the remedy that its kind usually has.
    pub fn new(kind: Kind, subject: Subject, name: impl ToString, cause: impl AsRef<str>) -> Self {
        let (name, cause) = (name.to_string(), one_line(cause.as_ref(), PROBLEM_BYTES_MAX));
        let advice::Advice { impact, effect, remedy } = advice::of(kind);
        Self {
            kind,
            subject,
            scope: Scope::Cluster,
            instance: String::new(),
            text: cause.clone(),
            cause,
            remedy: one_line(&remedy.replace("NAME", &name), REMEDY_BYTES_MAX),
            name,
            impact,
            effect,
            breaks: None,
            needs: Vec::new(),
            caused_by: String::new(),
            is_of_node: matches!(subject, Subject::Member | Subject::Worker),
            since_ms: 0,
            deploy: None,
        }
    }

    /// Restricts the problem's visibility to a scope, and names the affected instance.
    pub fn within(self, scope: Scope, instance: impl ToString) -> Self {
        Self { scope, instance: instance.to_string(), ..self }
    }

    /// Replaces the usual remedy.
    pub fn with_remedy(mut self, remedy: impl AsRef<str>) -> Self {
        self.set_remedy(remedy.as_ref());
        self
    }

    /// Like [`Self::with_remedy`].
    pub fn set_remedy(&mut self, remedy: &str) {
        self.remedy = one_line(remedy, REMEDY_BYTES_MAX);
        let stop = if self.cause.ends_with('.') { "" } else { "." };
        self.text = one_line(&format!("{}{stop} {}", self.cause, self.remedy), PROBLEM_BYTES_MAX);
    }

    /// Replaces the usual impact. `effect` is a sentence.
    pub fn with_impact(self, impact: Impact, effect: &'static str) -> Self {
        Self { impact, effect, ..self }
    }

    /// Says that this is the failure of a part.
    pub fn breaking(self, part: Part) -> Self {
        Self { breaks: Some(part), ..self }
    }

    /// Says that the failure of one of these parts would explain this.
    pub fn needing(mut self, parts: impl IntoIterator<Item = Part>) -> Self {
        self.needs.extend(parts);
        self
    }

    /// What stays the same while the problem lasts. Findings of one kind about one thing are one problem over time.
    pub fn id(&self) -> String {
        let place = match &self.scope {
            Scope::ActorNode(node) if *node != self.name => format!("@{node}"),
            Scope::Namespace(namespace) if self.name.is_empty() => namespace.clone(),
            _ => String::new(),
        };
        format!("{}/{}/{}{place}", self.kind.name(), self.subject.name(), self.name)
    }

    /// Converts the problem to its protobuf form, which omits the scope.
    pub fn message(&self) -> v1::Problem {
        let Self { kind, subject, name, instance, text, cause, remedy, impact, effect, .. } = self.clone();
        v1::Problem {
            kind: kind.name().into(),
            is_critical: kind.is_critical(),
            subject: subject.name().into(),
            name,
            instance,
            text,
            id: self.id(),
            since_ms: self.since_ms,
            impact: impact.name().into(),
            effect: effect.into(),
            cause,
            remedy,
            caused_by: self.caused_by.clone(),
            deploy: self.deploy.clone(),
        }
    }
}

/// A calendar time for a text that is read in any time zone.
pub fn utc_text(millis: u64) -> String {
    let time = jiff::Timestamp::from_millisecond(millis.cast_signed()).unwrap_or_default();
    time.strftime("%Y-%m-%d %H:%M:%S UTC").to_string()
}

/// A span of time in its largest unit, such as `3 min`.
pub fn span_text(millis: u64) -> String {
    match millis / 1_000 {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7_200 => format!("{} min", seconds / 60),
        seconds @ ..172_800 => format!("{} h", seconds / 3_600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

/// Says which deploy has preceded a problem, if one has.
pub fn deploy_text(problem: &v1::Problem) -> Option<String> {
    let v1::PrecedingDeploy { job, version, at_ms } = problem.deploy.as_ref()?;
    let span = span_text(problem.since_ms.saturating_sub(*at_ms));
    Some(format!("It began {span} after the deploy of version {version} of {job}."))
}

/// A problem's impact in words.
pub fn impact_text(problem: &v1::Problem) -> String {
    match &*problem.impact {
        "" | "none_yet" if problem.is_critical => "critical".into(),
        "" | "none_yet" => "warning".into(),
        impact => impact.replace('_', " "),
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
