//! Admission of commands to the log, by their cost.
//!
//! The log is one queue, so a command waits for all work before it. Admission keeps that work short: each lane has a
//! window of estimated time, and further commands wait here, where their order can still be chosen. The lanes do not
//! wait for each other. Within one, callers get equal time.
//!
//! A follower admits what it forwards in the same way, so that no flood fills its calls to the leader. The leader's own
//! commands need no admission.
//!
//! Uploads bypass the log, and share the blobs' thread. Their pieces wait in a lane of the same kind.
//!
//! | file | owns |
//! |---|---|
//! | this one | which lane a command takes, and its wait |
//! | `costs` | what the commands of each caller have cost, and will |
//! | `overload` | whether the waits are a lasting overload |
//! | `queue` | one lane's window and fair queue, without I/O |

mod costs;
mod overload;
mod queue;

use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use cairn_model::ids::Term;
use cairn_model::io::Clock;
use cairn_model::limits::ADMISSION_WINDOW;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{CallerLoad, ChangeActors, change_actors};
use cairn_model::time::Monotonic;
use cairn_state::command::Checked;
use tokio::sync::oneshot;

use self::costs::{Costs, Estimate, Shape};
use self::overload::Waits;
use self::queue::Queue;

/// From this cost on, a command takes the costly lane.
const COSTLY: Duration = Duration::from_millis(2);
/// How many commands whose cost is a guess fill a window.
const GUESSES_MAX: u32 = 8;
/// A follower that lags more is faulty or catching up, and slows nothing down.
const FOLLOWER_LAG_MAX: Duration = Duration::from_secs(5);
/// How many callers are reported.
const HEAVIEST: usize = 5;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lane {
    /// Workers' renewals and reports, and root's commands that stop a caller.
    Urgent,
    /// Leases on keys, sessions, workflow hosts and actor nodes.
    Renewal,
    Cheap,
    Costly,
    /// Pieces of blobs.
    Upload,
}

impl Lane {
    /// A command's part of the window. A guess may be far too low, so few commands go until one has been measured. The
    /// other lanes have no such commands, and a follower never applies, or measures, most renewals.
    fn charge(self, Estimate { cost, is_measured }: Estimate) -> Duration {
        match self {
            Self::Cheap | Self::Costly if !is_measured => cost.max(ADMISSION_WINDOW / GUESSES_MAX),
            _ => cost,
        }
    }
}

/// The lanes of commands, which come before that of uploads.
pub(crate) const LANES: usize = Lane::Upload as usize;

/// A member's admission.
pub struct Admission {
    pub(crate) costs: Arc<Costs>,
    lanes: [Mutex<Queue<Waiter>>; LANES + 1],
    waits: Mutex<Waits>,
}

struct Waiter {
    shape: Shape,
    grant: oneshot::Sender<Permit>,
}

/// A command's part of its lane's window.
pub struct Permit {
    admission: Option<Arc<Admission>>,
    pub(crate) lane: Lane,
    term: Term,
    cost: Duration,
    /// The lane's admitted work at that time, with this command.
    pub(crate) lane_work: Duration,
}

