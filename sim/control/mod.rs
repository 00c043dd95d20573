//! The control plane alone: the [harness](cairn_harness) runs the state, the controllers and the scheduler without Raft, on
//! models of workers. This file puts it under the oracles of whole nodes that need no network or disk.
//!
//! Those oracles compare the state with the truth, so they stop at the first forged command of a plan.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::rc::Rc;
use std::time::Duration;

use cairn_harness::{Machines, News, Observer, Step, Trust, World};
use cairn_model::entry::{Body, Entry, Outcome};
use cairn_model::ids::{NodeId, TaskId, Token};
use cairn_model::proto::v1::{Resources, Task};
use cairn_state::{service, task};
use madsim::runtime::Runtime;
use madsim::time::TimeHandle;

use crate::bugs::known;
use crate::cluster::disturbances::{Disturbances, Scope};
use crate::host::network::HostId;
use crate::oracle::attempts::Ledger;
use crate::oracle::audit::{Audit, Machine, Truth};
use crate::oracle::{Applied, HeldBy, Oracles};
use crate::plan::Plan;
use crate::record::trace::Trace;
use crate::record::{cost, mark, reach};
use crate::run::{Mode, Report, Verdict};

const SERVER: NodeId = NodeId(1);

/// Runs a plan. The report's operations are the commands that were applied.
pub(crate) fn run(plan: &cairn_harness::Plan, mode: Mode) -> Report {
    mark::observe();
    if mode.measure {
        cost::measure();
    }
    // The oracles read madsim's clock. Nothing is scheduled on it.
    Runtime::new().block_on(async { Judge::run(plan, mode) })
}

/// The oracles, and the truth that they need.
struct Judge {
    plan: RefCell<Plan>,
    oracles: RefCell<Oracles>,
    audit: RefCell<Audit>,
    ledger: Ledger,
    disturbances: Disturbances,
    trace: Trace,
    commands: Cell<usize>,
    is_honest: Cell<bool>,
    /// When each worker that is off has lost its power.
    off_since: RefCell<BTreeMap<u64, Duration>>,
}

/// Ends a run at its first violation.
struct Violated;

impl Judge {
    fn run(plan: &cairn_harness::Plan, mode: Mode) -> Report {
        let judge = Rc::new(Self {
            plan: RefCell::new(Plan::quiet(1)),
            oracles: RefCell::new(Oracles::of_log()),
            audit: RefCell::default(),
            ledger: Ledger::default(),
            disturbances: Disturbances::default(),
            trace: Trace::default(),
            commands: Cell::new(0),
            is_honest: Cell::new(true),
            off_since: RefCell::default(),
        });
        // The first term begins.
        judge.disturbances.note(Scope::Cluster, Duration::ZERO);
        let performed = catch_unwind(AssertUnwindSafe(|| {
            let mut world = World::new(plan.setup, judge.clone());
            if mode.print {
                world.cluster.print_events();
            }
            for (index, step) in plan.steps.iter().enumerate() {
                reach::set_step(index);
                match step {
                    Step::Act(action) => reach::set_context(*action as u8),
                    Step::Command(_) | Step::Repeat(_) | Step::Wait(_) => {}
                    fault => reach::set_context(std::mem::discriminant(fault)),
                }
                judge.is_honest.set(world.trust.min(Trust::after(step)) >= Trust::Honest);
                world.step_checked(step);
            }
            reach::set_step(plan.steps.len());
            world.finish();
        }));
        let verdict = match performed {
            Ok(()) => Verdict::Passed,
            Err(panic) if panic.is::<Violated>() => Verdict::Safety(judge.violations().collect()),
            Err(panic) => resume_unwind(panic),
        };
        let commands = judge.commands.get();
        Report {
            trace: judge.trace.digest(),
            elapsed: TimeHandle::current().elapsed(),
            operations: (commands, commands),
            attempts: judge.ledger.counts(),
            marks: mark::take(),
            costs: cost::take(),
            ..Report::empty(judge.plan.borrow().clone(), verdict)
        }
    }

    fn violations(&self) -> impl Iterator<Item = crate::oracle::Violation> {
        self.ledger.violations.all().into_iter().filter(|it| !known::excuses(it.oracle, &it.what))
    }

    fn stop_if_violated(&self) {
        if self.violations().next().is_some() {
            // Unlike a panic, this prints nothing.
            resume_unwind(Box::new(Violated));
        }
    }

