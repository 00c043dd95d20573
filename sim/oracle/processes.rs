//! Oracle: the life of each simulated program. It is asked to stop only for a cause, gets its whole grace, and is killed
//! on time (promised in docs/reference/tasks.md). The [audit](super::audit) compares the state with these records.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use cairn_model::ids::{TaskId, Token};
use cairn_model::io::Launch;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{Exit, Task};
use cairn_model::time::Monotonic;
use cairn_worker::supervisor::Orders;
use madsim::time::TimeHandle;

use super::Violations;
use crate::host::network::HostId;

const CAUSE: &str = "each stop has a cause";
const GRACE: &str = "each stop gets its grace";
const ON_TIME: &str = "each kill comes on time";
const RESTART: &str = "only a lasting instance restarts without the cluster";

/// The grace of a task that names none.
pub(super) const KILL_GRACE: Duration = Duration::from_secs(5);
/// A shim looks every 50 ms, and a look may find half a write.
const SHIM_DELAY_MAX: Duration = Duration::from_millis(250);
/// A program is asked to stop this long before its deadline.
const DEADLINE_NOTICE: Duration = Duration::from_secs(1);

/// What has happened to one attempt, in simulation time.
#[derive(Clone, Debug)]
pub(crate) struct Process {
    pub(crate) task: TaskId,
    pub(crate) name: String,
    pub(crate) host: HostId,
    pub(crate) launched: Duration,
    pub(crate) timeout: Option<Duration>,
    pub(crate) kill_grace: Duration,
    /// When its program began to answer, and when it stopped doing so.
    pub(crate) answered: Option<Duration>,
    pub(crate) fell_silent: Option<Duration>,
    /// When it stopped answering before its first exit. The cluster may act on that silence after a restart.
    pub(crate) crashed: Option<Duration>,
    /// When its worker first ordered a stop.
    pub(crate) stop_ordered: Option<Duration>,
    pub(crate) ended: Option<Duration>,
    /// How it has ended, for a diagram.
    pub(crate) outcome: String,
}

/// The processes of all hosts.
#[derive(Default)]
pub(crate) struct Processes {
    pub(crate) all: BTreeMap<Token, Process>,
    /// The attempts that shims have ended for the sake of their worker, which the audit has yet to judge.
    pub(crate) losses: Vec<(Token, Reason)>,
}

#[derive(Default)]
pub(super) struct Notes(Mutex<Processes>);

impl Notes {
    pub(super) fn lock(&self) -> MutexGuard<'_, Processes> {
        self.0.lock().unwrap()
    }
}

fn now() -> Duration {
    TimeHandle::current().elapsed()
}

impl Processes {
    pub(crate) fn launched(&mut self, host: HostId, launch: &Launch) {
        let Launch { token, task, timeout, kill_grace, .. } = *launch;
        self.add(token, (task, launch.name.clone()), host, (timeout, kill_grace));
    }

    /// For a model of a worker, which runs a task as its specification says.
    pub(crate) fn launched_task(&mut self, host: HostId, token: Token, task: &Task) {
        let spec = task.spec.clone().unwrap_or_default();
        let given = |millis: u64| (millis > 0).then(|| Duration::from_millis(millis));
        let limits = (given(spec.timeout_ms), given(spec.kill_grace_ms).unwrap_or(KILL_GRACE));
        self.add(token, (TaskId(task.id), spec.name), host, limits);
    }

    fn add(
        &mut self,
        token: Token,
        (task, name): (TaskId, String),
        host: HostId,
        limits: (Option<Duration>, Duration),
    ) {
        let (answered, fell_silent, stop_ordered, ended) = Default::default();
        let ((timeout, kill_grace), launched, outcome) = (limits, now(), "it runs".into());
        let process = Process {
            task,
            name,
            host,
            launched,
            timeout,
            kill_grace,
            answered,
            fell_silent,
            crashed: None,
            stop_ordered,
            ended,
            outcome,
        };
        self.all.insert(token, process);
    }

    pub(crate) fn set_answering(&mut self, token: Token, answers: bool) {
        let Some(process) = self.all.get_mut(&token) else { return };
        if answers {
            if process.crashed.is_some() && process.fell_silent.take().is_some() {
                process.answered = None;
            }
            process.answered.get_or_insert_with(now);
        } else if process.answered.is_some() {
            process.fell_silent.get_or_insert_with(now);
        }
    }

    /// A program has exited, and its shim may restart it.
    pub(crate) fn crashed(&mut self, token: Token) {
        self.set_answering(token, false);
        if let Some(process) = self.all.get_mut(&token) {
            process.crashed = process.crashed.or(process.fell_silent);
        }
    }

    /// A shim starts its program again.
    pub(crate) fn restarted(&mut self, launch: &Launch, orders: &Orders, violations: &Violations) {
        let Some(process) = self.all.get_mut(&launch.token) else { return };
        let is_instance = launch.health.is_some() && launch.guest.is_none();
        if !is_instance
            || !launch.lasts
            || !orders.is_listed
            || process.stop_ordered.is_some()
            || process.ended.is_some()
        {
            violations.add(RESTART, format!("attempt {} of {} was restarted", launch.token, launch.name));
        }
    }