impl Permit {
    /// The lags of a follower's state machine for which the leader holds this command back.
    pub(crate) fn holding_lags(&self) -> Range<Duration> {
        match self.lane {
            Lane::Cheap | Lane::Costly => ADMISSION_WINDOW + self.cost.max(ADMISSION_WINDOW)..FOLLOWER_LAG_MAX,
            Lane::Urgent | Lane::Renewal | Lane::Upload => Range::default(),
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if let Some(admission) = &self.admission {
            let mut queue = admission.lock(self.lane);
            queue.release(self.term, self.cost);
            admission.grant(self.lane, queue);
        }
    }
}

/// What becomes of a command.
pub(crate) enum Entry {
    Admitted(Permit),
    Waits(oneshot::Receiver<Permit>),
    Refused,
}

impl Admission {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self { costs: Arc::new(Costs::new(clock)), lanes: Default::default(), waits: Mutex::default() })
    }

    pub(crate) fn enter(self: &Arc<Self>, command: &Checked, term: Term, is_root: impl Fn() -> bool) -> Entry {
        let caller = costs::caller(command.command());
        let shape = Shape::of(command.kind(), command.encoded().len());
        let estimate = self.costs.estimate(caller, shape);
        let lane = match command.kind() {
            _ if caller == costs::CLUSTER => Lane::Urgent,
            Kind::LeaseKeepAlive(_) | Kind::OpenSession(_) | Kind::KeepSession(_) | Kind::CloseSession(_) => {
                Lane::Renewal
            }
            Kind::ChangeActors(ChangeActors { change: Some(change_actors::Change::Renew(_)), .. }) => Lane::Renewal,
            Kind::KeepHost(keep) if keep.serves.is_empty() => Lane::Renewal,
            Kind::ChangeAuth(_)
            | Kind::ChangeAccess(_)
            | Kind::StopJob(_)
            | Kind::StopTask(_)
            | Kind::SetWorkerStatus(_)
            | Kind::Alarm(_)
                if is_root() =>
            {
                Lane::Urgent
            }
            _ if estimate.cost < COSTLY => Lane::Cheap,
            _ => Lane::Costly,
        };
        self.lock(lane).note_term(term);
        self.enter_lane(lane, caller, shape, estimate)
    }

    /// Waits for the turn of a piece that `user` uploads. The caller holds the permit while it stores the piece.
    /// Without `is_first` it is never refused, so that an upload which has begun can end.
    pub async fn admit_upload(self: &Arc<Self>, user: &str, bytes: usize, is_first: bool) -> Option<Permit> {
        let (caller, shape) = (costs::of_user(user), Shape::of_upload(bytes));
        if is_first && self.lock(Lane::Upload).is_full(caller, shape.bytes) {
            return None;
        }
        self.costs.note_upload(caller, shape);
        match self.enter_lane(Lane::Upload, caller, shape, self.costs.estimate(caller, shape)) {
            Entry::Admitted(permit) => Some(permit),
            Entry::Waits(granted) => granted.await.ok(),
            Entry::Refused => None,
        }
    }

    fn enter_lane(self: &Arc<Self>, lane: Lane, caller: &str, shape: Shape, estimate: Estimate) -> Entry {
        let cost = lane.charge(estimate);
        let mut queue = self.lock(lane);
        if queue.try_pass(cost) {
            return Entry::Admitted(Permit {
                admission: Some(self.clone()),
                lane,
                term: queue.term,
                cost,
                lane_work: queue.admitted(),
            });
        }
        let (grant, granted) = oneshot::channel();
        queue.drop_abandoned(caller, |waiter| waiter.grant.is_closed());
        let is_queued = lane == Lane::Upload || !queue.is_full(caller, shape.bytes);
        if is_queued {
            queue.push(caller, shape.bytes, Waiter { shape, grant });
        }
        self.grant(lane, queue);
        if is_queued { Entry::Waits(granted) } else { Entry::Refused }
    }

    /// Admits waiting commands while the window has space. Their costs may have been measured while they waited. One
    /// that has turned out costly gets no permit of the cheap lane, and so enters again.
    fn grant<'a>(self: &'a Arc<Self>, lane: Lane, mut queue: MutexGuard<'a, Queue<Waiter>>) {
        let cost_of = |caller: &str, waiter: &Waiter| {
            let estimate = self.costs.estimate(caller, waiter.shape);
            let leaves = waiter.grant.is_closed() || lane == Lane::Cheap && estimate.cost >= COSTLY;
            if leaves { Duration::ZERO } else { lane.charge(estimate) }
        };
        while let Some((waiter, cost)) = queue.pop(cost_of) {
            // No estimate is zero.
            if cost.is_zero() {
                continue;
            }
            let (term, lane_work) = (queue.term, queue.admitted());
            // A permit may be dropped during the send, and then takes the lock.
            drop(queue);
            let unwanted = waiter.grant.send(Permit { admission: Some(self.clone()), lane, term, cost, lane_work });
            queue = self.lock(lane);
            if let Err(mut permit) = unwanted {
                permit.admission = None;
                queue.release(term, cost);
            }
        }
    }

    fn lock(&self, lane: Lane) -> MutexGuard<'_, Queue<Waiter>> {
        self.lanes[lane as usize].lock().expect("no code panics while it holds a lane")
    }

    /// Notes that a command is waiting for admission.
    pub(crate) fn note_wait(&self, now: Monotonic) {
        self.waits().note(now);
    }

    /// Whether commands have been waiting for several seconds.
    pub fn is_overloaded(&self, now: Monotonic) -> bool {
        self.waits().are_lasting(now)
    }

    /// Whether a command has just waited.
    pub fn is_busy(&self, now: Monotonic) -> bool {
        self.waits().are_recent(now)
    }

    fn waits(&self) -> MutexGuard<'_, Waits> {
        self.waits.lock().expect("no code panics while it holds the waits")
    }

    /// The callers whose commands have recently cost this member most.
    pub fn heaviest(&self) -> Vec<CallerLoad> {
        let mut loads = self.costs.loads();
        loads.sort_by(|one, other| other.1.total_cmp(&one.1));
        let waiting = |name: &str| {
            [Lane::Urgent, Lane::Renewal, Lane::Cheap, Lane::Costly, Lane::Upload]
                .map(|lane| self.lock(lane).waiting(name))
                .iter()
                .sum()
        };
        loads
            .into_iter()
            .take(HEAVIEST)
            .map(|(name, load)| CallerLoad { waiting: waiting(&name), name, load })
            .collect()
    }
}
