//! Tasks and workers.

use std::fmt::{Debug, Display};

pub(crate) const HAS_OTHER_SPEC: &str = "has another specification and has not ended; stop it";
pub(crate) const IS_STOPPING: &str = "is stopping; wait for its end";
pub(crate) const SET_DISCONNECT: &str = "set `disconnect` to let it run without its cluster";

pub(crate) fn disconnect_passed(span: impl Debug) -> String {
    format!("its `disconnect` of {span:?} has passed")
}

pub(crate) fn later_renewal(worker: impl Display) -> String {
    format!("worker {worker} has sent a later renewal")
}

pub(crate) fn lease_ended(worker: impl Display) -> String {
    format!("the lease of worker {worker} ended")
}

pub(crate) fn name_taken(name: impl Debug, id: impl Display, why: impl Display) -> String {
    format!("the name {name:?} belongs to task {id}, which {why}, or choose another name")
}

pub(crate) fn other_lease(id: impl Display) -> String {
    format!("worker {id} has another lease since")
}

pub(crate) fn other_life(id: impl Display) -> String {
    format!("worker {id} has begun another life since")
}

pub(crate) fn preempted_by(by: impl Display) -> String {
    format!("task {by} needed its room")
}

pub(crate) fn status_invalid(status: impl Display) -> String {
    format!("{status}: a worker is online, draining or offline")
}

pub(crate) fn worker_has_tasks(id: impl Display) -> String {
    format!("worker {id} still has tasks; drain it first")
}

pub(crate) fn worker_restarted(id: impl Display) -> String {
    format!("worker {id} has started again")
}

pub(crate) fn lost_with_worker(format: u32) -> &'static str {
    super::by_format(
        format,
        "its worker was removed, or unreachable for longer than it runs alone",
        "its worker was removed, or silent for longer than it runs alone",
    )
}

pub(crate) fn not_the_named_worker(id: impl Display) -> String {
    format!("not worker {id}, which it names")
}

pub(crate) fn excluded_by_constraint(rule: impl Display) -> String {
    format!("excluded by the constraint {rule}")
}