    pub(crate) fn stop_ordered(&mut self, token: Token) {
        if let Some(process) = self.all.get_mut(&token) {
            process.stop_ordered.get_or_insert_with(now);
        }
    }

    pub(super) fn ended(&mut self, token: Token) {
        if let Some(process) = self.all.get_mut(&token) {
            process.ended.get_or_insert_with(now);
            process.outcome = "it died without a record".into();
        }
    }

    /// A shim has recorded an exit.
    pub(crate) fn exited(&mut self, token: Token, exit: &Exit) {
        if let Some(process) = self.all.get_mut(&token) {
            process.outcome =
                format!("{:?}, status {:?}, signal {:?} {}", exit.reason(), exit.code, exit.signal, exit.message);
        }
        if matches!(exit.reason(), Reason::Lost | Reason::LeaseEnded | Reason::Drained) {
            self.losses.push((token, exit.reason()));
        }
    }
}

/// The signals that one program gets, by its host's clock.
pub(crate) struct Signals {
    token: Token,
    kill_grace: Duration,
    /// A VM is stopped through its monitor, which `oracle/guest` judges.
    is_vm: bool,
    timeout_at: Option<Monotonic>,
    /// The orders as they were last readable.
    deadline: Monotonic,
    is_listed: bool,
    stop_order: Option<(Monotonic, Reason)>,
    terminated: Option<Monotonic>,
}

impl Signals {
    /// A program has started.
    pub(crate) fn new(launch: &Launch, orders: &Orders, now: Monotonic) -> Self {
        let mut signals = Self {
            token: launch.token,
            kill_grace: launch.kill_grace,
            is_vm: launch.guest.is_some(),
            timeout_at: launch.timeout.map(|timeout| now + timeout),
            deadline: Monotonic::default(),
            is_listed: true,
            stop_order: None,
            terminated: None,
        };
        signals.on_orders(orders, now);
        signals
    }

    pub(crate) fn on_orders(&mut self, orders: &Orders, now: Monotonic) {
        self.deadline = orders.deadline.unwrap_or(self.deadline);
        self.is_listed = orders.is_listed;
        self.stop_order = self.stop_order.or(orders.stop.map(|reason| (now, reason)));
    }

    pub(crate) fn on_terminate(&mut self, now: Monotonic, violations: &Violations) {
        let is_timed_out = self.timeout_at.is_some_and(|at| now >= at);
        if self.stop_order.is_none() && !is_timed_out && now + DEADLINE_NOTICE < self.deadline {
            violations.add(CAUSE, format!("attempt {} got its kill signal without an order", self.token));
        }
        self.terminated.get_or_insert(now);
    }

    pub(crate) fn on_kill(&self, now: Monotonic, violations: &Violations) {
        let had = self.terminated.map(|at| now.since(at));
        if !self.is_vm && self.is_listed && now < self.deadline && had.is_none_or(|had| had < self.kill_grace) {
            let what = format!("attempt {} was killed after {had:?} of {:?}", self.token, self.kill_grace);
            violations.add(GRACE, what);
        }
    }

    /// Checks that the reason of an exit is what has happened.
    pub(crate) fn on_exit(&self, exit: &Exit, now: Monotonic, violations: &Violations) {
        let is_true = match exit.reason() {
            _ if self.is_vm => true,
            Reason::Exited | Reason::NotStarted => self.terminated.is_none(),
            Reason::TimedOut => self.timeout_at.is_some_and(|at| now >= at),
            Reason::LeaseEnded => self.terminated.is_some_and(|at| self.stop_order.is_none_or(|order| at <= order.0)),
            Reason::Lost if !self.is_listed => true,
            reason => self.stop_order.is_some_and(|(_, ordered)| ordered == reason),
        };
        if !is_true {
            violations.add(CAUSE, format!("attempt {} has not ended for this reason: {exit:?}", self.token));
        }
    }

    /// The program is still running after its shim has done all that was due.
    pub(crate) fn on_running(&self, now: Monotonic, violations: &Violations) {
        let is_late = |due: Option<Monotonic>| due.is_some_and(|due| now > due + SHIM_DELAY_MAX);
        let ordered = self.stop_order.map(|(at, _)| at);
        let missed = if is_late(Some(self.deadline)) {
            "its deadline"
        } else if is_late(self.terminated.map(|at| at + self.kill_grace)) {
            "its grace"
        } else if !self.is_vm && self.terminated.is_none() && (is_late(self.timeout_at) || is_late(ordered)) {
            "its timeout or an order to stop, without a signal"
        } else {
            return;
        };
        violations.add(ON_TIME, format!("attempt {} runs on after {missed}", self.token));
    }
}
