//! The leader's loops: they look at the state and propose what the controllers and the scheduler decide. On other members they only
//! keep watch, so that a new leader begins at once.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use prost::Message;

use super::wait_confirmed;
use crate::controller::{self, Historian, Schedules, Services};
use crate::error::Fault;
use crate::ids::Index;
use crate::invoker::Registrar;
use crate::limits;
use crate::pool::Pool;
use crate::server::Server;
use crate::state::auth::ROOT;
use crate::state::{calendar, command, format, member, workflow};
use crate::time::Monotonic;

/// Runs the controllers, once in each control period: expiry, compaction, formats, promotion of learners.
pub(super) async fn control(server: Arc<Server>, voters_max: usize, mut historian: Historian) {
    let mut last_stamp = server.io.clock.now();
    let mut jobs = Jobs::default();
    let mut registrar = Registrar::default();
    // A new cluster refuses most commands until it has its format and its calendar, so neither waits for a period.
    let mut is_urgent = server.reader.shared_view().is_ok_and(|view| view.0.format == format::FIRST);
    loop {
        match std::mem::take(&mut is_urgent) {
            true => drop(server.io.clock.timeout(limits::CONTROL_PERIOD, wait_confirmed(&server)).await),
            false => server.io.clock.sleep(limits::CONTROL_PERIOD).await,
        }
        let oldest = match server.reader.view() {
            Ok((head, _)) => historian.look(server.io.clock.now(), &head),
            Err(fault) => return server.io.spawn.fail_stop(fault),
        };
        if !server.leads() || !server.raft.is_time_anchored() {
            jobs.leads_since = None;
            continue;
        }
        // Entries carry cluster time: while anything may expire, it must advance without clients, too.
        let keep_time = server.io.clock.now().since(last_stamp) >= limits::TIME_PERIOD;
        if keep_time {
            last_stamp = server.io.clock.now();
        }
        match control_once(&server, &mut jobs, keep_time, oldest, voters_max).await {
            Ok(has_raised) => is_urgent = has_raised,
            Err(fault) => return server.io.spawn.fail_stop(fault),
        }
        registrar.ask(&server, &jobs.services.discoveries);
    }
}

/// What the leader knows of jobs.
#[derive(Default)]
struct Jobs {
    schedules: Schedules,
    services: Services,
    leads_since: Option<Monotonic>,
}

/// Returns whether the format has changed.
async fn control_once(
    server: &Server,
    jobs: &mut Jobs,
    keep_time: bool,
    oldest: Option<u64>,
    voters_max: usize,
) -> Result<bool, Fault> {
    let clock = &server.io.clock;
    let (commands, raise, members, based_on, format) = {
        let (head, rows) = server.reader.view()?;
        let (soon, members) = (server.raft.cluster_time(), member::all(&rows)?);
        let raise = controller::raise_format(&head, &members, |id| server.newest_format_of(id));
        let since = *jobs.leads_since.get_or_insert(clock.now());
        let is_new = clock.now().since(since) < limits::OUTAGE_MIN / 2;
        let current = calendar::target_at(&head, soon).unwrap_or_default();
        let wall =
            controller::clocks::agreed_time(server.raft.wall_clocks(), server.raft.status().voters.len(), current);
        let calendar = wall.and_then(|wall| controller::set_calendar(&head, soon, wall, is_new));
        let sets_back = calendar.is_some() && calendar::at(&head, soon) > wall;
        let mut commands = controller::expire(&head, &rows, soon, keep_time)?;
        commands.extend(calendar);
        // A run for a time of the wrong calendar would be applied after the correction, and its schedule would then wait
        // until that time has really come.
        if !sets_back {
            commands.extend(jobs.schedules.due(&head, &rows, soon)?);
        }
        if head.needs_credential_key && head.credential_key.is_empty() {
            commands.push(command::plain(ROOT, server.draw_credential_key()));
        }
        commands.extend(jobs.services.due(&head, &rows, soon)?);
        (commands, raise, members, Index(head.applied_index), head.format)
    };
    sometimes!(oldest.is_some(), "a leader compacted by itself");
    // A proposal that fails is made again in the next period.
    if let Some(raise) = raise {
        let proposal = server.raft.propose_for(raise.encode_to_vec().into(), based_on);
        let _ = clock.timeout(limits::REQUEST_TIMEOUT, proposal).await;
    }
    for command in commands.into_iter().chain(oldest.map(controller::compact)) {
        let _ =
            clock.timeout(limits::REQUEST_TIMEOUT, server.raft.propose(command.encode_to_vec().into(), false)).await;
    }
    if let Some(change) = controller::promote(&server.raft.status(), &members, voters_max) {
        let _ = clock.timeout(limits::REQUEST_TIMEOUT, server.raft.change_members(change, based_on)).await;
    }
    Ok(server.reader.shared_view()?.0.format != format)
}

