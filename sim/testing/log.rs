//! Reads the log of a user's test as the members apply it: for stuck runs, and for executors that are not deterministic.
//!
//! The digests of the states decide whether two applications of an entry differ. A wrapper around each executor only
//! explains that, by the first command whose effects differ.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry as Slot;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_model::consensus::Status;
use cairn_model::entry::{Body, Entry, Outcome};
use cairn_model::error::Reject;
use cairn_model::executor::Rows;
use cairn_model::executor::attempt::{Attempt, Difference, difference};
use cairn_model::executor::untyped::Untyped;
use cairn_model::ids::{Incarnation, Index, NodeId, Term};
use cairn_model::io::{Io, MemoryDisk};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::run_record::Kind as Said;
use cairn_model::proto::v1::{Command, ExecutorReply};
use cairn_model::rules::task::cut;
use cairn_node::NodeBuilder;
use cairn_raft::manager::Observer;
use cairn_state::executor::Registry;
use cairn_state::machine::State;
use prost::Message as _;

use super::Configure;
use super::run::Failure;
use crate::oracle::digest::EQUAL_DIGESTS;
use crate::oracle::watch::Watch;

/// So much later, the year, the month, the day of the week and the time of day all differ.
const LATER: Duration = Duration::from_secs(((400 * 24 + 1) * 60 + 1) * 60 + 1);
/// A message shows so many bytes of a command or a value.
const SHOWN_BYTES: usize = 300;

pub(super) struct Log {
    watch: Arc<Watch>,
    /// Each entry with the digest after its first application.
    entries: Mutex<Vec<(Entry, u64)>>,
    stuck_runs: Mutex<Vec<Failure>>,
    attempts: Arc<Mutex<Attempts>>,
}

#[derive(Default)]
struct Attempts {
    /// The first application of each command, and where it was. The key is its entry, its executor, and its position
    /// among that executor's commands in the entry.
    first: BTreeMap<(u64, &'static str, u32), (String, Attempt)>,
    difference: Option<Failure>,
}

impl Observer for Log {
    fn on_applied(&self, life: (NodeId, Incarnation), entry: &Entry, outcome: &Outcome) {
        self.watch.on_applied(life, entry, outcome);
        let mut entries = self.entries.lock().unwrap();
        if entry.index.0 == entries.len() as u64 + 1 {
            entries.push((entry.clone(), outcome.digest));
            self.note_stuck_runs(entry);
        }
    }

    fn on_installed(&self, life: (NodeId, Incarnation), applied: (Index, Term), digest: u64) {
        self.watch.on_installed(life, applied, digest);
    }

    fn on_status(&self, life: (NodeId, Incarnation), status: &Status) {
        self.watch.on_status(life, status);
    }
}

impl Log {
    pub(super) fn new(watch: Arc<Watch>) -> Self {
        Self { watch, entries: Mutex::default(), stuck_runs: Mutex::default(), attempts: Arc::default() }
    }

    fn note_stuck_runs(&self, entry: &Entry) {
        let Body::Commands { commands, .. } = &entry.body else { return };
        for command in commands {
            let Ok(Command { kind: Some(Kind::RecordRuns(request)), .. }) = Command::decode(&**command) else {
                continue;
            };
            for record in request.records {
                if let (Some(run), Some(Said::Stuck(why))) = (record.run, record.kind) {
                    let text = format!("the run {}/{} is stuck: {why}", run.workflow, run.id);
                    self.stuck_runs.lock().unwrap().push(Failure::new(format!("stuck {}", run.workflow), text));
                }
            }
        }
    }

    /// The runs that hosts have reported as stuck since the last call.
    pub(super) fn take_stuck_runs(&self) -> Vec<Failure> {
        std::mem::take(&mut self.stuck_runs.lock().unwrap())
    }

    /// Wraps the executors of a member that is about to start.
    pub(super) fn watch_executors(&self, member: &str, executors: &mut Registry) {
        for (name, _, code) in executors.codes_mut() {
            let inner = code.clone();
            *code = self.spy(name, format!("on {member}"), Box::new(move || inner.clone()));
        }
    }

    fn spy(&self, name: &'static str, place: String, code: Code) -> Arc<dyn Untyped> {
        Arc::new(Spy { name, place, code, position: Mutex::default(), attempts: self.attempts.clone() })
    }

    /// Why the members' states differ, if they do.
    pub(super) fn difference(&self) -> Option<Failure> {
        let violation = self.watch.violations.all().into_iter().find(|it| it.oracle == EQUAL_DIGESTS)?;
        Some(self.explain(&violation.what))
    }

    fn explain(&self, fallback: &str) -> Failure {
        let difference = self.attempts.lock().unwrap().difference.clone();
        difference.unwrap_or_else(|| Failure::new("states", fallback))
    }

