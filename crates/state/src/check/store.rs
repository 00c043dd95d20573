//! Checks the tables that a repair does not change.

use std::collections::BTreeMap;

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::proto::etcdserverpb::AlarmType;
use cairn_model::proto::v1;
use cairn_model::rules::format;

use super::Check;
use crate::rows::executor::event_bytes;
use crate::rows::view::View;
use crate::schema::{
    ALARMS, AUDIT, EVENTS, EXECUTOR_EVENTS, EXECUTOR_ROWS, ExecutorEventKey, ExecutorKey, JOB_EVENTS, JobKey,
    LEASE_ENDS, LEASES, LeaseEndKey, MEMBERS, NETWORKS, REPLIES, SESSIONS, TOKENS, USERS, VERSIONS, VOLUME_ROWS,
    VOLUME_WORK, WORKERS,
};
use crate::storage::{Codec, Key, TableOf};

pub(crate) fn check(check: &mut Check<'_>, view: &View) -> Result<(), Fault> {
    keys(check, view)?;
    sessions(check)?;
    ids(check)?;
    references(check)?;
    executors(check)?;
    executor_events(check)
}

fn keys(check: &mut Check<'_>, view: &View) -> Result<(), Fault> {
    let index = view.index().read().expect("no code panics while it holds the index");
    let mut leased = 0;
    let leases = check.each(LEASES, |check, stored, row| {
        let lease = stored.key()?;
        leased += index.leased(lease).count();
        check.expect(&LEASE_ENDS.at(LeaseEndKey { end_ms: row.end_ms, lease }), &())
    })?;
    check.counter("leases_live", |head| &mut head.leases_live, leases);
    if let orphans @ 1.. = index.all_leased().count().saturating_sub(leased) {
        check.fail(format!("{orphans} keys are attached to leases that do not exist"));
    }
    let mut no_space = 0;
    let alarms = check.each(ALARMS, |_, _, row| {
        no_space += u64::from(row.alarm() == AlarmType::Nospace);
        Ok(())
    })?;
    check.counter("alarms_no_space", |head| &mut head.alarms_no_space, no_space);
    check.counter("alarms_corrupt", |head| &mut head.alarms_corrupt, alarms - no_space);
    check.no_others(LEASE_ENDS.all())
}

fn sessions(check: &mut Check<'_>) -> Result<(), Fault> {
    let mut total = 0;
    let count = check.each(SESSIONS, |check, session, row| {
        let mut bytes = 0;
        check.scan(REPLIES.under(session.key()?), |check, reply| {
            bytes += reply.value_bytes().len() as u64;
            if reply.key()?.seq.0 > row.acknowledged {
                check.allow(&reply.slot());
            }
            Ok(())
        })?;
        total += bytes;
        // Replies that were cached before format 3 are not counted.
        check.equal("kept_bytes of a session", row.kept_bytes, bytes.min(row.kept_bytes));
        Ok(())
    })?;
    check.counter("sessions_live", |head| &mut head.sessions_live, count);
    check.issued("sessions_opened", |head| &mut head.sessions_opened, count);
    if check.head.format >= format::CONTAINMENT {
        check.counter("replies_bytes", |head| &mut head.replies_bytes, total);
    }
    check.no_others(REPLIES.all())
}

/// No id in use may be given out again.
fn ids(check: &mut Check<'_>) -> Result<(), Fault> {
    fn issued<K: Key, V: Codec>(
        check: &mut Check<'_>,
        kind: TableOf<K, V>,
        id: fn(V::Value) -> u64,
        field: fn(&mut v1::Head) -> &mut u64,
    ) -> Result<u64, Fault> {
        check.each(kind, |check, _, row| {
            check.issued(kind.table.name(), field, id(row));
            Ok(())
        })
    }
    issued(check, VERSIONS, |row| row.mod_revision.cast_unsigned(), |head| &mut head.revision)?;
    issued(check, MEMBERS, |row| row.id, |head| &mut head.members_added)?;
    issued(check, USERS, |row| row.since, |head| &mut head.auth_revision)?;
    issued(check, TOKENS, |row| row.id, |head| &mut head.tokens_created)?;
    issued(check, EVENTS, |row| row.number, |head| &mut head.events)?;
    let records = issued(check, AUDIT, |row| row.number, |head| &mut head.audit_records)?;
    check.equal("audit_records", crate::rows::audit::kept(&check.head), records);
    Ok(())
}

fn references(check: &mut Check<'_>) -> Result<(), Fault> {
    check.each(EVENTS, |check, _, row| match &*row.job {
        "" => Ok(()),
        job => check.expect(&JOB_EVENTS.at(JobKey { job, number: row.number }), &()),
    })?;
    check.no_others(JOB_EVENTS.all())?;
    check.retain(WORKERS.all(), |check, row| MEMBERS.contains(&check.rows, row.key()?))?;
    check.each(VOLUME_ROWS, |check, _, row| {
        if row.home > 0 && !MEMBERS.contains(&check.rows, NodeId(row.home))? {
            check.fail(format!("the volume {} is on worker {}, which never joined", row.name, row.home));
        }
        Ok(())
    })?;
    check.each(VOLUME_WORK, |check, worker, row| {
        for name in row.ordered {
            if !VOLUME_ROWS.contains(&check.rows, &name)? {
                check.fail(format!("worker {} has an order for the volume {name}, which has no row", worker.key()?));
            }
        }
        Ok(())
    })?;
    check.each(NETWORKS, |check, _, row| {
        let is_unique = row.taken().count() == std::collections::BTreeSet::from_iter(row.taken()).len();
        if !is_unique || !row.allocations.is_sorted_by_key(|it| it.address) {
            check.fail(format!("the network {} has given an address twice", row.name()));
        }
        Ok(())
    })?;
    Ok(())
}

fn executors(check: &mut Check<'_>) -> Result<(), Fault> {
    let mut totals: BTreeMap<_, _> = check.head.executors.iter().map(|it| (it.name.clone(), (0, 0))).collect();
    check.retain(EXECUTOR_ROWS.all(), |_, row| {
        let ExecutorKey { executor, key } = row.key()?;
        let Some((rows, bytes)) = totals.get_mut(executor) else { return Ok(false) };
        *rows += 1;
        *bytes += (key.len() + row.value_bytes().len()) as u64;
        Ok(true)
    })?;
    for v1::ExecutorRow { name, rows, bytes, .. } in check.head.executors.clone() {
        check.equal(&format!("rows of executor {name}"), rows, totals[&name].0);
        check.equal(&format!("bytes of executor {name}"), bytes, totals[&name].1);
    }
    Ok(())
}

fn executor_events(check: &mut Check<'_>) -> Result<(), Fault> {
    for row in check.head.executors.clone() {
        let key = |number| ExecutorEventKey { executor: &row.name, number };
        let (mut count, mut bytes) = (0, 0);
        check.scan(EXECUTOR_EVENTS.under(&row.name).after(key(row.events_dropped)), |check, event| {
            if event.key()?.number <= row.events {
                check.allow(&event.slot());
                count += 1;
                bytes += event_bytes(event.value_bytes().len());
            }
            Ok(())
        })?;
        check.equal(&format!("events of executor {}", row.name), row.events - row.events_dropped, count);
        check.equal(&format!("bytes of the events of executor {}", row.name), row.events_bytes, bytes);
    }
    check.no_others(EXECUTOR_EVENTS.all())
}
