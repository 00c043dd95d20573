//! Oracle: once a second, what the leader's state says is compared with what really happened on the hosts.
//!
//! The state follows the truth with a delay, so a rule only raises a [`Doubt`], with the time that Cairn has to resolve it.
//! A doubt that lasts longer is a violation, unless the simulator has [disturbed](crate::cluster::disturbances) the
//! quorum or one of the doubt's machines meanwhile. The fault of one other machine is no excuse.
//!
//! | file | has |
//! |---|---|
//! | `truth` | what the rules compare the state with |
//! | `orders` | what users have asked for |
//! | `statuses` | each status is true |
//! | `stops` | each stop has a cause, and reaches its program |
//! | `pace` | an update replaces few instances at once |
//! | `work` | accepted work goes on, or is listed as a problem |
//! | `leftovers` | nothing stays that is no longer needed |

mod leftovers;
mod orders;
mod pace;
mod statuses;
mod stops;
mod truth;
mod work;

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_control::problems::Findings;
use cairn_model::error::Fault;
use cairn_model::ids::{NodeId, Token};
use cairn_model::problems::Kind;
use cairn_model::proto::v1::{Attempt, Head, Job, JobSpec, Task, Volume, Worker};
use cairn_model::time::ClusterTime;
use cairn_state::machine::StateReader;
use cairn_state::table::View;
use cairn_state::{format, job, task, volume, worker};
use madsim::time::TimeHandle;

pub(crate) use self::orders::Orders;
pub(crate) use self::truth::{Machine, Truth};
use super::processes::Process;
use crate::cluster::disturbances::Scope;
use crate::plan::fault::Place;

/// The time for a report to reach the state, or a decision to reach a worker.
const PROMPT: Duration = Duration::from_secs(5);
/// The time for something that takes several such steps.
const SOON: Duration = Duration::from_secs(15);
/// What the loss of one server may add; see docs/reference/failover.md.
const FAILOVER: Duration = Duration::from_secs(10);

/// A difference between the state and the truth, which Cairn must resolve.
struct Doubt {
    promise: &'static str,
    /// What is wrong. The text stays the same for as long as the doubt lasts.
    what: String,
    patience: Duration,
    needs: Needs,
    /// A problem with this name resolves the doubt, too.
    unless_listed: Option<String>,
}

/// What must work, besides a quorum, for Cairn to resolve a doubt.
#[derive(Clone, Copy)]
enum Needs {
    Quorum,
    Machine(Place),
    AllMachines,
}

/// After a longer time without an audit, all doubts begin anew.
const GAP_MAX: Duration = Duration::from_secs(3);

/// The doubts that are open.
#[derive(Default)]
pub(crate) struct Audit {
    /// When each was first raised, by its text.
    since: BTreeMap<String, Duration>,
    stops: stops::Seen,
    /// By job.
    paces: BTreeMap<String, pace::Pace>,
    term: u64,
    /// When the last audit ran, and the doubts that had been open for a while and that nothing excuses.
    pub(crate) last: (Duration, Vec<String>),
}

/// The state and the truth at one moment.
struct Scene<'a> {
    truth: &'a Truth<'a>,
    now: Duration,
    head: &'a Head,
    rows: &'a View,
    /// The live ones.
    tasks: Vec<Task>,
    jobs: BTreeMap<String, (Job, JobSpec)>,
    /// Of members.
    workers: Vec<Worker>,
    volumes: Vec<Volume>,
}

/// The doubts of one audit.
#[derive(Default)]
struct Doubts(Vec<Doubt>);

impl Doubts {
    fn raise(&mut self, promise: &'static str, needs: Needs, patience: Duration, what: String) -> &mut Doubt {
        self.0.push_mut(Doubt { promise, what, patience, needs, unless_listed: None })
    }
}

impl Audit {
    /// Audits the state of the leader. A read that fails is that member's own matter.
    pub(crate) fn run(&mut self, truth: &Truth<'_>, state: &StateReader) {
        let _ = self.try_run(truth, state);
    }

    fn try_run(&mut self, truth: &Truth<'_>, state: &StateReader) -> Result<(), Fault> {
        let ((head, rows), now) = (state.view()?, TimeHandle::current().elapsed());
        // Older formats keep the faults of their releases.
        if head.format < format::NEWEST {
            truth.disturbances.note(Scope::Cluster, now);
            self.last = (now, Vec::new());
            return Ok(());
        }
        let (scene, mut doubts) = (Scene::read(truth, &head, &rows)?, Doubts::default());
        statuses::audit(&scene, &mut doubts)?;
        stops::audit(&scene, &mut doubts, &mut self.stops)?;
        pace::audit(&scene, &mut self.paces)?;
        work::audit(&scene, &mut doubts)?;
        leftovers::audit(&scene, &mut doubts)?;
        if std::mem::replace(&mut self.term, head.applied_term) != head.applied_term {
            statuses::check_election(&scene);
        }
        self.judge(&scene, doubts)
    }