    /// Applies the whole log again, much later, and with a new executor for each command. That finds an executor which
    /// reads the date, or keeps state in its fields. All hosts must be off.
    pub(super) fn apply_again(&self, versions: &[Configure], io: &Io) -> Option<Failure> {
        if self.attempts.lock().unwrap().first.is_empty() {
            return None;
        }
        madsim::time::advance(LATER);
        let mut all = Registry::default();
        for configure in versions {
            let (configure, io) = (configure.clone(), io.clone());
            let registered = Arc::new(move || {
                let address = "replay:1".parse().expect("a name and a port");
                std::mem::take(configure(NodeBuilder::new(io.clone(), address)).executors_mut())
            });
            let mut executors = registered();
            for (at, (name, _, code)) in executors.codes_mut().enumerate() {
                let registered = registered.clone();
                let fresh =
                    move || registered().codes_mut().nth(at).expect("each start has the same executors").2.clone();
                *code = self.spy(name, "in a replay, 400 days later and with a new executor".into(), Box::new(fresh));
            }
            all.append(executors);
        }
        let state = State::open(Arc::new(MemoryDisk::default()), Index(0)).and_then(|state| state.with_executors(all));
        let mut state = state.expect("a state in memory opens");
        let (entries, digests): (Vec<_>, Vec<_>) =
            std::mem::take(&mut *self.entries.lock().unwrap()).into_iter().unzip();
        let mut applied = 0;
        while applied < entries.len() {
            let outcomes = match state.apply(&entries[applied..]) {
                Ok(outcomes) => outcomes,
                Err(fault) => return Some(self.explain(&format!("the log cannot be applied again: {fault}"))),
            };
            for outcome in outcomes {
                if outcome.digest != digests[applied] {
                    return Some(
                        self.explain(&format!("a replay of the log has another state at entry {}", applied + 1)),
                    );
                }
                applied += 1;
            }
        }
        None
    }
}

/// Returns the executor for the next request.
type Code = Box<dyn Fn() -> Arc<dyn Untyped> + Send + Sync>;

/// An executor that compares what each command does with its first application anywhere.
struct Spy {
    name: &'static str,
    place: String,
    code: Code,
    /// The entry of the last command, and that command's position.
    position: Mutex<(u64, u32)>,
    attempts: Arc<Mutex<Attempts>>,
}

impl Untyped for Spy {
    fn apply(&self, rows: &mut Rows<'_>, command: &[u8]) -> Result<ExecutorReply, Reject> {
        let result = (self.code)().apply(rows, command);
        let mut position = self.position.lock().unwrap();
        *position = (rows.entry(), if position.0 == rows.entry() { position.1 + 1 } else { 0 });
        if let Some(attempt) = rows.attempt(result.clone()) {
            self.compare((position.0, self.name, position.1), command, attempt);
        }
        result
    }

    fn query(&self, rows: &Rows<'_>, query: &[u8]) -> Result<ExecutorReply, Reject> {
        (self.code)().query(rows, query)
    }
}

impl Spy {
    fn compare(&self, key: (u64, &'static str, u32), command: &[u8], attempt: Attempt) {
        let attempts = &mut *self.attempts.lock().unwrap();
        let (place, first) = match attempts.first.entry(key) {
            Slot::Vacant(slot) => {
                slot.insert((self.place.clone(), attempt));
                return;
            }
            Slot::Occupied(slot) => &*slot.into_mut(),
        };
        let Some(Difference { what, values }) = difference([first, &attempt]) else { return };
        let [one, other] = excerpts(&values);
        let kind = format!("executor {} is not deterministic", self.name);
        let again = if *place == self.place { " after its restart" } else { "" };
        let text = format!(
            "{kind}: after the command {}, {what} is {one} {place}, and {other} {}{again}",
            cut(&String::from_utf8_lossy(command), SHOWN_BYTES),
            self.place
        );
        attempts.difference.get_or_insert(Failure::new(kind, text));
    }
}

/// The parts of two values around their first difference.
fn excerpts(values: &[String; 2]) -> [String; 2] {
    let common = values[0].bytes().zip(values[1].bytes()).take_while(|(one, other)| one == other).count();
    let is_long = values.iter().any(|value| value.len() > SHOWN_BYTES);
    let start = if is_long { values[0].floor_char_boundary(common.saturating_sub(SHOWN_BYTES / 6)) } else { 0 };
    values.each_ref().map(|value| {
        let shown = cut(&value[start..], if is_long { SHOWN_BYTES / 3 } else { SHOWN_BYTES });
        let gap = |is_cut| if is_cut { "…" } else { "" };
        format!("{}{shown}{}", gap(start > 0), gap(start + shown.len() < value.len()))
    })
}

#[test]
fn long_values_are_shown_where_they_differ() {
    let values = ["é", "è"].map(|letter| format!("{}{letter}{}", "€".repeat(500), "x".repeat(500)));
    let [one, other] = excerpts(&values);
    assert!(one.starts_with("…€") && one.contains("€éx") && other.contains("€èx") && other.ends_with("x…"), "{one}");
    assert_eq!(excerpts(&["1".into(), "12".into()]), ["1", "12"]);
}
