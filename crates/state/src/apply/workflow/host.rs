//! Workflow hosts, which serve workflows under a lease. When a lease expires, the
//! runs are reassigned without waiting for the host to exit: its later records carry a stale fencing token.

use cairn_model::error::{Fault, Reject};
use cairn_model::ids::{Index, NodeId};
use cairn_model::limits::{HOST_LEASE, RUN_HOSTS_MAX, TURN_RUNS_MAX, WORKFLOWS_MAX};
use cairn_model::proto::v1::{KeepHost, KeepHostReply, Run, RunHost, RunState, Served};
use cairn_model::rules::format;
use cairn_model::rules::workflow::{self, PROTOCOL};
use cairn_model::table::Read;

use super::dispatch::place;
use super::run::{is_durable, put, take_listed};
use super::{object, quarantine, settings};
use crate::apply::Apply;
use crate::apply::namespace::{self, account};
use crate::apply::service::gate;
use crate::error::{ApplyError, conflict, limit_reached, not_found};
use crate::rows::namespace::store;
use crate::rows::workflow::host::{Newest, find, served_row, versions};
use crate::rows::{self, calendar};
use crate::schema::{
    HOST_ROOMS, HostedKey, RUN_HOSTS, RUNS, RUNS_HOSTED, SERVED_VERSIONS, SERVING_HOSTS, ServedKey, WorkflowVersion,
};
use crate::wording::frozen;

/// How many of the latest changes of runs are searched for calls that a suspect has not seen. Others wait for its lease.
const RECENT_CHANGES: u64 = 4_096;

/// The version that a new run gets: the newest that a live host serves, or else the newest that any ever served.
pub(super) fn newest(apply: &Apply<'_>, workflow: &str) -> Result<Option<u32>, Fault> {
    let Newest { live, ever } = rows::workflow::host::newest(&apply.rows, workflow)?;
    Ok(live.or(ever))
}

/// Notes that a host's stream has closed.
pub(crate) fn suspect_host(apply: &mut Apply<'_>, id: u64, is_suspect: bool) -> Result<(), Fault> {
    match find(&apply.rows, id)? {
        Some(host) => write(apply, &RunHost { is_suspect, ..host }),
        None => Ok(()),
    }
}

/// Gives other invokers the calls that a server cannot have begun, because they were assigned to it after `last_index`.
pub(crate) fn reassign_unseen(apply: &mut Apply<'_>, server: NodeId, last_index: Index) -> Result<(), Fault> {
    let mut hosts = RUN_HOSTS.all().values(&apply.rows)?;
    hosts.retain(|host| host.member == server.0 && server.0 > 0 && !host.gone);
    for RunHost { id, .. } in hosts {
        let recent = HostedKey { host: id, change: apply.head.run_changes.saturating_sub(RECENT_CHANGES) };
        for row in RUNS_HOSTED.under(id).after(recent).take(&apply.rows, TURN_RUNS_MAX)? {
            let is_unseen = |run: Run| run.placed_index > last_index.0 && run.state() == RunState::Running;
            if !RUNS.get(&apply.rows, &row.value)?.is_some_and(is_unseen) {
                continue;
            }
            let Some(mut run) = take_listed(apply, &row)? else { continue };
            sometimes!("a call left a suspect that had not heard of it");
            place(apply, &mut run)?;
            put(apply, &mut run)?;
        }
    }
    Ok(())
}

/// Gives a run a new fencing token, which makes its host load it again.
pub(super) fn fence(apply: &mut Apply<'_>, run: &mut Run) {
    apply.head.run_fences += 1;
    (run.fence, run.recorded) = (apply.head.run_fences, 0);
    // A suspended run need not be replayed for a new invoker.
    if is_durable(apply) && !rows::workflow::object::is_deployed(run) {
        run.idle = run.losses > 0;
    }
}

fn write(apply: &mut Apply<'_>, host: &RunHost) -> Result<(), Fault> {
    RUN_HOSTS.put(&mut apply.rows, host.id, host)
}

/// Checks that a user may change all runs of a workflow.
pub(super) fn check_permission(apply: &Apply<'_>, user: &str, workflow: &str) -> Result<(), Reject> {
    let (key, end) = workflow::paths(workflow);
    Ok(apply.auth.rights(user).and_then(|rights| rights.write(&key, &end))?)
}

fn check_permissions(apply: &Apply<'_>, user: &str, serves: &[Served]) -> Result<(), Reject> {
    serves.iter().try_for_each(|served| check_permission(apply, user, &served.workflow))
}

