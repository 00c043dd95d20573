//! The running sums behind a namespace's bounds on runs and stored bytes, from format 8 on.
//!
//! The name of a workflow or service has no prefix, so each has an account of its own that names its namespace: that of
//! its deployment, or of the first team that hosts it. Ended runs are summed apart, because they are evicted to make space.

use std::collections::BTreeMap;
use std::ops::ControlFlow::Continue;

use cairn_model::error::{Fault, Reject};
use cairn_model::ids::TaskId;
use cairn_model::limits::SMALL_RUN_BYTES;
use cairn_model::proto::v1::{Account, Run, WorkflowRow};
use prost::Message;

use super::DEFAULT;
use super::store::{exceeded, quota_of};
use crate::check::{Check, name_in, number_at};
use crate::machine::Apply;
use crate::table::{self, ALL, Read, Table};
use crate::{format, task, workflow};

/// A change of the sums.
#[derive(Clone, Copy, Default)]
pub(crate) struct Delta {
    runs: i64,
    stored_bytes: i64,
    input_bytes: i64,
    ended_bytes: i64,
}

impl Delta {
    /// A live run with its journal.
    pub(crate) fn run(run: &Run) -> Self {
        Self { runs: 1, ..Self::bytes(run.bytes) }
    }

    pub(crate) fn bytes(bytes: u64) -> Self {
        Self { stored_bytes: bytes.cast_signed(), ..Self::default() }
    }

    pub(crate) fn input(bytes: u64) -> Self {
        Self { input_bytes: bytes.cast_signed(), ..Self::default() }
    }

    pub(crate) fn ended(self) -> Self {
        Self { ended_bytes: self.stored_bytes, ..Self::default() }
    }

    fn all_of(name: &Account) -> Self {
        Self { runs: name.runs.cast_signed(), ..Self::bytes(name.stored_bytes) }
    }

    /// A wrong sum only moves a bound, so it damages nothing. A repair corrects it.
    fn add_to(self, account: &mut Account) {
        account.runs = account.runs.saturating_add_signed(self.runs);
        account.stored_bytes = account.stored_bytes.saturating_add_signed(self.stored_bytes);
        account.input_bytes = account.input_bytes.saturating_add_signed(self.input_bytes);
        account.ended_bytes = account.ended_bytes.saturating_add_signed(self.ended_bytes);
    }
}

impl std::ops::Neg for Delta {
    type Output = Self;

    fn neg(self) -> Self {
        Self {
            runs: -self.runs,
            stored_bytes: -self.stored_bytes,
            input_bytes: -self.input_bytes,
            ended_bytes: -self.ended_bytes,
        }
    }
}

fn name_key(name: &str) -> Vec<u8> {
    [b"w", name.as_bytes()].concat()
}

fn namespace_key(namespace: &str) -> Vec<u8> {
    [b"n", namespace.as_bytes()].concat()
}

fn read(rows: &impl Read, key: &[u8]) -> Result<Account, Fault> {
    Ok(table::find(rows, Table::Accounts, key)?.unwrap_or_default())
}

fn owner(name: &Account) -> &str {
    if name.namespace.is_empty() { DEFAULT } else { &name.namespace }
}

pub(crate) fn of_namespace(rows: &impl Read, namespace: &str) -> Result<Account, Fault> {
    read(rows, &namespace_key(namespace))
}

/// The namespace that a workflow or service counts against.
pub(crate) fn namespace_of(rows: &impl Read, name: &str) -> Result<String, Fault> {
    Ok(owner(&read(rows, &name_key(name))?).into())
}

/// An empty account is kept only to say to whom an existing name belongs.
fn is_kept(rows: &impl Read, key: &[u8], account: &Account) -> Result<bool, Fault> {
    Ok([account.runs, account.stored_bytes, account.input_bytes, account.ended_bytes] != [0; 4]
        || !account.namespace.is_empty() && rows.get(Table::Workflows, &key[1..])?.is_some())
}

fn update(apply: &mut Apply<'_>, key: &[u8], change: impl FnOnce(&mut Account)) -> Result<Account, Fault> {
    let mut account = read(&apply.rows, key)?;
    change(&mut account);
    if apply.has(format::CONTAINMENT) {
        match is_kept(&apply.rows, key, &account)? {
            true => apply.rows.put(Table::Accounts, key, &account.encode_to_vec())?,
            false => drop(apply.rows.remove(Table::Accounts, key)?),
        }
    }
    Ok(account)
}

/// Changes the sums of a workflow or service, and those of its namespace.
pub(crate) fn add(apply: &mut Apply<'_>, name: &str, delta: Delta) -> Result<(), Fault> {
    let account = update(apply, &name_key(name), |it| delta.add_to(it))?;
    add_to_namespace(apply, owner(&account), delta)
}

pub(crate) fn add_to_namespace(apply: &mut Apply<'_>, namespace: &str, delta: Delta) -> Result<(), Fault> {
    update(apply, &namespace_key(namespace), |it| delta.add_to(it)).map(drop)
}

