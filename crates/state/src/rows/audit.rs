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

/// One page of records.
pub fn list(head: &Head, rows: &impl Read, asked: &v1::ListAudit) -> Result<v1::ListAuditReply, Fault> {
    let limit = u64::from(if asked.limit == 0 { AUDIT_PAGE_MAX } else { asked.limit.min(AUDIT_PAGE_MAX) });
    let newest = head.audit_records;
    let after = asked.after.unwrap_or(newest.saturating_sub(limit)).clamp(newest.saturating_sub(AUDIT_KEPT), newest);
    Ok(v1::ListAuditReply { records: AUDIT.between(after + 1, after + limit).values(rows)? })
}