pub(crate) fn keep_host(apply: &mut Apply<'_>, keep: &KeepHost, user: &str) -> Result<KeepHostReply, ApplyError> {
    let protocol = keep.protocol.min(PROTOCOL);
    let reply =
        KeepHostReply { lease_ms: HOST_LEASE.as_millis() as u64, protocol, has_queue: apply.has(format::RUN_QUEUES) };
    let name = frozen::noun::host(keep.id);
    match find(&apply.rows, keep.id)? {
        Some(host) if host.user != user || host.gone => conflict(frozen::run::host_lost_lease(&name)),
        Some(host) if keep.leaves => {
            leave(apply, host, false)?;
            Ok(reply)
        }
        Some(host) => {
            let called = if host.member > 0 { keep.called.clone() } else { Vec::new() };
            let host = RunHost { has_large_limits: keep.has_large_limits, called, ..host };
            renew(apply, host, protocol)?;
            Ok(reply)
        }
        // Runs need calendar time, which a new cluster does not have at once.
        None if keep.serves.is_empty() && keep.member == 0 || keep.leaves || calendar::now(&apply.head).is_none() => {
            not_found(name)
        }
        None => register(apply, keep, user, protocol).map(|()| reply),
    }
}

fn renew(apply: &mut Apply<'_>, mut host: RunHost, protocol: u32) -> Result<(), ApplyError> {
    if is_durable(apply)
        && let Err(reject) = check_permissions(apply, &host.user, &host.serves)
    {
        leave(apply, host, false)?;
        return Err(reject.into());
    }
    if protocol > host.protocol {
        // It registered before the cluster had this protocol.
        set_listed(apply, &host, false)?;
        host.protocol = protocol;
        set_listed(apply, &host, true)?;
    }
    host.renewed_ms = apply.head.cluster_time_ms;
    host.is_suspect = false;
    write(apply, &host)?;
    if host.task > 0 && gate::review(apply, host.task)? != host.is_standby {
        review_standbys(apply, &host.job)?;
    }
    Ok(())
}

/// Makes standbys of the hosts of a job that its gate holds back, and lists the others.
pub(crate) fn review_standbys(apply: &mut Apply<'_>, job: &str) -> Result<(), Fault> {
    if job.is_empty() || !apply.has(format::VERSION_GATE) {
        return Ok(());
    }
    let mut hosts = RUN_HOSTS.all().values(&apply.rows)?;
    hosts.retain(|host| host.job == job && !host.gone);
    let mut has_changed = false;
    for host in &mut hosts {
        if gate::review(apply, host.task)? != host.is_standby {
            set_listed(apply, host, false)?;
            host.is_standby = !host.is_standby;
            set_listed(apply, host, true)?;
            write(apply, host)?;
            has_changed = true;
        }
    }
    // The newest live version of an object may be another one.
    for host in hosts.iter().filter(|host| has_changed && !host.is_standby) {
        object::put_hosted(apply, &host.objects)?;
    }
    Ok(())
}

fn register(apply: &mut Apply<'_>, keep: &KeepHost, user: &str, protocol: u32) -> Result<(), ApplyError> {
    let mut serves = keep.serves.clone();
    serves.sort_by(|one, other| (&one.workflow, one.version).cmp(&(&other.workflow, other.version)));
    serves.dedup();
    let member = if is_durable(apply) { keep.member } else { 0 };
    if member > 0 {
        apply.auth.rights(user).and_then(|rights| rights.all())?;
        serves = vec![Served { workflow: rows::workflow::object::DEPLOYED.into(), version: 0 }];
        let all = RUN_HOSTS.all().values(&apply.rows)?;
        for earlier in all.into_iter().filter(|host| host.member == member && !host.gone) {
            leave(apply, earlier, false)?;
        }
    } else {
        check_permissions(apply, user, &serves)?;
        object::check_hosted(&apply.rows, keep)?;
    }
    if RUN_HOSTS.all().count(&apply.rows, RUN_HOSTS_MAX)? >= RUN_HOSTS_MAX {
        return limit_reached(frozen::limit::HOSTS, RUN_HOSTS_MAX as u64);
    }
    let mut new = 0;
    for Served { workflow, version } in &serves {
        new += u64::from(served_row(&apply.rows, WorkflowVersion::of_any_host(workflow, *version))?.is_none());
    }
    if apply.head.workflows + new > WORKFLOWS_MAX {
        return limit_reached(frozen::limit::WORKFLOW_VERSIONS, WORKFLOWS_MAX);
    }
    let is_counted = member == 0 && apply.has(format::CONTAINMENT);
    let namespace = if is_counted { namespace::of_host(apply, user)? } else { String::new() };
    check_share(&apply.rows, &namespace, new)?;
    apply.head.workflows += new;
    // A member's invoker serves deployments, whose names get their rows and accounts when they register.
    if member == 0 {
        for served in &serves {
            settings::ensure(apply, &served.workflow)?;
        }
    }
    if is_counted {
        for Served { workflow, .. } in &serves {
            let owner = rows::namespace::account::namespace_of(&apply.rows, workflow)?;
            if owner == rows::namespace::DEFAULT || rows::namespace::find(&apply.rows, &owner)?.is_none() {
                account::assign(apply, workflow, &namespace)?;
            }
        }
    }
    let id = keep.id;
    let label = keep.label.clone();
    let renewed_ms = apply.head.cluster_time_ms;
    let instance = if member == 0 { gate::instance_of(apply, user, keep.task)? } else { None };
    let objects = if instance.is_some() && protocol > 0 { keep.objects.clone() } else { Vec::new() };
    let (task, job) = instance.unwrap_or_default();
    let host = RunHost {
        task,
        job,
        objects,
        id,
        label,
        user: user.into(),
        serves,
        renewed_ms,
        protocol,
        member,
        namespace,
        has_large_limits: keep.has_large_limits,
        gives_back: keep.gives_back,
        ..RunHost::default()
    };
    set_listed(apply, &host, true)?;
    write(apply, &host)?;
    review_standbys(apply, &host.job)?;
    if protocol > 0 {
        let is_standby = host.task > 0 && find(&apply.rows, id)?.is_some_and(|it| it.is_standby);
        for object in &keep.objects {
            // The calls of an object that only a standby has are accepted, and wait.
            if !is_standby || rows::workflow::object::service(&apply.rows, &object.name)?.is_none() {
                object::put_hosted(apply, std::slice::from_ref(object))?;
            }
        }
    }
    if protocol > 0 && keep.survived > 0 {
        quarantine::pardon(apply, &host, &[keep.survived])?;
    }
    Ok(())
}

