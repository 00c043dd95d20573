//! The tuple space (Gelernter, "Generative communication in Linda", 1985), with holds for work queues.
//!
//! ```text
//!   write ──► available ──(take, or its expiry)──────────────► removed
//!               ▲    └──(take with a hold)──► held ──(acknowledge)──┘
//!               └──(release, or the hold's end)──┘
//! ```
//!
//! Deadlines are in cluster time, and hold from the first entry at or after them. The leader's `ExpireTuples` makes
//! sure that there is such an entry, and cleans up.

mod index;

use std::ops::ControlFlow;

use cairn_model::error::{Fault, Reject};
use cairn_model::limits::{EXPIRE_TUPLES_MAX, SPACE_BYTES_MAX, SPACE_TUPLES_MAX, SPACES_MAX, TUPLES_BYTES_MAX};
use cairn_model::proto::v1::change_tuples::Change;
use cairn_model::proto::v1::settle_tuple::Verb;
use cairn_model::proto::v1::{
    ChangeTuples, ExpireTuplesReply, ForwardTuple, SettleTuple, TakeTuple, TakeTupleWithLimit, Tuple, TupleReply,
    WriteTuple,
};
use cairn_model::rules::tuple::{check, pattern};

pub(crate) use self::index::{list_removal, of_removal, on_restored};
use crate::apply::Apply;
use crate::error::{ApplyError, limit_reached};
use crate::rows;
use crate::rows::tuple::{counters, has_expired, is_available, is_held, path};
use crate::wording::frozen;

/// The deadline after a span; none for a span of 0.
fn after(now: u64, millis: u64) -> u64 {
    if millis == 0 { 0 } else { now + millis }
}

pub(crate) fn change(apply: &mut Apply<'_>, request: &ChangeTuples, user: &str) -> Result<TupleReply, ApplyError> {
    check(request)?;
    let space = &request.space;
    let change = request.change.as_ref().expect("it was checked");
    let rights = apply.auth.rights(user)?;
    rights.write(&path(space), b"")?;
    if !matches!(change, Change::Write(_)) {
        rights.read(&path(space), b"")?;
    }
    if let Change::TakeWithLimit(TakeTupleWithLimit { dead_letter_space: other, .. })
    | Change::Forward(ForwardTuple { space: other, .. }) = change
    {
        rights.write(&path(other), b"")?;
    }
    let tuple = match change {
        Change::Write(new) => Some(write(apply, space, new, None)?),
        Change::Take(wanted) => take(apply, space, wanted, None)?,
        Change::TakeWithLimit(it) => take(apply, space, it.take.as_ref().expect("it was checked"), Some(it))?,
        Change::Delay(it) => {
            let before = held(apply, space, it.id, it.delivery)?;
            let held_until_ms = after(apply.head.cluster_time_ms, it.delay_ms);
            let tuple = Tuple { held_until_ms, is_delayed: it.delay_ms > 0, ..before.clone() };
            index::update(apply, space, &before, &tuple)?;
            Some(Tuple { fields: Vec::new(), ..tuple })
        }
        Change::Forward(it) => {
            let before = held(apply, space, it.id, it.delivery)?;
            Some(write(apply, &it.space, it.write.as_ref().expect("it was checked"), Some((space, &before)))?)
        }
        Change::Settle(hold) => Some(settle(apply, space, hold)?),
    };
    Ok(TupleReply { tuple })
}

/// Adds a tuple. If it `replaces` one of any space, that is removed, and its room counts as free.
fn write(
    apply: &mut Apply<'_>,
    space: &str,
    new: &WriteTuple,
    replaces: Option<(&str, &Tuple)>,
) -> Result<Tuple, ApplyError> {
    let row = rows::tuple::index::space(&apply.head, &apply.rows, space)?;
    let all = counters(&apply.head);
    let bytes = pattern::bytes(&new.fields);
    let freed = replaces.map_or(0, |(_, old)| pattern::bytes(&old.fields));
    let here = u64::from(replaces.is_some_and(|(from, _)| from == space));
    let bounds = [
        (frozen::limit::TUPLES_OF_SPACE, row.count + 1 - here, SPACE_TUPLES_MAX),
        (frozen::limit::BYTES_OF_SPACE, row.bytes + bytes - here * freed, SPACE_BYTES_MAX),
        (frozen::limit::BYTES_OF_ALL_TUPLES, all.bytes + bytes - freed, TUPLES_BYTES_MAX),
        (frozen::limit::TUPLE_SPACES, all.spaces + u64::from(row.count == 0), SPACES_MAX),
    ];
    if let Some((what, _, limit)) = bounds.into_iter().find(|(_, wanted, limit)| wanted > limit) {
        let what = if replaces.is_some() { frozen::limit::for_write_to(what, space) } else { what.into() };
        return limit_reached(what, limit);
    }
    if let Some((from, old)) = replaces {
        index::remove(apply, from, old)?;
    }
    let tuple = Tuple { expires_ms: after(apply.head.cluster_time_ms, new.ttl_ms), ..Tuple::default() };
    let id = index::insert(apply, space, Tuple { fields: new.fields.clone(), ..tuple })?;
    Ok(Tuple { id, ..tuple })
}

