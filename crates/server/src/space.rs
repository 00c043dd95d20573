//! The leader's checks of free disk space and of the keys' quota.
//!
//! Growth needs room on the leader and on a quorum of the voters, which report their free space with their frames.
//! Otherwise a leader with a large disk would fill the others until the cluster has no quorum to delete anything.
//!
//! Both measures lag behind the commands that were admitted. Near a bound, a command therefore waits until the measure
//! has caught up, so that parallel commands cannot pass it together.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::slice;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64};

use bytes::Bytes;
use cairn_control::controller;
use cairn_model::consensus::Role;
use cairn_model::ids::NodeId;
use cairn_model::limits::{READ_BYTES_MAX, REQUEST_BYTES_MAX};
use cairn_model::proto::etcdserverpb::{PutRequest, TxnRequest, request_op::Request};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{Command, DiskSpace, ExecutorRequest, PutJob};
use cairn_model::rules::kind::{Growth, traits};
use cairn_model::time::Monotonic;
use cairn_model::wire::Wire as _;
use cairn_raft::handle::ProposeError;
use cairn_state::command::Checked;
use cairn_state::{auth, format, kv, service};
use tonic::{Code, Status};

use crate::forward::not_done;
use crate::{SHORT_OF_SPACE, Server, code_of, internal, records};

/// The disk space that a byte of a command may take: in the log, and in pages whose sizes are powers of two.
const AMPLIFICATION: i64 = 4;

/// The largest command of an executor that is tried on a full disk. It takes space in the log even if it is refused.
const RESTRICTED_BYTES_MAX: usize = 16 * 1024;

/// What the measures do not show yet.
pub(crate) struct Unmeasured {
    /// The free space above the floor at the last measurement, less what was admitted since.
    headroom: AtomicI64,
    /// The bytes of keys that are proposed and not applied.
    keys: AtomicU64,
}

impl Default for Unmeasured {
    fn default() -> Self {
        Self { headroom: i64::MAX.into(), keys: 0.into() }
    }
}

/// Counts a command's keys until it is applied.
pub(crate) struct InFlight<'a>(&'a AtomicU64, u64);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Relaxed);
    }
}

/// Visits the puts of a command in their order, with both branches of each transaction.
fn each_put(kind: &Kind, visit: &mut dyn FnMut(&PutRequest)) {
    fn of_txn(txn: &TxnRequest, visit: &mut dyn FnMut(&PutRequest)) {
        for operation in txn.success.iter().chain(&txn.failure) {
            match &operation.request {
                Some(Request::RequestPut(put)) => visit(put),
                Some(Request::RequestTxn(txn)) => of_txn(txn, visit),
                _ => {}
            }
        }
    }
    match kind {
        Kind::Put(put) => visit(put),
        Kind::Txn(txn) => of_txn(txn, visit),
        Kind::Batch(batch) => batch.commands.iter().flat_map(|it| &it.kind).for_each(|kind| each_put(kind, visit)),
        Kind::RecordRuns(it) => {
            it.records.iter().flat_map(records::commands_of).for_each(|kind| each_put(&kind, visit))
        }
        _ => {}
    }
}

/// How many values a command stores again without carrying them.
fn copies(kind: &Kind) -> u64 {
    let mut count = 0;
    each_put(kind, &mut |put| count += u64::from(put.ignore_value));
    count
}

/// The free bytes above a member's floor.
fn headroom(space: DiskSpace) -> u64 {
    space.free_bytes.saturating_sub(space.floor_bytes)
}

impl Server {
    /// Takes a measurement of the data directory's free space.
    pub fn note_free_space(&self, free: u64) {
        let own = DiskSpace {
            free_bytes: free,
            floor_bytes: self.bounds.free_space_floor,
            is_short: self.is_short_of_space(),
        };
        self.raft.report_disk_space(own, self.reader.keys_bytes());
        let of_quorum = self.tightest_follower().map_or(u64::MAX, |(_, space)| headroom(space));
        self.unmeasured.headroom.store(headroom(own).min(of_quorum).try_into().unwrap_or(i64::MAX), Relaxed);
    }

