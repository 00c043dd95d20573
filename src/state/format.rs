//! Formats: what members of different versions do together. The format is part of the replicated state, so that all change over
//! at the same entry.
//!
//! ```text
//!   1 ──(all that keep the state take part in 2)──► 2 ──► 3 ──► …
//! ```
//!
//! | format | what it adds |
//! |---|---|
//! | 1 | all that version 0.1.0 did at last |
//! | 2 | that formats are begun |
//! | 3 | sessions are called what was drawn for them, the answers that they keep are bounded, and so is what an entry reads; a token that is good no more is looked at again, as are all of before users were enabled; what was lost more than once waits |
//! | 4 | calendar time, events and jobs; tasks with options and standard input; workers say what they understand, and may leave tasks to their next life; longer transactions, if a member takes them |
//! | 5 | services: jobs that run always; secrets; virtual machines; limits; workflows |
//! | 6 | sweeps are bounded by bytes; the disk of a virtual machine that did not start gets another name; a task notes its span |
//! | 7 | volumes have rows, with a home, a generation and orders; workers report their copies and the status of VMs; services have rollouts, reservations, volumes and templates; unhealthy instances restart; watchdogs report; jobs pause, and remember their past scheduled times; workflows have settings, protocol 1, resets, and effects that wait; jobs start workflows; namespaces, tokens, credentials of workers and attempts, and the audit log; the directory of actors, and tuples; packages; placement rules, priorities, claims and counted resources, and 250,000 live tasks; private networks, and Firecracker; passwords that etcd has hashed; executors; leases have reserves, and a bounded grace; events of leaders, workers and failed runs; journals have the start of each call |
//!
//! Whatever changes the meaning of an entry, the layout of a row or the reply to a command belongs to a new format: until that is
//! reached, an entry does what it did before. A member says what it takes part in when it speaks to another, the leader proposes the
//! newest that all have in common, and nobody goes back. A member that does not take part stops at the entry that begins a format, and
//! does not start on a state that has it. Members do not change between what the leader sees and that entry.

use std::ops::RangeInclusive;

use super::machine::Apply;
use super::{member, namespace, volume, workflow};
use crate::error::Fault;
use crate::proto::v1;

/// What a state begins with.
pub use crate::limits::FORMAT_FIRST as FIRST;

/// The newest that this version takes part in.
pub const NEWEST: u32 = 7;
/// The first in which sessions are called what was drawn for them, and what is kept and read is bounded.
pub(crate) const BOUNDED: u32 = 3;
/// The first with calendar time.
pub(crate) const CALENDAR: u32 = 4;
/// The first with services.
pub(crate) const SERVICES: u32 = 5;
/// The first in which sweeps are bounded by bytes.
pub(crate) const SWEPT_BY_BYTES: u32 = 6;
/// The first in which a name never stands for two disks.
pub(crate) const UNIQUE_DISKS: u32 = 6;
/// The first in which a task notes the span that submitted it.
pub(crate) const TRACED: u32 = 6;
/// The first in which volumes have rows.
pub(crate) const VOLUMES: u32 = 7;
/// The first with rollouts, and the rest of what stateful services need.
pub(crate) const ROLLOUTS: u32 = 7;
/// The first with protocol 1 of workflow hosts, and the rest of what keeps runs alive through deploys.
pub(crate) const DURABLE_RUNS: u32 = 7;
/// The first with namespaces, credentials and the audit log.
pub(crate) const ACCESS: u32 = 7;
/// The first with the directory of actors, and with tuples.
pub(crate) const ACTORS: u32 = 7;
/// The first with placement rules, priorities and claims.
pub(crate) const SCHEDULING: u32 = 7;
/// The first with executors.
pub(crate) const EXECUTORS: u32 = 7;
/// The first in which a renewal commits a reserve, and elections extend a lease by a bounded time.
pub(crate) const LEASE_RESERVES: u32 = 7;
/// The first with events of leaders, workers and failed runs.
pub(crate) const CLUSTER_EVENTS: u32 = 7;
/// All of them.
pub const ALL: RangeInclusive<u32> = FIRST..=NEWEST;

/// Whether a state of a format can be read by who takes part in those up to `newest`.
///
/// # Errors
/// It cannot; what is to be done about it.
pub(super) fn check(found: u32, newest: u32) -> Result<(), String> {
    match found {
        found if found < FIRST => {
            Err("it predates the first supported format: run `cairn reset` on its data directory".into())
        }
        found if found > newest => Err(format!(
            "it is in format {found}, and this node supports formats from {FIRST} to {newest}: start a newer \
             version, or leave out --format-max"
        )),
        _ => Ok(()),
    }
}

/// Begins a format, if those that keep the state are the ones that were asked. Whoever does not take part in it stops all the same: a
/// version before this one does not know the command.
pub(super) fn raise(apply: &mut Apply<'_>, raise: &v1::RaiseFormat) -> Result<v1::RaiseFormatReply, Fault> {
    check(raise.to, apply.newest).map_err(|why| Fault::because("switch to the cluster's format", why))?;
    if member::are_the_servers(&apply.rows, &raise.members)? && raise.to > apply.head.format {
        sometimes!("a format was begun");
        let had_volumes = apply.has(VOLUMES);
        let had_durable_runs = apply.has(DURABLE_RUNS);
        let had_access = apply.has(ACCESS);
        if !apply.has(LEASE_RESERVES) && raise.to >= LEASE_RESERVES {
            // Holders may have been told a time to live that includes this term's grace.
            apply.head.grace_floor_ms = apply.head.term_began_ms;
        }
        apply.head.format = raise.to;
        if !had_access && apply.has(ACCESS) {
            namespace::count_all_tasks(apply)?;
        }
        if !had_volumes && apply.has(VOLUMES) {
            volume::migrate(apply)?;
        }
        if !had_durable_runs && apply.has(DURABLE_RUNS) {
            workflow::migrate(apply)?;
        }
    }
    Ok(v1::RaiseFormatReply { format: apply.head.format })
}
