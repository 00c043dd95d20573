//! The fields of codes that are more than a number or a name. Their JSON is a stored format, and their text is not.

use std::fmt;

use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::volume_order::Verb;
use cairn_model::proto::v1::{Exit, VolumeOrder};
use serde::{Deserialize, Serialize};

/// A worker, with the name that it had at the time.
#[derive(Deserialize, Serialize)]
pub(crate) struct WorkerTitle {
    pub(crate) id: u64,
    pub(crate) name: Option<String>,
}

impl fmt::Display for WorkerTitle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.name {
            Some(name) => write!(f, "{} ({name})", self.id),
            None => write!(f, "{}", self.id),
        }
    }
}

/// A task, with its name if the readers of the event may know that.
#[derive(Deserialize, Serialize)]
pub(crate) struct TaskTitle<'a> {
    pub(crate) id: u64,
    #[serde(borrow)]
    pub(crate) name: Option<&'a str>,
}

impl fmt::Display for TaskTitle<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name {
            Some(name) => f.write_str(name),
            None => write!(f, "task {}", self.id),
        }
    }
}

/// A port that an instance has got.
#[derive(Deserialize, Serialize)]
pub(crate) struct PortFacts<'a> {
    pub(crate) name: &'a str,
    pub(crate) number: u32,
}

/// How an attempt has ended.
#[derive(Deserialize, Serialize)]
pub(crate) struct ExitFacts<'a> {
    /// The [`short_name`] of a [`Reason`].
    reason: String,
    pub(super) status: Option<i32>,
    pub(super) signal: Option<i32>,
    pub(super) message: &'a str,
}

impl<'a> ExitFacts<'a> {
    pub(crate) fn of(exit: &'a Exit) -> Self {
        let reason = short_name(exit.reason().as_str_name());
        Self { reason, status: exit.code, signal: exit.signal, message: &exit.message }
    }

    pub(super) fn reason(&self) -> Reason {
        Reason::from_str_name(&format!("REASON_{}", self.reason.to_ascii_uppercase())).unwrap_or_default()
    }
}

impl fmt::Display for ExitFacts<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.reason() {
            Reason::Exited if let Some(status) = self.status => write!(f, "exit status {status}"),
            Reason::Exited if let Some(signal) = self.signal => write!(f, "signal {signal}"),
            Reason::Stopped => f.write_str("stopped"),
            Reason::Drained => f.write_str("its worker goes down"),
            Reason::Suspended => f.write_str("suspended"),
            Reason::NotStarted => f.write_str("not started"),
            Reason::TimedOut => f.write_str("timed out"),
            Reason::Unhealthy => f.write_str("stayed unhealthy"),
            Reason::Preempted => f.write_str("preempted"),
            Reason::Exited | Reason::LeaseEnded | Reason::Lost | Reason::Unspecified => f.write_str("lost"),
        }?;
        if self.message.is_empty() { Ok(()) } else { write!(f, ": {}", self.message) }
    }
}

/// An order of a volume.
#[derive(Deserialize, Serialize)]
pub(crate) struct OrderFacts<'a> {
    /// The instance whose volume a client has given the order for. A VM's job names it already.
    pub(super) instance: Option<String>,
    /// The [`short_name`] of a [`Verb`].
    verb: String,
    #[serde(borrow)]
    snapshot: Option<&'a str>,
    to_worker: Option<u64>,
}

impl<'a> OrderFacts<'a> {
    pub(crate) fn of(order: &'a VolumeOrder, instance: Option<String>) -> Self {
        Self {
            instance,
            verb: short_name(order.verb().as_str_name()),
            snapshot: if order.snapshot.is_empty() { None } else { Some(&order.snapshot) },
            to_worker: if order.to == 0 { None } else { Some(order.to) },
        }
    }

    pub(super) fn order(&self) -> VolumeOrder {
        let verb = Verb::from_str_name(&format!("VERB_{}", self.verb.to_ascii_uppercase())).unwrap_or_default().into();
        let snapshot = self.snapshot.unwrap_or_default().into();
        VolumeOrder { verb, snapshot, to: self.to_worker.unwrap_or(0), ..VolumeOrder::default() }
    }
}

impl fmt::Display for OrderFacts<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(instance) = &self.instance {
            write!(f, "{instance}: ")?;
        }
        f.write_str(&self.order().describe())
    }
}

/// The name of a protobuf enum's value as users see it: `REASON_TIMED_OUT` is `timed_out`.
fn short_name(name: &str) -> String {
    name.split_once('_').unwrap_or_default().1.to_ascii_lowercase()
}