    fn judge(&mut self, scene: &Scene<'_>, Doubts(doubts): Doubts) -> Result<(), Fault> {
        let (mut before, now) = (std::mem::take(&mut self.since), scene.now);
        // A doubt may have ended and come back while no audit ran.
        if now - self.last.0 > GAP_MAX {
            before.clear();
        }
        let (mut problems, mut open) = (None, Vec::new());
        for Doubt { promise, what, patience, needs, unless_listed } in doubts {
            let since = before.get(&what).copied().unwrap_or(now);
            if let Some(name) = unless_listed
                && now - since >= PROMPT
            {
                if problems.is_none() {
                    let time = ClusterTime(scene.head.cluster_time_ms);
                    problems = Some(Findings::of_state(scene.head, scene.rows, time)?.problems);
                }
                // A job's trouble with its backups says nothing about its instances.
                let is_of_backups = |kind| matches!(kind, Kind::VolumeBackup | Kind::BackupRepository);
                if problems.iter().flatten().any(|problem| problem.name == name && !is_of_backups(problem.kind)) {
                    continue;
                }
            }
            let is_overdue = |patience, survives_server: bool| {
                now - since > patience && scene.could_work(needs, now - patience, survives_server)
            };
            if is_overdue(patience, false) || is_overdue(patience + FAILOVER, true) {
                let disturbed = scene.describe_disturbances(now - patience);
                scene.violate(promise, format!("{what}, since {since:.1?}; {disturbed}"));
                continue;
            }
            if now - since >= PROMPT && scene.could_work(needs, now, true) {
                open.push(what.clone());
            }
            self.since.insert(what, since);
        }
        self.last = (now, open);
        Ok(())
    }
}

impl<'a> Scene<'a> {
    fn read(truth: &'a Truth<'a>, head: &'a Head, rows: &'a View) -> Result<Self, Fault> {
        let mut tasks = Vec::new();
        task::each_live(rows, |task| tasks.push(task))?;
        let mut jobs = BTreeMap::new();
        for job in job::all(rows)? {
            let spec = job::spec(rows, &job)?;
            jobs.insert(job.name.clone(), (job, spec));
        }
        let (workers, volumes) = (worker::of_members(rows)?, volume::all(rows)?);
        Ok(Self { truth, now: TimeHandle::current().elapsed(), head, rows, tasks, jobs, workers, volumes })
    }

    fn violate(&self, promise: &'static str, what: String) {
        self.truth.violations.add(promise, what);
    }

    /// The place of a member whose machine still has its disk.
    fn place(&self, id: u64) -> Option<Place> {
        self.truth.machines.iter().position(|machine| machine.id == Some(NodeId(id)) && !machine.is_removed)
    }

    fn process(&self, token: u64) -> Option<Process> {
        self.truth.ledger.processes().all.get(&Token(token)).cloned()
    }

    /// The tasks that have an attempt on a worker.
    fn assigned(&self) -> impl Iterator<Item = (&Task, &Attempt)> {
        self.tasks.iter().filter_map(|task| Some((task, task::current(task)?)))
    }

    /// Whether nothing that is needed has been disturbed from `from` on. With `survives_server`, one server or one of its
    /// links may have been, if the others are a quorum and recover as soon as by default.
    fn could_work(&self, needs: Needs, from: Duration, survives_server: bool) -> bool {
        let (plan, scopes) = (self.truth.plan, self.truth.disturbances.since(from));
        let is_hit = match needs {
            Needs::Quorum => scopes.contains(&Scope::Cluster),
            Needs::Machine(place) => scopes.iter().any(|scope| scope.touches(place)),
            Needs::AllMachines => !scopes.is_empty(),
        };
        let of_servers = scopes.iter().filter(|scope| (0..plan.nodes).any(|place| scope.touches(place))).count();
        !is_hit && of_servers <= usize::from(survives_server && self.survives_server())
    }

    fn survives_server(&self) -> bool {
        self.truth.voters >= 3 && self.truth.plan.recovers_as_usual()
    }

    fn describe_disturbances(&self, from: Duration) -> String {
        let role = |place: Place| if place < self.truth.plan.nodes { "server" } else { "worker" };
        let describe = |scope| match scope {
            Scope::Machine(place) => format!("a {} (place {place})", role(place)),
            Scope::Link(one, other) => format!("a link from a {} to a {} ({one} and {other})", role(one), role(other)),
            Scope::Cluster => "the cluster".into(),
        };
        let all: Vec<String> = self.truth.disturbances.since(from).into_iter().map(describe).collect();
        if all.is_empty() { "nothing was disturbed".into() } else { format!("disturbed: {}", all.join(", ")) }
    }
}

/// Names an attempt in a doubt.
fn title(task: &Task, attempt: &Attempt) -> String {
    format!("attempt {} of task {} ({}) on worker {}", attempt.token, task.id, task::name(task), attempt.worker)
}

/// Whether a task asks for a volume of its own, or for another's.
fn has_volume(task: &Task) -> bool {
    let Some(options) = &task.options else { return false };
    let borrows = !options.volumes_of.is_empty() || !options.more_volumes.is_empty();
    borrows || options.guest.is_some() || !options.volumes.is_empty()
}
