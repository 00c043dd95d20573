//! Invocation ids, the results that are kept under idempotency keys, and the runs that wait for a result or a promise.

use std::ops::Bound;

use cairn_model::error::{Fault, Reject};
use cairn_model::limits::{RESULTS_BYTES_MAX, RUN_CHILDREN_MAX, RUN_COMMAND_BYTES_MAX, WAITERS_MAX};
use cairn_model::proto::v1::run_entry::Kind;
use cairn_model::proto::v1::{
    CallOutcome, GetInvocationReply, HandlerName, InvocationName, InvocationRow, PendingCall, Run, RunEntry, RunName,
    RunState,
};
use cairn_model::rules::workflow::is_ended;
pub(crate) use cairn_model::rules::workflow::object::parse_id;
use cairn_model::rules::workflow::object::{ID_BYTES, id_of, is_deployed};
use cairn_model::table::{KeyRange, Read, Table, prefix_range};
use cairn_model::time::WallTime;
use prost::Message as _;
use ring::digest::{SHA256, digest};

use super::{Refusable, counters, counters_mut, entry_of, outcome_of};
use crate::damage::Subject;
use crate::machine::Apply;
use crate::namespace::account::{self, Delta};
use crate::table::{key_number, number_key};
use crate::workflow::{
    append_result, entry_key, find, first_key, first_rows, has_large_runs, key_of, overflow, put, take,
};
use crate::{calendar, table};

/// What a result takes beside its row: two keys with their values.
pub(super) const INDEX_BYTES: u64 = 100;

/// What runs wait for: an invocation's id, or the hash of a promise's name.
pub(super) type Topic = [u8; ID_BYTES];

/// Callers choose these texts, so the hash must resist collisions.
pub(super) fn hash(parts: &[&str]) -> Topic {
    digest(&SHA256, parts.join("\0").as_bytes()).as_ref()[..ID_BYTES].try_into().expect("SHA-256 is longer")
}

pub(super) fn tagged(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    [&[tag], &parts.concat()[..]].concat()
}

fn idempotent(service: &str, key: &str, handler: &str, idempotency_key: &str) -> Topic {
    hash(&[service, key, handler, idempotency_key])
}

pub(super) fn row(rows: &impl Read, id: &[u8]) -> Result<Option<InvocationRow>, Fault> {
    table::find(rows, Table::Invocations, &tagged(b'i', &[id]))
}

/// The id of the invocation that a name stands for. One that is written out need not exist.
pub(super) fn resolve(rows: &impl Read, name: &InvocationName) -> Result<Option<Topic>, Fault> {
    let HandlerName { service, key, handler } = name.target.clone().unwrap_or_default();
    let id = match (&*name.id, &*name.idempotency_key) {
        ("", "") => find(rows, &service, &key)?.filter(|run| run.invocation.is_some()).map(|run| run.key.to_vec()),
        ("", once) => rows.get(Table::Invocations, &tagged(b'k', &[&idempotent(&service, &key, &handler, once)]))?,
        (text, _) => return Ok(parse_id(text)),
    };
    Ok(id.and_then(|id| id.try_into().ok()))
}

/// An invocation's row, with its outcome if it has ended.
pub(super) fn outcome(rows: &impl Read, id: &[u8]) -> Result<Option<InvocationRow>, Fault> {
    let Some(mut found) = row(rows, id)? else { return Ok(None) };
    if found.outcome.is_none()
        && let Some(run) = find(rows, &found.workflow, &found.id)?.filter(is_ended)
    {
        let end: Option<RunEntry> = table::find(rows, Table::RunEntries, &entry_key(run.number, run.entries - 1))?;
        found.outcome = end.map(|end| ending(&run, &end));
    }
    Ok(Some(found))
}

/// What the callers of an ended run get.
pub(super) fn ending(run: &Run, end: &RunEntry) -> CallOutcome {
    let outcome = outcome_of(end);
    if run.state() == RunState::Cancelled { CallOutcome { code: super::CANCELLED, ..outcome } } else { outcome }
}

