//! What a run has reached, for the [search](crate::search). Covered lines level off where the loads end, so this records
//! abstract states instead (Gulcan et al., "Model-Guided Fuzzing of Distributed Systems", 2025).
//!
//! | feature | example |
//! |---|---|
//! | a mark, with the order of magnitude of its count | a snapshot was installed 4 to 15 times |
//! | the fields that a command and its reply have | the leader has retired and begun instances in one decision |
//! | two successive events of one job | a rollback after a promotion |
//! | a mark or a decision, after the last fault or verb | a lease has ended after a pause |

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash, Hasher};
use std::sync::LazyLock;

use cairn_model::entry::{Body, Entry, Outcome};
use cairn_model::proto::{descriptors, v1};
use cairn_state::machine::StateReader;
use cairn_state::{command, event};
use madsim::time::TimeHandle;
use prost::Message as _;
use prost::encoding::{DecodeContext, decode_key, decode_varint, skip_field};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;

/// The hash of an abstract state.
pub type Feature = u32;

/// What a run has reached.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reach {
    /// Each feature, and when it was first reached: in milliseconds, or in steps of a plan of the control plane.
    pub features: Vec<(Feature, u32)>,
    /// When the plan's faults began, in milliseconds.
    pub faults_began: u32,
    /// The labels of the random streams that its clients have used.
    pub clients: BTreeSet<String>,
}

/// The record of the run on this thread.
#[derive(Default)]
struct Recorder {
    reach: Reach,
    features: BTreeMap<Feature, u32>,
    /// The last fault or verb.
    context: u32,
    /// `None` if moments are times.
    step: Option<u32>,
    last_entry: u64,
    last_event: u64,
    /// The code of each job's last event.
    job_events: BTreeMap<String, String>,
}

thread_local! {
    /// Each run has a thread of its own.
    static RECORDER: RefCell<Option<Recorder>> = const { RefCell::new(None) };
    static IS_ON: Cell<bool> = const { Cell::new(false) };
}

/// Records what `run` reaches on this thread, if that is wanted.
pub(crate) fn record<T>(is_wanted: bool, run: impl FnOnce() -> T) -> (T, Reach) {
    IS_ON.set(is_wanted);
    RECORDER.set(is_wanted.then(Recorder::default));
    let result = run();
    IS_ON.set(false);
    let Recorder { reach, features, .. } = RECORDER.take().unwrap_or_default();
    (result, Reach { features: features.into_iter().collect(), ..reach })
}

fn with(body: impl FnOnce(&mut Recorder)) {
    if IS_ON.get() {
        RECORDER.with_borrow_mut(|recorder| recorder.as_mut().map(body));
    }
}

pub(crate) fn hash(what: impl Hash) -> u32 {
    let mut hasher = Xxh3::new();
    what.hash(&mut hasher);
    hasher.finish() as u32
}

fn now_ms() -> u32 {
    TimeHandle::try_current().map_or(0, |time| time.elapsed().as_millis() as u32)
}

impl Recorder {
    fn add(&mut self, feature: Feature) {
        let step = self.step;
        self.features.entry(feature).or_insert_with(|| step.unwrap_or_else(now_ms));
    }

    fn add_in_context(&mut self, feature: Feature) {
        self.add(feature);
        self.add(feature ^ self.context);
    }
}

/// A fault or a verb begins. Only its kind may be in `context`.
pub(crate) fn set_context(context: impl Hash) {
    with(|recorder| recorder.context = hash(context));
}

/// A step of a plan of the control plane begins.
pub(crate) fn set_step(step: usize) {
    with(|recorder| recorder.step = Some(step as u32));
}

pub(crate) fn note_faults_begin() {
    with(|recorder| recorder.reach.faults_began = now_ms());
}

pub(crate) fn note_client(label: &str) {
    with(|recorder| _ = recorder.reach.clients.insert(label.into()));
}

