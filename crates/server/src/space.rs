//! The leader's checks of free disk space and of the keys' quota.
//!
//! Both measures lag behind the commands that were admitted. Near a bound, a command therefore waits until the measure
//! has caught up, so that parallel commands cannot pass it together.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64};

use bytes::Bytes;
use cairn_control::controller;
use cairn_model::limits::READ_BYTES_MAX;
use cairn_model::proto::etcdserverpb::{TxnRequest, request_op::Request};
use cairn_model::proto::v1::PutJob;
use cairn_model::proto::v1::command::Kind;
use cairn_model::rules::kind::{Growth, traits};
use cairn_model::time::Monotonic;
use cairn_raft::handle::ProposeError;
use cairn_state::command::Checked;
use cairn_state::{auth, service};
use prost::Message;
use tonic::{Code, Status};

use crate::forward::not_done;
use crate::{SHORT_OF_SPACE, Server, code_of, internal, records};

/// The disk space that a byte of a command may take: in the log, and in pages whose sizes are powers of two.
const AMPLIFICATION: i64 = 4;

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

/// The keys whose values a command stores again without carrying them.
fn copied(kind: &Kind) -> Vec<&Bytes> {
    fn of_txn(txn: &TxnRequest) -> Vec<&Bytes> {
        txn.success
            .iter()
            .chain(&txn.failure)
            .flat_map(|operation| match &operation.request {
                Some(Request::RequestPut(put)) if put.ignore_value => vec![&put.key],
                Some(Request::RequestTxn(txn)) => of_txn(txn),
                _ => Vec::new(),
            })
            .collect()
    }
    match kind {
        Kind::Put(put) if put.ignore_value => vec![&put.key],
        Kind::Txn(txn) => of_txn(txn),
        Kind::Batch(batch) => batch.commands.iter().flat_map(|it| &it.kind).flat_map(copied).collect(),
        _ => Vec::new(),
    }
}

impl Server {
    /// Takes a measurement of the data directory's free space.
    pub fn note_free_space(&self, free: u64) {
        let headroom = free.saturating_sub(self.bounds.free_space_floor);
        self.unmeasured.headroom.store(headroom.try_into().unwrap_or(i64::MAX), Relaxed);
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
        if growth == Growth::None && !matches!(command.kind(), Kind::RecordRuns(_)) || self.is_short_of_space() {
            return Some(InFlight(keys, 0));
        }
        let bytes = command.encoded().len() as u64 + self.copied_bytes(command.kind());
        let own = InFlight(keys, if growth == Growth::Keys { bytes } else { 0 });
        let others = keys.fetch_add(own.1, Relaxed);
        // A command that cannot fit is refused, and need not wait.
        let left = self.bounds.keys_quota.saturating_sub(self.reader.keys_bytes());
        if own.1 > 0 && others > 0 && (command.encoded().len() as u64..others + own.1).contains(&left) {
            return None;
        }
        headroom
            .fetch_update(Relaxed, Relaxed, |left| (left >= 0).then(|| left - bytes.cast_signed() * AMPLIFICATION))
            .ok()
            .map(|_| own)
    }

    /// Apply refuses a command that would copy more than it may read.
    fn copied_bytes(&self, kind: &Kind) -> u64 {
        let bytes_of = |key| {
            self.reader.shared_view().map_or(0, |view| cairn_state::kv::Store::of(&view.0, &view.1).bytes_of(key))
        };
        copied(kind)
            .into_iter()
            .try_fold(0, |sum, key| (sum < READ_BYTES_MAX).then(|| sum + bytes_of(key)))
            .unwrap_or(READ_BYTES_MAX)
    }

    /// Refuses a command that grows the state while disk space is low. Sessions are exempt, because an operator needs
    /// one to free space.
    pub(crate) fn check_space(&self, growth: Growth) -> Result<(), Status> {
        match *self.short_of_space.lock().expect("no code panics while it holds the mark") {
            Some((free, floor)) if growth != Growth::None => {
                sometimes!("growth was refused for want of space");
                self.metrics.commands_refused.inc();
                let (place, mib) = (self.io.disk.describe(), |bytes: u64| bytes >> 20);
                let text = format!(
                    "{SHORT_OF_SPACE}: on the leader, member {}, {place} has {} MiB left, the floor is \
                     {} MiB; free space up to a sixteenth above the floor, or lower --free-space-floor",
                    self.identity.id,
                    mib(free),
                    mib(floor)
                );
                Err(not_done(Code::ResourceExhausted, text))
            }
            _ => Ok(()),
        }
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
        let fits = |bytes: usize| self.reader.keys_bytes() + bytes as u64 <= self.bounds.keys_quota;
        let (kind, bytes) = (command.kind(), command.encoded().len());
        if !adds(kind) && !matches!(kind, Kind::RecordRuns(_)) || fits(bytes) {
            return Ok(false);
        }
        let (head, rows) = self.reader.view().map_err(internal)?;
        // Commands that their user has no permission for take no space.
        let takes = |kind: &Kind| adds(kind) && auth::check_command(rows.auth(), command.command(), kind).is_ok();
        let taken = match kind {
            Kind::Batch(batch) => {
                let taking = batch.commands.iter().filter(|command| command.kind.as_ref().is_some_and(takes));
                taking.map(Message::encoded_len).sum()
            }
            Kind::RecordRuns(request) => {
                request.records.iter().flat_map(records::commands_of).filter(takes).map(|kind| kind.encoded_len()).sum()
            }
            kind if takes(kind) => bytes,
            _ => 0,
        };
        Ok(head.alarms_no_space == 0 && taken > 0 && !fits(taken))
    }
}