/// Looks up an invocation's id and outcome; the reply is empty if the invocation is unknown.
pub fn find_invocation(rows: &impl Read, name: &InvocationName) -> Result<GetInvocationReply, Fault> {
    let Some(id) = resolve(rows, name)? else { return Ok(GetInvocationReply::default()) };
    let found = outcome(rows, &id)?;
    Ok(GetInvocationReply { id: if found.is_some() { id_of(&id) } else { String::new() }, found })
}

/// Refuses a new idempotency key while the results are at their bound. None is dropped early: its call would repeat.
pub(super) fn check_room(apply: &Apply<'_>) -> Result<(), Reject> {
    match counters(&apply.head).results_bytes >= RESULTS_BYTES_MAX {
        true => Err(Reject::LimitReached {
            what: "the bytes of the results under idempotency keys".into(),
            limit: RESULTS_BYTES_MAX,
        }),
        false => Ok(()),
    }
}

pub(super) fn row_of(run: &Run) -> (InvocationRow, Option<Topic>) {
    let it = run.invocation.clone().unwrap_or_default();
    let once =
        (!it.idempotency_key.is_empty()).then(|| idempotent(&run.workflow, &it.key, &it.handler, &it.idempotency_key));
    (InvocationRow { workflow: run.workflow.clone(), id: run.id.clone(), handler: it.handler, outcome: None }, once)
}

/// Makes a new run known by its invocation id and its idempotency key.
pub(super) fn register(apply: &mut Apply<'_>, run: &Run) -> Result<(), Fault> {
    let (row, once) = row_of(run);
    apply.rows.put(Table::Invocations, &tagged(b'i', &[&run.key]), &row.encode_to_vec())?;
    once.iter().try_for_each(|once| apply.rows.put(Table::Invocations, &tagged(b'k', &[once]), &run.key))
}

/// Keeps the result of a run that has an idempotency key.
pub(super) fn keep(apply: &mut Apply<'_>, run: &Run, outcome: &CallOutcome) -> Result<(), Fault> {
    let (row, Some(once)) = row_of(run) else { return Ok(()) };
    let row = InvocationRow { outcome: Some(outcome.clone()), ..row }.encode_to_vec();
    let kept_ms = run.invocation.as_ref().map_or(0, |it| it.idempotency_ms);
    let until = calendar::now(&apply.head).unwrap_or_default().0 + kept_ms;
    // Before format 8 the counter may have wrapped.
    counters_mut(apply).results_bytes =
        counters(&apply.head).results_bytes.wrapping_add(row.len() as u64 + INDEX_BYTES);
    account::add(apply, &run.workflow, Delta::bytes(row.len() as u64 + INDEX_BYTES))?;
    apply.rows.put(Table::Invocations, &tagged(b'i', &[&run.key]), &row)?;
    apply.rows.put(Table::Invocations, &tagged(b'e', &[&number_key(until), &once]), &run.key)
}

/// Forgets the invocation id of a run that is deleted, unless its result is kept.
pub(super) fn unregister(apply: &mut Apply<'_>, run: &Run) -> Result<(), Fault> {
    if row(&apply.rows, &run.key)?.is_some_and(|row| row.outcome.is_none()) {
        apply.rows.remove(Table::Invocations, &tagged(b'i', &[&run.key]))?;
    }
    Ok(())
}

/// Visits the service and the size of each kept result.
pub(crate) fn each_result(rows: &impl Read, mut visit: impl FnMut(&str, u64)) -> Result<(), Fault> {
    rows.scan(Table::Invocations, prefix_range(b"e"), &mut |_, id| {
        if let Some(kept) = row(rows, id)? {
            visit(&kept.workflow, kept.encoded_len() as u64 + INDEX_BYTES);
        }
        Ok(std::ops::ControlFlow::Continue(()))
    })
}

