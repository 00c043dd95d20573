//! etcd's `Maintenance` service: status, alarms, defragmentation, hashes, backups and leadership transfer.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use bytes::Bytes;
use cairn_model::consensus::Role;
use cairn_model::entry::Step;
use cairn_model::error::{Context, Fault};
use cairn_model::headers::{CONFIRMED, OWN, VIEW};
use cairn_model::limits::BACKUPS_MAX;
use cairn_model::proto::etcdserverpb::alarm_request::AlarmAction;
use cairn_model::proto::etcdserverpb::maintenance_server::Maintenance;
use cairn_model::proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, DefragmentRequest, DefragmentResponse, DowngradeInfo, DowngradeRequest,
    DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest, HashResponse, MoveLeaderRequest, MoveLeaderResponse,
    SnapshotRequest, SnapshotResponse, StatusRequest, StatusResponse,
};
use cairn_model::proto::v1::cluster_server::Cluster as _;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{self, BackupHead, reply};
use cairn_model::wire::Wire as _;
use cairn_raft::snapshot::Copied;
use cairn_server::query::HashUpto;
use cairn_server::{Caller, ReadOptions, Server, internal};
use cairn_state::kv::signed;
use cairn_state::{alarm, backup, defragment, machine, snapshot};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use tonic::{Code, Request, Response, Status};

use super::{answer, enter, header, only, rejected, unread};
use crate::api::http::probe::{ETCD_MINOR, ETCD_VERSION};
use crate::api::{ClusterService, Entered};

/// Interval between keep-alive messages to a backup's client while the state is copied.
const COPYING_PERIOD: Duration = Duration::from_secs(1);

/// Implements etcd's `Maintenance` service.
pub struct MaintenanceService {
    server: Arc<Server>,
    backups: Arc<AtomicUsize>,
}

impl MaintenanceService {
    /// Creates the service for a member.
    pub fn new(server: Arc<Server>) -> Self {
        Self { backups: server.metrics.streams.backup.clone(), server }
    }
}

/// A backup under way: first the state is copied, then the copy is read.
enum Backup {
    Copying { server: Arc<Server>, copied: BoxFuture<'static, Option<Copied>>, entered: Entered },
    Reading(Box<Reading>),
}

/// A finished copy that is being streamed to the client.
struct Reading {
    server: Arc<Server>,
    copied: Copied,
    /// The first chunk, without the signing key: a backup must not allow forging user tokens.
    first: Bytes,
    head: BackupHead,
    /// Index of the next payload; 0 is the head.
    next: usize,
    /// Builds the frames; `None` after the last one.
    writer: Option<backup::Writer>,
    remaining: u64,
    _entered: Entered,
}

impl Backup {
    /// Returns the next message and the next state. While the state is being copied, empty messages tell the client so.
    async fn go_on(self) -> Result<Option<(SnapshotResponse, Self)>, Status> {
        let mut reading = match self {
            Self::Copying { server, mut copied, entered } => {
                match server.io.clock.timeout(COPYING_PERIOD, &mut copied).await {
                    Ok(Some(copied)) => Box::new(Reading::new(server, copied, entered).map_err(internal)?),
                    Ok(None) => return Err(Status::internal("the state could not be copied; the node's log says why")),
                    Err(_) => {
                        let wait = SnapshotResponse {
                            header: header(&server, 0),
                            version: ETCD_MINOR.into(),
                            ..SnapshotResponse::default()
                        };
                        return Ok(Some((wait, Self::Copying { server, copied, entered })));
                    }
                }
            }
            Self::Reading(reading) => reading,
        };
        let frame = reading.frame().map_err(internal)?;
        Ok(frame.map(|frame| (frame, Self::Reading(reading))))
    }
}

impl Reading {
    fn new(server: Arc<Server>, copied: Copied, entered: Entered) -> Result<Self, Fault> {
        let chunk = copied.chunk(0)?.unwrap_or_default();
        let whole = chunk.len() as u64;
        let mut first = v1::SnapshotPart::decode(chunk).context(|| "read a copy of the state".into())?;
        let state = cairn_state::machine::without_keys(first.head.take().unwrap_or_default());
        let body = copied.of.body.unwrap_or_default();
        let head = backup::head(BackupHead {
            cluster_id: server.identity.cluster.0,
            applied_index: copied.of.index,
            applied_term: copied.of.term,
            revision: state.revision,
            digest: body.digest,
            version: env!("CARGO_PKG_VERSION").into(),
            ..BackupHead::default()
        });
        first.head = Some(state);
        let first = Bytes::from(first.encode_to_vec());
        let bytes = copied.bytes() - whole + first.len() as u64;
        let remaining = backup::length(head.encoded_len() as u64 + bytes, body.chunks);
        let writer = Some(backup::Writer::new());
        Ok(Self { server, copied, first, head, next: 0, writer, remaining, _entered: entered })
    }

