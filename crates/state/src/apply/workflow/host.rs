//! Workflow hosts, which serve workflows under a lease, and the assignment of runs to them. When a lease expires, the
//! runs are reassigned without waiting for the host to exit: its later records carry a stale fencing token.

use cairn_model::error::{Fault, Reject};
use cairn_model::ids::{Index, NodeId};
use cairn_model::limits::{HOST_LEASE, HOST_RENEWAL, RUN_HOSTS_MAX, SUSPICION_SILENCE, TURN_RUNS_MAX, WORKFLOWS_MAX};
use cairn_model::proto::v1::{KeepHost, KeepHostReply, Run, RunHost, RunState, Served};
use cairn_model::rules::format;
use cairn_model::rules::workflow::{self, PROTOCOL};
use cairn_model::table::Read;
use cairn_model::time::ClusterTime;

use super::run::{self, is_durable, put, take_listed};
use super::{object, quarantine, settings};
use crate::apply::Apply;
use crate::apply::namespace::{self, account};
use crate::rows::namespace::store;
use crate::rows::workflow::host::{find, is_served, listed_for, served_row, versions};
use crate::rows::workflow::served_by;
use crate::rows::{self, calendar};
use crate::schema::{
    HostedKey, RUN_HOSTS, RUNS, RUNS_HOSTED, SERVED_VERSIONS, SERVING_HOSTS, ServedKey, WorkflowVersion,
};
use crate::storage::OwnedRow;
use crate::wording::frozen;

/// The suspects that one assignment passes over. If more are late, the cluster itself is most likely slow.
const SUSPECTS_PASSED_MAX: usize = 8;
/// How many of the latest changes of runs are searched for calls that a suspect has not seen. Others wait for its lease.
const RECENT_CHANGES: u64 = 4_096;

/// The version that a new run gets: the newest that a live host serves, or else the newest that any ever served.
pub(super) fn newest(apply: &Apply<'_>, workflow: &str) -> Result<Option<u32>, Fault> {
    let mut live = None;
    let mut ever = None;
    let mut rest = listed_for(workflow);
    while let Some(row) = rest.first(&apply.rows)? {
        let version = row.key()?.version;
        ever = Some(version.number);
        if is_served(&apply.rows, workflow, version.number)? {
            live = Some(version.number);
        }
        rest = listed_for(workflow).after(ServedKey { version, host: u64::MAX });
    }
    Ok(live.or(ever))
}

/// Assigns a run, round-robin, to a workflow host that serves its version and speaks its protocol, if there is one.
pub(super) fn place(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    place_avoiding(apply, run, 0)
}

/// Whether any host could take a run.
pub(super) fn could_take(apply: &Apply<'_>, run: &Run) -> Result<bool, Fault> {
    Ok(SERVED_VERSIONS.at(served_by(run).key()).get(&apply.rows)?.is_some_and(|row| row.hosts > 0))
}

/// Like [`place`], but suspects and the host `avoided` come last.
pub(super) fn place_avoiding(apply: &mut Apply<'_>, run: &mut Run, avoided: u64) -> Result<(), Fault> {
    run.host = 0;
    run.blocked.clear();
    let version = served_by(run);
    let slot = SERVED_VERSIONS.at(version.key());
    let Some(mut served) = slot.get(&apply.rows)?.filter(|row| row.hosts > 0) else { return Ok(()) };
    let after = |host| SERVING_HOSTS.under(version).after(ServedKey { version, host }).first(&apply.rows);
    let mut next = None;
    let mut suspects = Vec::new();
    for _ in 0..served.hosts {
        next = after(served.last)?;
        if next.is_none() {
            // The round starts again.
            next = after(0)?;
        }
        served.last = match &next {
            Some(row) => row.key()?.host,
            None => 0,
        };
        // A released host gets a run with large values only if there is no other, and then reports it as stuck.
        if run.has_large_values && !find(&apply.rows, served.last)?.is_some_and(|host| host.has_large_limits) {
            continue;
        }
        let has_choice = served.hosts > 1 && apply.has(format::SUSPICION) && suspects.len() < SUSPECTS_PASSED_MAX;
        if !has_choice || served.last != avoided && !is_suspect(apply, served.last)? {
            suspects.clear();
            break;
        }
        suspects.push((served.last, next.take()));
    }
    // All hosts are suspects. The first keeps the round going.
    if let Some(first) = suspects.into_iter().next() {
        (served.last, next) = first;
    }
    let Some(OwnedRow { value: protocol, .. }) = next else { return Ok(()) };
    run.host = served.last;
    if run.fence == 0 {
        // No handler has seen this journal yet.
        run.protocol = protocol;
        run.has_large_limits = run::has_large_runs(apply)
            && !rows::workflow::object::is_deployed(run)
            && find(&apply.rows, run.host)?.is_some_and(|host| host.has_large_limits);
    }
    if apply.has(format::SUSPICION) && rows::workflow::object::is_deployed(run) {
        run.placed_index = apply.head.applied_index + 1;
    }
    fence(apply, run);

    slot.put(&mut apply.rows, &served)
}

