//! State formats, which let members of different versions run together. The format is part of the replicated state, so
//! all members switch at the same entry.
//!
//! ```text
//!   1 ──(all servers support 2)──► 2 ──► 3 ──► …
//! ```
//!
//! | format | what it adds |
//! |---|---|
//! | 1 | the final behaviour of version 0.1.0 |
//! | 2 | the command that raises the format |
//! | 3 | random session ids; bounds on cached replies and on the bytes that an entry reads; apply checks login tokens again, and enabling authentication invalidates earlier ones; a task that was lost more than once backs off |
//! | 4 | calendar time, events and jobs; tasks with options and standard input; workers report what they support, and may keep tasks across a restart; longer transactions, if a member is configured for them |
//! | 5 | services: jobs that run always; secrets; virtual machines; limits; workflows |
//! | 6 | sweeps are bounded by bytes; the disk of a virtual machine that did not start gets another name; a task notes its span |
//! | 7 | volumes have rows, with a home, a generation and orders; workers report their copies and the status of VMs; services have rollouts, reservations, volumes and templates; unhealthy instances restart; watchdogs report; jobs pause, and remember their past scheduled times; workflows have settings, protocol 1, resets, and effects that wait; jobs start workflows; namespaces, tokens, credentials of workers and attempts, and the audit log; the directory of actors, and tuples; packages; placement rules, priorities, claims and counted resources, and 250,000 live tasks; private networks, and Firecracker; passwords that etcd has hashed; executors; leases have reserves, and a bounded grace; events of leaders, workers and failed runs; journals have the start of each call |
//!
//! Any change to the meaning of an entry, the layout of a row or the reply to a command needs a new format. Until that
//! format is active, entries keep their old behaviour. Members report their supported formats to their peers, and the
//! leader proposes the newest that all support. The format is never lowered. A member that does not support a format
//! stops at the entry that activates it, and refuses to start on a state in it. The entry takes effect only if the
//! servers are still those that the leader checked.

use std::ops::RangeInclusive;

use super::machine::Apply;
use super::{member, namespace, volume, workflow};
use crate::error::Fault;
use crate::proto::v1;

/// The format of a new state.
pub use crate::limits::FORMAT_FIRST as FIRST;

/// The newest format that this version supports.
pub const NEWEST: u32 = 7;
/// The first format with random session ids, and with bounds on cached replies and on an entry's reads.
pub(crate) const BOUNDED: u32 = 3;
/// The first format with calendar time.
pub(crate) const CALENDAR: u32 = 4;
/// The first format with services.
pub(crate) const SERVICES: u32 = 5;
/// The first format in which sweeps are bounded by bytes.
pub(crate) const SWEPT_BY_BYTES: u32 = 6;
/// The first format in which a disk's name is never reused.
pub(crate) const UNIQUE_DISKS: u32 = 6;
/// The first format in which a task records the span that submitted it.
pub(crate) const TRACED: u32 = 6;
/// The first format in which volumes have rows.
pub(crate) const VOLUMES: u32 = 7;
/// The first format with rollouts and the other features for stateful services.
pub(crate) const ROLLOUTS: u32 = 7;
/// The first format with protocol 1 of workflow hosts, and the other features that keep runs alive through deploys.
pub(crate) const DURABLE_RUNS: u32 = 7;
/// The first format with namespaces, credentials and the audit log.
pub(crate) const ACCESS: u32 = 7;
/// The first format with the actor directory and tuples.
pub(crate) const ACTORS: u32 = 7;
/// The first format with placement rules, priorities and claims.
pub(crate) const SCHEDULING: u32 = 7;
/// The first format with executors.
pub(crate) const EXECUTORS: u32 = 7;
/// The first format in which a renewal commits a reserve, and elections extend a lease by a bounded time.
pub(crate) const LEASE_RESERVES: u32 = 7;
/// The first format with events of leaders, workers and failed runs.
pub(crate) const CLUSTER_EVENTS: u32 = 7;
/// All formats that this version supports.
pub const ALL: RangeInclusive<u32> = FIRST..=NEWEST;

/// Checks that a node that supports formats up to `newest` can read the stored format `found`.
///
/// # Errors
/// The format is too old or too new. The message says what to do.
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

/// Activates a format, if the servers are still those that the leader checked. A member that does not support the
/// format stops either way, as do older versions that do not know the command.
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
