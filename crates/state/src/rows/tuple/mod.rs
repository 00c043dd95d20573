//! Finds, counts and follows tuples.

pub(crate) mod index;

use std::ops::ControlFlow;

use cairn_model::error::{Fault, Reject};
use cairn_model::proto::v1::find_tuples::Purpose;
use cairn_model::proto::v1::{FindTuples, FindTuplesReply, Head, ListTupleSpacesReply, Tuple};
use cairn_model::rules::actor::check_name;
use cairn_model::rules::auth::Rights;
use cairn_model::rules::kv::NoAnswer;
use cairn_model::rules::tuple::{invalid, pattern};
use cairn_model::table::Read;
use cairn_model::time::ClusterTime;

pub use self::index::counters;

/// A subscriber's page ends after this many rows, or bytes of matches.
const PAGE_ROWS: usize = 4_096;
const PAGE_BYTES: u64 = 1024 * 1024;

/// The key whose permissions a space has.
pub(crate) fn path(space: &str) -> Vec<u8> {
    format!("/cairn/tuples/{space}").into_bytes()
}

pub(crate) fn is_held(tuple: &Tuple, now: u64) -> bool {
    now < tuple.held_until_ms && !tuple.is_removed
}

pub(crate) fn has_expired(tuple: &Tuple, now: u64) -> bool {
    (1..=now).contains(&tuple.expires_ms)
}

pub(crate) fn is_available(tuple: &Tuple, now: u64) -> bool {
    !is_held(tuple, now) && !has_expired(tuple, now)
}

/// Whether a deadline is at or before `now`.
pub fn is_due(head: &Head, rows: &impl Read, now: ClusterTime) -> Result<bool, Fault> {
    Ok(counters(head).deadlines > 0 && !index::due(rows, now.0, 1)?.is_empty())
}

/// Looks up tuples without changing them; needs read permission, and for `Take` also write permission.
pub fn find(
    head: &Head,
    rows: &impl Read,
    asked: &FindTuples,
    rights: Rights<'_>,
) -> Result<FindTuplesReply, NoAnswer> {
    check_name("name", &asked.space).and(pattern::check_pattern(&asked.pattern)).map_err(invalid)?;
    rights.read(&path(&asked.space), b"")?;
    match asked.purpose() {
        Purpose::Follow => return follow(head, rows, asked),
        Purpose::Take => rights.write(&path(&asked.space), b"")?,
        Purpose::Read | Purpose::Count => {}
    }
    let now = head.cluster_time_ms;
    let mut reply = FindTuplesReply { cursor: counters(head).written + 1, ..Default::default() };
    index::each_match(rows, (&asked.space, &asked.pattern), 0, |tuple| {
        reply.cursor = reply.cursor.min(tuple.id);
        reply.held += u64::from(is_held(&tuple, now));
        reply.count += u64::from(is_available(&tuple, now));
        if reply.count == 0 || asked.purpose() == Purpose::Count {
            return ControlFlow::Continue(());
        }
        reply.tuples.push(tuple);
        ControlFlow::Break(())
    })?;
    Ok(reply)
}

fn follow(head: &Head, rows: &impl Read, asked: &FindTuples) -> Result<FindTuplesReply, NoAnswer> {
    let space = &asked.space;
    let written = counters(head).written;
    let after = asked.after.unwrap_or(written);
    if after < index::space(head, rows, space)?.forgotten || after > written {
        let why = format!("the subscription to {space} cannot resume after tuple {after}: tuples may have been missed");
        return Err(Reject::Conflict(why).into());
    }
    let mut reply = FindTuplesReply { cursor: written, ..Default::default() };
    let mut seen = 0;
    let mut bytes = 0;
    index::each_row(rows, space, after + 1, |tuple| {
        if seen >= PAGE_ROWS || bytes >= PAGE_BYTES {
            reply.cursor = tuple.id - 1;
            return ControlFlow::Break(());
        }
        seen += 1;
        if pattern::matches(&asked.pattern, &tuple.fields) {
            bytes += pattern::bytes(&tuple.fields);
            reply.tuples.push(Tuple { id: tuple.id, fields: tuple.fields, ..Tuple::default() });
        }
        ControlFlow::Continue(())
    })?;
    Ok(reply)
}

/// Visits the tuples of a space that are held or available. `held_until_ms` is 0 for the latter.
pub fn each(
    head: &Head,
    rows: &impl Read,
    space: &str,
    rights: Rights<'_>,
    mut visit: impl FnMut(Tuple),
) -> Result<(), NoAnswer> {
    check_name("name", space).map_err(invalid)?;
    rights.read(&path(space), b"")?;
    let now = head.cluster_time_ms;
    Ok(index::each_row(rows, space, 0, |tuple| {
        if is_held(&tuple, now) {
            visit(tuple);
        } else if is_available(&tuple, now) && !tuple.is_removed {
            visit(Tuple { held_until_ms: 0, ..tuple });
        }
        ControlFlow::Continue(())
    })?)
}

/// Lists the non-empty tuple spaces that the caller may read.
pub fn spaces(rows: &impl Read, rights: Rights<'_>) -> Result<ListTupleSpacesReply, Fault> {
    let mut spaces = index::spaces(rows)?;
    spaces.retain(|space| space.count > 0 && rights.read(&path(&space.name), b"").is_ok());
    Ok(ListTupleSpacesReply { spaces })
}