/// Whether a host may be gone: its server is a suspect, its stream has closed, or its renewal is late.
fn is_suspect(apply: &Apply<'_>, id: u64) -> Result<bool, Fault> {
    let Some(host) = find(&apply.rows, id)? else { return Ok(false) };
    let is_late =
        ClusterTime(apply.head.cluster_time_ms) > ClusterTime(host.renewed_ms) + HOST_RENEWAL + SUSPICION_SILENCE;
    Ok(is_late || host.is_suspect || apply.head.suspect_servers.contains(&host.member))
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

pub(crate) fn keep_host(
    apply: &mut Apply<'_>,
    keep: &KeepHost,
    user: &str,
) -> Result<Result<KeepHostReply, Reject>, Fault> {
    let protocol = if is_durable(apply) { keep.protocol.min(PROTOCOL) } else { 0 };
    let reply = KeepHostReply { lease_ms: HOST_LEASE.as_millis() as u64, protocol };
    let name = frozen::noun::host(keep.id);
    match find(&apply.rows, keep.id)? {
        Some(host) if host.user != user || host.gone => Ok(Err(Reject::Conflict(frozen::run::host_lost_lease(&name)))),
        Some(host) if keep.leaves => leave(apply, host, false).map(|_| Ok(reply)),
        Some(host) => {
            Ok(renew(apply, RunHost { has_large_limits: keep.has_large_limits, ..host }, protocol)?.map(|()| reply))
        }
        // Runs need calendar time, which a new cluster does not have at once.
        None if keep.serves.is_empty() && keep.member == 0 || keep.leaves || calendar::now(&apply.head).is_none() => {
            Ok(Err(Reject::NotFound(name)))
        }
        None => Ok(register(apply, keep, user, protocol)?.map(|()| reply)),
    }
}

fn renew(apply: &mut Apply<'_>, mut host: RunHost, protocol: u32) -> Result<Result<(), Reject>, Fault> {
    if is_durable(apply)
        && let Err(reject) = check_permissions(apply, &host.user, &host.serves)
    {
        leave(apply, host, false)?;
        return Ok(Err(reject));
    }
    if protocol > host.protocol {
        // It registered before the cluster had this protocol.
        set_listed(apply, &host, false)?;
        host.protocol = protocol;
        set_listed(apply, &host, true)?;
    }
    write(apply, &RunHost { renewed_ms: apply.head.cluster_time_ms, is_suspect: false, ..host }).map(Ok)
}

fn register(apply: &mut Apply<'_>, keep: &KeepHost, user: &str, protocol: u32) -> Result<Result<(), Reject>, Fault> {
    let mut serves = keep.serves.clone();
    serves.sort_by(|one, other| (&one.workflow, one.version).cmp(&(&other.workflow, other.version)));
    serves.dedup();
    let member = if is_durable(apply) { keep.member } else { 0 };
    if member > 0 {
        if let Err(reject) = apply.auth.rights(user).and_then(|rights| rights.all()) {
            return Ok(Err(reject.into()));
        }
        serves = vec![Served { workflow: rows::workflow::object::DEPLOYED.into(), version: 0 }];
        let all = RUN_HOSTS.all().values(&apply.rows)?;
        for earlier in all.into_iter().filter(|host| host.member == member && !host.gone) {
            leave(apply, earlier, false)?;
        }
    } else if let Err(reject) = check_permissions(apply, user, &serves).and(object::check_hosted(&apply.rows, keep)?) {
        return Ok(Err(reject));
    }
    if RUN_HOSTS.all().count(&apply.rows, RUN_HOSTS_MAX)? >= RUN_HOSTS_MAX {
        return Ok(Err(Reject::LimitReached { what: frozen::limit::HOSTS.into(), limit: RUN_HOSTS_MAX as u64 }));
    }
    let mut new = 0;
    for Served { workflow, version } in &serves {
        new += u64::from(served_row(&apply.rows, WorkflowVersion::of_any_host(workflow, *version))?.is_none());
    }
    if apply.head.workflows + new > WORKFLOWS_MAX {
        return Ok(Err(Reject::LimitReached { what: frozen::limit::WORKFLOW_VERSIONS.into(), limit: WORKFLOWS_MAX }));
    }
    let is_counted = member == 0 && apply.has(format::CONTAINMENT);
    let namespace = if is_counted { namespace::of_host(apply, user)? } else { String::new() };
    if let Err(reject) = check_share(&apply.rows, &namespace, new)? {
        return Ok(Err(reject));
    }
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
    let host = RunHost {
        id,
        label,
        user: user.into(),
        serves,
        renewed_ms,
        protocol,
        member,
        namespace,
        has_large_limits: keep.has_large_limits,
        ..RunHost::default()
    };
    set_listed(apply, &host, true)?;
    write(apply, &host)?;
    if protocol > 0 {
        object::put_hosted(apply, &keep.objects)?;
    }
    if protocol > 0 && keep.survived > 0 {
        quarantine::pardon(apply, &host, &[keep.survived])?;
    }
    Ok(Ok(()))
}

/// Checks one more host, with `new_versions`, against a namespace's share.
fn check_share(rows: &impl Read, namespace: &str, new_versions: u64) -> Result<Result<(), Reject>, Fault> {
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
    let hosts = store::check_share(rows, namespace, (frozen::limit::HOSTS, RUN_HOSTS_MAX as u64), 1, hosts)?;
    Ok(hosts.and(store::check_share(
        rows,
        namespace,
        (frozen::limit::WORKFLOW_VERSIONS, WORKFLOWS_MAX),
        new_versions,
        versions,
    )?))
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
    write(apply, &RunHost { serves: Vec::new(), ..host })
}

/// Deregisters a workflow host and starts to reassign its runs. Returns the number of runs handled.
pub(super) fn leave(apply: &mut Apply<'_>, mut host: RunHost, is_lost: bool) -> Result<usize, Fault> {
    set_listed(apply, &host, false)?;
    if is_lost && host.protocol > 0 {
        quarantine::judge(apply, &mut host)?;
    }
    let host = RunHost { serves: Vec::new(), gone: true, is_lost: is_lost && is_durable(apply), ..host };
    write(apply, &host)?;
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
