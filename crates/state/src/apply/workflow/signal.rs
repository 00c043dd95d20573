//! Signals, their idempotency keys, and those that a handler has not taken.

use bytes::Bytes;
use cairn_model::error::{Fault, Reject};
use cairn_model::limits::{RUN_SIGNAL_KEYS_MAX, UNREAD_NAMES_MAX, UNREAD_PLACES_MAX, WORKFLOW_NAME_BYTES_MAX};
use cairn_model::proto::v1::run_record::Kind as Said;
use cairn_model::proto::v1::{ChangeRunReply, Run, RunEntry, RunRecord, SignalRun, UnreadSignals, run_entry};
use cairn_model::rules::workflow::signals::add_unread;
use cairn_model::rules::workflow::{Bounds, is_ended};
use cairn_model::rules::{format, task};
use xxhash_rust::xxh3::xxh3_128;

use super::change::{check_live, handler_of, start};
use super::retention;
use super::run::{append, is_durable, missing, put, take};
use crate::apply::Apply;
use crate::error::{ApplyError, conflict};
use crate::rows::namespace::account::Growth;
use crate::rows::workflow::{find, tail};
use crate::schema::{EntryKey, RunKey, SIGNAL_KEYS, SIGNAL_ORDER, SignalKey};
use crate::wording::frozen;

/// Appends a signal to the journal of the run that `new` names, or that it becomes.
pub(super) fn signal(apply: &mut Apply<'_>, new: Run, signal: &SignalRun) -> Result<ChangeRunReply, ApplyError> {
    let workflow = new.workflow.clone();
    let id = new.id.clone();
    let key = RunKey::of(&new);
    let hashes = if is_durable(apply) { Hashes::of(signal) } else { None };
    if let Some(hashes) = &hashes
        && let Some(run) = find(&apply.rows, &workflow, &id)?
        && let Some(earlier) = SIGNAL_KEYS.get(&apply.rows, SignalKey { run: run.number, hash: hashes.key })?
    {
        sometimes!("a signal came again with its idempotency key");
        let reused = frozen::run::signal_key_reused(&workflow, &id, &signal.idempotency_key);
        let repeat = ChangeRunReply { number: run.number, started: false, is_repeat: true };
        return if earlier == hashes.signal { Ok(repeat) } else { conflict(reused) };
    }
    if retention::checks_first(apply) {
        check_receiver(apply, &new, signal)?;
    }
    retention::make_room(apply, &workflow, Growth::Signal(signal.value.len() as u64))?;
    let mut started = false;
    if let Some(input) = &signal.start
        && find(&apply.rows, &workflow, &id)?.is_none()
    {
        start(apply, new, input)?;
        started = true;
    }
    let Some(run) = find(&apply.rows, &workflow, &id)? else { return Err(missing(&workflow, &id).into()) };
    check_open(apply, &run, signal)?;
    let Some(mut run) = take(apply, &key)? else { return Err(missing(&workflow, &id).into()) };
    let kind = run_entry::Kind::Signal.into();
    let name = signal.name.clone();
    if lists_unread(apply, &run) {
        add_unread(&mut run.unread_signals, &name, run.entries);
    }
    let value = Bytes::copy_from_slice(&signal.value);
    append(apply, &mut run, RunEntry { kind, name, value, ..RunEntry::default() })?;
    if let Some(hashes) = &hashes {
        remember(apply, &mut run, hashes)?;
    }
    put(apply, &mut run)?;
    Ok(ChangeRunReply { number: run.number, started, is_repeat: false })
}

/// Checks that the run which `new` names takes the signal, or can be started for it.
fn check_receiver(apply: &Apply<'_>, new: &Run, signal: &SignalRun) -> Result<(), ApplyError> {
    match find(&apply.rows, &new.workflow, &new.id)? {
        Some(run) => Ok(check_open(apply, &run, signal)?),
        None if signal.start.is_some() => {
            check_live(apply)?;
            handler_of(apply, new).map(drop)
        }
        None => Err(missing(&new.workflow, &new.id).into()),
    }
}