/// A mark has been hit, `count` times in all.
pub(super) fn note_mark(name: &str, count: u64) {
    with(|recorder| {
        recorder.add_in_context(hash(name));
        if count.is_power_of_two() {
            recorder.add(hash((name, count.ilog2() / 2)));
        }
    });
}

/// An entry has been applied, perhaps not for the first time.
pub(crate) fn note_entry(entry: &Entry, outcome: &Outcome) {
    static KINDS: LazyLock<[BTreeSet<u32>; 2]> = LazyLock::new(|| ["cairn.v1.Command", "cairn.v1.Reply"].map(kinds_of));
    with(|recorder| {
        let Body::Commands { commands, .. } = &entry.body else { return };
        if entry.index.0 <= recorder.last_entry {
            return;
        }
        recorder.last_entry = entry.index.0;
        for (request, reply) in commands.iter().zip(&outcome.replies) {
            let (asked, answered) = (shape(request, &KINDS[0]), shape(reply, &KINDS[1]));
            // A refusal says little about the command's other fields.
            if answered.map(|(kind, _)| kind) != asked.map(|(kind, _)| kind)
                && let Ok(reply) = v1::Reply::decode(&**reply)
                && let Some(v1::reply::Kind::Rejection(rejection)) = &reply.kind
            {
                let code = rejection.detail.as_ref().map(|detail| &detail.code);
                let why = command::refused(&reply).map(std::mem::discriminant);
                recorder.add(hash((asked.map(|(kind, _)| kind), why, code)));
            } else {
                recorder.add(hash((asked, answered)));
                if asked.is_some_and(|(kind, _)| kind == *DECISION) {
                    recorder.add_in_context(hash(asked));
                }
            }
        }
    });
}

/// The field of a command that is the leader's decision about a service.
static DECISION: LazyLock<u32> = LazyLock::new(|| {
    let command = descriptors().get_message_by_name("cairn.v1.Command").expect("it is in the protocol");
    command.get_field_by_name("change_instances").expect("it is a kind of command").number()
});

/// The fields of a message's oneof `kind`.
fn kinds_of(message: &str) -> BTreeSet<u32> {
    let message = descriptors().get_message_by_name(message).expect("it is in the protocol");
    let kinds = message.oneofs().find(|oneof| oneof.name() == "kind").expect("commands and replies have a kind");
    kinds.fields().map(|field| field.number()).collect()
}

/// The kind of an encoded command or reply, and a bit for each field that it sets.
fn shape(mut message: &[u8], kinds: &BTreeSet<u32>) -> Option<(u32, u64)> {
    loop {
        let (kind, wire_type) = decode_key(&mut message).ok()?;
        if !kinds.contains(&kind) {
            skip_field(wire_type, kind, &mut message, DecodeContext::default()).ok()?;
            continue;
        }
        let length = decode_varint(&mut message).ok()?;
        let (mut inner, mut fields) = (message.get(..length as usize)?, 0);
        while let Ok((field, wire_type)) = decode_key(&mut inner) {
            skip_field(wire_type, field, &mut inner, DecodeContext::default()).ok()?;
            fields |= 1 << (field % 64);
        }
        return Some((kind, fields));
    }
}

/// Reads the events since the last call.
pub(crate) fn note_events(state: &StateReader) {
    with(|recorder| {
        let Ok((head, rows)) = state.view() else { return };
        if head.events <= recorder.last_event {
            return;
        }
        let asked = v1::ListEvents { after: recorder.last_event, ..Default::default() };
        for event in event::list(&rows, &asked).unwrap_or_default().events {
            recorder.last_event = event.number;
            let code = event.detail.map_or(event.kind, |detail| detail.code);
            recorder.add(hash(&code));
            if !event.job.is_empty() {
                let before = recorder.job_events.insert(event.job, code.clone());
                recorder.add(hash((before, code)));
            }
        }
    });
}
