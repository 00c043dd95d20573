//! Updates the running sums of runs and stored bytes, from format 8 on.

use cairn_model::error::Fault;
use cairn_model::proto::v1::Account;
use cairn_model::rules::format;

use crate::apply::Apply;
use crate::rows::namespace::account::{Delta, is_kept, owner, read};
use crate::schema::{Accounts, NAMESPACE_ACCOUNTS, WORKFLOW_ACCOUNTS};

fn update(
    apply: &mut Apply<'_>,
    accounts: Accounts,
    name: &str,
    change: impl FnOnce(&mut Account),
) -> Result<Account, Fault> {
    let slot = accounts.at(name);
    let mut account = slot.get(&apply.rows)?.unwrap_or_default();
    change(&mut account);
    if apply.has(format::CONTAINMENT) {
        if is_kept(&apply.rows, name, &account)? {
            slot.put(&mut apply.rows, &account)?;
        } else {
            slot.remove(&mut apply.rows)?;
        }
    }
    Ok(account)
}

/// Changes the sums of a workflow or service, and those of its namespace.
pub(crate) fn add(apply: &mut Apply<'_>, name: &str, delta: Delta) -> Result<(), Fault> {
    let account = update(apply, WORKFLOW_ACCOUNTS, name, |it| delta.add_to(it))?;
    add_to_namespace(apply, owner(&account), delta)
}

pub(crate) fn add_to_namespace(apply: &mut Apply<'_>, namespace: &str, delta: Delta) -> Result<(), Fault> {
    update(apply, NAMESPACE_ACCOUNTS, namespace, |it| delta.add_to(it)).map(drop)
}

/// Moves a workflow or service to a namespace, with all that it has.
pub(crate) fn assign(apply: &mut Apply<'_>, name: &str, namespace: &str) -> Result<(), Fault> {
    let before = read(&apply.rows, WORKFLOW_ACCOUNTS, name)?;
    if owner(&before) == namespace {
        return Ok(());
    }
    update(apply, WORKFLOW_ACCOUNTS, name, |it| it.namespace = namespace.into())?;
    add_to_namespace(apply, owner(&before), -Delta::all_of(&before))?;
    add_to_namespace(apply, namespace, Delta::all_of(&before))
}
