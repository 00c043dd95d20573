//! Oracle: every backup is one moment of its volume, no program stays frozen, and a volume keeps what was written to it.
//!
//! A *teller* books the same number into two files at once, again and again. A copy takes time between the two files, so
//! they differ in a copy that was taken while a teller ran. No node can see these notes.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use cairn_model::ids::Token;
use cairn_model::io::{Launch, lookup};

use super::Violations;
use super::served::LABEL;

/// The freeze limit of all captures in a run.
pub(crate) const FREEZE_LIMIT: Duration = Duration::from_secs(2);

/// The two files.
pub(crate) type Accounts = [u64; 2];

#[derive(Default)]
pub(crate) struct Notes(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    bookings: u64,
    /// What each volume must hold.
    volumes: BTreeMap<String, Accounts>,
    /// The last start of each teller.
    starts: BTreeMap<String, Start>,
    /// The standard output of the attempts that run restic.
    printed: BTreeMap<Token, String>,
}

/// What a teller has found.
#[derive(Clone, Debug)]
pub(crate) struct Start {
    pub(crate) label: String,
    pub(crate) volume: String,
    pub(crate) accounts: Accounts,
    /// How many backups it had.
    pub(crate) backups: usize,
}

pub(crate) struct Bank<'a> {
    pub(super) notes: &'a Notes,
    pub(super) violations: &'a Violations,
}

impl Bank<'_> {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.notes.0.lock().unwrap()
    }

    pub(crate) fn opened(&self, launch: &Launch, accounts: Accounts, backups: usize) {
        let inner = &mut *self.lock();
        let Launch { name, volume, .. } = launch;
        let left = inner.volumes.get(volume).copied().unwrap_or_default();
        if left != accounts {
            self.violations
                .add("a teller finds its accounts", format!("{name} found {accounts:?} on {volume}, not {left:?}"));
        }
        let label = lookup(&launch.env, LABEL).unwrap_or_default();
        inner.starts.insert(name.clone(), Start { label, volume: volume.clone(), accounts, backups });
    }

    /// Returns what a teller writes next.
    pub(crate) fn book(&self, volume: &str) -> Accounts {
        let inner = &mut *self.lock();
        inner.bookings += 1;
        inner.volumes.insert(volume.into(), [inner.bookings; 2]);
        [inner.bookings; 2]
    }

    pub(crate) fn is_frozen_for(&self, name: &str, time: Duration) {
        if time > FREEZE_LIMIT {
            self.violations.add("nothing stays frozen", format!("{name} is frozen after {time:?}"));
        }
    }

    pub(crate) fn captured(&self, name: &str, [debit, credit]: Accounts) {
        if debit != credit {
            self.violations
                .add("a backup is one moment", format!("{name} has the debit {debit} and the credit {credit}"));
        }
    }

    pub(crate) fn restored(&self, volume: &str, accounts: Accounts) {
        self.lock().volumes.insert(volume.into(), accounts);
    }

    pub(crate) fn print(&self, attempt: Token, line: &str) {
        self.lock().printed.entry(attempt).or_default().push_str(line);
    }

    pub(crate) fn printed(&self, attempt: Token) -> String {
        self.lock().printed.get(&attempt).cloned().unwrap_or_default()
    }

    pub(crate) fn last_start(&self, name: &str) -> Option<Start> {
        self.lock().starts.get(name).cloned()
    }
}
