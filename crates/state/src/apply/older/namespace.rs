//! Namespaces and the audit log in older formats.

use cairn_model::error::Fault;
use cairn_model::limits::AUDIT_KEPT;
use cairn_model::rules::namespace::DEFAULT;

use crate::apply::Apply;
use crate::apply::namespace::account::assign;
use crate::apply::namespace::write_usage;
use crate::rows::namespace::account::recount;
use crate::rows::namespace::quota::Amounts;
use crate::rows::task;
use crate::schema::{AUDIT, WORKFLOWS};
use crate::storage::Rows;

/// Before format 9 a new record of the audit log evicts the oldest one, regardless of their users.
pub(crate) fn trim_audit_log(rows: &mut Rows<'_>, newest: u64) -> Result<(), Fault> {
    if newest > AUDIT_KEPT {
        AUDIT.remove(rows, newest - AUDIT_KEPT)?;
    }
    Ok(())
}

/// Counts the tasks of earlier formats, which are all in the default namespace.
pub(super) fn count_tasks(apply: &mut Apply<'_>) -> Result<(), Fault> {
    let mut sum = Amounts::default();
    task::each_live(&apply.rows, |task| {
        if task.job.is_empty() {
            sum = sum.with(Amounts::of_task(task::wanted(&task)), u64::wrapping_add);
        }
    })?;
    write_usage(apply, DEFAULT, sum)
}

/// Opens the accounts when format 8 begins. A hosted workflow gets its namespace when a host next registers.
pub(super) fn open_accounts(apply: &mut Apply<'_>) -> Result<(), Fault> {
    for (slot, account) in recount(&apply.rows)? {
        slot.put(&mut apply.rows, &account)?;
    }
    for row in WORKFLOWS.all().values(&apply.rows)? {
        if !row.namespace.is_empty() {
            assign(apply, &row.name, &row.namespace)?;
        }
    }
    Ok(())
}