fn old(now: WallTime) -> KeyRange {
    (Bound::Included(vec![b'e']), Bound::Excluded(tagged(b'e', &[&number_key(now.0 + 1)])))
}

pub(in crate::workflow) fn has_old_results(rows: &impl Read, now: WallTime) -> Result<bool, Fault> {
    Ok(first_key(rows, Table::Invocations, old(now))?.is_some())
}

/// Forgets up to `most` idempotency keys whose time has come, and returns their number.
pub(in crate::workflow) fn forget_results(apply: &mut Apply<'_>, most: usize) -> Result<usize, Fault> {
    let due = first_rows(&apply.rows, Table::Invocations, old(calendar::now(&apply.head).unwrap_or_default()), most)?;
    for (place, id) in &due {
        sometimes!("an idempotency key was forgotten");

        apply.rows.remove(Table::Invocations, place)?;
        apply.rows.remove(Table::Invocations, &tagged(b'k', &[&place[9..]]))?;
        let Some(kept) = row(&apply.rows, id)? else {
            apply.found.report(Subject::Indexes, format!("the result of {} is lost", id_of(id)));
            continue;
        };
        let bytes = kept.encoded_len() as u64 + INDEX_BYTES;
        apply.found.subtract(&mut apply.head.objects.get_or_insert_default().results_bytes, bytes, Subject::Indexes);
        account::add(apply, &kept.workflow, -Delta::bytes(bytes))?;
        if find(&apply.rows, &kept.workflow, &kept.id)?.is_some() {
            let row = InvocationRow { outcome: None, ..kept }.encode_to_vec();
            apply.rows.put(Table::Invocations, &tagged(b'i', &[id]), &row)?;
        } else {
            apply.rows.remove(Table::Invocations, &tagged(b'i', &[id]))?;
        }
    }
    Ok(due.len())
}

/// Has a run's call answered with the outcome of a topic.
pub(super) fn wait(apply: &mut Apply<'_>, topic: &Topic, run: &Run, call: u64) -> Refusable<()> {
    let (mut start, end) = prefix_range(&tagged(b'w', &[topic]));
    // From format 8 on there is no limit, and this only prunes. An SDK's loop may wait thousands of times, and counts once.
    let counts_runs = has_large_runs(apply);
    let mut live = 0;
    while live < WAITERS_MAX
        && let Some((mut place, key)) = first_rows(&apply.rows, Table::Invocations, (start, end.clone()), 1)?.pop()
    {
        match waiter(&apply.rows, &place, &key)? {
            None => drop(apply.rows.remove(Table::Invocations, &place)?),
            Some(_) if counts_runs && key == key_of(run) && is_deployed(run) => break,
            Some(_) => {
                live += 1;
                if counts_runs && key != key_of(run) {
                    place[1 + ID_BYTES + 8..].fill(u8::MAX);
                }
            }
        }
        start = Bound::Excluded(place);
    }
    // A promise that was deleted since must not give a new waiter its old value.
    if apply.rows.get(Table::Invocations, &tagged(b'a', &[topic]))?.is_some() || live >= WAITERS_MAX && !counts_runs {
        let what = "the calls that wait for one result or promise".into();
        return Ok(Err(Reject::LimitReached { what, limit: WAITERS_MAX as u64 }));
    }
    let key = tagged(b'w', &[topic, &number_key(run.number), &number_key(call)]);
    apply.rows.put(Table::Invocations, &key, &key_of(run)).map(Ok)
}

/// The calls of a run that wait for a topic, up to `RUN_CHILDREN_MAX`.
pub(super) fn calls_for(rows: &impl Read, topic: &[u8], run: &Run) -> Result<Vec<u64>, Fault> {
    let own = first_rows(
        rows,
        Table::Invocations,
        prefix_range(&tagged(b'w', &[topic, &number_key(run.number)])),
        RUN_CHILDREN_MAX,
    )?;
    own.iter().map(|(place, _)| key_number(&place[place.len() - 8..])).collect()
}