/// Checks one more host, with `new_versions`, against a namespace's share.
fn check_share(rows: &impl Read, namespace: &str, new_versions: u64) -> Result<(), ApplyError> {
    let hosts = || Ok(RUN_HOSTS.all().values(rows)?.iter().filter(|it| it.namespace == namespace).count() as u64);
    let versions = || {
        let mut count = 0;
        SERVING_HOSTS.all().for_each(rows, |row| {
            let ServedKey { version, host } = row.key()?;
            // A version counts once: in its own row, under protocol 0.
            if host == 0
                && version.protocol == 0
                && rows::namespace::account::namespace_of(rows, version.workflow)? == namespace
            {
                count += 1;
            }
            Ok(())
        })?;
        Ok(count)
    };
    store::check_share(rows, namespace, (frozen::limit::HOSTS, RUN_HOSTS_MAX as u64), 1, hosts)?;
    store::check_share(rows, namespace, (frozen::limit::WORKFLOW_VERSIONS, WORKFLOWS_MAX), new_versions, versions)
}

/// Adds a host to `Served`, or removes it from there.
fn set_listed(apply: &mut Apply<'_>, host: &RunHost, is_listed: bool) -> Result<(), Fault> {
    for version in versions(host) {
        let mut row = served_row(&apply.rows, version)?.unwrap_or_default();
        let key = ServedKey { version, host: host.id };
        if is_listed {
            row.hosts += 1;
            SERVING_HOSTS.put(&mut apply.rows, key, &host.protocol)?;
        } else {
            row.hosts = row.hosts.saturating_sub(1);
            SERVING_HOSTS.remove(&mut apply.rows, key)?;
        }
        SERVED_VERSIONS.put(&mut apply.rows, version.key(), &row)?;
    }
    Ok(())
}

/// Assigns no more runs to a host. It keeps those that it has.
pub(super) fn drain(apply: &mut Apply<'_>, id: u64) -> Result<(), Fault> {
    let Some(host) = find(&apply.rows, id)?.filter(|host| !host.serves.is_empty()) else { return Ok(()) };
    set_listed(apply, &host, false)?;
    write(apply, &RunHost { serves: Vec::new(), objects: Vec::new(), ..host.clone() })?;
    review_standbys(apply, &host.job)
}

/// Deregisters a workflow host and starts to reassign its runs. Returns the number of runs handled.
pub(super) fn leave(apply: &mut Apply<'_>, mut host: RunHost, is_lost: bool) -> Result<usize, Fault> {
    set_listed(apply, &host, false)?;
    if is_lost && host.protocol > 0 {
        quarantine::judge(apply, &mut host)?;
    }
    let host = RunHost { serves: Vec::new(), gone: true, is_lost: is_lost && is_durable(apply), ..host };
    write(apply, &host)?;
    HOST_ROOMS.under(host.id).clear(&mut apply.rows)?;
    review_standbys(apply, &host.job)?;
    reassign_runs(apply, &host, is_lost)
}

/// Reassigns up to `TURN_RUNS_MAX` runs of a departed workflow host, and returns their number.
pub(super) fn reassign_runs(apply: &mut Apply<'_>, host: &RunHost, is_lost: bool) -> Result<usize, Fault> {
    let hosted = RUNS_HOSTED.under(host.id).take(&apply.rows, limit!(TURN_RUNS_MAX))?;
    let moved = hosted.len();
    for row in hosted {
        let Some(mut run) = take_listed(apply, &row)? else { continue };
        run.host = 0;
        if run.state() == RunState::Running && !quarantine::count_loss(apply, &mut run, host, is_lost) {
            place(apply, &mut run)?;
        }
        put(apply, &mut run)?;
    }
    if moved < limit!(TURN_RUNS_MAX) {
        RUN_HOSTS.remove(&mut apply.rows, host.id)?;
    }
    Ok(moved)
}
