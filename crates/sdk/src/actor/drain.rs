//! The order in which a node or an application gives up its work.
//!
//! ```text
//!   begin:  leave groups and placement ──► hand over what other nodes serve ──► settle ──► hand over the rest
//!           the caller stops the supervision trees
//!   finish: settle, and hand over what their stop hooks have activated
//! ```
//!
//! Which actor calls which is not known. So all keep running while they *settle*: each round finishes the messages that
//! the previous one has caused. Until `finish`, local callers still reach a kind or a group that no other node has.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cairn_model::io::TaskHandle;
use tokio::sync::oneshot;

use super::cell::{AnyCell, Control};
use super::cluster::{activation, group};
use super::life::STOP_TIMEOUT;
use super::remote::fence;
use super::scope::Part;
use super::stuck::Awaited;
use super::system::Core;

/// Ends the settling of actors that keep getting new messages.
const ROUNDS_MAX: usize = 32;
/// Settling ends if no handler finishes for this long. The wait for the cluster and for deferred replies has the same bound.
const STALL: Duration = Duration::from_secs(1);
/// How long new messages from other nodes may prolong a stop.
const BRIEF: Duration = Duration::from_millis(500);
const POLL: Duration = Duration::from_millis(5);
const REAP_PERIOD: Duration = Duration::from_millis(250);

pub(super) async fn begin(core: &Arc<Core>, part: Part<'_>) {
    let left = async {
        futures_util::future::join(group::withdraw(core, part), activation::withdraw(core, part)).await;
        while core.deferred.load(Ordering::Relaxed) > 0 {
            core.io.clock.sleep(POLL).await;
        }
    };
    let _ = core.io.clock.timeout(STALL, left).await;
    let settled = async {
        settle(core, part, BRIEF).await;
        for cell in core.cells() {
            let control = cell.control();
            if ends_with(control, part) {
                control.refuse_movable();
                control.give_back();
            }
        }
        settle(core, part, STOP_TIMEOUT).await;
    };
    // Side by side, so that their time limits do not add up.
    tokio::join!(biased; activation::hand_over(core, part, true), settled);
    activation::hand_over(core, part, false).await;
    settle(core, part, BRIEF).await;
}

pub(super) async fn finish(core: &Arc<Core>, part: Part<'_>) {
    settle(core, part, STOP_TIMEOUT).await;
    if let Part::Node = part {
        core.close_registry();
    }
    core.joined().iter().for_each(|cluster| cluster.kinds.remove(part));
    activation::hand_over(core, part, false).await;
}

/// Kills the actors of an application, or of the node, that stay in one handler for their whole stop timeout, until the
/// result is dropped. If each waited for its turn, their timeouts would add up to more than the process has.
pub(super) fn reap_stuck(core: &Arc<Core>, application: Option<String>) -> TaskHandle {
    let shared = core.clone();
    let reap = async move {
        let clock = &shared.io.clock;
        let part = application.as_deref().map_or(Part::Node, Part::Application);
        let began = clock.now();
        clock.sleep(STOP_TIMEOUT).await;
        loop {
            for cell in shared.cells() {
                let control = cell.control();
                let Some(since) = cell.busy_since().filter(|_| !cell.is_in_hook()) else { continue };
                let grace = match shared.stuck.awaited_by(control) {
                    // An ask has a timeout of its own, and its receiver may have more time to stop.
                    Some(Awaited::Reply(_)) => continue,
                    // It goes on when a stuck receiver has ended, and can then stop in order.
                    Some(Awaited::Room(_)) => STALL,
                    None => Duration::ZERO,
                };
                let timeout = control.stop_timeout().max(STOP_TIMEOUT);
                let is_overdue = clock.now() >= since.max(began) + timeout + grace;
                if is_overdue && control.is_running() && ends_with(control, part) && !control.is_supervisor() {
                    shared.warn(&format!("{} did not stop within {timeout:?}, and is killed", control.address()));
                    cell.retire();
                }
            }
            clock.sleep(REAP_PERIOD).await;
        }
    };
    core.io.spawn.spawn("stuck actors", Box::pin(reap))
}

async fn settle(core: &Arc<Core>, part: Part<'_>, timeout: Duration) {
    let rounds = async {
        let mut before = None;
        let began = core.io.clock.now();
        for _ in 0..ROUNDS_MAX {
            let (sender, delivered) = oneshot::channel();
            fence::after_messages(core, &core.name, move || _ = sender.send(()));
            let _ = delivered.await;
            let mut cells = core.cells();
            cells.retain(|cell| {
                part.has(cell.control().scope().as_deref()) && cell.control().awaited_names().is_empty()
            });
            if core.io.clock.now().since(began) > BRIEF {
                cells.retain(|cell| !cell.control().has_direct_callers());
            }
            let turns = Some(cells.iter().map(|cell| cell.work().end).sum::<u64>());
            if std::mem::replace(&mut before, turns) == turns || !finish_queued(core, cells).await {
                return;
            }
        }
    };
    let _ = core.io.clock.timeout(timeout, rounds).await;
}

/// Waits until each actor has handled what it has now. False if they have stalled.
async fn finish_queued(core: &Core, cells: Vec<Arc<dyn AnyCell>>) -> bool {
    let clock = &core.io.clock;
    let mut busy: Vec<_> = cells.into_iter().map(|cell| (cell.work(), cell)).collect();
    let mut progressed = clock.now();
    while clock.now().since(progressed) < STALL {
        busy.retain_mut(|(due, cell)| {
            let work = cell.work();
            if std::mem::replace(&mut due.start, work.start) != work.start {
                progressed = clock.now();
            }
            !work.is_empty() && due.start < due.end && cell.control().is_running() && !cell.is_killed()
        });
        if busy.is_empty() {
            return true;
        }
        clock.sleep(POLL).await;
    }
    false
}

/// Whether an actor ends with a part. One without a supervisor may outlast its application.
fn ends_with(control: &Control, part: Part<'_>) -> bool {
    (control.core.is_stopping() || control.is_virtual() || control.place().is_some())
        && part.has(control.scope().as_deref())
}
