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
//! | 8 | damaged subjects, and their repair; invocation ids stay unique after a reset; a restart keeps each signal once; refusals are bounded; a job takes no service name of another team; namespaces' bounds on the servers' storage; a rollback counts against the quota; bounds on all cached replies, and on the results in a journal; `disconnect`; reserves of at most 5 s; workers' renewals share a command; reverts, releases that scaling does not evict, and rollouts that halt; a run that has begun gives way to no version; quotas count eligible workers; offline workers are drained, and full ones get no tasks; moves keep room and are cancelled, drains run them, and services' volumes move and are borrowed; containers have networks, and share published ports; tuples are delayed, forwarded and dead-lettered, and each space keeps its own removals; a new cluster compacts its own history; runs have larger values and journals, are paused and moved, keep error texts and retry pauses, and stuck ones count against no limit |
//! | 9 | events, and the refusals of `ControlJob`, are stored as codes with fields; the key of a job's run derives from the digest before its entry; a damaged member asks for a snapshot; jumps of the calendar count neither for sleeps nor for retention; `disconnect` holds end early; moves check free space, and count files as progress; executors run on a full disk if they do not grow; sealed secrets; backups; held restores; routes; projects; shared volumes move; a repair withdraws lost addresses; suspects |
//! | 10 | repositories of backups are remembered and maintained, and their addresses take secrets; workers report on backups, which take turns only for their captures; linked volumes fail to move together; only a VM gets its job's disk; a refused run stops no waiting one |
//!
//! Any change to the meaning of an entry, the layout of a row or the reply to a command needs a new format. Until that
//! format is active, entries keep their old behaviour. Members report their supported formats to their peers, and the
//! leader proposes the newest that all support. The format is never lowered. A member that does not support a format
//! stops at the entry that activates it, and refuses to start on a state in it. The entry takes effect only if the
//! servers are still those that the leader checked.

use cairn_model::error::Fault;
use cairn_model::proto::v1;
use cairn_model::rules::format::{
    ACCESS, CONTAINMENT, DURABLE_RUNS, FIRST, LEASE_RESERVES, OWN_HISTORY, REPOSITORIES, VOLUMES, check,
};

use super::{namespace, store, volume, workflow};
use crate::apply::{Apply, route};
use crate::rows::member;

/// The term in which a founder first leads. The founding entry has term 1.
const FIRST_TERM: u64 = 2;

/// Activates a format, if the servers are still those that the leader checked. A member that does not support the
/// format stops either way, as do older versions that do not know the command.
pub(crate) fn raise(apply: &mut Apply<'_>, raise: &v1::RaiseFormat) -> Result<v1::RaiseFormatReply, Fault> {
    check(raise.to, apply.newest).map_err(|why| Fault::because("switch to the cluster's format", why))?;
    if member::are_the_servers(&apply.rows, &raise.members)? && raise.to > apply.head.format {
        sometimes!("a format was begun");
        let begun = apply.head.format + 1..=raise.to;
        if begun.contains(&LEASE_RESERVES) {
            // Holders may have been told a time to live that includes this term's grace.
            apply.head.grace_floor_ms = apply.head.term_began_ms;
        }
        // An upgrade restarts the leader, so only a new cluster gets here in its first term.
        let is_new = apply.head.format == FIRST && (apply.head.applied_term <= FIRST_TERM || apply.head.revision <= 1);
        apply.head.compacts_own_history |= is_new && raise.to >= OWN_HISTORY;
        apply.head.format = raise.to;
        if begun.contains(&ACCESS) {
            namespace::count_tasks(apply)?;
        }
        if begun.contains(&VOLUMES) {
            volume::create_rows(apply)?;
        }
        if begun.contains(&DURABLE_RUNS) {
            workflow::index_runs(apply)?;
        }
        if begun.contains(&CONTAINMENT) {
            workflow::fail_overwritten_results(apply)?;
            namespace::open_accounts(apply)?;
            store::count_replies(apply)?;
            store::list_removed_tuples(apply)?;
            workflow::count_stuck_runs(apply)?;
        }
        if begun.contains(&REPOSITORIES) {
            volume::remember_repositories(apply)?;
            route::reserve_for_proxy(apply)?;
        }
    }
    Ok(v1::RaiseFormatReply { format: apply.head.format })
}