    /// As leader: the follower that has the least room in the quorum with the most.
    fn tightest_follower(&self) -> Option<(NodeId, DiskSpace)> {
        let status = self.raft.status();
        if status.role != Role::Leader {
            return None;
        }
        let mut followers = Vec::new();
        for id in status.voters.iter().filter(|id| **id != status.id) {
            // An earlier release reports nothing, and counts as having room.
            let space =
                self.raft.disk_space_of(*id).unwrap_or(DiskSpace { free_bytes: u64::MAX, ..DiskSpace::default() });
            // The room of a silent member helps no entry to commit.
            if space.is_short || status.active.contains(id) {
                followers.push((*id, space));
            }
        }
        followers.sort_by_key(|(_, space)| (space.is_short, Reverse(headroom(*space))));
        followers.truncate(status.voters.len() / 2);
        followers.pop()
    }

    /// The member whose lack of space keeps this leader from admitting growth.
    pub(crate) fn lacking_room(&self) -> Option<(NodeId, DiskSpace)> {
        if let Some((free_bytes, floor_bytes)) = self.short_of_space() {
            return Some((self.identity.id, DiskSpace { free_bytes, floor_bytes, is_short: true }));
        }
        self.tightest_follower().filter(|(_, space)| space.is_short)
    }

    /// What a command grows in the present state. An operator can roll back and scale down while space is short.
    pub(crate) fn growth_of(&self, kind: &Kind) -> Result<Growth, Status> {
        if let Kind::PutJob(PutJob { spec: Some(spec), .. }) = kind
            && service::is_retreat(&self.reader.view().map_err(internal)?.1, spec).map_err(internal)?
        {
            return Ok(Growth::None);
        }
        Ok(traits(kind).growth)
    }