    /// The next message.
    fn frame(&mut self) -> Result<Option<SnapshotResponse>, Fault> {
        let Some(mut writer) = self.writer.take() else { return Ok(None) };
        let payload = match self.next {
            0 => Some(self.head.encode_to_vec().into()),
            1 if self.copied.of.body.as_ref().is_some_and(|body| body.chunks > 0) => Some(self.first.clone()),
            number => self.copied.chunk(number - 1)?,
        };
        self.next += 1;
        let blob: Bytes = match payload {
            Some(payload) => {
                let frame = writer.frame(&payload)?;
                self.writer = Some(writer);
                frame.into()
            }
            None => {
                self.server.metrics.backups.inc();
                self.server.metrics.last_backup.set(signed(self.server.io.clock.wall().0 / 1_000));
                writer.end().into()
            }
        };
        self.remaining = self.remaining.saturating_sub(blob.len() as u64);
        let header = header(&self.server, signed(self.head.revision));
        Ok(Some(SnapshotResponse { header, remaining_bytes: self.remaining, blob, version: ETCD_MINOR.into() }))
    }
}

/// Checks that the disk has free space for a copy of the state.
fn room_for_copy(server: &Server) -> Result<(), Status> {
    let room = snapshot::room_for_copy(&*server.io.disk, server.bounds.free_space_floor).map_err(internal)?;
    room.map_err(|why| Status::resource_exhausted(format!("{why}; free disk space there, or try another member")))
}

#[tonic::async_trait]
impl Maintenance for MaintenanceService {
    type SnapshotStream = BoxStream<'static, Result<SnapshotResponse, Status>>;

    async fn alarm(&self, request: Request<AlarmRequest>) -> Result<Response<AlarmResponse>, Status> {
        let (deadline, caller) = (self.server.deadline(&request), Caller::of(&request));
        let mut request = request.into_inner();
        if request.action() == AlarmAction::Activate && request.member_id == 0 {
            request.member_id = self.server.identity.id.0;
        }
        if request.action() != AlarmAction::Get {
            return answer(&self.server, &caller, Kind::Alarm(request), deadline, only!(Alarm)).await;
        }
        let (head, rows) = self.server.view(ReadOptions::linearizable(deadline)).await.map_err(unread)?;
        let alarms = alarm::all(&rows, &request).map_err(internal)?;
        Ok(Response::new(AlarmResponse { header: header(&self.server, signed(head.revision)), alarms }))
    }

    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let status = self.server.raft.status();
        let (head, rows) = self.server.reader.view().map_err(internal)?;
        let size =
            machine::file_bytes(&*self.server.io.disk).context(|| "size of the state".into()).map_err(internal)?;
        let leader = status.leader.map_or(0, |id| id.0);
        // These messages match etcd's.
        let no_leader = (leader == 0).then(|| "etcdserver: no leader".to_owned());
        let no_space = self.server.is_short_of_space().then(|| "etcdserver: mvcc: database space exceeded".to_owned());
        let alarms = alarm::all(&rows, &AlarmRequest::default()).map_err(internal)?;
        let alarms =
            alarms.iter().map(|alarm| format!("memberID:{} alarm:{} ", alarm.member_id, alarm.alarm().as_str_name()));
        Ok(Response::new(StatusResponse {
            header: header(&self.server, signed(head.revision)),
            version: ETCD_VERSION.into(),
            db_size: signed(size),
            leader,
            raft_index: status.commit.0,
            raft_term: status.term.0,
            raft_applied_index: head.applied_index,
            errors: no_leader.into_iter().chain(no_space).chain(alarms).collect(),
            // Users and tasks are not counted. A store without keys reports the size of its head, not zero.
            db_size_in_use: signed(self.server.reader.keys_bytes().max(head.encoded_len() as u64)),
            is_learner: status.role == Role::Learner,
            storage_version: ETCD_MINOR.into(),
            db_size_quota: signed(self.server.bounds.keys_quota),
            downgrade_info: Some(DowngradeInfo::default()),
        }))
    }

