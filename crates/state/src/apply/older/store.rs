//! Keys, leases, sessions and tuples in older formats.

use std::time::Duration;

use cairn_model::error::{Fault, KvReject};
use cairn_model::limits::LEASE_RESERVE_MAX;
use cairn_model::proto::etcdserverpb::TxnRequest;
use cairn_model::proto::v1::TupleCounters;
use cairn_model::rules::format;
use cairn_model::rules::kv::check;
use cairn_model::rules::tuple::pattern;

use crate::apply::Apply;
use crate::apply::tuple::{list_removal, of_removal};
use crate::rows::tuple::index::counters;
use crate::schema::REPLIES;

/// Before format 4 the limit on a transaction cannot be configured. Before format 3 there is none on its total.
pub(crate) fn check_txn(apply: &Apply<'_>, txn: &TxnRequest) -> Result<(), KvReject> {
    if apply.has(format::BOUNDED) { check::check_txn(txn) } else { check::check_way(txn) }
}

/// Format 7 lets a renewal reserve more time.
pub(crate) fn lease_reserve(apply: &Apply<'_>) -> Option<Duration> {
    (!apply.has(format::DISCONNECT)).then_some(LEASE_RESERVE_MAX)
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