/// A Rust handler has dropped a call, which is not among the run's pending ones any more. Returns the invocation that it
/// has waited for, unless another call still does.
pub(in crate::workflow) fn stop_awaiting(
    apply: &mut Apply<'_>,
    run: &mut Run,
    dropped: &PendingCall,
) -> Result<Option<RunName>, Fault> {
    let topic = &dropped.topic;
    let is_last = run.pending.iter().all(|other| other.topic != topic);
    let callee = row(&apply.rows, topic)?
        .map(|it| RunName { workflow: it.workflow, id: it.id })
        .filter(|it| is_last && run.children.contains(it));
    // A child's end finds its caller by this row.
    if callee.is_none() {
        apply
            .rows
            .remove(Table::Invocations, &tagged(b'w', &[topic, &number_key(run.number), &number_key(dropped.call)]))?;
    }
    run.promises.retain(|other| !is_last || other != topic);
    Ok(callee)
}

/// The call of a waiter's row, unless its run has ended, or has restarted or been reset since.
fn waiter(rows: &impl Read, place: &[u8], key: &[u8]) -> Result<Option<u64>, Fault> {
    let (topic, numbers) = place[1..].split_at(ID_BYTES);
    let (number, call) = (key_number(&numbers[..8])?, key_number(&numbers[8..])?);
    let awaits = |run: &Run| is_deployed(run) || run.pending.iter().any(|it| it.call == call && it.topic == topic);
    let run: Option<Run> = table::find(rows, Table::Runs, key)?;
    Ok(run.filter(|run| run.number == number && !is_ended(run) && awaits(run)).map(|_| call))
}

/// Answers the calls that wait for a topic. `ended` is the run whose result that is; it is taken, and no other is.
///
/// One command answers up to [`WAITERS_MAX`] runs, and leaves the others to [`answer_more`].
pub(super) fn answer_waiters(
    apply: &mut Apply<'_>,
    topic: &[u8],
    outcome: &CallOutcome,
    ended: Option<&Run>,
) -> Result<(), Fault> {
    let unfinished = tagged(b'a', &[topic]);
    if apply.rows.get(Table::Invocations, &unfinished)?.is_some() {
        // All waiters are those of an earlier promise with this name.
        return Ok(());
    }
    let (mut start, end) = prefix_range(&tagged(b'w', &[topic]));
    let copies_max = (WAITERS_MAX * RUN_COMMAND_BYTES_MAX / outcome.encoded_len().max(1)).clamp(1, WAITERS_MAX);
    // The number of the last deployment's run that got a copy, and that entry's position. A run's waits are adjacent.
    let mut copied = None;
    let mut copies = 0;
    while let Some((place, key)) = first_rows(&apply.rows, Table::Invocations, (start, end.clone()), 1)?.pop() {
        start = Bound::Excluded(place.clone());
        let number = key_number(&place[1 + ID_BYTES..][..8])?;
        let same_as = copied.filter(|(run, _)| *run == number).map_or(0, |(_, position)| position);
        copies += usize::from(same_as == 0);
        if copies > copies_max && has_large_runs(apply) {
            apply.rows.put(Table::Invocations, &unfinished, &ended.map(Run::encode_to_vec).unwrap_or_default())?;
            return apply.rows.put(Table::Invocations, &tagged(b'o', &[topic]), &outcome.encode_to_vec());
        }
        let outcome = if same_as == 0 { outcome } else { &CallOutcome::default() };
        apply.rows.remove(Table::Invocations, &place)?;
        ended.iter().try_for_each(|ended| overflow::forget_child(apply, number, ended))?;
        let is_own = ended.is_some_and(|ended| key_of(ended) == key);
        let Some(call) = waiter(&apply.rows, &place, &key)?.filter(|_| !is_own) else { continue };
        let Some(mut run) = take(apply, &key)? else { continue };
        run.children.retain(|child| ended.is_none_or(|it| (&it.workflow, &it.id) != (&child.workflow, &child.id)));
        if has_large_runs(apply) {
            overflow::forget_promise(apply, &mut run, topic)?;
            if same_as == 0 && is_deployed(&run) {
                copied = Some((number, run.entries));
            }
        }
        let name = run.pending.iter().find(|it| it.call == call).map(|it| it.name.clone()).unwrap_or_default();
        let is_cancelled = run.cancelled && ended.is_some_and(|ended| ended.state() == RunState::Cancelled);
        append_result(
            apply,
            &mut run,
            RunEntry { name, is_cancelled, same_as, ..entry_of(apply, Kind::Answer, call, outcome) },
        )?;
        put(apply, &mut run)?;
    }
    Ok(())
}

