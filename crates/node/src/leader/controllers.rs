//! The leader's loops: they read the state and propose what the controllers and the scheduler decide. On other members
//! they run without proposing, so that a new leader starts at once.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cairn_control::controller::{self, Historian, Schedules, Services};
use cairn_control::scheduler::Scheduler;
use cairn_model::consensus::Role;
use cairn_model::error::Fault;
use cairn_model::history::History;
use cairn_model::ids::Index;
use cairn_model::io::TaskHandle;
use cairn_model::limits;
use cairn_model::proto::v1;
use cairn_model::proto::v1::command::Kind;
use cairn_model::rules::auth::ROOT;
use cairn_model::time::{Monotonic, WallTime};
use cairn_model::wire::Wire as _;
use cairn_server::Server;
use cairn_server::invoker::Registrar;
use cairn_server::pool::Pool;
use cairn_state::{calendar, command, format, member, workflow};
use futures_util::future::join_all;

use super::trials::Trials;
use crate::wait_confirmed;

/// A scheduler round shorter than this is not followed by a pause.
const ROUND_SHORT: Duration = Duration::from_millis(2);
/// A round with fewer assignments than this is not followed by a pause, even on overloaded servers.
const ROUND_LARGE: usize = 64;

/// Whether the servers are overloaded. The controllers set it, and the scheduler reads it.
pub(crate) type Overload = Arc<AtomicBool>;

/// Spawns a loop. One that has met a corrupt state starts afresh on the new state, and any other fault stops the member.
pub(crate) fn spawn<F: Future<Output = Result<(), Fault>> + Send>(
    server: &Arc<Server>,
    name: &'static str,
    start: impl Fn(Arc<Server>) -> F + Send + 'static,
) -> TaskHandle {
    let member = server.clone();
    let task = async move {
        while let Err(fault) = start(member.clone()).await {
            if !member.survives(fault).await {
                return;
            }
        }
    };
    server.io.spawn.spawn(name, Box::pin(task))
}

/// Runs the controllers, once in each control period and when a user has changed a service: expiry, jobs, compaction,
/// formats, promotion of learners.
pub(crate) async fn control(
    server: Arc<Server>,
    voters_max: usize,
    history: Option<History>,
    overload: Overload,
) -> Result<(), Fault> {
    let mut historian = history.map(Historian::new);
    let mut last_stamp = server.io.clock.now();
    let mut jobs = Jobs::default();
    let mut registrar = Registrar::default();
    let mut trials = Trials::default();
    // A pass over many services can take longer than Raft can wait.
    let thread = Pool::new(&*server.io.spawn, "controllers", 1, 1);
    let mut took = Duration::ZERO;
    // A new cluster refuses most commands until it has its format and its calendar, so neither waits for a period.
    let mut is_urgent = server.reader.shared_view().is_ok_and(|view| view.0.format == format::FIRST);
    loop {
        match std::mem::take(&mut is_urgent) {
            true => drop(server.io.clock.timeout(limits::CONTROL_PERIOD, wait_confirmed(&server)).await),
            false if jobs.services.is_overloaded => server.io.clock.sleep(limits::CONTROL_PERIOD).await,
            false if jobs.services.is_behind => server.io.clock.sleep(took.min(limits::CONTROL_PERIOD)).await,
            false => {
                let _ = server.io.clock.timeout(limits::CONTROL_PERIOD, server.reader.feed().services.notified()).await;
            }
        }
        let (head, _) = server.reader.view()?;
        let has_leases = head.leases_live > 0;
        let oldest = match &mut historian {
            Some(historian) => historian.look(server.io.clock.now(), &head),
            None => {
                let free = server.bounds.keys_quota.saturating_sub(server.reader.keys_bytes());
                controller::own_history(&head, server.reader.superseded(), free)
            }
        };
        if server.raft.leader_time().is_none() {
            jobs.leads_since = None;
            trials = Trials::default();
            (jobs.services.is_behind, jobs.services.is_overloaded) = (false, false);
            continue;
        }
        // Entries carry cluster time: while anything may expire, it must advance without clients, too.
        // A leader change loses the time since the last entry, so short terms would let no lease expire.
        let is_young = jobs.leads_since.is_none_or(|since| server.io.clock.now().since(since) < limits::TIME_PERIOD);
        let keep_time = is_young && has_leases || server.io.clock.now().since(last_stamp) >= limits::TIME_PERIOD;
        if keep_time {
            last_stamp = server.io.clock.now();
        }
        let (began, member) = (server.io.clock.now(), server.clone());
        let Ok((decided, returned)) = thread.run(move |_| (decide(&member, &mut jobs, keep_time), jobs)).await else {
            return Ok(());
        };
        jobs = returned;
        overload.store(jobs.services.is_overloaded, Ordering::Relaxed);
        took = server.io.clock.now().since(began);
        is_urgent = carry_out(&server, decided?, oldest, voters_max).await?;
        registrar.ask(&server, &jobs.services.discoveries);
        trials.start(&server, &jobs.services.trials);
    }
}

