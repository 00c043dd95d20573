//! Workflow hosts, which serve workflows under a lease, and the assignment of runs to them. When a lease expires, the
//! runs are reassigned without waiting for the host to exit: its later records carry a stale fencing token.

use std::ops::{Bound, ControlFlow};

use cairn_model::error::{Fault, Reject};
use cairn_model::limits::{HOST_LEASE, RUN_HOSTS_MAX, TURN_RUNS_MAX, WORKFLOWS_MAX};
use cairn_model::proto::v1::{KeepHost, KeepHostReply, Run, RunHost, RunState, Served, ServedRow};
use cairn_model::rules::workflow;
use cairn_model::rules::workflow::PROTOCOL;
use cairn_model::table::{Read, Table, prefix_range};
use prost::Message;

use super::{
    first_key, first_rows, is_durable, object, put, quarantine, served_by, settings, take_listed, version_key,
};
use crate::machine::Apply;
use crate::namespace::{self, account, store};
use crate::table::{ALL, key_number, number_key};
use crate::{calendar, table};

/// The key in `Served` of a host under a [`version_key`]. Host 0 stands for the version's own row.
pub(super) fn served_key(version: &[u8], host: u64) -> Vec<u8> {
    [version, &number_key(host)].concat()
}

pub(super) fn served_row(rows: &impl Read, version: &[u8]) -> Result<Option<ServedRow>, Fault> {
    table::find(rows, Table::Served, &served_key(version, 0))
}

/// Whether a live host of any protocol serves a version.
pub(super) fn is_served(rows: &impl Read, workflow: &str, version: u32) -> Result<bool, Fault> {
    Ok(served_row(rows, &version_key(workflow, 0, version))?.is_some_and(|row| row.hosts > 0))
}

/// The version that a new run gets: the newest that a live host serves, or else the newest that any ever served.
pub(super) fn newest(apply: &Apply<'_>, workflow: &str) -> Result<Option<u32>, Fault> {
    let prefix = [workflow.as_bytes(), &[0]].concat();
    let (mut start, end) = prefix_range(&prefix);
    let (mut live, mut ever) = (None, None);
    while let Some(key) = first_key(&apply.rows, Table::Served, (start, end.clone()))? {
        let version = u32::from_be_bytes(key[prefix.len()..][..4].try_into().expect("four bytes"));
        ever = Some(version);
        if is_served(&apply.rows, workflow, version)? {
            live = Some(version);
        }
        start = Bound::Excluded(served_key(&version_key(workflow, 0, version), u64::MAX));
    }
    Ok(live.or(ever))
}

