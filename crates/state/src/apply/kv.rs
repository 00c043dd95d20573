//! Changing the store: one revision for each transaction that changes anything.

use std::sync::RwLockWriteGuard;

use bytes::Bytes;
use cairn_model::error::{Fault, KvReject};
use cairn_model::ids::LeaseId;
use cairn_model::limits::{SWEEP_KEYS_MAX, SWEEP_ROWS_MAX, TXN_OPERATIONS_CEILING};
use cairn_model::proto::etcdserverpb::request_op::Request;
use cairn_model::proto::etcdserverpb::response_op::Response;
use cairn_model::proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, ResponseOp, TxnRequest, TxnResponse,
};
use cairn_model::proto::mvccpb::KeyValue;
use cairn_model::proto::v1;
use cairn_model::rules::format;
use cairn_model::rules::kv::{self, NoAnswer, check};
use cairn_model::wire::Wire as _;

use crate::apply::{Apply, older};
use crate::error::ApplyError;
use crate::rows::kv::index::{KeyIndex, Version};
use crate::rows::kv::range::wanted;
use crate::rows::kv::read::{Store, Weight, branch, inner, looks_into};
use crate::rows::kv::{header, is_within, signed};
use crate::rows::lease;
use crate::schema::{Position, VERSIONS};
use crate::storage::{Encoded, Rows};

/// The path that a transaction will take.
#[derive(Default)]
struct Chosen<'a> {
    /// The comparison result of the transaction, and of each nested one on the path.
    branches: Vec<bool>,
    /// The puts, deletes and reads on the path.
    puts: Vec<&'a PutRequest>,
    deletes: Vec<&'a DeleteRangeRequest>,
    reads: Vec<&'a RangeRequest>,
}

/// A transaction in progress.
struct Writer<'a, 'txn> {
    apply: &'a mut Apply<'txn>,
    /// The revision before it.
    before: u64,
    /// Changes so far.
    changes: u32,
}

pub(crate) fn put(apply: &mut Apply<'_>, put: &PutRequest) -> Result<PutResponse, ApplyError> {
    let weigh = |writer: &mut Writer<'_, '_>| {
        // If both checks fail, etcd reports the missing lease here, but the missing key in a transaction.
        writer.check_lease(put)?;
        writer.check_kept(put)?;
        writer.weigh_put(put)
    };
    answer(check::check_put(put), apply, weigh, |writer, ()| writer.put(put))
}

pub(crate) fn delete_range(
    apply: &mut Apply<'_>,
    delete: &DeleteRangeRequest,
) -> Result<DeleteRangeResponse, ApplyError> {
    let weigh = |writer: &mut Writer<'_, '_>| writer.weigh_delete(delete);
    answer(check::check_delete_range(delete), apply, weigh, |writer, _| writer.delete_range(delete))
}

pub(crate) fn txn(apply: &mut Apply<'_>, txn: &TxnRequest) -> Result<TxnResponse, ApplyError> {
    // The API enforces a member's configured limit; apply enforces only the ceiling.
    let checked = if apply.has(format::CALENDAR) {
        check::check_txn_within(txn, TXN_OPERATIONS_CEILING)
    } else {
        older::store::check_txn(apply, txn)
    };
    let weigh = |writer: &mut Writer<'_, '_>| {
        // All comparisons see the state before the transaction, and nothing changes if any operation would fail.
        let mut chosen = Chosen::default();
        writer.choose(txn, &mut chosen)?;
        if !writer.apply.has(format::CALENDAR) {
            older::store::check_reads(&writer.store(), &chosen.reads)?;
        }
        for put in &chosen.puts {
            writer.weigh_put(put)?;
        }
        let weighed = chosen.deletes.iter().map(|delete| Ok((*delete, writer.weigh_delete(delete)?)));
        let removed: Vec<_> = weighed.collect::<Result<_, ApplyError>>()?;
        for range in &chosen.reads {
            writer.weigh_read(range, &chosen.puts, &removed)?;
        }
        Ok(chosen.branches)
    };
    answer(checked, apply, weigh, |writer, branches| writer.txn(txn, &mut branches.into_iter()))
}

