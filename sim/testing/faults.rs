//! Draws the faults of a user's test from the simulator's own kinds, injects them, and words them.
//!
//! It leaves out those after which an operator must replace or remove a member, and clocks that drift more than leases allow.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cairn_model::io::{Rng, RngStream};
use cairn_model::limits::CLOCK_DRIFT_PPM_MAX;
use cairn_model::proto::v1::change_run::Change;
use cairn_model::proto::v1::{ListRuns, RunState};
use cairn_sdk::client::Client;
use madsim::task::AbortHandle;
use madsim::time::TimeHandle;

use super::run::{Case, Run, now};
use crate::host::network::Weather;
use crate::host::timer::{sleep, sleep_until};
use crate::oracle::recovery::RECOVERY_MAX;
use crate::oracle::workflows::list;
use crate::plan::fault::{Fault, Links, Place, Places};
use crate::plan::{Plan, draw};
use crate::record::reach;

/// On average a fault begins this often.
const FAULT_PERIOD: Duration = Duration::from_secs(4);
/// Long enough to outlast a lease or a client's timeout, and short enough that work goes on between faults.
const FAULT_SPAN_MAX: Duration = Duration::from_secs(12);
/// No fault lasts longer after the span of `inject_faults`, even one that repeats itself.
const AFTER_SPAN_MAX: Duration = Duration::from_secs(90);
/// The share of the tries to draw a fault that are for a worker or a machine, in thousandths.
const MACHINES_PERMILLE: u64 = 550;
/// The share of successful attempts of steps that run again, in thousandths.
const REPEATS_PERMILLE: u64 = 100;
/// How long an upgraded process has to itself, if the faults have ended before its turn.
const UPGRADE_PAUSE: Duration = Duration::from_secs(2);
const OPERATOR_PERIOD: Duration = Duration::from_secs(5);

/// The faults of a run.
pub(super) struct Schedule {
    pub(super) case: Case,
    /// The sum of the spans of `inject_faults` so far.
    offset: Duration,
    rng: RngStream,
    steps_rng: RngStream,
    pub(super) is_injecting: bool,
    under_way: Vec<AbortHandle>,
    /// The faults that have begun, and a line for each.
    begun: Vec<(Duration, Fault)>,
    pub(super) lines: Vec<String>,
    pub(super) repeated_steps: BTreeSet<String>,
    /// The processes that got their next version after the faults.
    pub(super) late_deploys: Vec<String>,
    /// When a fault was last under way.
    pub(super) disturbed_at: Option<Duration>,
}

impl Schedule {
    pub(super) fn new(mut case: Case, rng: &Rng) -> Self {
        if case.draws_faults {
            case.script.plan.weather = weather(&mut rng.stream("weather of a test"));
        }
        Self {
            case,
            offset: Duration::ZERO,
            rng: rng.stream("faults of a test"),
            steps_rng: rng.stream("steps of a test"),
            is_injecting: false,
            under_way: Vec::new(),
            begun: Vec::new(),
            lines: Vec::new(),
            repeated_steps: BTreeSet::new(),
            late_deploys: Vec::new(),
            disturbed_at: None,
        }
    }

    /// The case that repeats this run without drawing anything.
    pub(super) fn resolved_case(&self) -> Case {
        let mut case = Case { draws_faults: false, ..self.case.clone() };
        case.script.plan.faults.clone_from(&self.begun);
        if self.offset.is_zero() {
            case.script.plan.weather = Weather::CALM;
        }
        case
    }

    pub(super) fn abort(&mut self) {
        self.under_way.drain(..).for_each(|fault| fault.abort());
    }
}

/// The simulator's weather, without what would only keep a program from making progress.
fn weather(rng: &mut RngStream) -> Weather {
    let weather = draw::weather(rng);
    Weather { stall_permille: weather.stall_permille / 10, bytes_per_ms: 0, ..weather }
}

impl Run {
    pub(super) async fn inject_faults(self: &Arc<Self>, span: Duration) {
        let (offset, weather, faults) = self.plan_faults(span);
        self.waits.lock().unwrap().faults_end = now() + span + AFTER_SPAN_MAX;
        if offset.is_zero() {
            reach::note_faults_begin();
        }
        self.cluster.world.network.set_weather(weather);
        let began = TimeHandle::current().now_instant();
        let mut repairs = Vec::new();
        for (at, fault) in faults {
            sleep_until(began + (at - offset)).await;
            reach::set_context(std::mem::discriminant(&fault));
            let line = format!("{:.1} s: {}", now().as_secs_f64(), describe(&fault, &self.processes().names()));
            let repair = madsim::task::spawn(self.cluster.inflict(fault));
            let mut schedule = self.schedule.lock().unwrap();
            schedule.begun.push((at, fault));
            schedule.lines.push(line);
            schedule.under_way.push(repair.abort_handle());
            repairs.push(repair);
        }
        sleep_until(began + span).await;
        for repair in repairs {
            let _ = repair.await;
        }
        self.heal();
        self.finish_upgrades().await;
        if self.setup.test.workers > 0 {
            // The end of a drain may have met an outage.
            let _ = self.cluster.resume_workers(RECOVERY_MAX).await;
        }
        while !retry_quarantined_runs(&self.cluster.operator).await {
            sleep(Duration::from_millis(100)).await;
        }
        {
            let waits = &mut *self.waits.lock().unwrap();
            (waits.faults_end, waits.skipped) = (now(), Duration::ZERO);
        }
        self.schedule.lock().unwrap().is_injecting = false;
    }

