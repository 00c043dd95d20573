//! Checks the invariants between tables, and the counters of the head.
//!
//! Indexes and counters follow from other rows, so a check also knows their right values. [`Repair`](v1::Repair)
//! writes those for tasks, jobs, runs and objects: **a change to their checks needs a new format.**
//!
//! | file | checks |
//! |---|---|
//! | `store` | keys, leases, sessions, members, events, volumes, networks and executors |
//! | `tasks` | tasks, and what workers have reserved for them |
//! | `jobs`, `runs`, `objects`, `accounts`, `tuples` | the rows of that name |

mod accounts;
mod jobs;
mod objects;
mod runs;
mod store;
pub(crate) mod tasks;
mod tuples;

use std::collections::{BTreeMap, BTreeSet};

use cairn_model::error::Fault;
use cairn_model::limits::{DAMAGED_MAX, FINDINGS_MAX, REPAIR_BYTES_MAX};
use cairn_model::proto::v1::{self, Head};
use cairn_model::rules::damage::Subject;
use cairn_model::table::{EachRow, KeyRange, Read, Table};

use crate::rows::view::View;
use crate::rows::{damage, worker};
use crate::storage::{Codec, Key, Range, Row, Slot, TableOf, row_digest, row_name};

/// The broken invariants of a state.
#[derive(Debug, Default)]
pub struct Report {
    /// The first [`FINDINGS_MAX`] of them, in words.
    pub findings: Vec<String>,
    /// The number of all of them.
    pub count: u64,
}

/// Checks a whole state that is not being changed. A subject that is marked as damaged is a finding, too.
///
/// # Errors
/// The database failed, or a row does not decode.
pub fn run(head: &Head, rows: &View) -> Result<Report, Fault> {
    let mut check = Check::of_work(head, rows)?;
    store::check(&mut check, rows)?;
    tuples::check(&mut check)?;
    let marked = damage::marked(rows)?;
    check.counter("damaged", |head| &mut head.damaged, marked.len() as u64);
    for v1::Damage { subject, why } in marked {
        check.fail(format!("{subject} is marked as damaged: {why}"));
    }
    Ok(check.report)
}

/// Rows of any origin, so that the checks are compiled once.
#[derive(Clone, Copy)]
pub(crate) struct AnyRows<'a>(&'a dyn Read);

impl Read for AnyRows<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, Fault> {
        self.0.get(table, key)
    }

    fn scan(&self, table: Table, range: KeyRange, each: EachRow<'_>) -> Result<(), Fault> {
        self.0.scan(table, range, each)
    }
}

/// A check in progress.
pub(crate) struct Check<'a> {
    /// With the counters that were corrected so far.
    pub(crate) head: Head,
    pub(crate) rows: AnyRows<'a>,
    report: Report,
    /// The hashes of the keys that were [expected](Self::expect) or [allowed](Self::allow).
    owned: BTreeSet<u64>,
    /// `None` removes the row.
    pub(crate) corrections: BTreeMap<(Table, Vec<u8>), Option<Vec<u8>>>,
    correction_bytes: usize,
    /// How many counters were corrected.
    pub(crate) counters: u64,
    pub(crate) damaged: BTreeMap<Subject, String>,
}

impl<'a> Check<'a> {
    /// Checks what a repair covers.
    pub(crate) fn of_work(head: &Head, rows: &'a dyn Read) -> Result<Self, Fault> {
        let mut check = Self {
            head: head.clone(),
            rows: AnyRows(rows),
            report: Report::default(),
            owned: BTreeSet::new(),
            corrections: BTreeMap::new(),
            correction_bytes: 0,
            counters: 0,
            damaged: BTreeMap::new(),
        };
        let workers = worker::all(&check.rows)?;
        tasks::check(&mut check, workers)?;
        jobs::check(&mut check)?;
        runs::check(&mut check)?;
        accounts::check_rows(&mut check)?;
        Ok(check)
    }