    fn launched(&self, task: &Task, machines: &Machines) {
        let attempt = task::current(task).expect("a worker launches only attempts");
        let (id, token, host) = (TaskId(task.id), Token(attempt.token), attempt.worker as HostId);
        self.ledger.begin(id, token, (host, &machines.all[&attempt.worker].capacity), task::wanted(task), false);
        self.ledger.processes().launched_task(host, token, task);
        match &task.instance {
            Some(instance) if !instance.volume.is_empty() => {
                self.ledger.enter(&instance.volume, id);
            }
            Some(instance) if !service::lasts(task) => {
                self.ledger.enter(&format!("{}/{}", task.job, instance.place), id)
            }
            Some(_) | None => {}
        }
    }

    fn machines(&self, machines: &Machines, now: Duration) -> Vec<Machine> {
        let machine = |id: u64, off_for, resources| {
            let (host, copies) = (id as HostId, None);
            Machine {
                id: Some(NodeId(id)),
                host,
                is_removed: false,
                off_for,
                network_failed_at: None,
                resources,
                copies,
            }
        };
        let mut all = vec![machine(SERVER.0, None, Resources::default())];
        let mut off_since = self.off_since.borrow_mut();
        for (id, worker) in &machines.all {
            if worker.is_up {
                off_since.remove(id);
            }
            if !worker.is_up || worker.is_cut {
                self.disturbances.note(Scope::Machine(all.len()), now);
            }
            let off_for = (!worker.is_up).then(|| now - *off_since.entry(*id).or_insert(now));
            all.push(machine(*id, off_for, worker.capacity));
        }
        all
    }
}

/// Sets madsim's clock, and returns the time.
fn advance_to(now_ms: u64) -> Duration {
    let (time, now) = (TimeHandle::current(), Duration::from_millis(now_ms));
    time.advance(now.saturating_sub(time.elapsed()));
    now
}

impl Observer for Judge {
    fn on_violation(&self, promise: &'static str, what: String) -> ! {
        self.ledger.violations.add(promise, what);
        resume_unwind(Box::new(Violated))
    }

    fn on_entry(&self, entry: &Entry, outcome: &Outcome, now_ms: u64) {
        if let Body::Commands { commands, .. } = &entry.body {
            self.commands.set(self.commands.get() + commands.len());
        }
        self.trace.event_at(Duration::from_millis(now_ms), format_args!("{:x}", outcome.digest));
        reach::note_entry(entry, outcome);
        if self.is_honest.get() {
            let applied = Applied { member: SERVER, entry, outcome, at: advance_to(now_ms), servers: &[SERVER.0] };
            cost::of("oracles of what is applied", || {
                for oracle in self.oracles.borrow_mut().each_mut() {
                    oracle.on_applied(&applied, &mut HeldBy(&[]), &self.ledger.violations);
                }
            });
            self.stop_if_violated();
        }
    }

    fn on_news(&self, news: &News, world: &World) {
        if world.trust < Trust::Honest {
            return;
        }
        let now = advance_to(world.cluster.now_ms);
        match *news {
            News::Launched(ref task) => self.launched(task, &world.machines),
            News::Answers(token) => self.ledger.processes().set_answering(Token(token), true),
            News::Hangs(token) => self.ledger.processes().set_answering(Token(token), false),
            News::IsStopped(token) => self.ledger.processes().stop_ordered(Token(token)),
            News::Ended { task, token, code } => self.ledger.end(TaskId(task), Token(token), code),
            News::WorkerFailed(id) => self.disturbances.note(Scope::Machine((id - SERVER.0) as usize), now),
            News::LeaderFailed => self.disturbances.note(Scope::Cluster, now),
        }
    }

    fn on_tick(&self, world: &World) {
        reach::note_events(&world.cluster.reader());
        if world.trust < Trust::Honest {
            return self.is_honest.set(false);
        }
        self.plan.borrow_mut().workers = world.machines.all.len();
        let truth = Truth {
            plan: &self.plan.borrow(),
            machines: self.machines(&world.machines, advance_to(world.cluster.now_ms)),
            ledger: &self.ledger,
            disturbances: &self.disturbances,
            oracles: &self.oracles.borrow(),
            violations: &self.ledger.violations,
            servers: vec![SERVER.0],
            voters: 1,
            last_mishap: None,
        };
        cost::of("audit", || self.audit.borrow_mut().run(&truth, &world.cluster.reader()));
        self.stop_if_violated();
    }
}
