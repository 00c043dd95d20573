//! Keys, leases, sessions and tuples in older formats.

use std::time::Duration;

use cairn_model::error::{Fault, KvReject};
use cairn_model::limits::LEASE_RESERVE_MAX;
use cairn_model::proto::etcdserverpb::{RangeRequest, TxnRequest};
use cairn_model::proto::v1::TupleCounters;
use cairn_model::rules::format;
use cairn_model::rules::kv::check;
use cairn_model::rules::tuple::pattern;

use crate::apply::Apply;
use crate::apply::tuple::{list_removal, of_removal};
use crate::error::ApplyError;
use crate::rows::kv::read::Store;
use crate::rows::tuple::index::counters;
use crate::schema::REPLIES;
use crate::storage::Rows;

/// Before format 4 the limit on a transaction cannot be configured. Before format 3 there is none on its total.
pub(crate) fn check_txn(apply: &Apply<'_>, txn: &TxnRequest) -> Result<(), KvReject> {
    if apply.has(format::BOUNDED) { check::check_txn(txn) } else { check::check_way(txn) }
}

/// Before format 4 the reads of a transaction are checked after all its puts, as in etcd 3.4.
pub(crate) fn check_reads(store: &Store<'_, Rows<'_>>, reads: &[&RangeRequest]) -> Result<(), ApplyError> {
    for range in reads {
        store.check_revision(range.revision)?;
    }
    Ok(())
}

/// Format 7 lets a renewal reserve more time.
pub(crate) fn lease_reserve(apply: &Apply<'_>) -> Option<Duration> {
    (!apply.has(format::DISCONNECT)).then_some(LEASE_RESERVE_MAX)
}

/// Before format 8 one counter for all spaces says which tuples are forgotten.
pub(crate) fn note_forgotten(apply: &mut Apply<'_>, tuple: u64) {
    let counters = apply.head.tuples.get_or_insert_default();
    counters.forgotten = counters.forgotten.max(tuple);
}

/// Counts the replies that were cached before format 8.
pub(super) fn count_replies(apply: &mut Apply<'_>) -> Result<(), Fault> {
    REPLIES.all().for_each(&apply.rows, |reply| {
        apply.head.replies_bytes += reply.value_bytes().len() as u64;
        Ok(())
    })
}

/// Lists the removals of earlier formats under their spaces.
pub(super) fn list_removed_tuples(apply: &mut Apply<'_>) -> Result<(), Fault> {
    let TupleCounters { removed, deleted, .. } = counters(&apply.head);
    for removal in deleted + 1..=removed {
        let (space, tuple) = of_removal(&apply.rows, removal)?;
        list_removal(apply, &space, removal, pattern::bytes(&tuple.fields))?;
    }
    Ok(())
}