/// Makes the revisions before the requested one unreadable, and restarts the sweep.
pub(crate) fn compact(apply: &mut Apply<'_>, compact: &CompactionRequest) -> Result<CompactionResponse, ApplyError> {
    let newest = apply.head.revision;
    let compacted = apply.head.compacted;
    let asked = u64::try_from(compact.revision).unwrap_or_default();
    if asked <= compacted {
        return Err(KvReject::Compacted { asked, compacted }.into());
    }
    if asked > newest {
        return Err(KvReject::Future { asked, newest }.into());
    }
    apply.head.compacted = asked;
    apply.head.sweep_from = Some(Default::default());
    Ok(CompactionResponse { header: header(newest) })
}

/// Deletes a batch of compacted versions from the database, and returns their number.
pub(crate) fn sweep(apply: &mut Apply<'_>, sweep: &v1::SweepVersions) -> Result<u64, Fault> {
    let Some(from) = apply.head.sweep_from.take() else {
        sometimes!("what was compacted had been swept away before");
        return Ok(0);
    };
    let swept = {
        let mut index = apply.index.write().expect("no code panics while it holds the index");
        let bytes_max = if sweep.bytes_max > 0 { sweep.bytes_max } else { u64::MAX };
        index.sweep_within(&from, apply.head.compacted, limit!(SWEEP_ROWS_MAX), limit!(SWEEP_KEYS_MAX), bytes_max)
    };
    for at in &swept.rows {
        let removed = VERSIONS.at(*at).take(&mut apply.rows)?;
        let len = removed.unwrap_or_else(|| panic!("the index knew a version at {at:?}, and there was no such row"));
        apply.index.write().expect("no code panics while it holds the index").note_removed(len);
    }
    apply.head.sweep_from = swept.next;
    Ok(swept.rows.len() as u64)
}

/// Removes the keys under a lease, all at one revision.
pub(crate) fn drop_leased(apply: &mut Apply<'_>, lease: LeaseId) -> Result<(), Fault> {
    let keys: Vec<Bytes> = {
        let index = apply.index.read().expect("no code panics while it holds the index");
        index.leased(lease).cloned().collect()
    };
    let before = apply.head.revision;
    let mut writer = Writer { apply, before, changes: 0 };
    for key in &keys {
        writer.delete(key)?;
    }
    let revision = writer.revision();
    apply.head.revision = revision;
    Ok(())
}

/// Sets or deletes keys at one revision, skipping those that already match. This is for keys that the state machine
/// maintains itself, so no quota applies.
pub(crate) fn set_keys(apply: &mut Apply<'_>, wanted: &[(Bytes, Option<Bytes>)]) -> Result<(), Fault> {
    let before = apply.head.revision;
    let mut writer = Writer { apply, before, changes: 0 };
    for (key, value) in wanted {
        let there = writer.newest(key).map(|version| writer.store().row(version.at)).transpose()?;
        match (there, value) {
            (None, None) => {}
            (Some(_), None) => writer.delete(key)?,
            (Some(row), Some(value)) if row.value == *value && row.lease == 0 => {}
            (_, Some(value)) => {
                let put = PutRequest { key: key.clone(), value: value.clone(), ..PutRequest::default() };
                match writer.put(&put) {
                    Ok(_) => {}
                    Err(ApplyError::Fault(fault)) => return Err(fault),
                    Err(_) => unreachable!("nothing is asked of what was there"),
                }
            }
        }
    }
    let revision = writer.revision();
    apply.head.revision = revision;
    Ok(())
}

/// Sets a key under a lease that exists, or removes it, at a revision of its own.
pub(crate) fn set_leased(apply: &mut Apply<'_>, key: &str, value: Option<(String, LeaseId)>) -> Result<(), ApplyError> {
    let before = apply.head.revision;
    let key = Bytes::from(key.to_owned());
    let mut writer = Writer { apply, before, changes: 0 };
    match value {
        Some((value, lease)) => {
            writer.put(&PutRequest { key, value: value.into(), lease: lease.0, ..PutRequest::default() })?;
        }
        None => writer.delete(&key)?,
    }
    let revision = writer.revision();
    apply.head.revision = revision;
    Ok(())
}

