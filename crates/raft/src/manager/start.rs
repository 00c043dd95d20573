//! Recovers a member's log, and starts the manager and the threads that own the log, the state and the snapshots.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use cairn_metrics::Metrics;
use cairn_model::consensus::StateMachine;
use cairn_model::error::{Context, Fault};
use cairn_model::ids::{Address, Incarnation, Index};
use cairn_model::io::{Io, TaskHandle, own};
use cairn_model::limits;
use cairn_model::time::Monotonic;
use tokio::sync::mpsc;

use super::{APPLY_THREAD, Inputs, LOG_THREAD, Manager, Observer, SNAPSHOT_THREAD, TASK};
use crate::allowances::Allowances;
use crate::apply_lag::ApplyLag;
use crate::codec;
use crate::core::{Core, CoreConfig, Flow};
use crate::handle::{RaftHandle, Shared};
use crate::log::{Identity, Log, Protection};
use crate::owner::{ApplyOwner, LogOwner};
use crate::pacing::Pacing;
use crate::reads::{Reads, lease_span};
use crate::snapshot::{SnapshotOwner, Snapshots};
use crate::stalls::Stalls;
use crate::succession::Succession;
use crate::tail::Retention;
use crate::transport::Transport;

/// The parameters for starting a manager.
pub struct Setup<M, S> {
    /// The I/O traits.
    pub io: Io,
    /// This member's cluster and id.
    pub identity: Identity,
    /// Its advertised address.
    pub address: Address,
    /// Whether the local state records this member as removed.
    pub removed: bool,
    /// The newest state format that it supports.
    pub format: u32,
    /// When the member's process started, or any time after that.
    pub started: Monotonic,
    /// Ticks of an election timeout.
    pub election_ticks: usize,
    /// Whether reads are answered under a lease while this member leads.
    pub lease_reads: bool,
    /// How much of the log is kept for members that are behind.
    pub retention: Retention,
    /// Flow control of replication.
    pub flow: Flow,
    /// The opened log; its identity is established.
    pub log: Log,
    /// The opened state.
    pub machine: M,
    /// Exports and imports snapshots of that state.
    pub snapshots: S,
    /// Receives Raft events.
    pub observer: Arc<dyn Observer>,
    /// The member's metrics.
    pub metrics: Arc<Metrics>,
}

/// Recovers the log and starts the manager and its owners. The member runs until the task is dropped.
///
/// # Errors
/// Log or state are corrupt or contradict each other.
pub fn start<M: StateMachine, S: Snapshots>(
    setup: Setup<M, S>,
) -> Result<(RaftHandle, Incarnation, TaskHandle), Fault> {
    let Setup {
        io,
        identity,
        address,
        removed,
        format,
        started,
        election_ticks,
        lease_reads,
        retention,
        flow,
        mut log,
        machine,
        snapshots,
        observer,
        metrics,
    } = setup;
    let first_peers = log.first_peers()?;
    // Leave a damaged database open: closing it would write to it and alter the evidence.
    let leave_open = |evidence: (Log, M), fault: Fault| {
        std::mem::forget(evidence);
        fault
    };
    let recovered = match log.recover() {
        Ok(recovered) => recovered,
        Err(fault) => return Err(leave_open((log, machine), fault)),
    };
    let incarnation = recovered.incarnation;
    let conf_state = codec::conf_state(machine.conf_state()).context(|| "read the membership of the state".into())?;
    let (applied, _) = machine.applied();
    let config = CoreConfig { id: identity.id, election_ticks, retention, flow };
    let mut core = match Core::new(config, recovered, applied, conf_state, io.rng.child("raft")) {
        Ok(core) => core,
        Err(fault) => return Err(leave_open((log, machine), fault)),
    };
    core.set_loss(log.loss());
    core.set_remains(log.remains(&*io.disk)?);
    let protection = Protection { keeps_copy: machine.allows_log_recovery(), ..core.protection() };
    if log.protect(&*io.disk, protection)? {
        core.enable_recovery();
    }
    core.note_waited((io.clock.now().since(started).as_millis() / limits::TICK.as_millis()) as usize);

    let (done_sender, done) = mpsc::channel(limits::LOG_JOBS_MAX + limits::APPLY_JOBS_MAX + limits::SNAPSHOT_JOBS_MAX);
    let (requests_sender, requests) = mpsc::channel(limits::INBOX_REQUESTS_MAX);
    let (frames_sender, frames) = mpsc::channel(limits::INBOX_FRAMES_MAX);
    let (news_sender, news) = mpsc::channel(limits::MEMBERS_MAX);
    let (staged_sender, staged) = mpsc::channel(1);
    let mut transport = Transport::new(io.clone(), identity, incarnation, (address, format), news_sender);
    transport.traffic = metrics.peers.clone();
    // The addresses from the join reply are used only until the state has its own.
    if applied == Index(0) {
        first_peers.into_iter().for_each(|(id, address)| transport.introduce(id, address));
    }
    transport.set_peers(&machine.peers()?);
    let cluster_time = machine.cluster_time();
    let corruption = machine.corruption_probe();
    let log_owner = LogOwner::new(log, done_sender.clone(), &io, metrics.clone());
    let snapshot_owner = SnapshotOwner::new(snapshots, &io, done_sender.clone())?;
    let apply_owner = ApplyOwner::new(machine, done_sender, io.spawn.clone());
    let snapshots = own(&*io.spawn, SNAPSHOT_THREAD, snapshot_owner, limits::SNAPSHOT_JOBS_MAX);
    let status = core.status();
    let shared = Arc::new(Shared::new(status.clone(), cluster_time, io.clock.now(), transport.report.clone()));
    if removed && core.left_leading() {
        tracing::warn!("this member was removed while it was the leader; waiting for another member to confirm that");
    } else if removed {
        shared.note_removed();
    }
    let life = (identity.id, incarnation);
    let mut manager = Manager {
        life,
        corruption,
        next_tick: io.clock.now() + limits::TICK,
        log: own(&*io.spawn, LOG_THREAD, log_owner, limits::LOG_JOBS_MAX),
        apply: own(&*io.spawn, APPLY_THREAD, apply_owner, limits::APPLY_JOBS_MAX),
        protection: core.protection(),
        applying: 0,
        writing: 0,
        backlog: VecDeque::new(),
        backlog_bytes: 0,
        apply_lag: ApplyLag::default(),
        snapshots: snapshots.clone(),
        take: false,
        take_after: Monotonic::default(),
        taken: None,
        fetching: None,
        fetches: 0,
        staged: staged_sender,
        core,
        transport,
        reads: Reads::new(life, lease_reads.then(lease_span), observer.clone()),
        observer,
        metrics,
        proposals: Vec::new(),
        proposals_bytes: 0,
        pacing: Pacing::default(),
        allowances: Allowances::default(),
        stalls: Stalls::new(election_ticks, io.clock.now()),
        waiters: BTreeMap::new(),
        anchor: None,
        succession: Succession::default(),
        cluster_time,
        defragmenting: None,
        stopping: None,
        checkpointing: false,
        checkpointed: false,
        shared: shared.clone(),
        status,
        io: io.clone(),
    };
    manager.check_corruption()?;
    let inputs = Inputs { done, requests, frames, news, staged };
    let handle = RaftHandle::new(requests_sender, frames_sender, snapshots.downgrade(), io.clock.clone(), shared);
    let task = io.spawn.spawn(TASK, Box::pin(manager.run(inputs)));
    Ok((handle, incarnation, task))
}
