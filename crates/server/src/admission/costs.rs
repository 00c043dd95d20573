//! Estimates what a command will cost from what its caller's commands of that kind have cost. Every member measures
//! them, so a new leader knows.

use std::collections::BTreeMap;
use std::mem::{Discriminant, discriminant};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use cairn_model::io::Clock;
use cairn_model::limits::ADMISSION_WINDOW;
use cairn_model::proto::etcdserverpb::TxnRequest;
use cairn_model::proto::etcdserverpb::request_op::Request;
use cairn_model::proto::v1::Command;
use cairn_model::proto::v1::command::Kind;
use cairn_model::rules::auth::Principal;
use cairn_model::rules::kind::traits;
use cairn_model::time::Monotonic;
use cairn_state::meter::Meter;

/// The caller of members' and workers' commands.
pub(super) const CLUSTER: &str = "(cluster)";
/// Replication and checkpoints are not measured, and are taken to move 100 MB a second.
const NANOS_PER_BYTE: u64 = 10;
/// The load of a caller is that of the current period and the one before. An idle caller is then forgotten.
const PERIOD: Duration = Duration::from_secs(10);

/// A longer time may be a pause of the whole process.
const SAMPLE_MAX: Duration = Duration::from_secs(1);

pub(super) fn caller(command: &Command) -> &str {
    let is_clusters = command.kind.as_ref().is_some_and(|kind| traits(kind).sender.is_member());
    if is_clusters { CLUSTER } else { of_user(&command.user) }
}

/// Tokens, attempts and deployments count as their role, so that a team gets no further share with each.
pub(super) fn of_user(user: &str) -> &str {
    match user {
        "" => "(anonymous)",
        user => Principal::of(user).map_or(user, |principal| principal.role().unwrap_or(CLUSTER)),
    }
}

/// What can be seen of a command's cost without the state.
#[derive(Clone, Copy)]
pub(super) struct Shape {
    class: Class,
    operations: u32,
    pub(super) bytes: u64,
}

/// Commands of one caller whose operations are taken to cost alike.
#[derive(Clone, Copy, PartialEq)]
struct Class {
    /// `None` for the pieces of uploads.
    kind: Option<Discriminant<Kind>>,
    reach: Reach,
    /// The order of magnitude of an operation's bytes.
    size: u32,
}

/// What the work of an operation depends on.
#[derive(Clone, Copy, PartialEq)]
enum Reach {
    Key,
    Rows,
    Range,
    Program,
}

impl Shape {
    pub(super) fn of(kind: &Kind, bytes: usize) -> Self {
        let mut shape = Self {
            class: Class { kind: Some(discriminant(kind)), reach: Reach::Key, size: 0 },
            operations: 0,
            bytes: bytes as u64,
        };
        shape.add(kind);
        shape.operations = shape.operations.max(1);
        shape.class.size = (shape.bytes / u64::from(shape.operations)).max(256).ilog(16);
        shape
    }

    pub(super) fn of_upload(bytes: usize) -> Self {
        Self { class: Class { kind: None, reach: Reach::Key, size: 0 }, operations: 1, bytes: bytes as u64 }
    }

    fn add(&mut self, kind: &Kind) {
        match kind {
            Kind::Put(_) | Kind::LeaseKeepAlive(_) => self.add_keys(&[]),
            Kind::DeleteRange(delete) => self.add_keys(&delete.range_end),
            Kind::Txn(txn) => self.add_txn(txn),
            Kind::Batch(batch) => batch.commands.iter().flat_map(|it| &it.kind).for_each(|kind| self.add(kind)),
            Kind::RecordRuns(request) => {
                self.class.reach = Reach::Rows;
                self.operations = request.records.len() as u32;
            }
            Kind::RunExecutor(_) => self.class.reach = Reach::Program,
            _ => self.class.reach = Reach::Rows,
        }
    }

    fn add_txn(&mut self, txn: &TxnRequest) {
        txn.compare.iter().for_each(|compare| self.add_keys(&compare.range_end));
        for request in txn.success.iter().chain(&txn.failure).flat_map(|it| &it.request) {
            match request {
                Request::RequestPut(_) => self.add_keys(&[]),
                Request::RequestRange(range) => self.add_keys(&range.range_end),
                Request::RequestDeleteRange(delete) => self.add_keys(&delete.range_end),
                Request::RequestTxn(txn) => self.add_txn(txn),
            }
        }
    }