/// Looks after the runs of workflows: whenever the state has changed, and when a sleep is over.
pub(super) async fn turn_runs(server: Arc<Server>) {
    let clock = server.io.clock.clone();
    let mut seen = Index(0);
    loop {
        let mut pause = limits::CONTROL_PERIOD;
        if server.leads() {
            let look = || {
                let (head, rows) = server.reader.view()?;
                let soon = server.raft.cluster_time();
                let due = workflow::next_due(&rows)?.zip(calendar::steady_at(&head, soon));
                let due = due.map(|(due, now)| Duration::from_millis(due.0.saturating_sub(now.0)));
                Ok((controller::turn_runs(&head, &rows, soon)?, due))
            };
            match look() {
                Ok((Some(command), _)) => {
                    // One that fails is made again in the next round.
                    let proposal = server.raft.propose(command.encode_to_vec().into(), false);
                    let done = clock.timeout(limits::REQUEST_TIMEOUT, proposal).await;
                    pause = if matches!(done, Ok(Ok(_))) { Duration::ZERO } else { limits::TICK };
                }
                Ok((None, due)) => pause = pause.min(due.unwrap_or(pause)),
                Err(fault) => return server.io.spawn.fail_stop(fault),
            }
        }
        let changed = server.raft.wait(|status| (status.applied > seen).then_some(status.applied));
        seen = clock.timeout(pause, changed).await.unwrap_or(seen);
        // What changes the state all the time is not looked at all the time.
        clock.sleep(limits::SCHEDULE_PAUSE.min(pause)).await;
    }
}

/// Runs the scheduler, and the removal of compacted rows, whenever the state has changed.
pub(super) async fn schedule(server: Arc<Server>) {
    let clock = server.io.clock.clone();
    // Placing many large tasks takes longer than Raft can wait.
    let thread = Pool::new(&*server.io.spawn, "scheduler", 1, 1);
    let mut seen = Index(0);
    loop {
        // Without a change, too: the pause before a retry may have ended.
        let changed = server.raft.wait(|status| (status.applied > seen).then_some(status.applied));
        seen = clock.timeout(limits::CONTROL_PERIOD, changed).await.unwrap_or(seen);
        let (began, mut took) = (clock.now(), Duration::ZERO);
        if server.leads() {
            let reader = server.reader.clone();
            let look = move |_| {
                let (head, rows) = reader.view()?;
                Ok((controller::assign(&head, &rows)?, controller::sweep(&head)))
            };
            let (assign, sweep) = match thread.run(look).await {
                Ok(Ok(commands)) => commands,
                Ok(Err(fault)) => return server.io.spawn.fail_stop(fault),
                Err(_) => return, // this node stops
            };
            took = clock.now().since(began);
            // Each sweep goes on where the one before has ended. A proposal that fails is made again in the next round.
            let sweeps = std::iter::repeat_n(sweep, limits::SWEEPS_AT_ONCE).flatten();
            join_all(assign.into_iter().chain(sweeps).map(|command| {
                let proposal = server.raft.propose(command.encode_to_vec().into(), false);
                clock.timeout(limits::REQUEST_TIMEOUT, proposal)
            }))
            .await;
        }
        // Under load the state changes all the time: the pause gathers tasks for one round. A long round is followed by a longer pause,
        // so that other work goes on.
        clock.sleep(limits::SCHEDULE_PAUSE.max(took * 4).min(limits::CONTROL_PERIOD)).await;
    }
}
