//! The running sums behind a namespace's bounds on runs and stored bytes, from format 8 on.
//!
//! The name of a workflow or service has no prefix, so each has an account of its own that names its namespace: that of
//! its deployment, or of the first team that hosts it. Ended runs are summed apart, because they are evicted to make space.

use std::collections::BTreeMap;
use std::ops::ControlFlow::Continue;

use cairn_model::error::Fault;
use cairn_model::limits::SMALL_RUN_BYTES;
use cairn_model::proto::v1::{Account, Run};
use cairn_model::rules::namespace::DEFAULT;
use cairn_model::table::Read;

use super::store::{exceeded, quota_of};
use crate::error::ApplyError;
use crate::rows::task;
use crate::rows::workflow::{self, object};
use crate::schema::{Accounts, INPUTS, NAMESPACE_ACCOUNTS, RUNS, WORKFLOW_ACCOUNTS, WORKFLOWS};
use crate::storage::{Proto, Slot};
use crate::wording::frozen;

/// A change of the sums.
#[derive(Clone, Copy, Default)]
pub(crate) struct Delta {
    runs: i64,
    stored_bytes: i64,
    input_bytes: i64,
    ended_bytes: i64,
    reserved_bytes: i64,
}

impl Delta {
    /// A live run with its journal.
    pub(crate) fn run(run: &Run) -> Self {
        Self { runs: 1, ..Self::bytes(run.bytes) }
    }

    /// Adds a live run whose journal has so many bytes.
    pub(crate) fn add_run(&mut self, bytes: u64) {
        self.runs += 1;
        self.stored_bytes += bytes.cast_signed();
    }

    pub(crate) fn bytes(bytes: u64) -> Self {
        Self { stored_bytes: bytes.cast_signed(), ..Self::default() }
    }

    pub(crate) fn input(bytes: u64) -> Self {
        Self { input_bytes: bytes.cast_signed(), ..Self::default() }
    }

    pub(crate) fn reserved(bytes: u64) -> Self {
        Self { reserved_bytes: bytes.cast_signed(), ..Self::default() }
    }

    pub(crate) fn ended(self) -> Self {
        Self { ended_bytes: self.stored_bytes, ..Self::default() }
    }

    pub(crate) fn all_of(name: &Account) -> Self {
        Self {
            runs: name.runs.cast_signed(),
            reserved_bytes: name.reserved_bytes.cast_signed(),
            ..Self::bytes(name.stored_bytes)
        }
    }

    /// A wrong sum only moves a bound, so it damages nothing. A repair corrects it.
    pub(crate) fn add_to(self, account: &mut Account) {
        account.runs = account.runs.saturating_add_signed(self.runs);
        account.stored_bytes = account.stored_bytes.saturating_add_signed(self.stored_bytes);
        account.input_bytes = account.input_bytes.saturating_add_signed(self.input_bytes);
        account.ended_bytes = account.ended_bytes.saturating_add_signed(self.ended_bytes);
        account.reserved_bytes = account.reserved_bytes.saturating_add_signed(self.reserved_bytes);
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
            reserved_bytes: -self.reserved_bytes,
        }
    }
}

pub(crate) fn read(rows: &impl Read, accounts: Accounts, name: &str) -> Result<Account, Fault> {
    Ok(accounts.get(rows, name)?.unwrap_or_default())
}

pub(crate) fn owner(name: &Account) -> &str {
    if name.namespace.is_empty() { DEFAULT } else { &name.namespace }
}

pub(crate) fn of_namespace(rows: &impl Read, namespace: &str) -> Result<Account, Fault> {
    read(rows, NAMESPACE_ACCOUNTS, namespace)
}

/// The namespace that a workflow or service counts against.
pub(crate) fn namespace_of(rows: &impl Read, name: &str) -> Result<String, Fault> {
    Ok(owner(&read(rows, WORKFLOW_ACCOUNTS, name)?).into())
}