fn check_open(apply: &Apply<'_>, run: &Run, signal: &SignalRun) -> Result<(), Reject> {
    // Senders know the refusal by its text, and must treat both cases alike.
    if is_ended(run) || run.are_signals_closed {
        return Err(Reject::Conflict(frozen::run::ended(&run.workflow, &run.id)));
    }
    check_room(apply, run, signal.value.len())
}

/// The host of a handler's call does not report what that has taken.
fn lists_unread(apply: &Apply<'_>, run: &Run) -> bool {
    apply.has(format::UNREAD_SIGNALS) && run.invocation.is_none()
}

/// Stores the signals that a host reports as unread, and those that have come since.
pub(super) fn note_unread(apply: &Apply<'_>, run: &mut Run, record: &RunRecord) -> Result<(), Fault> {
    // A host that has not replayed the journal has seen nothing.
    if !lists_unread(apply, run) || record.seen == 0 {
        return Ok(());
    }
    let bounded = |unread: &UnreadSignals| UnreadSignals {
        name: task::cut(&unread.name, WORKFLOW_NAME_BYTES_MAX).into(),
        count: unread.count,
        places: unread.places.iter().copied().take(UNREAD_PLACES_MAX).collect(),
    };
    run.unread_signals = record.unread_signals.iter().take(UNREAD_NAMES_MAX).map(bounded).collect();
    // A handler that goes on will see those, and its host then reports again.
    if matches!(record.kind, Some(Said::End(_))) && record.seen < run.entries {
        for (place, entry) in (record.seen..).zip(tail(&apply.rows, run, record.seen)?) {
            if entry.kind() == run_entry::Kind::Signal {
                add_unread(&mut run.unread_signals, &entry.name, place);
            }
        }
    }
    Ok(())
}

/// The last tenth of a journal is reserved for a workflow's own records. A call gets its signal even so, and fails at its
/// limit, because it would otherwise hold its object for ever.
pub(super) fn check_room(apply: &Apply<'_>, run: &Run, bytes: usize) -> Result<(), Reject> {
    let most = Bounds::of(run, apply.head.format);
    let tenths = if run.invocation.is_some() && most == Bounds::LARGE { 11 } else { 9 };
    if run.entries >= most.entries / 10 * tenths || run.bytes + bytes as u64 > most.bytes / 10 * tenths {
        let what = frozen::run::journal_nearly_full(&run.workflow, &run.id, run.entries);
        return Err(Reject::Conflict(frozen::run::no_more_signals(&what, run.bytes)));
    }
    Ok(())
}

/// What is remembered of a signal with an idempotency key.
struct Hashes {
    key: [u8; 16],
    signal: [u8; 16],
}

impl Hashes {
    fn of(signal: &SignalRun) -> Option<Self> {
        (!signal.idempotency_key.is_empty()).then(|| Self {
            key: xxh3_128(signal.idempotency_key.as_bytes()).to_be_bytes(),
            signal: xxh3_128(&[signal.name.as_bytes(), &[0], &signal.value].concat()).to_be_bytes(),
        })
    }
}

/// Stores an idempotency key, in place of the oldest if the run has `RUN_SIGNAL_KEYS_MAX`.
fn remember(apply: &mut Apply<'_>, run: &mut Run, hashes: &Hashes) -> Result<(), Fault> {
    let slot = SIGNAL_ORDER.at(EntryKey { run: run.number, position: run.signal_keys % RUN_SIGNAL_KEYS_MAX });
    if let Some(oldest) = slot.get(&apply.rows)? {
        SIGNAL_KEYS.remove(&mut apply.rows, SignalKey { run: run.number, hash: oldest })?;
    }
    run.signal_keys += 1;
    slot.put(&mut apply.rows, &hashes.key)?;
    SIGNAL_KEYS.put(&mut apply.rows, SignalKey { run: run.number, hash: hashes.key }, &hashes.signal)
}

pub(super) fn forget_keys(apply: &mut Apply<'_>, run: &Run) -> Result<(), Fault> {
    let count = run.signal_keys.min(RUN_SIGNAL_KEYS_MAX) as usize;
    for row in SIGNAL_ORDER.under(run.number).take(&apply.rows, count)? {
        row.slot.remove(&mut apply.rows)?;
    }
    for row in SIGNAL_KEYS.under(run.number).take(&apply.rows, count)? {
        row.slot.remove(&mut apply.rows)?;
    }
    Ok(())
}