    async fn defragment(&self, _: Request<DefragmentRequest>) -> Result<Response<DefragmentResponse>, Status> {
        let server = self.server.clone();
        let room = move |_| defragment::room(&*server.io.disk, &server.reader, server.bounds.free_space_floor);
        self.server.readers.run(room).await?.map_err(internal)?.map_err(|why| {
            Status::resource_exhausted(format!(
                "{why}; free disk space there, or delete keys and compact them (cairn kv compact \
                 REVISION --physical), and try again"
            ))
        })?;
        let why = match self.server.raft.defragment().await {
            Ok(Step::Whole | Step::Replaced) => {
                return Ok(Response::new(DefragmentResponse { header: header(&self.server, 0) }));
            }
            Ok(Step::TooMany) => "defragmentation cannot keep up with the writes; try again under less load",
            Ok(Step::More | Step::Failed) => "defragmentation failed; see the node's log",
            Err(_) => "defragmentation is already running, or this member is stopping; try again later",
        };
        Err(Status::resource_exhausted(why))
    }

    /// Only keys count: the rest of the state changes with each election and each renewal of a worker.
    async fn hash(&self, request: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        let newest = self.hash_kv(request.map(|_| HashKvRequest { revision: 0 })).await?;
        Ok(newest.map(|HashKvResponse { header, hash, .. }| HashResponse { header, hash }))
    }

    async fn hash_kv(&self, request: Request<HashKvRequest>) -> Result<Response<HashKvResponse>, Status> {
        let options = ReadOptions { serializable: true, deadline: self.server.deadline(&request) };
        let revision = request.into_inner().revision;
        let (_, answer) = self.server.read(options, &Caller::root(), HashUpto(revision)).await.map_err(unread)?;
        let (hash, compacted, newest) = answer.map_err(|reject| rejected(&reject))?;
        let header = header(&self.server, signed(newest));
        // etcd reports -1 before the first compaction.
        let compact_revision = if compacted == 0 { -1 } else { signed(compacted) };
        let hash_revision = if revision == 0 { signed(newest) } else { revision };
        Ok(Response::new(HashKvResponse { header, hash, compact_revision, hash_revision }))
    }

    async fn downgrade(&self, _: Request<DowngradeRequest>) -> Result<Response<DowngradeResponse>, Status> {
        Err(Status::failed_precondition(
            "etcdserver: the format of the state goes forward only: to hold it, start members with --format-max; to go back, restore a \
             backup that the older version has made",
        ))
    }

    /// The backup contains everything committed before the request. Without a quorum it falls back to the local state,
    /// which may be the only surviving copy, unless the client requires a confirmed view.
    async fn snapshot(&self, request: Request<SnapshotRequest>) -> Result<Response<Self::SnapshotStream>, Status> {
        let entered = enter(&self.backups, BACKUPS_MAX)?;
        let server = self.server.clone();
        let is_view = |view: &str| request.metadata().get(VIEW).is_some_and(|value| value == view);
        if !is_view(OWN) {
            let mut deadline = server.deadline(&request);
            if !is_view(CONFIRMED) {
                // Leave half of the timeout for the fallback to the local state.
                deadline = deadline - deadline.since(server.io.clock.now()) / 2;
            }
            match server.read_barrier(deadline).await {
                Ok(_) => {}
                Err(status) if is_view(CONFIRMED) => return Err(unread(status)),
                Err(status) => {
                    tracing::warn!(why = status.message(), "a backup may lack the latest changes");
                }
            }
        }
        room_for_copy(&server)?;
        let raft = server.raft.clone();
        let copied = Box::pin(async move { raft.copy_state().await });
        let frames = stream::try_unfold(Backup::Copying { server, copied, entered }, Backup::go_on);
        Ok(Response::new(Box::pin(frames)))
    }

    async fn move_leader(&self, request: Request<MoveLeaderRequest>) -> Result<Response<MoveLeaderResponse>, Status> {
        if !self.server.leads() {
            return Err(Status::failed_precondition("etcdserver: not leader"));
        }
        let to = request.get_ref().target_id;
        if to == 0 {
            return Err(Status::failed_precondition("etcdserver: bad leader transferee"));
        }
        let request = request.map(|_| v1::TransferLeaderRequest { to });
        match ClusterService(self.server.clone()).transfer_leader(request).await {
            Ok(_) => Ok(Response::new(MoveLeaderResponse { header: header(&self.server, 0) })),
            Err(status) if status.code() == Code::FailedPrecondition => {
                Err(Status::failed_precondition("etcdserver: bad leader transferee"))
            }
            Err(status) => Err(unread(status)),
        }
    }
}
