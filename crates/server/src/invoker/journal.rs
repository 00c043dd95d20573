//! A run's journal as the frames of one attempt: all of it at first, and then the notifications that it gains.
//!
//! Notifications go out in the order of the journal. An SDK decides races by that order, in replay as well.

use std::collections::{BTreeMap, BTreeSet};

use bytes::BytesMut;
use cairn_model::error::{Context as _, Fault};
use cairn_model::proto::restate as wire;
use cairn_model::proto::restate::notification;
use cairn_model::proto::v1::operation::{Kind, State};
use cairn_model::proto::v1::{DurableHandler, HandlerAccess, Operation, Run, RunEntry, run_entry};
use cairn_model::rules::workflow::object::{BUILT_IN, CANCEL_SIGNAL};
use cairn_model::rules::workflow::operation_text;
use cairn_model::table::Read;
use cairn_model::time::WallTime;
use cairn_model::wire::Wire as _;
use cairn_state::workflow::{self, object};
use xxhash_rust::xxh3::xxh3_64;

use super::frame::kind;
use super::{built_in, commands, frame};

/// The state that an attempt begins with. The SDK asks for the rest.
const EAGER_BYTES: usize = 256 * 1024;

/// A command that has not been answered.
struct Open {
    /// The type of its notification.
    kind: u16,
    /// Its answer is an encoded reply.
    is_built_in: bool,
    /// In words; empty for an invocation id.
    what: String,
}

pub(super) struct Journal {
    /// The entries that were there when the attempt began.
    pub(super) replayed: u64,
    /// The entries that have become frames.
    pub(super) sent: u64,
    commands: u32,
    open: BTreeMap<u64, Open>,
    /// The steps whose results the handler has yet to send.
    pub(super) executing: BTreeSet<u64>,
    /// Where the journal last had a value for each name of the state.
    values: BTreeMap<String, u64>,
    /// The steps, and the commands by their index, that this attempt wants acknowledged.
    pub(super) step_acks: BTreeSet<u64>,
    pub(super) command_acks: BTreeSet<u32>,
    /// The commands before this attempt's first, once they are sent.
    pub(super) replayed_commands: u32,
    /// The handler has begun a step, a call or a wait, after which it may have something to compensate.
    has_waited: bool,
}

/// The first frame of an attempt.
pub(super) fn start(rows: &impl Read, run: &Run, handler: &DurableHandler, now: WallTime) -> Result<BytesMut, Fault> {
    let it = run.invocation.clone().unwrap_or_default();
    let (mut page, rest) = match it.access() == HandlerAccess::Stateless || handler.has_lazy_state {
        true => (Vec::new(), Some(String::new())),
        false => object::state_page(rows, (&run.workflow, &it.key), "", EAGER_BYTES)?,
    };
    let is_large = page.pop_if(|only| only.value.as_ref().is_some_and(|value| value.len() > EAGER_BYTES)).is_some();
    let state = page.into_iter().map(|it| wire::start::State { key: it.name, value: it.value.unwrap_or_default() });
    let start = wire::Start {
        id: run.key.clone(),
        debug_id: object::id_of(&run.key),
        known_entries: run.entries as u32,
        state: state.collect(),
        is_state_partial: is_large || rest.is_some(),
        retries: it.failures,
        retrying_ms: now.0.saturating_sub(it.progress_ms),
        // Handlers make idempotency keys of their random numbers.
        random_seed: xxh3_64(&run.key),
        idempotency_key: Some(it.idempotency_key).filter(|key| !key.is_empty()),
        key: it.key,
    };
    let mut out = BytesMut::new();
    frame::put(&mut out, kind::START, &start);
    Ok(out)
}

impl Journal {
    pub(super) fn new(run: &Run) -> Self {
        let (open, executing, values, step_acks, command_acks) = Default::default();
        Self {
            replayed: run.entries,
            sent: 0,
            commands: 0,
            open,
            executing,
            values,
            step_acks,
            command_acks,
            replayed_commands: 0,
            has_waited: false,
        }
    }

    /// Whether the handler has got the whole journal, and has not awaited anything in it but its own state.
    pub(super) fn has_never_waited(&self) -> bool {
        self.sent >= self.replayed && !self.has_waited
    }

    /// Appends the frames of the next page of entries before position `until`.
    pub(super) fn read(&mut self, rows: &impl Read, run: &Run, until: u64, out: &mut BytesMut) -> Result<(), Fault> {
        for entry in workflow::entries(rows, run, self.sent)? {
            // Repeated values make a page longer than its entries.
            if self.sent >= until || out.len() > cairn_model::limits::RUN_PAGE_BYTES {
                break;
            }
            match entry.kind() {
                run_entry::Kind::Start => {
                    let input = wire::Input {
                        headers: commands::pairs(&entry.texts),
                        value: Some(wire::Value { content: entry.value }),
                    };
                    frame::put(out, kind::INPUT, &input);
                    self.commands += 1;
                }
                run_entry::Kind::Command => self.command(rows, run, &entry, out)?,
                _ if entry.same_as > 0 => {
                    let first = workflow::entry(rows, run, entry.same_as)?
                        .ok_or_else(|| Fault::new("an answer repeats an entry that its journal lacks"))?;
                    self.notify(&RunEntry { call: entry.call, ..first }, out);
                }
                _ => self.notify(&entry, out),
            }
            self.sent += 1;
            if self.sent <= self.replayed {
                self.replayed_commands = self.commands;
            }
        }
        Ok(())
    }