/// Moves a workflow or service to a namespace, with all that it has.
pub(crate) fn assign(apply: &mut Apply<'_>, name: &str, namespace: &str) -> Result<(), Fault> {
    let before = read(&apply.rows, &name_key(name))?;
    if owner(&before) == namespace {
        return Ok(());
    }
    update(apply, &name_key(name), |it| it.namespace = namespace.into())?;
    add_to_namespace(apply, owner(&before), -Delta::all_of(&before))?;
    add_to_namespace(apply, namespace, Delta::all_of(&before))
}

/// What a workflow or service is about to store, in bytes.
#[derive(Clone, Copy)]
pub(crate) enum Growth {
    /// One more live run, with its input.
    Run(u64),
    Signal(u64),
    /// An object's state or promise, or an idempotency key.
    State(u64),
    /// A record of a run that is under way.
    Journal(u64),
}

/// Checks growth against the bounds of the name's namespace. The last tenth of the bytes is kept for runs that are
/// under way, so that they can end.
pub(crate) fn check(rows: &impl Read, name: &str, growth: Growth) -> Result<Result<(), Reject>, Fault> {
    let namespace = namespace_of(rows, name)?;
    let quota = quota_of(rows, &namespace)?;
    let used = of_namespace(rows, &namespace)?;
    if let (Growth::Run(_), Some(max)) = (growth, quota.runs)
        && used.runs >= max
    {
        return Ok(Err(exceeded(&namespace, "live runs", "runs", used.runs + 1, max)));
    }
    let Some(max) = quota.stored_bytes else { return Ok(Ok(())) };
    let (more, bound) = match growth {
        Growth::Run(more) if more <= SMALL_RUN_BYTES / 2 => return Ok(Ok(())),
        // A run that waits for a signal must be able to end, too.
        Growth::Signal(more @ ..=SMALL_RUN_BYTES) => (more, max.saturating_add(used.runs * SMALL_RUN_BYTES)),
        Growth::Journal(more) => (more, max),
        Growth::Run(more) | Growth::Signal(more) | Growth::State(more) => (more, max / 10 * 9),
    };
    let wanted = used.stored_bytes + more;
    if wanted <= bound {
        return Ok(Ok(()));
    }
    let what = match bound < max {
        true => format!("stored bytes for new work, nine tenths of the quota of {max},"),
        false => "stored bytes".into(),
    };
    Ok(Err(exceeded(&namespace, &what, "stored", wanted, bound.min(max))))
}

/// All accounts, as they follow from the other tables.
fn recount(rows: &impl Read) -> Result<Vec<(Vec<u8>, Account)>, Fault> {
    let mut names = BTreeMap::<String, Account>::new();
    rows.scan(Table::Accounts, table::prefix_range(b"w"), &mut |key, _| {
        names.entry(name_in(&key[1..])).or_default().namespace = read(rows, key)?.namespace;
        Ok(Continue(()))
    })?;
    let mut all = BTreeMap::<Vec<u8>, Account>::new();
    let mut count = |name: &str, delta: Delta| delta.add_to(names.entry(name.into()).or_default());
    table::each(rows, Table::Runs, ALL, |run: Run| {
        if !workflow::is_ended(&run) {
            count(&run.workflow, Delta::run(&run));
        } else if !run.charged_to.is_empty() {
            Delta::bytes(run.bytes).ended().add_to(all.entry(namespace_key(&run.charged_to)).or_default());
        }
        Ok(Continue(()))
    })?;
    workflow::object::each_object(rows, "", |name, _, size| count(name, Delta::bytes(size.bytes)))?;
    workflow::object::each_result(rows, |name, bytes| count(name, Delta::bytes(bytes)))?;

    for (name, account) in names {
        if is_kept(rows, &name_key(&name), &account)? {
            Delta::all_of(&account).add_to(all.entry(namespace_key(owner(&account))).or_default());
            all.insert(name_key(&name), account);
        }
    }
    rows.scan(Table::Inputs, ALL, &mut |id, input| {
        let task = task::find(rows, TaskId(number_at(id, 0)))?.unwrap_or_default();
        Delta::input(input.len() as u64).add_to(all.entry(namespace_key(super::of_task(&task))).or_default());
        Ok(Continue(()))
    })?;
    Ok(all.into_iter().filter(|(_, account)| *account != Account::default()).collect())
}

/// Opens the accounts when format 8 begins. A hosted workflow gets its namespace when a host next registers.
pub(crate) fn migrate(apply: &mut Apply<'_>) -> Result<(), Fault> {
    for (key, account) in recount(&apply.rows)? {
        apply.rows.put(Table::Accounts, &key, &account.encode_to_vec())?;
    }
    let names: Vec<WorkflowRow> = table::collect(&apply.rows, Table::Workflows, ALL)?;
    names.iter().filter(|row| !row.namespace.is_empty()).try_for_each(|row| assign(apply, &row.name, &row.namespace))
}

pub(crate) fn check_rows(check: &mut Check<'_>) -> Result<(), Fault> {
    if check.head.format >= format::CONTAINMENT {
        for (key, account) in recount(&check.rows)? {
            check.expect(Table::Accounts, &key, &account.encode_to_vec())?;
        }
    }
    check.no_others(Table::Accounts, ALL)
}
