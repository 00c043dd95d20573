//! The rows of tuple spaces.

use std::borrow::Cow;

use cairn_model::proto::v1::{Tuple, TupleSpaceRow};
use cairn_model::table::Table;

use crate::storage::{Codec, Malformed, Proto, TableOf, key};

kinds! {
    /// Tuples by their ids, including the removed ones that subscribers may still read.
    pub(crate) const TUPLES: TableOf<SpaceKey, Proto<Tuple>> = TableOf::new(Table::Tuples);
    /// The counters of each space that has rows.
    pub(crate) const TUPLE_SPACES: TableOf<&str, Proto<TupleSpaceRow>> = TableOf::tagged(Table::TupleIndexes, b's');
    /// The tuples that may match a pattern, oldest first.
    pub(crate) const TUPLE_MATCHES: TableOf<MatchKey, ()> = TableOf::tagged(Table::TupleIndexes, b'i');
    /// The space of each tuple that has a deadline: the end of its hold, or else its expiry.
    pub(crate) const TUPLE_DEADLINES: TableOf<DeadlineKey, String> = TableOf::tagged(Table::TupleIndexes, b'd');
    /// The removed tuples, numbered in the order in which their rows are deleted.
    pub(crate) const TUPLE_REMOVALS: TableOf<u64, TupleName> = TableOf::tagged(Table::TupleIndexes, b'r');
    /// The numbers of each space's removals, from format 8 on.
    pub(crate) const SPACE_REMOVALS: TableOf<SpaceKey, ()> = TableOf::tagged(Table::TupleIndexes, b'q');
}

key! {
    /// A space's tuple or removal.
    struct SpaceKey<'a> { space: &'a str, number: u64 }
}

key! {
    /// The tuples of a space that have `arity` fields, of which the first `depth` have this hash.
    struct Bucket<'a> { space: &'a str, arity: u8, depth: u8, hash: u64 }
}

key! {
    /// A tuple in one of its buckets.
    struct MatchKey<'a> { bucket: Bucket<'a>, tuple: u64 }
}

key! {
    /// A tuple, after the cluster time of its deadline.
    struct DeadlineKey { at_ms: u64, tuple: u64 }
}

/// A key of [`TUPLES`] as the value of another row.
pub(crate) struct TupleName {
    pub(crate) space: String,
    pub(crate) id: u64,
}

impl Codec for TupleName {
    type Value = Self;
    type Borrowed = Self;

    fn encode(name: &Self) -> Cow<'_, [u8]> {
        TUPLES.at(SpaceKey { space: &name.space, number: name.id }).key_bytes().to_vec().into()
    }

    fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        let key = TUPLES.decode_key(bytes)?;
        Ok(Self { space: key.space.into(), id: key.number })
    }
}