/// The store between two commands.
pub(crate) fn current<'a, 'txn>(apply: &'a Apply<'txn>) -> Store<'a, Rows<'txn>> {
    Store::new(&apply.rows, &apply.index, apply.head.revision, apply.head.compacted)
}

/// The first key with this prefix, if any.
pub(crate) fn first_key(apply: &Apply<'_>, prefix: &[u8]) -> Result<Option<Bytes>, Fault> {
    match current(apply).select((prefix, &kv::prefix_end(prefix)), apply.head.revision, 1) {
        Ok(selection) => Ok(selection.found.into_iter().next().map(|(key, _)| key)),
        Err(NoAnswer::Fault(fault)) => Err(fault),
        Err(_) => unreachable!("the newest revision can be read"),
    }
}

/// Runs a validated request as one transaction. `weigh` checks it against the state and charges its reads; `run` then
/// executes it, if the entry's read budget allows.
fn answer<'txn, T, W>(
    checked: Result<(), KvReject>,
    apply: &mut Apply<'txn>,
    weigh: impl FnOnce(&mut Writer<'_, 'txn>) -> Result<W, ApplyError>,
    run: impl FnOnce(&mut Writer<'_, 'txn>, W) -> Result<T, ApplyError>,
) -> Result<T, ApplyError> {
    checked?;
    let before = apply.head.revision;
    let mut writer = Writer { apply, before, changes: 0 };
    let result = weigh(&mut writer).and_then(|weighed| {
        writer.apply.budget.admit()?;
        run(&mut writer, weighed)
    });
    let revision = writer.revision();
    apply.budget.end(result.is_ok());
    match result {
        Ok(reply) => {
            apply.head.revision = revision;
            Ok(reply)
        }
        Err(ApplyError::Fault(fault)) => Err(fault.into()),
        Err(refusal) => {
            assert_eq!(revision, before, "what is refused changes nothing");
            Err(refusal)
        }
    }
}