    pub(super) fn heal(&self) {
        self.cluster.world.network.mend();
        self.cluster.world.network.set_weather(Weather::CALM);
        let places = self.processes().names().len();
        for (place, member) in self.cluster.members[..places].iter().enumerate() {
            member.host.resume();
            member.host.clock.sync_with(&self.true_clock);
            self.cluster.bring(place);
        }
    }

    /// Notes whether a fault is under way, be it injected or placed by the test.
    pub(super) fn note_disturbances(&self) {
        let members = &self.cluster.members[..self.processes().names().len()];
        let is_held = members.iter().any(|member| !member.present.load(Ordering::Relaxed) || member.host.is_paused());
        let mut schedule = self.schedule.lock().unwrap();
        if schedule.is_injecting || is_held || !self.cluster.world.network.cuts().is_empty() {
            schedule.disturbed_at = Some(now());
        }
    }

    /// Returns where this call begins among the times of the plan, the weather, and this call's faults.
    fn plan_faults(&self, span: Duration) -> (Duration, Weather, Vec<(Duration, Fault)>) {
        let places = self.processes().names().len();
        let mut schedule = self.schedule.lock().unwrap();
        if std::mem::replace(&mut schedule.is_injecting, true) {
            drop(schedule);
            panic!("inject_faults is called while another call is under way");
        }
        schedule.disturbed_at = Some(now());
        let Schedule { case, offset, rng, .. } = &mut *schedule;
        let times = *offset..*offset + span;
        *offset = times.end;
        let plan = &mut case.script.plan;
        plan.nodes = self.setup.test.members;
        plan.workers = places - plan.nodes;
        if case.draws_faults && !span.is_zero() {
            let mut drawn = self.draw_faults(rng, plan, span);
            drawn.sort_by_key(|(at, _)| *at);
            plan.faults.extend(drawn.into_iter().map(|(at, fault)| (times.start + at, fault)));
        }
        let mut due = plan.faults.clone();
        // The search varies a case without knowing these rules, and may name a machine that starts later.
        due.retain(|(at, fault)| {
            times.contains(at) && fault.places().iter().all(|it| *it < places) && self.suits(fault)
        });
        for (_, fault) in &mut due {
            *fault = fault.with_span(fault.span().min(FAULT_SPAN_MAX));
        }
        (times.start, plan.weather, due)
    }

    fn draw_faults(&self, rng: &mut RngStream, plan: &Plan, span: Duration) -> Vec<(Duration, Fault)> {
        let moment = |rng: &mut RngStream| Duration::from_micros(rng.range(0, span.as_micros().max(1) as u64));
        let mut faults = Vec::new();
        for _ in 0..1 + rng.range(0, 2 * span.div_duration_f64(FAULT_PERIOD).ceil() as u64) {
            let fault = draw::suitable(rng, plan, MACHINES_PERMILLE, |fault| self.suits(fault));
            faults.push((moment(rng), fault));
        }
        for node in self.outdated() {
            let down = Duration::from_millis(rng.range(1, 2_000));
            faults.push((moment(rng), Fault::Upgrade { node, back: false, exits: true, down }));
        }
        faults
    }

    fn suits(&self, fault: &Fault) -> bool {
        let is_machine = |place: &Place| self.processes().is_machine(*place);
        match fault {
            Fault::Stall { node, .. } | Fault::Recovery { node, .. } => !is_machine(node),
            Fault::Drain { node, .. } => *node >= self.setup.test.members && !is_machine(node),
            Fault::Blackout { after_joint: Some(_), .. } => false,
            other => is_supported(other),
        }
    }

    /// The places that have a next version.
    pub(super) fn outdated(&self) -> Vec<Place> {
        self.cluster.plan.places().filter(|place| self.cluster.members[*place].old.load(Ordering::Relaxed)).collect()
    }

    /// Deploys the versions whose faults a shrunk case lacks, because the test may go on to use them.
    async fn finish_upgrades(&self) {
        for node in self.outdated() {
            let name = self.processes().names().swap_remove(node);
            self.schedule.lock().unwrap().late_deploys.push(format!("{name} at {:.1} s", now().as_secs_f64()));
            self.cluster.inflict(Fault::Upgrade { node, back: false, exits: true, down: Duration::ZERO }).await;
            sleep(UPGRADE_PAUSE).await;
        }
    }

    /// Starts the operator, who retries quarantined runs. A lost host counts against its runs only when its lease ends.
    pub(super) fn start_operator(&self) {
        let operator = self.cluster.operator.clone();
        let watch = async move {
            loop {
                sleep(OPERATOR_PERIOD).await;
                retry_quarantined_runs(&operator).await;
            }
        };
        self.cluster.operator.io.spawn.spawn("operator", Box::pin(watch)).detach();
    }