    fn command(&mut self, rows: &impl Read, run: &Run, entry: &RunEntry, out: &mut BytesMut) -> Result<(), Fault> {
        let decode =
            |entry: &RunEntry| Operation::decode(entry.value.clone()).context(|| "read a command of a journal".into());
        let mut operation = decode(entry)?;
        self.note_open(&operation);
        self.has_waited |= match &operation.kind {
            Some(Kind::ReadState(_) | Kind::ListState(_) | Kind::SawState(_) | Kind::SawNames(_)) => false,
            Some(Kind::WriteState(_) | Kind::ClearState(_)) => false,
            Some(Kind::Call(call)) => !call.is_send,
            _ => true,
        };
        let index = self.commands;
        self.commands += 1;
        if self.sent >= self.replayed {
            if self.command_acks.remove(&index) {
                frame::put(out, kind::COMMAND_ACK, &wire::Ack { number: index });
            }
            return Ok(());
        }
        match &mut operation.kind {
            Some(Kind::Step(_)) => drop(self.executing.insert(operation.answer)),
            Some(Kind::SawState(State { name, value, is_repeat: true })) => {
                let earlier = self.values.get(name).map(|at| workflow::entry(rows, run, *at)).transpose()?.flatten();
                if let Some(Kind::SawState(state) | Kind::WriteState(state)) =
                    earlier.map(|it| decode(&it)).transpose()?.and_then(|it| it.kind)
                {
                    *value = state.value;
                }
            }
            Some(Kind::SawState(state) | Kind::WriteState(state)) => {
                self.values.insert(state.name.clone(), self.sent);
            }
            _ => {}
        }
        commands::encode(out, operation);
        Ok(())
    }

    fn note_open(&mut self, operation: &Operation) {
        let (kind, mut is_built_in) = (commands::kind_of(operation), false);
        if let Some(Kind::Call(call)) = &operation.kind {
            let id = Open { kind: kind::answer_to(kind::SEND), is_built_in: false, what: String::new() };
            self.open.insert(call.id_answer, id);
            is_built_in = call
                .invoke
                .iter()
                .flat_map(|it| &it.target)
                .any(|target| target.service == BUILT_IN && target.handler != "task");
        }
        if operation.answer > 0 && kind < kind::CUSTOM {
            self.open.insert(
                operation.answer,
                Open { kind: kind::answer_to(kind), is_built_in, what: operation_text(operation) },
            );
        }
    }

    fn notify(&mut self, entry: &RunEntry, out: &mut BytesMut) {
        use notification::{Id, Result};
        let mut outcome = object::outcome_of(entry);
        let (id, kind) = match entry.kind() {
            run_entry::Kind::Cancel => (Id::Signal(CANCEL_SIGNAL), kind::SIGNAL),
            run_entry::Kind::Signal if entry.signal > 0 => (Id::Signal(entry.signal), kind::SIGNAL),
            run_entry::Kind::Signal => (Id::SignalName(entry.name.clone()), kind::SIGNAL),
            _ => {
                let open = self.open.remove(&entry.call);
                self.executing.remove(&entry.call);
                if self.step_acks.remove(&entry.call) {
                    return frame::put(out, kind::STEP_ACK, &wire::Ack { number: entry.call as u32 });
                }
                outcome.value = outcome
                    .value
                    .map(|it| if open.as_ref().is_some_and(|it| it.is_built_in) { built_in::answer(it) } else { it });
                (Id::Completion(entry.call as u32), open.map_or(kind::answer_to(kind::STEP), |open| open.kind))
            }
        };
        let void = Some(Result::Void(wire::Void {}));
        let result = match &outcome.value {
            _ if matches!(entry.kind(), run_entry::Kind::Cancel | run_entry::Kind::Sleep) => void,
            Some(id) if kind == kind::answer_to(kind::SEND) => {
                Some(Result::InvocationId(String::from_utf8_lossy(id).into()))
            }
            Some(names) if kind == kind::answer_to(kind::LIST_STATE) => {
                Some(Result::Keys(wire::Keys { keys: serde_json::from_slice(names).unwrap_or_default() }))
            }
            _ => commands::result(&outcome, (void, Result::Value, Result::Failure)),
        };
        frame::put(out, kind, &wire::Notification { id: Some(id), result });
    }

    /// What a suspended handler may wait for. `later` are the operations that are not in the journal yet.
    pub(super) fn waits_for(&self, later: &[Operation]) -> String {
        const SHOWN: usize = 10;
        let later = later.iter().filter(|it| it.answer > 0).map(operation_text);
        let open = self.open.values().map(|open| open.what.clone()).filter(|what| !what.is_empty());
        match open.chain(later).take(SHOWN).collect::<Vec<_>>().join(", ") {
            all if all.is_empty() => "an awakeable or a signal".into(),
            all => all,
        }
    }
}
