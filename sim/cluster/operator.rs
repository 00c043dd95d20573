//! Operator actions other than [upgrades](crate::cluster::upgrade): adding and removing members, stopping nodes,
//! transferring leadership, draining workers.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cairn_model::ids::{Address, NodeId};
use cairn_model::proto::v1::{self, Worker, WorkerStatus};
use cairn_node::storage::state_machine::open_state;
use cairn_raft::log::Log;
use cairn_state::{format, member};
use madsim::time::TimeHandle;

use crate::cluster::{Cluster, Condemned, JOINT_PATIENCE, Member, wait};
use crate::host::timer::{sleep, timeout};
use crate::host::world::{Down, Host};
use crate::oracle::budget;
use crate::oracle::promise::Promised;
use crate::plan::fault::Place;

/// How long to wait for a member to learn of its removal. After that it is not restarted.
const REMOVAL_TOLD: Duration = Duration::from_secs(20);
const REMOVAL_POLL: Duration = Duration::from_millis(10);
/// How long an exiting process takes to close its files and connections.
const CLOSED: Duration = Duration::from_millis(20);
/// How long an operator waits for a node to stop gracefully.
const STOP_MAX: Duration = Duration::from_secs(15);
/// How long an operator waits for a defragmentation.
const DEFRAGMENT_PATIENCE: Duration = Duration::from_secs(10);
/// How long an operator waits for a member to serve, and the polling interval.
const SERVES_PATIENCE: Duration = Duration::from_secs(20);
const SERVES_LOOK: Duration = Duration::from_millis(100);

impl Cluster {
    /// Reserves a member id for a host that is yet to join. Returns the id and the address.
    pub(super) async fn expect(&self, place: Place, expected: Option<bool>) -> Option<(NodeId, Address)> {
        let (address, standby) = (self.members[place].address(), expected?);
        let id = self.operator.expect_member(&address, standby).await.ok()?;
        Some((id, address))
    }

    /// Checks that a joining host gets its reserved id, and promotes it if it is a standby.
    pub(super) async fn arrive(&self, place: Place, (awaited, at): (NodeId, Address), was_cut: bool) {
        let member = &self.members[place];
        wait(JOINT_PATIENCE, || member.id().is_some()).await;
        let Some(id) = member.id() else { return };
        // After a power cut, the host may have joined twice.
        if id != awaited && member.address() == at && !was_cut {
            let what = format!("host {} was awaited as member {awaited}, and is {id}", member.host.id);
            self.watch.violations.add("who is awaited is known", what);
        }
        // Long enough to expose a leader that wrongly promotes a standby.
        sleep(Duration::from_secs(3)).await;
        for _ in 0..10 {
            sleep(Duration::from_millis(500)).await;
            if self.operator.promote_member(id).await.is_ok() {
                return;
            }
        }
    }

    /// Removes a member, if the cluster can tolerate that. Returns whether it was removed.
    pub(super) async fn remove(self: &Arc<Self>, place: Place) -> bool {
        let Some(id) = self.members[place].id() else { return false };
        let again = self.condemned().iter().any(|condemned| condemned.id == id);
        if !again && !self.affords(place, true) {
            return false;
        }
        sometimes!(again, "two operators removed one member");
        sometimes!(self.leader() == Some(place), "the leader was removed");
        if !again {
            self.condemn(Condemned { id, place, lost: false });
        }
        // `None` while the voters are changing.
        let voters = self.watch.voters();
        let left: Vec<NodeId> = voters.iter().flatten().copied().filter(|voter| *voter != id).collect();
        // Peers know that a member is down once it has been silent for an election timeout.
        let long = 3 * self.plan.election_timeout_max();
        let is_long_off = |member: &&Arc<Member>| member.host.off_for().is_some_and(|span| span > long);
        let long_off = self.members.iter().filter(is_long_off).filter_map(|member| member.id());
        let long_off: Vec<NodeId> = long_off.filter(|member| left.contains(member)).collect();
        let done = self.operator.remove_member(id).await;
        self.world.trace.event(format_args!("remove {id}: {done:?}"));
        // These members may have come back during the request.
        let still_off = self.members.iter().filter(is_long_off).filter_map(|member| member.id());
        let long_off: Vec<NodeId> = still_off.filter(|member| long_off.contains(member)).collect();
        if done.is_ok() && !again && place < self.plan.nodes && voters.is_some() {
            budget::check_removal(id, &left, &long_off, &self.watch.violations);
        }
        done.is_ok()
    }

    /// Restarts a member once it has reported its removal. With `alone`, a member that learned of the removal from the
    /// log is restarted in isolation, and must report it again without its peers.
    pub(super) async fn return_removed(self: &Arc<Self>, place: Place, alone: bool) {
        let member = &self.members[place];
        wait(REMOVAL_TOLD, || member.is_removed()).await;
        if !member.is_removed() {
            return;
        }
        sometimes!("a removed member was started again");
        member.host.down(Down::Kill);
        let knows = alone && place < self.plan.nodes && member.id().is_some_and(|id| knows_removed(&member.host, id));
        member.removed.store(false, Ordering::Relaxed);
        member.old.store(false, Ordering::Relaxed);
        if !knows {
            return self.boot(place);
        }
        sometimes!("a removed member was started again where it reaches nobody");
        self.set_isolated(place, true);
        self.boot(place);
        // Only the time in which the plan lets the host run counts.
        let mut left = REMOVAL_TOLD;
        while !member.is_removed() && member.host.is_up() && !left.is_zero() {
            sleep(REMOVAL_POLL).await;
            if !member.host.is_paused() {
                left -= REMOVAL_POLL;
            }
        }
        if !member.is_removed() && member.host.is_up() {
            let what = format!("host {} does not say so, though its disk does", member.host.id);
            self.watch.violations.add("a removed member knows it", what);
        }
        self.set_isolated(place, false);
    }