/// The key of the first topic whose waiters are not all answered.
pub(in crate::workflow) fn unanswered(rows: &impl Read) -> Result<Option<Vec<u8>>, Fault> {
    first_key(rows, Table::Invocations, prefix_range(b"a"))
}

/// Answers further waiters of one topic, unless `most` is 0. Returns the number of topics.
pub(in crate::workflow) fn answer_more(apply: &mut Apply<'_>, most: usize) -> Result<usize, Fault> {
    let Some(place) = unanswered(&apply.rows)?.filter(|_| most > 0) else { return Ok(0) };
    let topic = &place[1..];
    let ended = table::find::<Run>(&apply.rows, Table::Invocations, &place)?.filter(|run| run.number > 0);
    let outcome = table::find(&apply.rows, Table::Invocations, &tagged(b'o', &[topic]))?;
    let outcome = outcome.unwrap_or_else(|| super::failure(410, "the result was lost"));
    apply.rows.remove(Table::Invocations, &place)?;
    apply.rows.remove(Table::Invocations, &tagged(b'o', &[topic]))?;
    answer_waiters(apply, topic, &outcome, ended.as_ref()).map(|()| 1)
}

/// Removes the rows of waiters whose promise will not be completed.
pub(in crate::workflow) fn stop_waiting(apply: &mut Apply<'_>, topic: &[u8], run: &Run) -> Result<(), Fault> {
    let own = prefix_range(&tagged(b'w', &[topic, &number_key(run.number)]));
    let rows = first_rows(&apply.rows, Table::Invocations, own, usize::MAX)?;
    rows.iter().try_for_each(|(place, _)| apply.rows.remove(Table::Invocations, place).map(drop))
}

/// Before format 8, a child that a run started after a reset could take the id of an earlier call, and so overwrite its
/// result. This gives each such idempotency key a failure as its result, so that its call is still not repeated.
pub(crate) fn migrate(apply: &mut Apply<'_>) -> Result<(), Fault> {
    let (mut lost, mut bytes) = (Vec::new(), 0);
    apply.rows.scan(Table::Invocations, prefix_range(b"e"), &mut |place, id| {
        match row(&apply.rows, id)?.filter(|row| row.outcome.is_some()) {
            Some(row) => bytes += row.encoded_len() as u64 + INDEX_BYTES,
            None => lost.push(place.to_vec()),
        }
        Ok(std::ops::ControlFlow::Continue(()))
    })?;
    let outcome = Some(super::failure(410, "the call has ended, and its result was lost"));
    let row = InvocationRow { outcome, ..InvocationRow::default() }.encode_to_vec();
    for place in lost {
        // The hash of the key serves as a new id.
        let id = &place[9..];
        apply.rows.put(Table::Invocations, &place, id)?;
        apply.rows.put(Table::Invocations, &tagged(b'k', &[id]), id)?;
        apply.rows.put(Table::Invocations, &tagged(b'i', &[id]), &row)?;
        bytes += row.len() as u64 + INDEX_BYTES;
    }
    apply.head.objects.iter_mut().for_each(|counters| counters.results_bytes = bytes);
    Ok(())
}
