//! Checks the tables that a repair does not change.

use std::collections::BTreeMap;

use cairn_model::error::Fault;
use cairn_model::ids::LeaseId;
use cairn_model::limits::AUDIT_KEPT;
use cairn_model::proto::etcdserverpb::{AlarmMember, AlarmType};
use cairn_model::proto::mvccpb::KeyValue;
use cairn_model::proto::v1;

use super::{Check, name_in, number_at};
use crate::table::{ALL, Table, View, number_key, prefix_range};
use crate::{event, lease};

pub(super) fn check(check: &mut Check<'_>, view: &View) -> Result<(), Fault> {
    keys(check, view)?;
    sessions(check)?;
    ids(check)?;
    references(check)?;
    executors(check)
}

fn keys(check: &mut Check<'_>, view: &View) -> Result<(), Fault> {
    let index = view.index().read().expect("no code panics while it holds the index");
    let mut leased = 0;
    let leases = check.each(Table::Leases, |check, key, row: v1::LeaseRow| {
        let id = LeaseId(number_at(key, 0).cast_signed());
        leased += index.leased(id).count();
        check.expect(Table::LeaseEnds, &lease::end_key(row.end_ms, id), &[])
    })?;
    check.counter("leases_live", |head| &mut head.leases_live, leases);
    if let orphans @ 1.. = index.all_leased().count().saturating_sub(leased) {
        check.fail(format!("{orphans} keys are attached to leases that do not exist"));
    }
    let mut no_space = 0;
    let alarms = check.each(Table::Alarms, |_, _, row: AlarmMember| {
        no_space += u64::from(row.alarm() == AlarmType::Nospace);
        Ok(())
    })?;
    check.counter("alarms_no_space", |head| &mut head.alarms_no_space, no_space);
    check.counter("alarms_corrupt", |head| &mut head.alarms_corrupt, alarms - no_space);
    check.no_others(Table::LeaseEnds, ALL)
}

fn sessions(check: &mut Check<'_>) -> Result<(), Fault> {
    let mut total = 0;
    let count = check.each(Table::Sessions, |check, session, row: v1::SessionRow| {
        let mut bytes = 0;
        check.scan(Table::Replies, prefix_range(session), |check, key, reply| {
            bytes += reply.len() as u64;
            if number_at(key, 8) > row.acknowledged {
                check.allow(Table::Replies, key);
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
    if check.head.format >= crate::format::CONTAINMENT {
        check.counter("replies_bytes", |head| &mut head.replies_bytes, total);
    }
    check.no_others(Table::Replies, ALL)
}

/// No id in use may be given out again.
fn ids(check: &mut Check<'_>) -> Result<(), Fault> {
    fn issued<M: prost::Message + Default>(
        check: &mut Check<'_>,
        table: Table,
        id: fn(M) -> u64,
        field: fn(&mut v1::Head) -> &mut u64,
    ) -> Result<u64, Fault> {
        check.each(table, |check, _, row| {
            check.issued(table.name(), field, id(row));
            Ok(())
        })
    }
    issued(check, Table::Versions, |row: KeyValue| row.mod_revision.cast_unsigned(), |head| &mut head.revision)?;
    issued(check, Table::Members, |row: v1::Member| row.id, |head| &mut head.members_added)?;
    issued(check, Table::Users, |row: v1::UserRow| row.since, |head| &mut head.auth_revision)?;
    issued(check, Table::Tokens, |row: v1::TokenRow| row.id, |head| &mut head.tokens_created)?;
    issued(check, Table::Events, |row: v1::Event| row.number, |head| &mut head.events)?;
    let records = issued(check, Table::Audit, |row: v1::AuditRecord| row.number, |head| &mut head.audit_records)?;
    check.equal("audit_records", check.head.audit_records.min(AUDIT_KEPT), records);
    Ok(())
}

fn references(check: &mut Check<'_>) -> Result<(), Fault> {
    check.each(Table::Events, |check, _, row: v1::Event| match &*row.job {
        "" => Ok(()),
        job => check.expect(Table::JobEvents, &event::job_key(job, row.number), &[]),
    })?;
    check.no_others(Table::JobEvents, ALL)?;
    check.retain(Table::Workers, ALL, |check, id, _| check.has(Table::Members, id))?;
    check.each(Table::Volumes, |check, _, row: v1::Volume| {
        if row.home > 0 && !check.has(Table::Members, &number_key(row.home))? {
            check.fail(format!("the volume {} is on worker {}, which never joined", row.name, row.home));
        }
        Ok(())
    })?;
    check.each(Table::VolumeWork, |check, worker, row: v1::VolumeWork| {
        for name in row.ordered {
            if !check.has(Table::Volumes, name.as_bytes())? {
                check.fail(format!(
                    "worker {} has an order for the volume {name}, which has no row",
                    number_at(worker, 0)
                ));
            }
        }
        Ok(())
    })?;
    check.each(Table::Networks, |check, _, row: v1::Network| {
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
    check.retain(Table::ExecutorRows, ALL, |_, key, value| {
        let name = name_in(key);
        let Some((rows, bytes)) = totals.get_mut(&name) else { return Ok(false) };
        *rows += 1;
        *bytes += (key.len() + value.len()).saturating_sub(name.len() + 1) as u64;
        Ok(true)
    })?;
    for v1::ExecutorRow { name, rows, bytes, .. } in check.head.executors.clone() {
        check.equal(&format!("rows of executor {name}"), rows, totals[&name].0);
        check.equal(&format!("bytes of executor {name}"), bytes, totals[&name].1);
    }
    Ok(())
}