/// Whether a live host serves any version of a workflow.
pub(super) fn has_live(rows: &impl Read, workflow: &str) -> Result<bool, Fault> {
    let mut is_live = false;
    rows.scan(Table::Served, prefix_range(&[workflow.as_bytes(), &[0]].concat()), &mut |key, _| {
        is_live = !key.ends_with(&number_key(0));
        Ok(if is_live { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok(is_live)
}

/// Assigns a run, round-robin, to a workflow host that serves its version and speaks its protocol, if there is one.
pub(super) fn place(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    run.host = 0;
    run.blocked.clear();
    let version = served_by(run);
    let Some(mut served) = served_row(&apply.rows, &version)?.filter(|row| row.hosts > 0) else { return Ok(()) };
    let after = |host: u64| {
        let range = (Bound::Excluded(served_key(&version, host)), Bound::Included(served_key(&version, u64::MAX)));
        Ok::<_, Fault>(first_rows(&apply.rows, Table::Served, range, 1)?.pop())
    };
    let mut next = None;
    // A released host gets a run with large values only if there is no other, and then reports it as stuck.
    for _ in 0..served.hosts {
        next = after(served.last)?.map_or_else(|| after(0), |found| Ok(Some(found)))?;
        served.last = next.as_ref().map_or(Ok(0), |(key, _)| key_number(&key[key.len() - 8..]))?;
        if !run.has_large_values || find(&apply.rows, served.last)?.is_some_and(|host| host.has_large_limits) {
            break;
        }
    }
    let Some((_, protocol)) = next else { return Ok(()) };
    run.host = served.last;
    if run.fence == 0 {
        // No handler has seen this journal yet.
        run.protocol = protocol.first().copied().unwrap_or(0).into();
        run.has_large_limits = super::has_large_runs(apply)
            && !object::is_deployed(run)
            && find(&apply.rows, run.host)?.is_some_and(|host| host.has_large_limits);
    }
    fence(apply, run);

    apply.rows.put(Table::Served, &served_key(&version, 0), &served.encode_to_vec())
}

/// Gives a run a new fencing token, which makes its host load it again.
pub(super) fn fence(apply: &mut Apply<'_>, run: &mut Run) {
    apply.head.run_fences += 1;
    (run.fence, run.recorded) = (apply.head.run_fences, 0);
    // A suspended run need not be replayed for a new invoker.
    if is_durable(apply) && !object::is_deployed(run) {
        run.idle = run.losses > 0;
    }
}

pub(super) fn find(rows: &impl Read, id: u64) -> Result<Option<RunHost>, Fault> {
    table::find(rows, Table::RunHosts, &number_key(id))
}

fn write(apply: &mut Apply<'_>, host: &RunHost) -> Result<(), Fault> {
    apply.rows.put(Table::RunHosts, &number_key(host.id), &host.encode_to_vec())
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
    let name = format!("host {:016x}", keep.id);
    match find(&apply.rows, keep.id)? {
        Some(host) if host.user != user || host.gone => {
            Ok(Err(Reject::Conflict(format!("{name} has lost its lease; draw another number"))))
        }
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
    write(apply, &RunHost { renewed_ms: apply.head.cluster_time_ms, ..host }).map(Ok)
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
        serves = vec![Served { workflow: object::DEPLOYED.into(), version: 0 }];
        let all: Vec<RunHost> = table::collect(&apply.rows, Table::RunHosts, ALL)?;
        for earlier in all.into_iter().filter(|host| host.member == member && !host.gone) {
            leave(apply, earlier, false)?;
        }
    } else if let Err(reject) = check_permissions(apply, user, &serves).and(object::check_hosted(&apply.rows, keep)?) {
        return Ok(Err(reject));
    }
    if first_rows(&apply.rows, Table::RunHosts, ALL, RUN_HOSTS_MAX)?.len() >= RUN_HOSTS_MAX {
        return Ok(Err(Reject::LimitReached { what: "hosts of workflows".into(), limit: RUN_HOSTS_MAX as u64 }));
    }
    let mut new = 0;
    for Served { workflow, version } in &serves {
        new += u64::from(served_row(&apply.rows, &version_key(workflow, 0, *version))?.is_none());
    }
    if apply.head.workflows + new > WORKFLOWS_MAX {
        return Ok(Err(Reject::LimitReached { what: "versions of workflows".into(), limit: WORKFLOWS_MAX }));
    }
    let is_counted = member == 0 && apply.has(crate::format::CONTAINMENT);
    let namespace = if is_counted { store::of_host(apply, user)? } else { String::new() };
    if let Err(reject) = check_share(&apply.rows, &namespace, new)? {
        return Ok(Err(reject));
    }
    apply.head.workflows += new;
    serves.iter().filter(|_| member == 0).try_for_each(|served| settings::ensure(apply, &served.workflow))?;
    for Served { workflow, .. } in serves.iter().filter(|_| is_counted) {
        let owner = account::namespace_of(&apply.rows, workflow)?;
        if owner == namespace::DEFAULT || namespace::find(&apply.rows, &owner)?.is_none() {
            account::assign(apply, workflow, &namespace)?;
        }
    }
    let (id, label, renewed_ms) = (keep.id, keep.label.clone(), apply.head.cluster_time_ms);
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
    let hosts = || {
        Ok(table::collect::<RunHost>(rows, Table::RunHosts, ALL)?.iter().filter(|it| it.namespace == namespace).count()
            as u64)
    };
    let versions = || {
        let mut count = 0;
        rows.scan(Table::Served, ALL, &mut |key, _| {
            // A version counts once: in its own row, under protocol 0.
            if let Some([name @ .., 0, _, _, _, _]) = key.strip_suffix(&number_key(0)) {
                count += u64::from(account::namespace_of(rows, &String::from_utf8_lossy(name))? == namespace);
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(count)
    };
    let hosts = store::check_share(rows, namespace, ("hosts of workflows", RUN_HOSTS_MAX as u64), 1, hosts)?;
    Ok(hosts.and(store::check_share(
        rows,
        namespace,
        ("versions of workflows", WORKFLOWS_MAX),
        new_versions,
        versions,
    )?))
}

/// Adds a host to `Served`, or removes it from there.
fn set_listed(apply: &mut Apply<'_>, host: &RunHost, is_listed: bool) -> Result<(), Fault> {
    let value: &[u8] = if host.protocol == 0 { &[] } else { &[host.protocol as u8] };
    for Served { workflow, version } in &host.serves {
        for version in (0..=host.protocol).map(|protocol| version_key(workflow, protocol, *version)) {
            let mut row = served_row(&apply.rows, &version)?.unwrap_or_default();
            if is_listed {
                row.hosts += 1;
                apply.rows.put(Table::Served, &served_key(&version, host.id), value)?;
            } else {
                row.hosts = row.hosts.saturating_sub(1);
                apply.rows.remove(Table::Served, &served_key(&version, host.id))?;
            }
            apply.rows.put(Table::Served, &served_key(&version, 0), &row.encode_to_vec())?;
        }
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
    let keys = first_rows(&apply.rows, Table::RunsHosted, prefix_range(&number_key(host.id)), TURN_RUNS_MAX)?;
    let moved = keys.len();
    for row in keys {
        let Some(mut run) = take_listed(apply, Table::RunsHosted, &row)? else { continue };
        run.host = 0;
        if run.state() == RunState::Running && !quarantine::count_loss(apply, &mut run, host, is_lost) {
            place(apply, &mut run)?;
        }
        put(apply, &mut run)?;
    }
    if moved < TURN_RUNS_MAX {
        apply.rows.remove(Table::RunHosts, &number_key(host.id))?;
    }
    Ok(moved)
}