    fn add_keys(&mut self, range_end: &[u8]) {
        self.operations += 1;
        if !range_end.is_empty() {
            self.class.reach = Reach::Range;
        }
    }

    fn transfer(self) -> Duration {
        Duration::from_nanos(self.bytes * NANOS_PER_BYTE)
    }
}

impl Reach {
    /// The cost of an operation before any was measured. An open-ended one goes alone.
    fn unmeasured(self) -> Duration {
        match self {
            Self::Key => Duration::from_micros(50),
            Self::Rows => Duration::from_millis(1),
            Self::Range | Self::Program => ADMISSION_WINDOW,
        }
    }

    /// The least cost of a command. It bounds how many are admitted before a sudden rise is measured.
    fn least(self) -> Duration {
        match self {
            Self::Key => ADMISSION_WINDOW / 16_384,
            Self::Rows | Self::Program => ADMISSION_WINDOW / 2_048,
            Self::Range => ADMISSION_WINDOW / 48,
        }
    }
}

#[derive(Clone, Copy)]
pub(super) struct Estimate {
    pub(super) cost: Duration,
    /// Otherwise it is a guess from the command's shape.
    pub(super) is_measured: bool,
}

pub(crate) struct Costs {
    clock: Arc<dyn Clock>,
    measured: Mutex<Measured>,
}

#[derive(Default)]
struct Measured {
    period_began: Monotonic,
    callers: BTreeMap<String, OfCaller>,
}

#[derive(Default)]
struct OfCaller {
    /// The moving average of an operation's time.
    averages: Vec<(Class, Duration)>,
    /// The work of the period before, and of this one.
    work: [Duration; 2],
}

impl Costs {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, measured: Mutex::default() }
    }

    pub(super) fn estimate(&self, caller: &str, shape: Shape) -> Estimate {
        let average =
            self.lock().callers.get(caller).and_then(|it| Some(it.averages.iter().find(|it| it.0 == shape.class)?.1));
        let reach = shape.class.reach;
        let guess = (reach.unmeasured() * shape.operations).min(ADMISSION_WINDOW);
        let cost = average.map_or(guess, |each| each * shape.operations).max(reach.least()) + shape.transfer();
        Estimate { cost, is_measured: average.is_some() }
    }

    pub(super) fn note_upload(&self, caller: &str, shape: Shape) {
        self.lock().of(caller, self.clock.now()).work[1] += shape.transfer();
    }

    /// Each caller's seconds of work for each second.
    pub(super) fn loads(&self) -> Vec<(String, f64)> {
        let now = self.clock.now();
        let mut measured = self.lock();
        measured.advance(now);
        let span = PERIOD + now.since(measured.period_began);
        measured
            .callers
            .iter()
            .map(|(name, it)| (name.clone(), (it.work[0] + it.work[1]).div_duration_f64(span)))
            .collect()
    }

    fn lock(&self) -> MutexGuard<'_, Measured> {
        self.measured.lock().expect("no code panics while it holds the costs")
    }
}

impl Measured {
    fn of(&mut self, caller: &str, now: Monotonic) -> &mut OfCaller {
        self.advance(now);
        if !self.callers.contains_key(caller) {
            self.callers.insert(caller.into(), OfCaller::default());
        }
        self.callers.get_mut(caller).expect("it was just inserted")
    }

    fn advance(&mut self, now: Monotonic) {
        let age = now.since(self.period_began);
        if age >= PERIOD {
            self.period_began = now;
            self.callers.retain(|_, caller| {
                caller.work = [caller.work[1], Duration::ZERO];
                age < 2 * PERIOD && !caller.work[0].is_zero()
            });
        }
    }
}

impl Meter for Costs {
    fn begin(&self) -> Monotonic {
        self.clock.now()
    }

    fn end(&self, began: Monotonic, command: &Command, bytes: usize) {
        let Some(kind) = &command.kind else { return };
        let now = self.clock.now();
        let shape = Shape::of(kind, bytes);
        let mut measured = self.lock();
        let caller = measured.of(caller(command), now);
        let took = now.since(began).min(SAMPLE_MAX);
        caller.work[1] += took + shape.transfer();
        let each = took / shape.operations;
        match caller.averages.iter_mut().find(|it| it.0 == shape.class) {
            Some((_, average)) => *average = (*average * 15 + each) / 16,
            None => caller.averages.push((shape.class, each)),
        }
    }
}
