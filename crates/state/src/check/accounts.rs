//! Checks the accounts of namespaces and workflows against the rows that they sum up.

use cairn_model::error::Fault;
use cairn_model::rules::format;
use cairn_model::table::Table;

use super::Check;
use crate::rows::namespace::account::recount;

pub(crate) fn check_rows(check: &mut Check<'_>) -> Result<(), Fault> {
    if check.head.format >= format::CONTAINMENT {
        for (slot, account) in recount(&check.rows)? {
            check.expect(&slot, &account)?;
        }
    }
    check.no_others_in(Table::Accounts)
}
