//! The results of children whose calls a reset has removed from the journal.
//!
//! The handler asks for those children again, and by then they may have been deleted. So their results stay with the parent
//! until it asks, and count among its bytes as they did before the reset.

use std::collections::BTreeMap;

use cairn_model::error::Fault;
use cairn_model::limits::WORKFLOW_NAME_BYTES_MAX;
use cairn_model::proto::v1::run_entry::Kind;
use cairn_model::proto::v1::{Run, RunEntry, RunName};
use cairn_model::rules::format;
use cairn_model::rules::workflow::Bounds;
use cairn_model::wire::Wire as _;
use xxhash_rust::xxh3::xxh3_128;

use super::run::{add_bytes, subtract_bytes};
use crate::apply::Apply;
use crate::schema::{CHILD_RESULTS, ChildResultKey};

/// A longer name of a call may have been cut at a character's boundary, and so be that of several children.
const WHOLE_NAME_BYTES_MAX: usize = WORKFLOW_NAME_BYTES_MAX - 4;

fn key(run: &Run, name: &str) -> ChildResultKey {
    ChildResultKey { run: run.number, child: xxh3_128(name.as_bytes()).to_be_bytes() }
}

fn key_of_child(run: &Run, child: &RunName) -> ChildResultKey {
    key(run, &format!("{}/{}", child.workflow, child.id))
}

/// The results that a run is to keep if its calls from number `first` on leave its journal, in the order of those calls.
pub(super) fn collect(apply: &Apply<'_>, run: &Run, journal: &[RunEntry], first: u64) -> Result<Vec<RunEntry>, Fault> {
    if !apply.has(format::CHILD_RESULTS) {
        return Ok(Vec::new());
    }
    let is_result = |entry: &&RunEntry| {
        entry.kind() == Kind::Child && entry.error.is_empty() && !entry.is_cancelled && entry.call >= first
    };
    let earlier = CHILD_RESULTS.under(run.number).values(&apply.rows)?;
    let mut by_name = BTreeMap::new();
    for entry in journal.iter().filter(is_result).chain(&earlier) {
        // If several children have had one name, the handler first asks for the first.
        by_name.entry(&entry.name).or_insert(entry);
    }
    let mut results = Vec::from_iter(by_name.into_values().cloned());
    results.sort_by_key(|entry| entry.call);
    Ok(results)
}

/// Stores results, within half of the journal's bounds: a reset must also free a full journal.
pub(super) fn store(apply: &mut Apply<'_>, run: &mut Run, results: &[RunEntry]) -> Result<(), Fault> {
    let most = Bounds::of(run, apply.head.format);
    for result in results {
        let bytes = result.encoded_len() as u64;
        let has_room = run.bytes + bytes <= most.bytes / 2 && run.kept_results < most.entries / 2;
        let key = key(run, &result.name);
        if has_room && result.name.len() <= WHOLE_NAME_BYTES_MAX && !CHILD_RESULTS.contains(&apply.rows, key)? {
            CHILD_RESULTS.put(&mut apply.rows, key, result)?;
            run.kept_results += 1;
            add_bytes(apply, run, bytes)?;
        }
    }
    Ok(())
}

pub(super) fn find(apply: &Apply<'_>, run: &Run, child: &RunName) -> Result<Option<RunEntry>, Fault> {
    if run.kept_results == 0 {
        return Ok(None);
    }
    CHILD_RESULTS.get(&apply.rows, key_of_child(run, child))
}

/// Drops the result of a child that the run has asked for again.
pub(super) fn remove(apply: &mut Apply<'_>, run: &mut Run, child: &RunName) -> Result<(), Fault> {
    let Some(result) = find(apply, run, child)? else { return Ok(()) };
    CHILD_RESULTS.remove(&mut apply.rows, key_of_child(run, child))?;
    run.kept_results -= 1;
    subtract_bytes(apply, run, result.encoded_len() as u64)
}

/// Drops all results. The caller accounts for their bytes, together with those of the journal.
pub(super) fn clear(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    if std::mem::take(&mut run.kept_results) > 0 {
        for row in CHILD_RESULTS.under(run.number).take(&apply.rows, usize::MAX)? {
            row.slot.remove(&mut apply.rows)?;
        }
    }
    Ok(())
}
