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
//!
//! Any change to the meaning of an entry, the layout of a row or the reply to a command needs a new format. Until that
//! format is active, entries keep their old behaviour. Members report their supported formats to their peers, and the
//! leader proposes the newest that all support. The format is never lowered. A member that does not support a format
//! stops at the entry that activates it, and refuses to start on a state in it. The entry takes effect only if the
//! servers are still those that the leader checked.

use cairn_model::error::Fault;
/// The format of a new state.
pub use cairn_model::limits::FORMAT_FIRST as FIRST;
use cairn_model::proto::v1;
pub use cairn_model::rules::format::{
    ACCESS, ALL, CALENDAR, CLUSTER_EVENTS, CONTAINMENT, DURABLE_RUNS, EXECUTORS, LARGE_RUNS, MOVES, NEWEST, RELEASES,
    ROLLOUTS, SCHEDULING, SERVICES, SWEPT_BY_BYTES, TRACED, VOLUMES,
};
pub(crate) use cairn_model::rules::format::{
    ACTORS, BOUNDED, DISCONNECT, LEASE_RESERVES, OWN_HISTORY, TUPLE_QUEUES, UNIQUE_DISKS, WORDING, check,
};

use crate::machine::Apply;
use crate::{member, namespace, volume, workflow};

/// The term in which a founder first leads. The founding entry has term 1.
const FIRST_TERM: u64 = 2;

/// Activates a format, if the servers are still those that the leader checked. A member that does not support the
/// format stops either way, as do older versions that do not know the command.
pub(crate) fn raise(apply: &mut Apply<'_>, raise: &v1::RaiseFormat) -> Result<v1::RaiseFormatReply, Fault> {
    check(raise.to, apply.newest).map_err(|why| Fault::because("switch to the cluster's format", why))?;
    if member::are_the_servers(&apply.rows, &raise.members)? && raise.to > apply.head.format {
        sometimes!("a format was begun");
        let had_volumes = apply.has(VOLUMES);
        let had_durable_runs = apply.has(DURABLE_RUNS);
        let had_access = apply.has(ACCESS);
        let had_containment = apply.has(CONTAINMENT);
        if !apply.has(LEASE_RESERVES) && raise.to >= LEASE_RESERVES {
            // Holders may have been told a time to live that includes this term's grace.
            apply.head.grace_floor_ms = apply.head.term_began_ms;
        }
        // An upgrade restarts the leader, so only a new cluster gets here in its first term.
        let is_new = apply.head.format == FIRST && (apply.head.applied_term <= FIRST_TERM || apply.head.revision <= 1);
        apply.head.compacts_own_history |= is_new && raise.to >= OWN_HISTORY;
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
        if !had_containment && apply.has(CONTAINMENT) {
            workflow::object::migrate_results(apply)?;
            namespace::account::migrate(apply)?;
            crate::session::migrate(apply)?;
            crate::tuple::migrate(apply)?;
            workflow::count_all_stuck(apply)?;
        }
    }
    Ok(v1::RaiseFormatReply { format: apply.head.format })
}

/// Drops the fields of format 8 before that format, as released members do. A released leader cannot refuse them: it
/// logs the bytes that a follower or a workflow host sends.
pub(crate) fn drop_newer_fields(apply: &Apply<'_>, command: &mut v1::Command) {
    use v1::change_access::Change::{CreateNamespace, CreateToken, UpdateNamespace};
    use v1::command::Kind;
    if apply.has(CONTAINMENT) {
        return;
    }
    let of_options = |options: &mut v1::TaskOptions| {
        (options.disconnect_ms, options.volumes_of) = Default::default();
        (options.network, options.project) = Default::default();
        if let Some(check) = &mut options.health {
            check.retries = 0;
        }
        for mount in options.package.iter_mut().flat_map(|package| &mut package.mounts) {
            mount.is_read_only = None;
        }
        for it in options.package.iter_mut().flat_map(|package| &mut package.image) {
            (it.without_init, it.stop_signal, it.is_read_only, it.tmpfs, it.drop_capabilities) = Default::default();
        }
        for template in &mut options.templates {
            (template.owner, template.mode) = Default::default();
        }
    };
    match &mut command.kind {
        Some(Kind::SubmitWith(submit)) => submit.options.iter_mut().for_each(of_options),
        Some(Kind::PutJob(v1::PutJob { spec: Some(spec), .. })) => {
            spec.steps.iter_mut().flat_map(|step| &mut step.options).for_each(of_options);
            spec.images.clear();
            spec.folder.clear();
            let guests = spec.steps.iter_mut().flat_map(|step| &mut step.options).flat_map(|it| &mut it.guest);
            for manifest in guests.flat_map(|guest| &mut guest.imported) {
                manifest.owner.clear();
            }
            for update in spec.service.iter_mut().flat_map(|it| &mut it.update) {
                update.before_timeout_ms = 0;
            }
        }
        Some(Kind::ChangeNetwork(v1::ChangeNetwork { change: Some(v1::change_network::Change::Create(spec)) })) => {
            spec.is_for_containers = false
        }
        Some(Kind::ChangeTuples(it)) if cairn_model::rules::tuple::format(it) > ACTORS => it.change = None,
        Some(Kind::ChangeAccess(v1::ChangeAccess { change: Some(CreateToken(create)) })) => create.certifies = false,
        Some(Kind::KeepHost(keep)) => keep.has_large_limits = false,
        Some(Kind::ChangeRun(it)) => drop(
            it.change.take_if(|it| matches!(it, v1::change_run::Change::Pause(_) | v1::change_run::Change::Resume(_))),
        ),
        Some(Kind::ChangeDeployment(v1::ChangeDeployment {
            change: Some(v1::change_deployment::Change::Put(put)),
        })) => {
            put.force = true;
            if let Some(it) = &mut put.deployment {
                it.headers.clear();
            }
        }
        Some(Kind::RecordRuns(request)) => {
            for record in &mut request.records {
                if let Some(v1::run_record::Kind::Progress(it)) = &mut record.kind {
                    (it.needed, it.stack_trace) = Default::default();
                }
            }
        }
        Some(Kind::SetWorkerStatus(set)) => set.moves_volumes = false,
        Some(
            Kind::RegisterWorker(register) | Kind::RenewWorker(v1::RenewWorker { registered: Some(register), .. }),
        ) => {
            register.is_disk_full = false;
            register.is_disk_short = false;
        }
        Some(Kind::OrderVolume(request)) => request.order.iter_mut().for_each(|order| order.is_of_drain = false),
        Some(Kind::ReportVolumes(report)) => {
            report.volumes.iter_mut().flat_map(|it| &mut it.manifest).for_each(|manifest| manifest.owner.clear())
        }
        Some(Kind::ChangeAccess(v1::ChangeAccess { change: Some(CreateNamespace(row) | UpdateNamespace(row)) })) => {
            row.store_quota = None
        }
        _ => {}
    }
}
