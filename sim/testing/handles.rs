//! What the body of a user's test does with its simulation.

use std::fmt::Display;
use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cairn_node::NodeBuilder;
use cairn_sdk::client::Client;
use cairn_sdk::machine::Machine;
use cairn_simdisk::PowerCut;
use futures_util::FutureExt as _;
use tokio::sync::oneshot;

use super::panics;
use super::processes::{Main, Process};
use super::run::{Run, now};
use crate::host::timer::sleep;
use crate::host::world::{Down, Host};
use crate::plan::fault::Place;

/// How long a machine has to itself after its first start, and all have after a skip.
const STARTUP: Duration = Duration::from_secs(1);
const SKIP_MAX: Duration = Duration::from_hours(10 * 366 * 24);

/// One run of a [`Test`](super::Test). Clones refer to the same.
#[derive(Clone)]
pub struct Sim(pub(super) Arc<Run>);

/// A member, a worker or a machine of the program, for the faults that a test places by itself.
#[derive(Clone)]
pub struct SimMachine {
    run: Arc<Run>,
    place: Place,
}

fn boxed<F, E>(main: impl Fn(Machine) -> F + Send + Sync + 'static) -> Main<Result<(), String>>
where
    F: Future<Output = Result<(), E>> + Send + 'static,
    E: Display,
{
    Arc::new(move |machine| main(machine).map(|result| result.map_err(|error| error.to_string())).boxed())
}

impl Sim {
    /// Starts a machine that runs `main`, and gives it a second to set itself up. Others reach what it
    /// [serves](Machine::serve) at `NAME:PORT`.
    ///
    /// Faults hit the machine, and `main` runs again at each restart. What the closure has captured outlives those, so it
    /// suits the state of a fake. If `main` returns an error, it is restarted. That fails the seed unless a fault explains it.
    ///
    /// # Panics
    /// If the name is taken or no host name, or the test would have more than 16 members, workers and machines.
    pub async fn machine<F, E>(&self, name: &str, main: impl Fn(Machine) -> F + Send + Sync + 'static) -> SimMachine
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display,
    {
        let added = self.0.processes().add_machine(name, boxed(main));
        let place = added.unwrap_or_else(|why| panic!("{why}"));
        self.0.cluster.bring(place);
        self.sleep(STARTUP).await;
        SimMachine { run: self.0.clone(), place }
    }

    /// Registers the program of the tasks whose command begins with `name`. It returns the exit status, and finds the rest
    /// of the command in [`Machine::arguments`].
    ///
    /// # Panics
    /// If the test has no [workers](super::Test::workers).
    pub fn program<F>(&self, name: &str, main: impl Fn(Machine) -> F + Send + Sync + 'static)
    where
        F: Future<Output = i32> + Send + 'static,
    {
        assert!(self.0.setup.test.workers > 0, "no worker could run the program {name}: call Test::workers");
        self.0.programs.lock().unwrap().insert(name.into(), Arc::new(move |machine| main(machine).boxed()));
    }

    /// Checks a condition ten times in each virtual second, and at the end. An error fails the seed.
    pub fn invariant(&self, name: &str, holds: impl Fn() -> Result<(), String> + Send + Sync + 'static) {
        self.0.invariants.lock().unwrap().push((name.into(), Arc::new(holds)));
    }

    /// The test's own machine. Its calls may be delayed or lost, but no other fault hits it.
    pub fn tester(&self) -> Machine {
        self.0.tester.get().expect("it starts before the body").clone()
    }

    /// The client of [`Self::tester`].
    pub fn client(&self) -> Client {
        self.tester().client()
    }

    /// Starts `work` at once on the [tester](Self::tester), and returns its future result. It goes on if that future is
    /// dropped. A panic in it fails the seed.
    pub fn run<F, W>(&self, work: W) -> impl Future<Output = F::Output> + use<F, W>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
        W: FnOnce(Machine) -> F,
    {
        let (run, work) = (Arc::downgrade(&self.0), work(self.tester()));
        let (sender, result) = oneshot::channel();
        let task = async move {
            match AssertUnwindSafe(work).catch_unwind().await {
                Ok(output) => drop(sender.send(output)),
                Err(panic) => run.upgrade().into_iter().for_each(|run| run.fail_by_own_panic(&*panic)),
            }
        };
        self.client().io.spawn.spawn("test", task.boxed()).detach();
        async {
            match result.await {
                Ok(output) => output,
                // The next check ends the run.
                Err(_) => std::future::pending().await,
            }
        }
    }

    /// Injects the seed's faults into the members, the workers, the machines and the network for `span`, and deploys the
    /// [next versions](SimMachine::upgrade_to) meanwhile. It returns when the last fault has ended, after [`Self::heal`].
    ///
    /// # Panics
    /// If another call is under way.
    pub async fn inject_faults(&self, span: Duration) {
        self.0.inject_faults(span).await;
    }

    /// Gives the members other settings, such as a further version of an executor. The next [`Self::inject_faults`]
    /// restarts each of them with those, at a random time.
    pub fn upgrade_members_to(&self, configure: impl Fn(NodeBuilder) -> NodeBuilder + Send + Sync + 'static) {
        let configure: super::Configure = Arc::new(configure);
        for place in 0..self.0.setup.test.members {
            self.0.set_next_version(place, Process::Member(configure.clone()));
        }
    }

    /// Ends the faults that the test has placed: it starts what is down, and corrects the clocks.
    pub fn heal(&self) {
        self.0.heal();
    }

    /// A member, counted from 0.
    ///
    /// # Panics
    /// If there is no such member.
    pub fn member(&self, number: usize) -> SimMachine {
        let count = self.0.setup.test.members;
        assert!(number < count, "member {number}: the test has {count}, which count from 0");
        SimMachine { run: self.0.clone(), place: number }
    }

    /// The member that has last reported that it leads, if any.
    pub fn leader(&self) -> Option<SimMachine> {
        self.0.cluster.leader().map(|place| self.member(place))
    }

    /// A worker, counted from 0.
    ///
    /// # Panics
    /// If there is no such worker.
    pub fn worker(&self, number: usize) -> SimMachine {
        let super::Test { members, workers, .. } = self.0.setup.test;
        assert!(number < workers, "worker {number}: the test has {workers}, which count from 0");
        SimMachine { run: self.0.clone(), place: members + number }
    }

    /// Lets virtual time pass. All machines work meanwhile, so an hour takes several seconds; see [`Self::skip`].
    pub async fn sleep(&self, span: Duration) {
        {
            let longest = &mut self.0.waits.lock().unwrap().longest_sleep;
            *longest = span.max(*longest);
        }
        sleep(span).await;
    }

    /// Moves all clocks forward at once, as if every machine had been suspended for `span`. That takes no real time, so it
    /// suits a run that sleeps for days. Leases and calls that are under way may time out.
    ///
    /// # Panics
    /// If `span` is more than ten years, or [`Self::inject_faults`] is under way.
    pub async fn skip(&self, span: Duration) {
        assert!(span <= SKIP_MAX, "a skip of {span:?}: at most {SKIP_MAX:?}");
        let is_injecting = self.0.schedule.lock().unwrap().is_injecting;
        assert!(!is_injecting, "skip is called while inject_faults is under way");
        self.0.waits.lock().unwrap().skipped += span;
        madsim::time::advance(span);
        self.0.schedule.lock().unwrap().disturbed_at = Some(now());
        sleep(STARTUP).await;
    }

    /// The virtual time since the run began.
    pub fn elapsed(&self) -> Duration {
        now()
    }

    /// A number in the range that follows from the seed.
    ///
    /// # Panics
    /// If the range is empty.
    pub fn random(&self, range: Range<u64>) -> u64 {
        assert!(!range.is_empty(), "a random number in {range:?}: the range is empty");
        self.0.rng.lock().unwrap().range(range.start, range.end)
    }
}

impl SimMachine {
    /// Gives a machine its next version. The next [`Sim::inject_faults`] stops it in order at a random time, and starts
    /// `main` in its place.
    ///
    /// # Panics
    /// If it is a member or a worker; see [`Sim::upgrade_members_to`].
    pub fn upgrade_to<F, E>(&self, main: impl Fn(Machine) -> F + Send + Sync + 'static)
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display,
    {
        let is_machine = self.run.processes().is_machine(self.place);
        assert!(is_machine, "only a machine has a `main`; for members, call Sim::upgrade_members_to");
        self.run.set_next_version(self.place, Process::Machine(boxed(main)));
    }

    /// Ends its process like `kill -9`. It stays down until [`Self::start`] or [`Sim::heal`].
    pub fn kill(&self) {
        self.keep_down().down(Down::Kill);
    }

    /// Like [`Self::kill`], but its connections fall silent, its tasks die, and its disk loses writes that were not synced.
    pub fn cut_power(&self) {
        self.keep_down().down(Down::Power(PowerCut { drop_permille: 500, tear_permille: 200 }));
    }

    /// Asks its process to stop, and kills it after 15 seconds. It stays down until [`Self::start`] or [`Sim::heal`].
    pub async fn stop(&self) {
        let host = self.keep_down();
        self.run.cluster.stop(self.place, true).await;
        host.down(Down::Kill);
    }

    /// Starts it, if it is down.
    pub fn start(&self) {
        self.run.cluster.bring(self.place);
    }

    /// Freezes its process like `SIGSTOP`, until [`Self::resume`] or [`Sim::heal`]. Its clock runs on.
    pub fn pause(&self) {
        self.disturb().pause();
    }

    /// Ends a pause.
    pub fn resume(&self) {
        self.host().resume();
    }

    /// Cuts it off from all members, workers and machines, also from later ones, until [`Sim::heal`]. The tester still
    /// reaches it.
    pub fn isolate(&self) {
        self.disturb();
        self.run.cluster.set_isolated(self.place, true);
    }

    /// Moves its wall clock forward, or back if `millis` is negative.
    pub fn step_clock(&self, millis: i64) {
        self.host().clock.step_wall(millis);
    }

    /// Whether its process runs.
    pub fn is_up(&self) -> bool {
        self.host().is_up()
    }

    fn host(&self) -> &Host {
        &self.run.cluster.members[self.place].host
    }

    fn disturb(&self) -> &Host {
        self.run.schedule.lock().unwrap().disturbed_at = Some(now());
        self.host()
    }

    fn keep_down(&self) -> &Host {
        self.run.cluster.members[self.place].present.store(false, Ordering::Relaxed);
        self.host().resume();
        self.disturb()
    }
}

impl Run {
    /// Fails for a panic of the test's own code, which no test allows.
    pub(super) fn fail_by_own_panic(&self, panic: &(dyn std::any::Any + Send)) {
        let own = panics::take_last().unwrap_or_else(|| panics::unplaced(panic));
        // An earlier failure of the program is more likely the cause.
        self.fail(self.check().unwrap_or(own));
    }
}
