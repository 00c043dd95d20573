//! The runs of workflows, and their hosts.

use std::fmt::{Debug, Display};

use cairn_model::error_text::NO_MORE_SIGNALS;

pub(crate) const CALL_ABANDONED: &str = "the handler had stopped waiting for this call";
pub(crate) const CHANGE_UNSUPPORTED: &str = "a run changes keys, without asking for values, and starts tasks and runs";
pub(crate) const EXISTS: &str = "exists already";
pub(crate) const EXISTS_WITH_OTHER_INPUT: &str = "exists already, with another input";
pub(crate) const HAS_ENDED: &str = "has ended";
pub(crate) const LAST_ERROR: &str = "; the last error: ";
pub(crate) const NOT_BEGUN: &str = "has not begun: it waits for its time or its object";
pub(crate) const NOT_STUCK: &str = "is not stuck";
pub(crate) const RECORD_OF_INVOKER: &str = "its host has sent an invoker's record";
pub(crate) const SUBMITS_NO_TASK: &str = "the command submits none";

pub(crate) fn call_not_reached(name: impl Display, call: impl Display, next: impl Display) -> String {
    format!("{name} has not come to call {call}; at most {next}")
}

pub(crate) fn conflict(workflow: impl Display, id: impl Display, what: impl Display) -> String {
    format!("run {workflow}/{id} {what}")
}

pub(crate) fn ended(workflow: impl Display, id: impl Display) -> String {
    format!("run {workflow}/{id} has ended")
}

pub(crate) fn host_lost_lease(name: impl Display) -> String {
    format!("{name} has lost its lease; draw another number")
}

pub(crate) fn host_too_old(label: impl Display) -> String {
    format!("it has values of over 1 MiB; upgrade its host {label} to 0.4")
}

pub(crate) fn journal_full(why: impl Display) -> String {
    format!("its journal has {why}: have its code use run.restart(input)")
}

pub(crate) fn journal_nearly_full(workflow: impl Display, id: impl Display, entries: impl Display) -> String {
    format!("the journal of {workflow}/{id} is nearly full: {entries} entries")
}

pub(crate) fn journal_size(
    used_entries: impl Display,
    used_bytes: impl Display,
    entries: impl Display,
    bytes: impl Display,
) -> String {
    format!("{used_entries} entries and {used_bytes} bytes, at most {entries} and {bytes}")
}

pub(crate) fn no_more_signals(what: impl Display, bytes: impl Display) -> String {
    format!("{what}, {bytes} bytes; {NO_MORE_SIGNALS}")
}

pub(crate) fn no_such_step(name: impl Display, step: impl Debug, next: impl Display) -> String {
    format!("{name} has recorded no step {step:?}; its history has the names, and the next call has number {next}")
}

pub(crate) fn not_ended(workflow: impl Display, id: impl Display) -> String {
    format!("run {workflow}/{id} has not ended; cancel it first")
}

pub(crate) fn paused(last: impl Display, trouble: impl Display) -> String {
    format!("paused by an operator{last}{trouble}")
}

pub(crate) fn quarantined(losses: impl Display, label: impl Display) -> String {
    format!("{losses} hosts were lost while they ran it, the last {label}")
}

pub(crate) fn reset_of_call(workflow: impl Display, id: impl Display) -> String {
    format!("run {workflow}/{id} is a call of a handler, and cannot be reset")
}

pub(crate) fn result_dropped(bytes: impl Display, ceiling: impl Display) -> String {
    format!("a result of {bytes} bytes was dropped: the journal has over {ceiling} bytes")
}

pub(crate) fn signal_key_reused(workflow: impl Display, id: impl Display, idempotency_key: impl Debug) -> String {
    format!("run {workflow}/{id} has another signal with the key {idempotency_key:?}")
}

pub(crate) fn step_ambiguous(
    name: impl Display,
    count: impl Display,
    step: impl Debug,
    first: impl Display,
    last: impl Display,
) -> String {
    format!("{name} has {count} calls {step:?}, from number {first} to {last}; name one by its number")
}

pub(crate) fn then_retry(reject: impl Display) -> String {
    format!("{reject}; then retry the run")
}

pub(crate) fn too_many_sleeps(count: impl Display, limit: impl Display) -> String {
    format!("it has {count} sleeps that are not over; at most {limit}")
}

pub(crate) fn waits_for_space(reject: impl Display) -> String {
    format!("{reject}; it goes on when you free some or raise that")
}
