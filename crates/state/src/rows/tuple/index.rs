//! Finds tuples by their leading fields and by their deadlines.

use std::ops::ControlFlow;

use cairn_model::error::Fault;
use cairn_model::proto::v1::{Head, PatternField, Tuple, TupleCounters, TupleField, TupleSpaceRow};
use cairn_model::rules::tuple::pattern;
use cairn_model::table::Read;
use prost::Message as _;
use xxhash_rust::xxh3::Xxh3;

use crate::schema::{Bucket, DeadlineKey, MatchKey, SpaceKey, TUPLE_DEADLINES, TUPLE_MATCHES, TUPLE_SPACES, TUPLES};

/// The leading fields that are indexed.
const DEPTH_MAX: usize = 3;

/// The counters that all tuple spaces share; zero if none are stored yet.
pub fn counters(head: &Head) -> TupleCounters {
    head.tuples.unwrap_or_default()
}

/// The bucket of the tuples that have `arity` fields, and begin with these.
fn bucket<'a, 'f>(space: &'a str, arity: usize, leading: impl Iterator<Item = &'f TupleField>) -> Bucket<'a> {
    let mut hash = Xxh3::new();
    let mut depth = 0;
    for field in leading.take(DEPTH_MAX) {
        hash.update(&field.encode_length_delimited_to_vec());
        depth += 1;
    }
    Bucket { space, arity: arity as u8, depth, hash: hash.digest() }
}

/// A tuple is listed in one bucket for each number of leading fields that a pattern may give.
pub(crate) fn match_keys<'a>(space: &'a str, tuple: &Tuple) -> impl Iterator<Item = MatchKey<'a>> {
    let arity = tuple.fields.len();
    let key = move |depth| MatchKey { bucket: bucket(space, arity, tuple.fields[..depth].iter()), tuple: tuple.id };
    (0..=arity.min(DEPTH_MAX)).map(key)
}

pub(crate) fn deadline_key(tuple: &Tuple) -> Option<DeadlineKey> {
    let at_ms = if tuple.held_until_ms > 0 { tuple.held_until_ms } else { tuple.expires_ms };
    if at_ms == 0 || tuple.is_removed { None } else { Some(DeadlineKey { at_ms, tuple: tuple.id }) }
}

pub(crate) fn find(rows: &impl Read, space: &str, id: u64) -> Result<Option<Tuple>, Fault> {
    TUPLES.get(rows, SpaceKey { space, number: id })
}

/// A space's row; for one without tuples, the row that it would begin with.
pub(crate) fn space(head: &Head, rows: &impl Read, name: &str) -> Result<TupleSpaceRow, Fault> {
    let empty = || TupleSpaceRow { name: name.into(), forgotten: counters(head).forgotten, ..Default::default() };
    Ok(TUPLE_SPACES.get(rows, name)?.unwrap_or_else(empty))
}

pub(crate) fn spaces(rows: &impl Read) -> Result<Vec<TupleSpaceRow>, Fault> {
    TUPLE_SPACES.all().values(rows)
}

/// Visits the matches from an id on, oldest first. They may be held or expired.
pub(crate) fn each_match(
    rows: &impl Read,
    (space, wanted): (&str, &[PatternField]),
    from: u64,
    mut each: impl FnMut(Tuple) -> ControlFlow<()>,
) -> Result<(), Fault> {
    let bucket = bucket(space, wanted.len(), wanted.iter().map_while(pattern::value));
    TUPLE_MATCHES.under(bucket).from(MatchKey { bucket, tuple: from }).scan(rows, |row| {
        let tuple = find(rows, space, row.key()?.tuple)?.ok_or_else(|| Fault::new("an indexed tuple has no row"))?;
        Ok(if pattern::matches(wanted, &tuple.fields) { each(tuple) } else { ControlFlow::Continue(()) })
    })
}

/// Visits all rows of a space from an id on, removed ones included.
pub(crate) fn each_row(
    rows: &impl Read,
    space: &str,
    from: u64,
    mut each: impl FnMut(Tuple) -> ControlFlow<()>,
) -> Result<(), Fault> {
    TUPLES.under(space).from(SpaceKey { space, number: from }).each(rows, |tuple| Ok(each(tuple)))
}

/// The spaces and ids of up to `most` tuples whose deadline is at or before `now`.
pub(crate) fn due(rows: &impl Read, now: u64, most: usize) -> Result<Vec<(String, u64)>, Fault> {
    let range =
        TUPLE_DEADLINES.between(DeadlineKey { at_ms: 0, tuple: 0 }, DeadlineKey { at_ms: now, tuple: u64::MAX });
    let mut due = Vec::new();
    for row in range.take(rows, most)? {
        let id = row.key()?.tuple;
        due.push((row.value, id));
    }
    Ok(due)
}