    /// Stops a node gracefully; its host stays on. With `exits`, the process then exits and closes its files and
    /// connections.
    pub(crate) async fn stop(&self, place: Place, exits: bool) {
        let Member { stop, host, .. } = &*self.members[place];
        let Some((stop, stopped)) = stop.lock().unwrap().take() else { return };
        let has_stopped = stop.send(()).is_ok() && matches!(timeout(STOP_MAX, stopped).await, Ok(Ok(())));
        if has_stopped && exits {
            host.down(Down::Exit);
            sleep(CLOSED).await;
        }
    }

    /// Transfers leadership to a member.
    pub(super) async fn transfer(&self, to: Place) {
        sometimes!(self.watch.is_joint(), "leadership was to be transferred in a joint configuration");
        if let Some(id) = self.members[to].id() {
            let done = self.operator.transfer_leader(Some(id)).await;
            self.world.trace.event(format_args!("transfer to {id}: {done:?}"));
        }
    }

    /// Defragments a member's state.
    pub(super) async fn defragment(&self, place: Place) {
        if let Some(member) = self.row(place).await {
            let done = timeout(DEFRAGMENT_PATIENCE, self.operator.defragment(&member)).await;
            self.world.trace.event(format_args!("defragment {}: {done:?}", member.id));
        }
    }

    /// A member's row in the cluster's status; `None` if it is not listed or the request fails.
    async fn row(&self, place: Place) -> Option<v1::Member> {
        let id = self.members[place].id()?;
        let members = self.operator.status().await.ok()?.members;
        members.into_iter().filter_map(|row| row.member).find(|member| NodeId(member.id) == id)
    }

    /// Waits until a member serves, for at most `SERVES_PATIENCE`.
    pub(super) async fn await_serving(&self, place: Place) {
        let serves = async {
            while !self.serves(place).await {
                sleep(SERVES_LOOK).await;
            }
        };
        let served = timeout(SERVES_PATIENCE, serves).await.is_ok();
        self.world.trace.event(format_args!("place {place} serves: {served}"));
    }

    pub(super) async fn serves(&self, place: Place) -> bool {
        let Some(row) = self.row(place).await else { return false };
        self.operator.ask_each(&[row]).await.into_values().any(|said| said.is_some_and(|(serving, _)| serving))
    }

    /// Drains a worker, and resumes it after `span`.
    pub(super) async fn drain(&self, place: Place, span: Duration) {
        let Some(id) = self.members[place].id() else { return };
        let done = self.operator.set_worker_status(id, WorkerStatus::Draining).await;
        self.world.trace.event(format_args!("drain {id}: {done:?}"));
        sometimes!(done.is_ok(), "a worker was drained");
        sleep(span).await;
        // This may fail if the worker is offline. `resume_workers` retries at the end of the run.
        let done = self.operator.set_worker_status(id, WorkerStatus::Online).await;
        self.world.trace.event(format_args!("resume {id}: {done:?}"));
    }

    /// Resumes all drained workers that have not been removed.
    ///
    /// # Errors
    /// After `patience`: the workers that are still drained, or why they could not be listed.
    pub(crate) async fn resume_workers(&self, patience: Duration) -> Result<(), String> {
        let deadline = TimeHandle::current().elapsed() + patience;
        loop {
            let workers = self.operator.list_workers().await.map_err(|error| error.to_string());
            let staying = self.members.iter().filter(|member| !member.is_removed());
            let stays = |worker: &&Worker| staying.clone().any(|member| member.id() == Some(NodeId(worker.id)));
            let drained = workers.map(|workers| {
                let drained = workers.iter().filter(stays).filter(|worker| worker.drain_wanted);
                drained.map(|worker| NodeId(worker.id)).collect::<Vec<_>>()
            });
            match drained {
                Ok(drained) if drained.is_empty() => return Ok(()),
                left if TimeHandle::current().elapsed() > deadline => return Err(format!("{left:?}")),
                Ok(drained) => {
                    for id in drained {
                        let _ = self.operator.set_worker_status(id, WorkerStatus::Online).await;
                    }
                }
                Err(_) => {}
            }
            sleep(Duration::from_millis(500)).await;
        }
    }
}

/// Whether the state on a host's disk records the member's removal. False if the member may have been the leader: it
/// then waits for its peers to confirm the removal.
fn knows_removed(host: &Host, id: NodeId) -> bool {
    if Promised::of(&host.disk).is_ok_and(|promised| promised.vote() == id.0) {
        return false;
    }
    let disk = host.disk.boot();
    let state = Log::open(&*disk).and_then(|log| open_state(&disk, &log, format::NEWEST));
    state.is_ok_and(|state| state.reader().view().is_ok_and(|(_, rows)| member::is_removed(&rows, id).unwrap_or(false)))
}