/// The in-memory state of the leader's job controllers.
#[derive(Default)]
struct Jobs {
    schedules: Schedules,
    services: Services,
    leads_since: Option<Monotonic>,
}

/// What one pass of the controllers has decided.
struct Decided {
    raise: Option<v1::Command>,
    /// To be proposed one after the other.
    commands: Vec<v1::Command>,
    /// One for each service that is to change.
    changes: Vec<v1::Command>,
    servers: Vec<v1::Member>,
    based_on: Index,
    format: u32,
}

fn decide(server: &Server, jobs: &mut Jobs, keep_time: bool) -> Result<Decided, Fault> {
    let clock = &server.io.clock;
    let (head, rows) = server.reader.view()?;
    let (soon, servers) = (server.raft.cluster_time(), member::servers(&rows)?);
    let raise = controller::raise_format(&head, &servers, |id| server.newest_format_of(id));
    jobs.leads_since.get_or_insert(clock.now());
    let correction = server.calendar_correction(&server.raft.status(), soon).and_then(|command| command.kind);
    let sets_back =
        matches!(&correction, Some(Kind::SetCalendar(set)) if calendar::at(&head, soon) > Some(WallTime(set.now_ms)));
    let changes = jobs.services.due(&head, &rows, soon)?;
    let leases = server.raft.leader_time().map(|(term, now)| server.renewals.expiry(&head, &rows, term, now));
    let leases = leases.transpose()?.unwrap_or_default();
    let mut commands = controller::expire_among(&head, &rows, jobs.services.workers.all(), leases, soon, keep_time)?;
    // Overloaded servers make many renewals late.
    if !jobs.services.is_overloaded {
        commands.extend(controller::suspect_overdue(&head, jobs.services.workers.all(), &servers, soon));
    }
    // Any entry brings the correction with it.
    if correction.is_some() && commands.is_empty() {
        commands.push(command::plain(ROOT, Kind::ExpireWorkers(v1::ExpireWorkers::default())));
    }
    if head.format >= format::CLUSTER_EVENTS && head.noted_term != head.applied_term {
        commands.extend(server.metrics.history.leader_changes().pop().map(controller::note_leader));
    }
    // A run for a time of the wrong calendar would be applied after the correction, and its schedule would then wait
    // until that time has really come.
    if !sets_back {
        commands.extend(jobs.schedules.due(&head, &rows, soon)?);
    }
    if head.needs_credential_key && head.credential_key.is_empty() {
        commands.push(command::plain(ROOT, server.draw_credential_key()));
    }
    Ok(Decided { raise, commands, changes, servers, based_on: Index(head.applied_index), format: head.format })
}

/// Proposes what was decided, and returns whether the format has changed.
async fn carry_out(server: &Server, decided: Decided, oldest: Option<u64>, voters_max: usize) -> Result<bool, Fault> {
    let (clock, Decided { raise, commands, changes, servers, based_on, format }) = (&server.io.clock, decided);
    sometimes!(oldest.is_some(), "a leader compacted by itself");
    if let Some(raise) = raise {
        let proposal = server.raft.propose_for(raise.encode_to_vec().into(), based_on);
        let _ = clock.timeout(limits::REQUEST_TIMEOUT, proposal).await;
    }
    for command in commands.into_iter().chain(changes).chain(oldest.map(controller::compact)) {
        propose(server, command).await;
    }
    if let Some(change) = controller::promote(&server.raft.status(), &servers, voters_max) {
        let _ = clock.timeout(limits::REQUEST_TIMEOUT, server.raft.change_members(change, based_on)).await;
    }
    Ok(server.reader.shared_view()?.0.format != format)
}