    /// Visits the rows of a range, and returns their number.
    pub(crate) fn scan<K: Key, V: Codec>(
        &mut self,
        range: Range<K, V>,
        mut visit: impl FnMut(&mut Self, Row<'_, K, V>) -> Result<(), Fault>,
    ) -> Result<u64, Fault> {
        let mut count = 0;
        range.for_each(self.rows.0, |row| {
            count += 1;
            visit(self, row)
        })?;
        Ok(count)
    }

    /// Visits all rows of a kind with their decoded values, and returns their number.
    pub(crate) fn each<K: Key, V: Codec>(
        &mut self,
        table: TableOf<K, V>,
        mut visit: impl FnMut(&mut Self, &Row<'_, K, V>, V::Value) -> Result<(), Fault>,
    ) -> Result<u64, Fault> {
        self.scan(table.all(), |check, row| visit(check, &row, row.value()?))
    }

    /// A row that follows from others must have exactly this value.
    pub(crate) fn expect<V: Codec>(&mut self, slot: &Slot<V>, value: &V::Borrowed) -> Result<(), Fault> {
        self.allow(slot);
        let value = V::encode(value);
        let why = match self.rows.get(slot.table, slot.key_bytes())? {
            Some(found) if found == *value => return Ok(()),
            Some(_) => "does not match the rows that it follows from",
            None => "is missing",
        };
        self.replace(slot.table, slot.key_bytes(), Some(&value), why);
        Ok(())
    }

    /// A row may exist, with any value.
    pub(crate) fn allow<V: Codec>(&mut self, slot: &Slot<V>) {
        self.owned.insert(row_digest(slot.table, slot.key_bytes(), &[]));
    }

    /// A range must have no rows besides the expected and the allowed ones.
    pub(crate) fn no_others<K: Key, V: Codec>(&mut self, range: Range<K, V>) -> Result<(), Fault> {
        self.retain(range, |check, row| Ok(check.is_owned(&row.slot())))
    }

    /// Like [`Self::no_others`], for all kinds of rows in a table.
    pub(crate) fn no_others_in(&mut self, table: Table) -> Result<(), Fault> {
        self.no_others(TableOf::<&[u8], ()>::new(table).all())
    }

    /// Whether a row was expected or allowed before.
    pub(crate) fn is_owned<V: Codec>(&self, slot: &Slot<V>) -> bool {
        self.owned.contains(&row_digest(slot.table, slot.key_bytes(), &[]))
    }

    /// Each row of a range must have an owner.
    pub(crate) fn retain<K: Key, V: Codec>(
        &mut self,
        range: Range<K, V>,
        mut has_owner: impl FnMut(&mut Self, &Row<'_, K, V>) -> Result<bool, Fault>,
    ) -> Result<(), Fault> {
        self.scan(range, |check, row| {
            if !has_owner(check, &row)? {
                check.orphan(&row.slot());
            }
            Ok(())
        })?;
        Ok(())
    }

    pub(crate) fn orphan<V: Codec>(&mut self, slot: &Slot<V>) {
        self.replace(slot.table, slot.key_bytes(), None, "belongs to nothing");
    }

    fn replace(&mut self, table: Table, key: &[u8], value: Option<&[u8]>, why: &str) {
        self.fail(format!("{} {why}", row_name(table, key)));
        if self.correction_bytes < REPAIR_BYTES_MAX {
            self.correction_bytes += key.len() + value.map_or(0, <[u8]>::len);
            self.corrections.insert((table, key.into()), value.map(Vec::from));
        }
    }

    /// A counter of the head must have this value.
    pub(crate) fn counter(&mut self, name: &str, field: fn(&mut Head) -> &mut u64, right: u64) {
        let found = std::mem::replace(field(&mut self.head), right);
        self.counters += u64::from(found != right);
        self.equal(name, found, right);
    }

    /// A counter that gives out ids must have reached this one.
    pub(crate) fn issued(&mut self, name: &str, field: fn(&mut Head) -> &mut u64, id: u64) {
        let right = id.max(*field(&mut self.head));
        self.counter(name, field, right);
    }

    /// Like [`Self::counter`], without a correction.
    pub(crate) fn equal(&mut self, name: &str, found: u64, right: u64) {
        if found != right {
            self.fail(format!("the counter {name} is {found}, and the rows say {right}"));
        }
    }

    /// Reports a subject that has lost rows which no others can replace.
    pub(crate) fn damaged(&mut self, subject: impl Into<Subject>, why: String) {
        let subject = subject.into();
        self.fail(format!("{subject} is damaged: {why}"));
        if self.damaged.len() < DAMAGED_MAX as usize {
            self.damaged.entry(subject).or_insert(why);
        }
    }

    /// Reports a finding.
    pub(crate) fn fail(&mut self, text: String) {
        self.report.count += 1;
        if self.report.findings.len() < FINDINGS_MAX {
            self.report.findings.push(text);
        }
    }
}
