//! The list of what is wrong, which the dashboard, the alerts, `cairn top` and `cairn cluster status --check` share.
//!
//! The rules are pure functions of the state and of what nodes have answered. `api::survey` gathers those.

pub(crate) mod applications;
mod jobs;
pub(crate) mod members;
mod runs;
mod workers;

use std::collections::BTreeMap;
use std::time::Duration;

pub(crate) use self::jobs::{exit_text, keeps_failing};
use crate::error::Fault;
use crate::limits::PROBLEM_BYTES_MAX;
use crate::proto::v1::{self, Head, NamespacePermission};
use crate::state::actor::NODES;
use crate::state::auth::{DASHBOARD_ROLE, Rights};
use crate::state::table::View;
use crate::state::{task, workflow};
use crate::time::ClusterTime;

/// How long a failed run and a rollback stay in the list. No later success clears them.
const RECENT: Duration = Duration::from_secs(3_600);

/// Defines an enum whose variants have public names.
macro_rules! named {
    ($(#[$doc:meta])* $name:ident { $($variant:ident = $text:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum $name { $($variant,)* }

        impl $name {
            pub(crate) const ALL: &[Self] = &[$(Self::$variant,)*];

            pub(crate) fn name(self) -> &'static str {
                match self { $(Self::$variant => $text,)* }
            }
        }
    };
}

named! {
    /// Each has an alert, and a row in docs/monitoring.md.
    Kind {
        NoLeader = "no_leader",
        Alarm = "alarm",
        StatesDiffer = "states_differ",
        DiskShort = "disk_short",
        QuotaNear = "quota_near",
        ExecutorWaits = "executor_waits",
        MemberUnreachable = "member_unreachable",
        MemberBehind = "member_behind",
        CertificateExpires = "certificate_expires",
        WorkerOffline = "worker_offline",
        JobFailed = "job_failed",
        JobStalled = "job_stalled",
        ServiceDegraded = "service_degraded",
        ServiceFailing = "service_failing",
        ServiceBlocked = "service_blocked",
        ServiceImpaired = "service_impaired",
        UpdateRolledBack = "update_rolled_back",
        TasksWait = "tasks_wait",
        RunsStuck = "runs_stuck",
        RunsWithoutHost = "runs_without_host",
        RunsBlocked = "runs_blocked",
        RunsRetrying = "runs_retrying",
        RunsFailed = "runs_failed",
        ApplicationFailed = "application_failed",
        ActorNodeUnreachable = "actor_node_unreachable",
    }
}

impl Kind {
    pub(crate) fn is_critical(self) -> bool {
        matches!(self, Self::NoLeader | Self::Alarm | Self::StatesDiffer | Self::DiskShort)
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
pub(crate) enum Scope {
    Cluster,
    Namespace(String),
    Workflow(String),
    ActorNode(String),
}

impl Scope {
    pub(crate) fn is_visible(&self, rights: Rights<'_>) -> bool {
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
pub(crate) struct Problem {
    pub(crate) kind: Kind,
    pub(crate) subject: Subject,
    pub(crate) scope: Scope,
    pub(crate) name: String,
    instance: String,
    pub(crate) text: String,
}

impl Problem {
    /// The text may quote a program, so it is cut, and loses its control characters.
    pub(crate) fn new(kind: Kind, subject: Subject, name: impl ToString, text: impl AsRef<str>) -> Self {
        let text = task::cut(text.as_ref(), PROBLEM_BYTES_MAX).replace(char::is_control, " ");
        Self { kind, subject, scope: Scope::Cluster, name: name.to_string(), instance: String::new(), text }
    }

    fn within(self, scope: Scope, instance: impl ToString) -> Self {
        Self { scope, instance: instance.to_string(), ..self }
    }

    pub(crate) fn message(&self) -> v1::Problem {
        let Self { kind, subject, name, instance, text, .. } = self.clone();
        let (is_critical, subject) = (kind.is_critical(), subject.name().into());
        v1::Problem { kind: kind.name().into(), is_critical, subject, name, instance, text }
    }
}

/// The problems, and the number of things that were examined.
#[derive(Default)]
pub(crate) struct Findings {
    pub(crate) problems: Vec<Problem>,
    pub(crate) counts: BTreeMap<(Subject, Scope), u64>,
}

impl Findings {
    /// Examines the state. It reads all live tasks: run it on the pool.
    pub(crate) fn of_state(head: &Head, rows: &View, now: ClusterTime) -> Result<Self, Fault> {
        let mut findings = Self::default();
        workers::examine(head, rows, &mut findings)?;
        jobs::examine(head, rows, now, &mut findings)?;
        runs::examine(head, rows, now, &mut findings)?;
        Ok(findings)
    }

    pub(crate) fn sort(&mut self) {
        self.problems.sort_by_cached_key(|it| (!it.kind.is_critical(), it.subject, crate::natural::key(&it.name)));
    }

    fn count(&mut self, subject: Subject, scope: Scope, count: u64) {
        *self.counts.entry((subject, scope)).or_default() += count;
    }
}

#[cfg(test)]
mod tests {
    use super::Kind;

    #[test]
    fn each_kind_has_an_alert_and_is_documented() {
        for kind in Kind::ALL {
            let (name, mut rules) =
                (kind.name(), include_str!("../../packaging/prometheus/alerts.yml").split("- alert"));
            let rule = rules.find(|rule| rule.contains(&format!("cairn_problem{{kind=\"{name}\"}}"))).expect(name);
            assert_eq!(rule.contains("severity: critical"), kind.is_critical(), "{name}");
            assert!(include_str!("../../docs/monitoring.md").contains(&format!("`{name}`")), "{name}");
        }
    }
}