    /// Whether a step runs again after an attempt that has succeeded.
    pub(super) fn loses_result(&self, step: &str) -> bool {
        let mut schedule = self.schedule.lock().unwrap();
        let may_repeat = schedule.case.repeats_steps && !schedule.case.steps_run_once.iter().any(|name| name == step);
        let is_lost = schedule.steps_rng.chance(REPEATS_PERMILLE) && may_repeat;
        if is_lost {
            schedule.repeated_steps.insert(step.into());
            self.cluster.world.trace.event(format_args!("step {step} runs again after its effect"));
        }
        is_lost
    }
}

/// The cluster takes a run for poison if three hosts in a row die under it. Returns false if it has not answered.
async fn retry_quarantined_runs(operator: &Client) -> bool {
    let stuck = ListRuns { state: RunState::Stuck.into(), ..ListRuns::default() };
    let Ok(runs) = list(operator, stuck).await else { return false };
    for run in runs.iter().filter(|run| run.losses > 0 && !run.is_paused) {
        drop(operator.change_run(&run.workflow, &run.id, Change::Retry(Default::default())).await);
    }
    true
}

/// Whether a test may have this fault, at some place.
pub(super) fn is_supported(fault: &Fault) -> bool {
    match fault {
        Fault::Speed { ppm, .. } => ppm.unsigned_abs() <= CLOCK_DRIFT_PPM_MAX,
        Fault::Upgrade { back, .. } => !back,
        Fault::WallStep { .. } | Fault::Strand { .. } | Fault::Far { .. } | Fault::Full { .. } => true,
        other => draw::is_optional(other),
    }
}

/// A fault in words. `names` has one for each place.
fn describe(fault: &Fault, names: &[String]) -> String {
    let group = |these: Places| {
        let names = (0..names.len()).filter(|place| these >> place & 1 == 1).map(|place| &*names[place]);
        Vec::from_iter(names).join(", ")
    };
    let what = match *fault {
        Fault::Kill { node, .. } => format!("kill {}", names[node]),
        Fault::Power { node, .. } => format!("cut the power of {}", names[node]),
        Fault::Recovery { node, .. } => {
            format!("cut the power of {}, and again while it starts, each time", names[node])
        }
        Fault::Crash { node, .. } => format!("cut the power of {} at one of its next marks, if any,", names[node]),
        Fault::Stop { node, .. } => format!("stop {} in order", names[node]),
        Fault::Upgrade { node, .. } => return format!("deploy the next version of {}", names[node]),
        Fault::Storm { node, times, .. } => {
            return format!("kill {} {times} times, soon after each start", names[node]);
        }
        Fault::Pause { node, .. } => format!("pause {}", names[node]),
        Fault::PauseLeader { .. } => "pause the leader".into(),
        Fault::Slow { node, .. } => format!("starve {} of CPU time", names[node]),
        Fault::Crowded { these, .. } => format!("delay the tasks of {}", group(these)),
        Fault::Blackout { .. } => "cut the power of all".into(),
        Fault::Strand { node, .. } => format!("delay the calls of {}, and then isolate it,", names[node]),
        Fault::Link { from, to, .. } => format!("disturb the link from {} to {}", names[from], names[to]),
        Fault::Far { delay, .. } => format!("delay all messages by {delay:?}"),
        Fault::Full { node, .. } => format!("fill the disk of {}", names[node]),
        Fault::Stall { node, .. } => format!("slow the disk of {} down", names[node]),
        Fault::DiskError { node, .. } => return format!("fail an access to the disk of {}", names[node]),
        Fault::Defragment { node, .. } => format!("defragment {}", names[node]),
        Fault::WallStep { node, millis } => format!("step the clock of {} by {:+} s", names[node], millis / 1_000),
        Fault::Speed { node, ppm, .. } => format!("let the clock of {} drift by {ppm:+} ppm", names[node]),
        Fault::Transfer { to } | Fault::TransferRace { to, .. } => format!("transfer the leadership to {}", names[to]),
        Fault::Drain { node, .. } => format!("drain {}", names[node]),
        Fault::Cut { links, .. } => match links {
            Links::OneWay { from, to } => format!("cut the link from {} to {}", names[from], names[to]),
            Links::Isolate { node } => format!("isolate {}", names[node]),
            Links::Leader => "isolate the leader".into(),
            Links::LeaderDeaf => "cut the links to the leader".into(),
            Links::Candidate => "isolate the next candidate".into(),
            Links::Halves { these } | Links::Bridge { these, .. } => {
                format!("cut {} off from the others", group(these))
            }
            Links::Swizzle { these } => format!("isolate {} in turn", group(these)),
            Links::Flap { one, other, .. } => {
                format!("cut and restore the link of {} and {}", names[one], names[other])
            }
        },
        other => return format!("{other:?}"),
    };
    if fault.span().is_zero() { what } else { format!("{what} for {:.1} s", fault.span().as_secs_f64()) }
}