fn take(
    apply: &mut Apply<'_>,
    space: &str,
    wanted: &TakeTuple,
    limit: Option<&TakeTupleWithLimit>,
) -> Result<Option<Tuple>, ApplyError> {
    let now = apply.head.cluster_time_ms;
    let mut found = None;
    rows::tuple::index::each_match(&apply.rows, (space, &wanted.pattern), wanted.from, |tuple| {
        if !is_available(&tuple, now) {
            return ControlFlow::Continue(());
        }
        found = Some(tuple);
        ControlFlow::Break(())
    })?;
    let Some(before) = found else { return Ok(None) };
    if let Some(limit) = limit.filter(|limit| before.deliveries >= limit.deliveries_max) {
        let letter = WriteTuple { fields: before.fields.clone(), ttl_ms: 0 };
        return write(apply, &limit.dead_letter_space, &letter, Some((space, &before))).map(|_| None);
    }
    let tuple = Tuple {
        deliveries: before.deliveries + 1,
        held_until_ms: after(now, wanted.hold_ms),
        is_delayed: false,
        ..before.clone()
    };
    match wanted.hold_ms {
        0 => index::remove(apply, space, &before)?,
        _ => index::update(apply, space, &before, &tuple)?,
    }
    Ok(Some(tuple))
}

/// The tuple of a hold that has not ended.
fn held(apply: &Apply<'_>, space: &str, id: u64, delivery: u64) -> Result<Tuple, ApplyError> {
    let now = apply.head.cluster_time_ms;
    let is_current = |tuple: &Tuple| tuple.deliveries == delivery && is_held(tuple, now) && !tuple.is_delayed;
    rows::tuple::index::find(&apply.rows, space, id)?.filter(is_current).ok_or_else(|| {
        sometimes!("a tuple was settled after its hold");
        Reject::Conflict(frozen::store::hold_ended(id, delivery, space)).into()
    })
}

fn settle(apply: &mut Apply<'_>, space: &str, hold: &SettleTuple) -> Result<Tuple, ApplyError> {
    let now = apply.head.cluster_time_ms;
    let before = held(apply, space, hold.id, hold.delivery)?;
    let held_until_ms = if hold.verb() == Verb::Extend { now + hold.hold_ms } else { 0 };
    let tuple = Tuple { held_until_ms, ..before.clone() };
    match hold.verb() {
        Verb::Acknowledge => index::remove(apply, space, &before)?,
        Verb::Release | Verb::Extend => index::update(apply, space, &before, &tuple)?,
    }
    Ok(Tuple { fields: Vec::new(), ..tuple })
}

/// Removes expired tuples, and clears the holds that have ended.
pub(crate) fn expire(apply: &mut Apply<'_>) -> Result<ExpireTuplesReply, Fault> {
    let now = apply.head.cluster_time_ms;
    for (space, id) in rows::tuple::index::due(&apply.rows, now, limit!(EXPIRE_TUPLES_MAX))? {
        let tuple =
            rows::tuple::index::find(&apply.rows, &space, id)?.ok_or_else(|| Fault::new("a deadline has no tuple"))?;
        if has_expired(&tuple, now) {
            index::remove(apply, &space, &tuple)?
        } else {
            index::update(apply, &space, &tuple, &Tuple { held_until_ms: 0, is_delayed: false, ..tuple.clone() })?
        }
    }
    Ok(ExpireTuplesReply {})
}