/// Advances workflow runs whenever the state changes or a timer is due.
pub(crate) async fn turn_runs(server: Arc<Server>) -> Result<(), Fault> {
    let clock = server.io.clock.clone();
    let mut seen = Index(0);
    loop {
        let mut pause = limits::CONTROL_PERIOD;
        if server.leads() {
            let look = || -> Result<_, Fault> {
                let (head, rows) = server.reader.view()?;
                let soon = server.raft.cluster_time();
                let due = workflow::next_due(&rows)?.zip(calendar::steady_at(&head, soon));
                let due = due.map(|(due, now)| Duration::from_millis(due.0.saturating_sub(now.0)));
                Ok((controller::turn_runs(&head, &rows, soon)?, due))
            };
            match look()? {
                (Some(command), _) => {
                    // A failed proposal is retried in the next round.
                    let proposal = server.raft.propose(command.encode_to_vec().into(), false);
                    let done = clock.timeout(limits::REQUEST_TIMEOUT, proposal).await;
                    pause = if matches!(done, Ok(Ok(_))) { Duration::ZERO } else { limits::TICK };
                }
                (None, due) => pause = pause.min(due.unwrap_or(pause)),
            }
        }
        let changed = server.raft.wait(|status| (status.applied > seen).then_some(status.applied));
        seen = clock.timeout(pause, changed).await.unwrap_or(seen);
        // Limits the rate of this loop while the state changes constantly.
        clock.sleep(limits::SCHEDULE_PAUSE.min(pause)).await;
    }
}

/// Enables the executors that this member has registered, and ends when all are.
pub(crate) async fn enable_executors(server: Arc<Server>) -> Result<(), Fault> {
    // A new cluster is ready within milliseconds, and a rolling upgrade may take days.
    let mut pause = limits::TICK / 10;
    while server.enable_executors().await? {
        server.io.clock.sleep(pause).await;
        pause = (pause * 3 / 2).min(limits::CONTROL_PERIOD);
    }
    Ok(())
}

/// Removes compacted rows whenever there are any.
pub(crate) async fn sweep(server: Arc<Server>) -> Result<(), Fault> {
    let clock = server.io.clock.clone();
    let mut seen = Index(0);
    loop {
        let changed = server.raft.wait(|status| (status.applied > seen).then_some(status.applied));
        seen = clock.timeout(limits::CONTROL_PERIOD, changed).await.unwrap_or(seen);
        if server.leads() {
            let sweep = controller::sweep(&server.reader.shared_view()?.0);
            // Each sweep goes on where the one before has ended.
            join_all(std::iter::repeat_n(sweep, limits::SWEEPS_AT_ONCE).flatten().map(|it| propose(&server, it))).await;
        }
        clock.sleep(limits::SCHEDULE_PAUSE).await;
    }
}

/// Runs a round of the scheduler whenever a pending task may have become placeable, and once in each control period.
pub(crate) async fn schedule(server: Arc<Server>, overload: Overload) -> Result<(), Fault> {
    let clock = server.io.clock.clone();
    // A round can take longer than Raft can wait.
    let thread = Pool::new(&*server.io.spawn, "scheduler", 1, 1);
    let mut scheduler = Scheduler::default();
    let mut thorough_at = clock.now();
    loop {
        if !server.leads() {
            // A follower frees the copy, also on that thread.
            let copy = std::mem::take(&mut scheduler);
            let _ = thread.run(move |_| drop(copy)).await;
            server.raft.wait(|status| (status.role == Role::Leader).then_some(())).await;
        }
        let began = clock.now();
        let is_thorough = began >= thorough_at;
        if is_thorough {
            thorough_at = began + limits::CONTROL_PERIOD;
        }
        let reader = server.reader.clone();
        let round = move |_| {
            let plan = reader.view().and_then(|(head, rows)| scheduler.plan(&head, &rows, is_thorough));
            (scheduler, plan)
        };
        let Ok((returned, plan)) = thread.run(round).await else { return Ok(()) };
        scheduler = returned;
        match plan? {
            // Tasks that arrive meanwhile share the next round, which the commit starts.
            Some(plan) => {
                let is_large = plan.assignments.len() >= ROUND_LARGE;
                propose(&server, command::plain(ROOT, Kind::AssignTasks(plan))).await;
                // Renewals need the CPU time more: the instances of a silent worker would have to be placed again.
                let until = clock.now() + limits::WORKER_RENEWAL;
                while is_large && overload.load(Ordering::Relaxed) && clock.now() < until {
                    clock.sleep(limits::TICK).await;
                }
            }
            // Rounds that place nothing take at most half of a thread. Timers are too coarse for the short ones.
            None if let took = clock.now().since(began)
                && took >= ROUND_SHORT =>
            {
                clock.sleep(took.min(limits::TICK)).await
            }
            None => {}
        }
        let _ = clock.deadline(thorough_at, server.reader.feed().scheduler.notified()).await;
    }
}

/// Proposes a command of the leader's own. One that fails is decided again later.
pub(crate) async fn propose(server: &Server, command: v1::Command) {
    let proposal = server.raft.propose(command.encode_to_vec().into(), false);
    let _ = server.io.clock.timeout(limits::REQUEST_TIMEOUT, proposal).await;
}