/// An empty account is kept only to say to whom an existing name belongs.
pub(crate) fn is_kept(rows: &impl Read, name: &str, account: &Account) -> Result<bool, Fault> {
    Ok([account.runs, account.stored_bytes, account.input_bytes, account.ended_bytes, account.reserved_bytes] != [0; 5]
        || !account.namespace.is_empty() && WORKFLOWS.contains(rows, name)?)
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
pub(crate) fn check(rows: &impl Read, name: &str, growth: Growth) -> Result<(), ApplyError> {
    check_beside(rows, name, growth, Delta::default())
}

/// Like [`check`], with a change that the namespace's account does not have yet.
pub(crate) fn check_beside(rows: &impl Read, name: &str, growth: Growth, uncounted: Delta) -> Result<(), ApplyError> {
    let namespace = namespace_of(rows, name)?;
    let quota = quota_of(rows, &namespace)?;
    let mut used = of_namespace(rows, &namespace)?;
    uncounted.add_to(&mut used);
    if let (Growth::Run(_), Some(max)) = (growth, quota.runs)
        && used.runs >= max
    {
        return Err(exceeded(&namespace, frozen::limit::LIVE_RUNS, "runs", used.runs + 1, max).into());
    }
    let Some(max) = quota.stored_bytes else { return Ok(()) };
    let (more, bound) = match growth {
        Growth::Run(more) if more <= SMALL_RUN_BYTES / 2 => return Ok(()),
        // A run that waits for a signal must be able to end, too.
        Growth::Signal(more @ ..=SMALL_RUN_BYTES) => (more, max.saturating_add(used.runs * SMALL_RUN_BYTES)),
        Growth::Journal(more) => (more, max),
        Growth::Run(more) | Growth::Signal(more) | Growth::State(more) => (more, max / 10 * 9),
    };
    let wanted = used.stored_bytes + more;
    if wanted <= bound {
        return Ok(());
    }
    let what =
        if bound < max { frozen::limit::stored_bytes_for_new_work(max) } else { frozen::limit::STORED_BYTES.into() };
    Err(exceeded(&namespace, &what, "stored", wanted, bound.min(max)).into())
}

type AccountSlot = Slot<Proto<Account>>;

/// All accounts, as they follow from the other tables.
pub(crate) fn recount(rows: &impl Read) -> Result<Vec<(AccountSlot, Account)>, Fault> {
    let mut names = BTreeMap::<String, Account>::new();
    WORKFLOW_ACCOUNTS.all().for_each(rows, |row| {
        names.entry(row.key()?.into()).or_default().namespace = row.value()?.namespace;
        Ok(())
    })?;
    let mut namespaces = BTreeMap::<String, Account>::new();
    let mut count = |name: &str, delta: Delta| delta.add_to(names.entry(name.into()).or_default());
    RUNS.all().each(rows, |run| {
        if !workflow::is_ended(&run) {
            count(&run.workflow, Delta::run(&run));
            count(&run.workflow, Delta::reserved(run.reserved_bytes));
        } else if !run.charged_to.is_empty() {
            Delta::bytes(run.bytes).ended().add_to(namespaces.entry(run.charged_to).or_default());
        }
        Ok(Continue(()))
    })?;
    object::each_object(rows, "", |name, _, size| count(name, Delta::bytes(size.bytes)))?;
    object::each_result(rows, |name, bytes| count(name, Delta::bytes(bytes)))?;

    let mut of_workflows = Vec::new();
    for (name, account) in names {
        if is_kept(rows, &name, &account)? {
            Delta::all_of(&account).add_to(namespaces.entry(owner(&account).into()).or_default());
            of_workflows.push((WORKFLOW_ACCOUNTS.at(&name), account));
        }
    }
    INPUTS.all().for_each(rows, |input| {
        let task = task::find(rows, input.key()?)?.unwrap_or_default();
        let account = namespaces.entry(super::of_task(&task).into()).or_default();
        Delta::input(input.value_bytes().len() as u64).add_to(account);
        Ok(())
    })?;
    let of_namespaces = namespaces.into_iter().map(|(name, account)| (NAMESPACE_ACCOUNTS.at(&name), account));
    Ok(of_namespaces.chain(of_workflows).filter(|(_, account)| *account != Account::default()).collect())
}
