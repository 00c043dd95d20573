//! Reads the audit log, and makes the records that members propose.

use cairn_model::error::Fault;
use cairn_model::limits::{AUDIT_KEPT, AUDIT_PAGE_MAX};
use cairn_model::proto::v1::{self, AuditRecord, Head};
use cairn_model::table::Read;

use crate::schema::AUDIT;

/// A record without its number, time and user.
pub fn entry(action: &str, target: impl ToString, detail: impl ToString) -> AuditRecord {
    AuditRecord { action: action.into(), target: target.to_string(), detail: detail.to_string(), ..Default::default() }
}

/// The number of records that the log has.
pub(crate) fn kept(head: &Head) -> u64 {
    head.audit_kept.unwrap_or(head.audit_records.min(AUDIT_KEPT))
}

/// One page of records.
pub fn list(head: &Head, rows: &impl Read, asked: &v1::ListAudit) -> Result<v1::ListAuditReply, Fault> {
    let limit = if asked.limit == 0 { AUDIT_PAGE_MAX } else { asked.limit.min(AUDIT_PAGE_MAX) } as usize;
    let after = match asked.after {
        Some(after) => after,
        None => before_newest(head, rows, limit)?,
    };
    let records = AUDIT.all().after(after).take(rows, limit)?;
    Ok(v1::ListAuditReply { records: records.iter().map(|row| row.value.clone()).collect() })
}

/// The number after which the newest `count` records follow. Numbers have gaps, and rows are read only forwards.
fn before_newest(head: &Head, rows: &impl Read, count: usize) -> Result<u64, Fault> {
    let mut span = count as u64;
    loop {
        let start = head.audit_records.saturating_sub(span);
        let numbers = AUDIT.all().after(start).map(rows, |row| row.key())?;
        if numbers.len() >= count || start == 0 {
            return Ok(numbers.iter().rev().nth(count).copied().unwrap_or(start));
        }
        span *= 2;
    }
}