impl<'txn> Writer<'_, 'txn> {
    /// The store's revision, with this transaction if it has changed anything.
    fn revision(&self) -> u64 {
        self.before + u64::from(self.changes > 0)
    }

    fn store(&self) -> Store<'_, Rows<'txn>> {
        Store::new(&self.apply.rows, &self.apply.index, self.revision(), self.apply.head.compacted)
    }

    fn newest(&self, key: &[u8]) -> Option<Version> {
        self.apply.index.read().expect("no code panics while it holds the index").newest(key)
    }

    /// Writes the next change, which `row` builds from the key's newest version. The index is updated first, and is
    /// rebuilt if the write fails.
    fn write(
        &mut self,
        key: &[u8],
        lease: LeaseId,
        row: impl FnOnce(Option<Version>) -> KeyValue,
    ) -> Result<(), Fault> {
        let at = self.next();
        let mut encoded = None;
        let mut index = self.index();
        index.add(key, lease, |before| {
            let row = KeyValue { mod_revision: signed(at.revision), ..row(before) };
            let value = encoded.insert(Encoded::new(&row).into_owned());
            Version::of(at, &row, value.len())
        });
        let value = encoded.expect("the index asks for each version that it adds");
        index.note_written(value.len());
        drop(index);
        VERSIONS.at(at).put_encoded(&mut self.apply.rows, &value)?;
        self.changes += 1;
        Ok(())
    }

    fn index(&self) -> RwLockWriteGuard<'_, KeyIndex> {
        self.apply.index.write().expect("no code panics while it holds the index")
    }

    /// Where the next change goes.
    fn next(&self) -> Position {
        Position { revision: self.before + 1, number: self.changes }
    }

    /// Checks that the key exists if the put has `ignore_value` or `ignore_lease`.
    fn check_kept(&self, put: &PutRequest) -> Result<(), ApplyError> {
        let keeps = put.ignore_value || put.ignore_lease;
        if keeps && self.newest(&put.key).is_none() { Err(KvReject::KeyNotFound.into()) } else { Ok(()) }
    }

    fn check_lease(&self, put: &PutRequest) -> Result<(), ApplyError> {
        let lease = LeaseId(put.lease);
        let is_there = lease == LeaseId(0) || lease::find(&self.apply.rows, lease)?.is_some();
        if is_there { Ok(()) } else { Err(KvReject::LeaseNotFound(lease).into()) }
    }

    /// Charges a read to the budget, before anything changes. Returns the number of keys in the range.
    fn charge(
        &mut self,
        weigh: impl FnOnce(&Store<'_, Rows<'txn>>, u64) -> Result<Weight, NoAnswer>,
    ) -> Result<usize, ApplyError> {
        if !self.apply.has(format::BOUNDED) {
            return Ok(0);
        }
        let left = self.apply.budget.left()?;
        let weight = weigh(&self.store(), left)?;
        self.apply.budget.charge(weight.bytes)?;
        Ok(weight.count)
    }

    /// Charges for the first `limit` keys of a range, at the current revision.
    fn weigh(&mut self, (key, range_end): (&[u8], &[u8]), limit: usize) -> Result<usize, ApplyError> {
        if range_end.is_empty() && limit == 0 {
            return Ok(1);
        }
        self.charge(|store, left| store.weigh((key, range_end), store.revision(), limit, left))
    }

    /// Charges for a range read in a transaction. The read may also see the transaction's `puts`, and keys that move
    /// within its limit because of deletes. `removed` has each delete with its number of keys.
    fn weigh_read(
        &mut self,
        range: &RangeRequest,
        puts: &[&PutRequest],
        removed: &[(&DeleteRangeRequest, usize)],
    ) -> Result<(), ApplyError> {
        let keys = (&*range.key, &*range.range_end);
        let meets = |delete: &DeleteRangeRequest| {
            is_within(&delete.key, keys.0, keys.1) || is_within(keys.0, &delete.key, &delete.range_end)
        };
        let removed: usize = removed.iter().filter(|(delete, _)| meets(delete)).map(|(_, count)| count).sum();
        let is_newest = range.revision <= 0;
        let limit = wanted(range).1;
        let is_seen = |put: &&&PutRequest| is_newest && limit > 0 && is_within(&put.key, keys.0, keys.1);
        let set: u64 = puts.iter().filter(is_seen).map(|put| put.encoded_len() as u64).sum();
        let limit = if is_newest && limit > 0 { limit.saturating_add(removed) } else { limit };
        self.charge(|store, left| {
            let weight = store.weigh(keys, store.check_revision(range.revision)?, limit, left.saturating_sub(set))?;
            Ok(Weight { bytes: set + weight.bytes, ..weight })
        })?;
        Ok(())
    }

    fn weigh_put(&mut self, put: &PutRequest) -> Result<(), ApplyError> {
        if looks_back(put) {
            self.weigh((&put.key, &[]), 1)?;
        }
        Ok(())
    }

    /// Charges for a delete, and returns an upper bound on the keys that it removes.
    fn weigh_delete(&mut self, delete: &DeleteRangeRequest) -> Result<usize, ApplyError> {
        self.weigh((&delete.key, &delete.range_end), if delete.prev_kv { usize::MAX } else { 0 })
    }

    fn put(&mut self, put: &PutRequest) -> Result<PutResponse, ApplyError> {
        let before = if looks_back(put) { self.newest(&put.key) } else { None };
        let prev = before.map(|version| self.store().row(version.at)).transpose()?;
        let kept = prev.clone().unwrap_or_default();
        let lease = if put.ignore_lease { kept.lease } else { put.lease };
        let revision = self.next().revision;
        self.write(&put.key, LeaseId(lease), |before| KeyValue {
            key: put.key.clone(),
            create_revision: signed(before.map_or(revision, |before| before.created)),
            version: signed(before.map_or(1, |before| before.count + 1)),
            value: if put.ignore_value { kept.value } else { put.value.clone() },
            lease,
            ..KeyValue::default()
        })?;
        Ok(PutResponse { header: header(self.revision()), prev_kv: if put.prev_kv { prev } else { None } })
    }

    fn delete(&mut self, key: &Bytes) -> Result<(), Fault> {
        self.write(key, LeaseId(0), |_| KeyValue { key: key.clone(), ..KeyValue::default() })
    }

    fn delete_range(&mut self, delete: &DeleteRangeRequest) -> Result<DeleteRangeResponse, ApplyError> {
        let found = self.store().select((&delete.key, &delete.range_end), self.revision(), usize::MAX)?.found;
        let mut prev_kvs = Vec::new();
        for (key, at) in &found {
            if delete.prev_kv {
                prev_kvs.push(self.store().row(*at)?);
            }
            self.delete(key)?;
        }
        Ok(DeleteRangeResponse { header: header(self.revision()), deleted: signed(found.len() as u64), prev_kvs })
    }

    /// Chooses the branch of the transaction and of each nested one on the path, and validates their puts, in the order
    /// in which [`Self::txn`] visits them.
    fn choose<'a>(&mut self, txn: &'a TxnRequest, chosen: &mut Chosen<'a>) -> Result<(), ApplyError> {
        for compare in &txn.compare {
            let read = if looks_into(compare) { usize::MAX } else { 0 };
            self.weigh((&compare.key, &compare.range_end), read)?;
        }
        let succeeded = self.store().succeeds(txn)?;
        chosen.branches.push(succeeded);
        for operation in branch(txn, succeeded) {
            match &operation.request {
                Some(Request::RequestPut(put)) => {
                    self.check_kept(put)?;
                    self.check_lease(put)?;
                    // The put would keep the value or lease of a key that the transaction has deleted. This crashes
                    // etcd.
                    let gone = |delete: &&DeleteRangeRequest| is_within(&put.key, &delete.key, &delete.range_end);
                    if (put.ignore_value || put.ignore_lease) && chosen.deletes.iter().any(gone) {
                        return Err(KvReject::KeyNotFound.into());
                    }
                    chosen.puts.push(put);
                }
                Some(Request::RequestRange(range)) => {
                    // etcd reports the first of several errors.
                    if self.apply.has(format::CALENDAR) {
                        self.store().check_revision(range.revision)?;
                    }
                    chosen.reads.push(range);
                }
                Some(Request::RequestTxn(txn)) => self.choose(txn, chosen)?,
                Some(Request::RequestDeleteRange(delete)) => chosen.deletes.push(delete),
                None => {}
            }
        }
        Ok(())
    }

    fn txn(&mut self, txn: &TxnRequest, path: &mut impl Iterator<Item = bool>) -> Result<TxnResponse, ApplyError> {
        let succeeded = path.next().expect("the choice was made for all inner transactions on the way");
        let mut responses = Vec::new();
        for operation in branch(txn, succeeded) {
            let response = match &operation.request {
                Some(Request::RequestRange(range)) => Response::ResponseRange(self.store().range(range)?),
                Some(Request::RequestPut(put)) => Response::ResponsePut(self.put(put)?),
                Some(Request::RequestDeleteRange(delete)) => Response::ResponseDeleteRange(self.delete_range(delete)?),
                Some(Request::RequestTxn(txn)) => Response::ResponseTxn(inner(self.txn(txn, path)?)),
                None => return Err(KvReject::KeyNotFound.into()),
            };
            responses.push(ResponseOp { response: Some(response) });
        }
        Ok(TxnResponse { header: header(self.revision()), succeeded, responses })
    }
}

/// Whether a put needs the key's previous version.
fn looks_back(put: &PutRequest) -> bool {
    put.prev_kv || put.ignore_value || put.ignore_lease
}