    /// Counts the bytes that a command will store. `None` if it must wait for the measures.
    pub(crate) fn take_space(&self, command: &Checked, growth: Growth) -> Option<InFlight<'_>> {
        let Unmeasured { headroom, keys } = &self.unmeasured;
        if growth == Growth::None && !matches!(command.kind(), Kind::RecordRuns(_)) || self.lacking_room().is_some() {
            return Some(InFlight(keys, 0));
        }
        let bytes = command.encoded().len() as u64 + self.copied_bytes(slice::from_ref(command.kind()));
        let own = InFlight(keys, if growth == Growth::Keys { bytes } else { 0 });
        let others = keys.fetch_add(own.1, Relaxed);
        // A command that cannot fit is refused, and need not wait.
        let left = self.bounds.keys_quota.saturating_sub(self.reader.keys_bytes());
        // Each copy may be of a value that is still in flight.
        let worst = || own.1 + others + others.min(REQUEST_BYTES_MAX as u64) * copies(command.kind());
        if own.1 > 0 && others > 0 && (own.1..worst()).contains(&left) {
            return None;
        }
        headroom
            .try_update(Relaxed, Relaxed, |left| (left >= 0).then(|| left - bytes.cast_signed() * AMPLIFICATION))
            .ok()
            .map(|_| own)
    }

    /// The bytes that the puts with `ignore_value` in these consecutive commands store again.
    fn copied_bytes(&self, kinds: &[Kind]) -> u64 {
        if kinds.iter().all(|kind| copies(kind) == 0) {
            return 0;
        }
        let Ok(view) = self.reader.shared_view() else { return 0 };
        let store = kv::Store::of(&view.0, &view.1);
        // A put may copy what an earlier put of the same batch has written.
        let mut written: BTreeMap<Bytes, u64> = BTreeMap::new();
        let mut sum = 0;
        for kind in kinds {
            each_put(kind, &mut |put| {
                let largest = written.entry(put.key.clone()).or_default();
                *largest = (*largest).max(put.value.len() as u64);
                if put.ignore_value && sum < READ_BYTES_MAX {
                    sum += store.bytes_of(&put.key).max(*largest);
                }
            });
        }
        // Apply refuses to copy more than it may read.
        sum.min(READ_BYTES_MAX)
    }

    /// While disk space is low, returns an executor's command with the condition that it adds no bytes. Only apply can
    /// tell whether it deletes.
    pub(crate) fn restrict_executor(&self, command: &Checked) -> Result<Option<Checked>, Status> {
        let Kind::RunExecutor(request) = command.kind() else { return Ok(None) };
        if self.lacking_room().is_none()
            || request.body.len() > RESTRICTED_BYTES_MAX
            || self.reader.shared_view().map_err(internal)?.0.format < format::SHRINKING_EXECUTORS
        {
            return Ok(None);
        }
        let kind = Some(Kind::RunExecutor(ExecutorRequest { must_not_grow: true, ..request.clone() }));
        let restricted = Checked::new(Command { kind, ..command.command().clone() });
        restricted.map(Some).map_err(|reject| Status::invalid_argument(reject.to_string()))
    }

    /// Refuses a command that grows the state while disk space is low. Sessions are exempt, because an operator needs
    /// one to free space.
    pub(crate) fn check_space(&self, growth: Growth) -> Result<(), Status> {
        if growth == Growth::None {
            return Ok(());
        }
        let Some((id, space)) = self.lacking_room() else { return Ok(()) };
        sometimes!("growth was refused for want of space");
        self.metrics.commands_refused.inc();
        let place = if id == self.identity.id {
            format!("on the leader, member {id}, {}", self.io.disk.describe())
        } else {
            format!("no majority of the voters has room, and member {id}")
        };
        let text = format!(
            "{SHORT_OF_SPACE}: {place} has {} MiB left, the floor is {} MiB; free space up to a sixteenth above the \
             floor, or lower --free-space-floor",
            space.free_bytes >> 20,
            space.floor_bytes >> 20
        );
        Err(not_done(Code::ResourceExhausted, text))
    }

    /// Raises the alarm NOSPACE before a command is proposed that would take the keys beyond their quota: then apply refuses the
    /// command, on all members alike.
    pub(crate) async fn check_quota(&self, command: &Checked, deadline: Monotonic) -> Result<(), Status> {
        if !self.is_above_quota(command)? {
            return Ok(());
        }
        sometimes!("keys and their history took more than they may");
        tracing::error!(
            quota = self.bounds.keys_quota,
            "the keys exceed their quota: puts are refused. Delete keys, compact, and then: cairn alarm disarm"
        );
        let raise = Bytes::from(controller::raise_no_space(self.identity.id).encode_to_vec());
        match self.io.clock.deadline(deadline, self.raft.propose(raise, false)).await {
            // A member that no longer leads cannot propose the command either.
            Ok(Ok(_) | Err(ProposeError::NotLeader(_) | ProposeError::Superseded)) => Ok(()),
            Ok(Err(error)) => Err(not_done(code_of(error), error.to_string())),
            Err(_) => Err(not_done(Code::Unavailable, "not done: an alarm could not be raised in time".into())),
        }
    }

    /// Whether the command takes the keys beyond their quota while no alarm is raised.
    fn is_above_quota(&self, command: &Checked) -> Result<bool, Status> {
        let adds = |kind: &Kind| traits(kind).growth == Growth::Keys;
        let fits = |bytes: u64| self.reader.keys_bytes() + bytes <= self.bounds.keys_quota;
        let (kind, bytes) = (command.kind(), command.encoded().len());
        if !adds(kind) && !matches!(kind, Kind::RecordRuns(_))
            || fits(bytes as u64 + self.copied_bytes(slice::from_ref(kind)))
        {
            return Ok(false);
        }
        let (head, rows) = self.reader.view().map_err(internal)?;
        // Commands that their user has no permission for take no space.
        let takes = |kind: &Kind| adds(kind) && auth::check_command(rows.auth(), command.command(), kind).is_ok();
        let mut parts: Vec<Kind> = match kind {
            Kind::Batch(batch) => batch.commands.iter().filter_map(|command| command.kind.clone()).collect(),
            Kind::RecordRuns(request) => request.records.iter().flat_map(records::commands_of).collect(),
            kind => vec![kind.clone()],
        };
        parts.retain(takes);
        let has_parts = matches!(kind, Kind::Batch(_) | Kind::RecordRuns(_));
        let carried = if has_parts { parts.iter().map(Kind::encoded_len).sum() } else { bytes };
        Ok(head.alarms_no_space == 0 && !parts.is_empty() && !fits(carried as u64 + self.copied_bytes(&parts)))
    }
}
