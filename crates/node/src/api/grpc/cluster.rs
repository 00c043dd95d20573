//! The `Cluster` service: status and membership changes.

use std::sync::Arc;
use std::time::Duration;

use cairn_control::controller;
use cairn_model::headers;
use cairn_model::ids::{Address, Index, LeaseId, NodeId};
use cairn_model::io::FORWARDED;
use cairn_model::io::{CREDENTIAL_INVALID, Channel};
use cairn_model::limits::{AUDIT_TEXT_BYTES_MAX, MEMBERS_MAX, SAMPLE_PERIOD, TICK, WORKERS_MAX};
use cairn_model::proto::v1::cluster_client::ClusterClient;
use cairn_model::proto::v1::{
    self, ExpectReply, ExpectRequest, HeardReply, HeardRequest, JoinReply, JoinRequest, Member, MemberRole,
    MemberStatus, MoveReply, MoveRequest, PromoteReply, PromoteRequest, RemoveReply, RemoveRequest, StatusReply,
    StatusRequest, TimeReply, TimeRequest, TransferLeaderReply, TransferLeaderRequest,
};
use cairn_model::rules::auth::Principal;
use cairn_model::time::Monotonic;
use cairn_raft::handle::ProposeError;
use cairn_raft::log::Identity;
use cairn_server::forward::{not_done, not_leader};
use cairn_server::{Caller, Server, forward, internal};
use cairn_state::{credential, executor, format, member, task};
use futures_util::future::join_all;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response, Status};

use super::founding::inquire;

/// How long a removal waits until the remaining voters have what was committed.
const CATCH_UP_PATIENCE: Duration = Duration::from_secs(1);

/// Implements the `Cluster` gRPC service.
pub struct ClusterService(pub Arc<Server>);

/// The metadata in which a member passes [`Asker::author`] on to the leader.
const AUTHOR: &str = "cairn-author-bin";

/// The author and deadline of a membership change.
struct Asker {
    /// For the audit log; empty for this node itself.
    author: String,
    is_forwarded: bool,
    deadline: Monotonic,
}

impl Asker {
    fn of<T>(server: &Server, request: &Request<T>) -> Self {
        let caller = request.extensions().get::<Caller>();
        let passed = request.metadata().get_bin(AUTHOR).filter(|_| caller.is_some_and(|caller| caller.is_member));
        let passed = passed.and_then(|author| String::from_utf8(author.to_bytes().ok()?.into()).ok());
        let author = passed.or_else(|| caller.map(Caller::label)).unwrap_or_default();
        let author = task::cut(&author, AUDIT_TEXT_BYTES_MAX).into();
        Self { author, is_forwarded: request.metadata().contains_key(FORWARDED), deadline: server.deadline(request) }
    }
}

impl ClusterService {
    pub(crate) fn status_now(&self, caller: &Caller) -> Result<StatusReply, Status> {
        self.status_of(caller, StatusRequest::default())
    }

    fn status_of(&self, caller: &Caller, request: StatusRequest) -> Result<StatusReply, Status> {
        let status = self.0.raft.status();
        let (head, rows) = self.0.reader.view().map_err(internal)?;
        // Changes of the digest leak information about rows, so only root sees it.
        let may_all = caller.rights(rows.auth()).and_then(|rights| rights.all()).is_ok();
        let with_match = |member: Member| {
            let id = NodeId(member.id);
            let matched = if id == status.id { Some(&status.last) } else { status.matched.get(&id) };
            let matched_index = matched.filter(|_| self.0.leads()).map(|index| index.0);
            // With its uuid, a join token is enough to take a worker's place.
            let uuid = if may_all { member.uuid.clone() } else { Default::default() };
            let is_revoked = member.credential > 0 && credential::is_revoked(&rows, &member).unwrap_or_default();
            MemberStatus { member: Some(Member { uuid, ..member }), matched_index, is_revoked }
        };
        let members = if request.servers_only { member::servers(&rows) } else { member::all(&rows) };
        Ok(StatusReply {
            cluster_id: self.0.identity.cluster.0,
            id: status.id.0,
            role: status.role.name().into(),
            leader: status.leader.map_or(0, |id| id.0),
            term: status.term.0,
            commit_index: status.commit.0,
            applied_index: head.applied_index,
            first_index: status.first.0,
            last_index: status.last.0,
            version: env!("CARGO_PKG_VERSION").into(),
            members: members.map_err(internal)?.into_iter().map(with_match).collect(),
            cluster_time_ms: head.cluster_time_ms,
            digest: if may_all { head.rows_digest } else { 0 },
            joint: status.joint,
            keys_bytes: self.0.reader.keys_bytes(),
            keys_quota: self.0.bounds.keys_quota,
            format: head.format,
            newest_format: self.0.bounds.newest_format,
            life: 0,
            short_of_space: self.0.short_of_space().map(|(free, _)| free),
            alarms_no_space: head.alarms_no_space,
            alarms_corrupt: head.alarms_corrupt,
            certificate_seconds: self.0.io.certificate_seconds(),
            expiring_certificate: self.0.io.network.expiring_certificate(),
            log_shipping_error: self.0.metrics.log_shipping_error(),
            lacking_blobs: (self.0.lacking_blobs.lock().expect("no code panics while it holds the names").iter())
                .filter(|_| may_all)
                .cloned()
                .collect(),
            differs_from: self
                .0
                .differs_from
                .lock()
                .expect("no code panics while it holds the members")
                .iter()
                .map(|id| id.0)
                .collect(),
            backups: super::backups::status(&self.0),
            calendar_ahead_ms: cairn_state::calendar::ahead_ms(&head, self.0.raft.cluster_time()),
            disk_damage: crate::storage::scrub::describe_damage(&self.0),
            clock_skews: self.0.clock_skews(),
            sealing_keys: self.0.keyring().public_keys(),
            sealing_key_error: self.0.keyring().error(),
            lacking_sealing_keys: self.0.keyring().lacking(&head),
            suspect_servers: head.suspect_servers,
            executors: head.executors,
            registered_executors: self.0.reader.executors().versions(),
        })
    }

    /// Assigns the joining node an id, or returns its existing one. Only the leader runs this, and proposes one change
    /// at a time.
    async fn join_here(&self, request: &JoinRequest, caller: &Caller, asker: &Asker) -> Result<JoinReply, Status> {
        self.0.read_barrier(asker.deadline).await?;
        let (head, rows) = self.0.reader.view().map_err(internal)?;
        if !credential::is_valid(&head, &rows, &caller.user).map_err(internal)? {
            return Err(Status::unauthenticated(CREDENTIAL_INVALID));
        }
        let token = if let Some(Principal::Joining { id }) = caller.principal() { id } else { 0 };
        let members = member::relevant_to(&rows, &request.uuid, &request.address).map_err(internal)?;
        let cluster_id = self.0.identity.cluster.0;
        let (mut servers, others): (Vec<Member>, Vec<Member>) = members.into_iter().partition(member::is_server);
        // After `cairn init`, the founder's row has no port until its first announcement.
        if servers.iter().any(|member| member.address.ends_with(":0")) {
            return Err(Status::unavailable("the cluster has just been founded; ask again"));
        }
        let is_worker = request.role() == MemberRole::Worker;
        let role = if is_worker { MemberRole::Worker } else { MemberRole::Unspecified };
        if token > 0 && !is_worker {
            return Err(Status::permission_denied("a join token is for workers; a server needs the cluster's token"));
        }
        let is_certified = request.wants_certificate;
        let was_certified = token > 0 && others.iter().any(|it| it.uuid == request.uuid && it.is_certified);
        if is_certified
            && !was_certified
            && !credential::find(&rows, token).map_err(internal)?.is_some_and(|row| row.certifies)
        {
            return Err(Status::permission_denied(
                "this token gives no certificate; make one with: cairn token create --worker --certificate",
            ));
        }
        let taken_in = |member: &Member, servers: Vec<Member>| {
            let credential = credential::of_worker(&head, member).filter(|_| token > 0);
            JoinReply { cluster_id, id: member.id, members: servers, role: role.into(), credential, is_founding: false }
        };
        if let Some(known) = servers.iter().chain(&others).find(|member| member.uuid == request.uuid) {
            let id = known.id;
            return match known.role() {
                MemberRole::Removed => Err(Status::failed_precondition(format!(
                    "this node was member {id} and was removed; to join again, run `cairn reset` on its data directory",
                ))),
                found if (found == MemberRole::Worker) != is_worker => Err(Status::failed_precondition(format!(
                    "this node is member {id} with another role; to change it run `cairn reset` on its data directory, and remove member \
                     {id}",
                ))),
                _ if token > known.credential => {
                    sometimes!("a worker got a new credential");
                    let member = Member { credential: token, is_certified, ..known.clone() };
                    self.change(member.clone(), Index(head.applied_index), asker).await?;
                    Ok(taken_in(&member, servers))
                }
                _ if token > 0
                    && (token < known.credential || credential::is_revoked(&rows, known).map_err(internal)?) =>
                {
                    Err(Status::unauthenticated(format!("worker {id} needs a join token that is newer than its last")))
                }
                _ => Ok(taken_in(&known.clone(), servers)),
            };
        }
        let workers = || {
            let all = member::all(&rows).map_err(internal)?;
            Ok::<_, Status>(all.iter().filter(|member| member.role() == MemberRole::Worker).count())
        };
        if is_worker && head.members_added >= WORKERS_MAX as u64 && workers()? >= WORKERS_MAX {
            return Err(Status::failed_precondition(format!(
                "too many stateless workers in this cluster (limit {WORKERS_MAX})"
            )));
        }
        let is_here = |member: &&Member| member.address == request.address;
        let awaited = others.iter().filter(is_expected).find(is_here).filter(|_| !is_worker);
        let former = if awaited.is_some() { None } else { live(&servers, &others).find(is_here) };
        if let Some(same) = former
            && (is_worker || !request.replaces || !member::is_server(same))
        {
            return Err(taken(same));
        }
        if !is_worker && awaited.is_none() && former.is_none() {
            check_room(&servers, &others)?;
        }
        let newest = request.format.max(format::FIRST);
        if !is_worker && newest < head.format {
            sometimes!("a node was refused that takes no part in the format of the cluster");
            return Err(Status::failed_precondition(format!(
                "the cluster is in format {}, and this node supports formats up to {newest}: start a \
                 newer version, or leave out --format-max",
                head.format
            )));
        }
        if !is_worker {
            executor::check_registered(&head, &request.executors).map_err(Status::failed_precondition)?;
            if self.0.raft.status().first <= executor::last_upgrade(&head) {
                return Err(Status::unavailable(
                    "the log still has commands of an executor's former version; ask again",
                ));
            }
        }
        if let Some(former) = former {
            self.remove_former(former, request, asker).await?;
            return Err(Status::unavailable(format!(
                "member {} had this address, and is removed; ask again",
                former.id
            )));
        }
        sometimes!(awaited.is_some(), "a node joined that was expected");
        let id = awaited.map_or(head.members_added + 1, |member| member.id);
        let role = if is_worker { MemberRole::Worker } else { MemberRole::Learner };
        let (uuid, address) = (request.uuid.clone(), request.address.clone());
        let standby = !is_worker && (request.standby || awaited.is_some_and(|member| member.standby));
        let member = Member { id, uuid, address, role: role.into(), standby, credential: token, is_certified };
        self.change(member.clone(), Index(head.applied_index), asker).await?;
        // The reply includes the new member's own address: a copy of its data directory needs it to detect the
        // original.
        servers.extend(Some(member.clone()).filter(member::is_server));
        Ok(taken_in(&member, servers))
    }

    /// Removes the member whose address an empty server has. The server asks again after any error.
    async fn remove_former(&self, former: &Member, request: &JoinRequest, asker: &Asker) -> Result<(), Status> {
        let id = NodeId(former.id);
        let wait =
            |why: &str| Status::unavailable(format!("member {id} has the address {}, and {why}", former.address));
        // The member may have moved, and the request may be a late one of a server that is gone.
        if id == self.0.identity.id || self.0.raft.status().active.contains(&id) {
            return Err(wait("still answers the leader"));
        }
        let address = former.address.parse().map_err(|_| wait("that is invalid"))?;
        if !inquire(&self.0.io, &address, false).await.is_ok_and(|reply| reply.uuid == request.uuid) {
            return Err(wait("the leader does not reach this server there"));
        }
        self.remove_here(id, asker)
            .await
            .map_err(|status| wait(&format!("cannot be removed yet: {}", status.message())))?;
        sometimes!("a member without its data was replaced");
        tracing::warn!(member = %id, %address, "removed a member, because an empty server has its address");
        Ok(())
    }

    /// Reserves an id for a node that will join, or returns the existing reservation.
    async fn expect_here(&self, request: ExpectRequest, asker: &Asker) -> Result<ExpectReply, Status> {
        self.0.read_barrier(asker.deadline).await?;
        let (head, rows) = self.0.reader.view().map_err(internal)?;
        let (servers, others): (Vec<Member>, Vec<Member>) = member::relevant_to(&rows, &[], &request.address)
            .map_err(internal)?
            .into_iter()
            .partition(member::is_server);
        match live(&servers, &others).find(|member| member.address == request.address) {
            Some(same) if is_expected(&same) && same.standby == request.standby => {
                return Ok(ExpectReply { id: same.id });
            }
            Some(same) => return Err(taken(same)),
            None => {}
        }
        check_room(&servers, &others)?;
        let id = head.members_added + 1;
        let ExpectRequest { address, standby } = request;
        let member = Member { id, address, standby, role: MemberRole::Expected.into(), ..Member::default() };
        self.change(member, Index(head.applied_index), asker).await?;
        Ok(ExpectReply { id })
    }

    /// Promotes a learner to voter.
    async fn promote_here(&self, id: NodeId, asker: &Asker) -> Result<PromoteReply, Status> {
        self.0.read_barrier(asker.deadline).await?;
        let (head, rows) = self.0.reader.view().map_err(internal)?;
        let refused = |text: String| Err(Status::failed_precondition(text));
        let Some(mut member) = member::find(&rows, id).map_err(internal)? else {
            return Err(Status::not_found(format!("there is no member {id}")));
        };
        match member.role() {
            MemberRole::Voter => return Ok(PromoteReply {}),
            MemberRole::Learner if controller::has_caught_up(&self.0.raft.status(), id) => {}
            MemberRole::Learner => {
                return refused(format!("member {id} has not caught up, or does not answer; ask again"));
            }
            MemberRole::Expected => return refused(format!("member {id} has not joined yet")),
            MemberRole::Removed => return refused(format!("member {id} was removed")),
            MemberRole::Worker | MemberRole::Unspecified => return refused(format!("node {id} is a stateless worker")),
        }
        sometimes!(member.standby, "a member that stood by was promoted");
        member.set_role(MemberRole::Voter);
        member.standby = false;
        self.change(member, Index(head.applied_index), asker).await.map(|()| PromoteReply {})
    }
}

fn is_expected(member: &&Member) -> bool {
    member.role() == MemberRole::Expected
}

/// Checks that the member limit allows one more server. Reserved ids count.
fn check_room(servers: &[Member], others: &[Member]) -> Result<(), Status> {
    match servers.len() + others.iter().filter(is_expected).count() < MEMBERS_MAX {
        true => Ok(()),
        false => Err(Status::failed_precondition(format!("a cluster has at most {MEMBERS_MAX} members"))),
    }
}

/// All members that have not been removed.
fn live<'a>(servers: &'a [Member], others: &'a [Member]) -> impl Iterator<Item = &'a Member> {
    servers.iter().chain(others.iter().filter(|member| member.role() != MemberRole::Removed))
}

/// The error for an address that another member uses.
fn taken(by: &Member) -> Status {
    if by.role() == MemberRole::Expected {
        let how = if by.standby { "to stand by" } else { "to vote" };
        return Status::already_exists(format!(
            "member {} is expected at {} already, {how}; if it is not, remove it: cairn cluster remove {}",
            by.id, by.address, by.id
        ));
    }
    Status::already_exists(format!(
        "member {} has the address {} already; if its data is lost, remove it first: cairn cluster remove {}",
        by.id, by.address, by.id
    ))
}

impl ClusterService {
    /// The leader's id and address, if known.
    fn leader(&self) -> Result<Option<(NodeId, Address)>, Status> {
        let Some(leader) = self.0.raft.status().leader else { return Ok(None) };
        Ok(self.0.address_of(leader)?.map(|address| (leader, address)))
    }

    /// The error for a leader-only call on another member, with the leader's address as a hint.
    fn not_leader(&self) -> Result<Status, Status> {
        Ok(not_leader(self.leader()?.map(|(_, address)| address).as_ref()))
    }

    /// Unpacks a request. If it was forwarded, checks that it is addressed to this member.
    fn take<T>(&self, request: Request<T>) -> Result<(Asker, T), Status> {
        forward::check_name(self.0.identity, request.metadata())?;
        Ok((Asker::of(&self.0, &request), request.into_inner()))
    }

    /// Forwards an operator's request to the leader. A request is forwarded at most once.
    async fn pass_on<T, R, F>(
        &self,
        Asker { author, is_forwarded, deadline }: &Asker,
        request: T,
        call: impl FnOnce(ClusterClient<Channel>, Request<T>) -> F,
    ) -> Result<Response<R>, Status>
    where
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let leader = self.leader()?.filter(|_| !is_forwarded);
        let Some((id, leader)) = leader else { return Err(self.not_leader()?) };
        let clock = &self.0.io.clock;
        let mut request = Request::new(request);
        request.metadata_mut().insert(FORWARDED, "1".parse().expect("plain text"));
        request.metadata_mut().insert_bin(AUTHOR, MetadataValue::from_bytes(author.as_bytes()));
        headers::name(self.0.identity.cluster, Some(id), request.metadata_mut());
        request.set_timeout(deadline.since(clock.now()));
        let called = self.0.unless_deposed(id, call(ClusterClient::new(self.0.channel(&leader)), request));
        let answer = clock.deadline(*deadline, called).await.ok().flatten();
        answer.unwrap_or_else(|| Err(Status::unavailable(format!("no answer from the leader at {leader}; ask again"))))
    }

    async fn move_here(&self, request: &MoveRequest, asker: &Asker) -> Result<MoveReply, Status> {
        self.0.read_barrier(asker.deadline).await?;
        let (head, rows) = self.0.reader.view().map_err(internal)?;
        let found = member::find(&rows, NodeId(request.id)).map_err(internal)?;
        let Some(mut member) = found.filter(|row| row.role() != MemberRole::Removed && row.uuid == request.uuid) else {
            return Err(Status::not_found(format!("there is no member {} with this uuid", request.id)));
        };
        if member.address == request.address {
            return Ok(MoveReply {});
        }
        // Accept the address even if another member is registered there. Either that member has moved and will announce
        // its new address, or both were configured with the same one, which both notice.
        member.address.clone_from(&request.address);
        self.change(member, Index(head.applied_index), asker).await.map(|()| MoveReply {})
    }

    /// Proposes a membership change that was decided on the state at index `based_on`.
    async fn change(&self, member: Member, based_on: Index, asker: &Asker) -> Result<(), Status> {
        let change = v1::MemberChange { members: vec![member], author: asker.author.clone() };
        match self.0.io.clock.deadline(asker.deadline, self.0.raft.change_members(change, based_on)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(ProposeError::NotLeader(_))) => Err(Status::unavailable("not done: this member is not the leader")),
            Ok(Err(error)) => Err(Status::unavailable(format!("{error}; ask again"))),
            Err(_) => Err(Status::unavailable("the change is not committed yet; ask again")),
        }
    }

    async fn remove_here(&self, id: NodeId, asker: &Asker) -> Result<RemoveReply, Status> {
        self.0.read_barrier(asker.deadline).await?;
        let (head, rows) = self.0.reader.view().map_err(internal)?;
        let Some(mut member) = member::find(&rows, id).map_err(internal)? else {
            return Err(Status::not_found(format!("there is no member {id}")));
        };
        if member.role() == MemberRole::Removed {
            return Ok(RemoveReply {});
        }
        // The voters must be no older than the view: Raft's status is published after the state has changed.
        self.0.applied_beyond(Index(head.applied_index.saturating_sub(1)), asker.deadline).await?;
        let mut status = (*self.0.raft.status()).clone();
        controller::check_removal(&status, id).map_err(Status::failed_precondition)?;
        if status.voters.contains(&id) {
            // Raft counts a voter as active for a second or two after it has failed, and a removal cannot be undone.
            let staying = status.active.iter().copied().filter(|other| ![id, status.id].contains(other));
            let staying = staying.filter(|other| status.voters.contains(other));
            let probes = staying.map(async |other| round_trip(&self.0, other).await.map(|_| other));
            status.active = join_all(probes).await.into_iter().flatten().collect();
            // The probe's connection may still lead to the former address of a restarted voter. The caller tries again until
            // the voter answers, or until Raft has given it up too.
            controller::check_removal(&status, id)
                .map_err(|why| not_done(Code::Unavailable, format!("not done: {why}")))?;
            self.check_progress(&status, id, asker.deadline).await?;
        }
        if id == status.id {
            self.0
                .raft
                .hand_over_because(None, "it is being removed")
                .await
                .map_err(|error| Status::unavailable(format!("not done: {error}")))?;
            return Err(not_done(
                Code::Unavailable,
                "not done: the leader must transfer leadership first; try again".into(),
            ));
        }
        if member::is_server(&member) {
            super::blobs::FilesService(self.0.clone()).check_removal(&member).await?;
        }
        member.set_role(MemberRole::Removed);
        self.change(member, Index(head.applied_index), asker).await.map(|()| RemoveReply {})
    }

    /// Refuses a removal after which the quorum would need a voter that answers, but takes no entries, as on a full disk.
    async fn check_progress(
        &self,
        before: &cairn_model::consensus::Status,
        id: NodeId,
        deadline: Monotonic,
    ) -> Result<(), Status> {
        let clock = &self.0.io.clock;
        // The refusal must arrive in time, or the caller would not know the outcome.
        let until = clock.now() + CATCH_UP_PATIENCE.min(deadline.since(clock.now()) / 2);
        loop {
            let now = self.0.raft.status();
            let is_behind = |voter: &NodeId| now.matched.get(voter).is_some_and(|matched| *matched < before.commit);
            let mut up_to_date = before.clone();
            up_to_date.active.retain(|voter| !is_behind(voter));
            let Some(behind) = before.active.iter().find(|voter| is_behind(voter)) else { return Ok(()) };
            if controller::check_removal(&up_to_date, id).is_ok() {
                return Ok(());
            }
            if clock.now() >= until {
                let text = format!(
                    "not done: without member {id} the quorum would need member {behind}, which is behind; check its free space \
                     and its network"
                );
                return Err(not_done(Code::Unavailable, text));
            }
            clock.sleep_until(until.min(clock.now() + TICK)).await;
        }
    }
}

fn check_address(address: &str) -> Result<(), Status> {
    let parsed = address.parse::<Address>().map_err(|error| Status::invalid_argument(error.to_string()))?;
    match parsed.is_unspecified() || parsed.port() == 0 {
        true => Err(Status::invalid_argument(format!("other nodes cannot reach a member at {address}"))),
        false => Ok(()),
    }
}

#[tonic::async_trait]
impl v1::cluster_server::Cluster for ClusterService {
    async fn status(&self, request: Request<StatusRequest>) -> Result<Response<StatusReply>, Status> {
        self.status_of(&Caller::of(&request), *request.get_ref()).map(Response::new)
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinReply>, Status> {
        let (caller, asker) = (Caller::of(&request), Asker::of(&self.0, &request));
        let request = request.into_inner();
        if request.uuid.len() != 16 {
            return Err(Status::invalid_argument(format!("uuid: {} bytes, not 16", request.uuid.len())));
        }
        check_address(&request.address)?;
        if self.0.leads() {
            return self.join_here(&request, &caller, &asker).await.map(Response::new);
        }
        Err(self.not_leader()?)
    }

    async fn heard(&self, request: Request<HeardRequest>) -> Result<Response<HeardReply>, Status> {
        let asked = *request.get_ref();
        // Workers may call this too, and changes of the digest leak information about rows.
        let digest =
            self.0.reader.digests().up_to(Index(asked.digest_index)).filter(|_| Caller::of(&request).is_member);
        let (Index(digest_index), digest) = digest.unwrap_or_default();
        let id = NodeId(asked.id);
        let (heard, known) = (self.0.raft.heard(id), self.0.address_of(id)?);
        let frames = heard.as_ref().map_or(0, |heard| heard.frames);
        let text = |address: Option<Address>| address.map_or_else(String::new, |address| address.to_string());
        let (address, known) = (text(heard.map(|heard| heard.address)), text(known));
        let Identity { cluster, id, .. } = self.0.identity;
        let executors = self.0.reader.executors().versions();
        Ok(Response::new(HeardReply {
            cluster_id: cluster.0,
            frames,
            address,
            id: id.0,
            known,
            executors,
            digest_index,
            digest,
            is_held: self.0.reader.shared_view().is_ok_and(|view| cairn_state::restore::is_held(&view.0)),
        }))
    }

    async fn time(&self, request: Request<TimeRequest>) -> Result<Response<TimeReply>, Status> {
        let (_, request) = self.take(request)?;
        if self.0.leads() {
            return Ok(Response::new(self.0.own_time(LeaseId(request.lease))));
        }
        Err(self.not_leader()?)
    }

    async fn r#move(&self, request: Request<MoveRequest>) -> Result<Response<MoveReply>, Status> {
        if Caller::of(&request).worker().is_some_and(|id| id != request.get_ref().id) {
            return Err(Status::permission_denied("a worker may announce only its own address"));
        }
        let (asker, request) = self.take(request)?;
        check_address(&request.address)?;
        if !self.0.leads() {
            let call = async |mut leader: ClusterClient<Channel>, request| leader.r#move(request).await;
            return self.pass_on(&asker, request, call).await;
        }
        self.move_here(&request, &asker).await.map(Response::new)
    }

    async fn expect(&self, request: Request<ExpectRequest>) -> Result<Response<ExpectReply>, Status> {
        let (asker, request) = self.take(request)?;
        check_address(&request.address)?;
        if !self.0.leads() {
            let call = async |mut leader: ClusterClient<Channel>, request| leader.expect(request).await;
            return self.pass_on(&asker, request, call).await;
        }
        self.expect_here(request, &asker).await.map(Response::new)
    }

    async fn promote(&self, request: Request<PromoteRequest>) -> Result<Response<PromoteReply>, Status> {
        let (asker, request) = self.take(request)?;
        if !self.0.leads() {
            let call = async |mut leader: ClusterClient<Channel>, request| leader.promote(request).await;
            return self.pass_on(&asker, request, call).await;
        }
        self.promote_here(NodeId(request.id), &asker).await.map(Response::new)
    }

    async fn remove(&self, request: Request<RemoveRequest>) -> Result<Response<RemoveReply>, Status> {
        let (asker, request) = self.take(request)?;
        if !self.0.leads() {
            let call = async |mut leader: ClusterClient<Channel>, request| leader.remove(request).await;
            return self.pass_on(&asker, request, call).await;
        }
        self.remove_here(NodeId(request.id), &asker).await.map(Response::new)
    }

    async fn transfer_leader(
        &self,
        request: Request<TransferLeaderRequest>,
    ) -> Result<Response<TransferLeaderReply>, Status> {
        let (asker, request) = self.take(request)?;
        if !self.0.leads() {
            let call = async |mut leader: ClusterClient<Channel>, request| leader.transfer_leader(request).await;
            return self.pass_on(&asker, request, call).await;
        }
        let to = Some(NodeId(request.to)).filter(|id| id.0 != 0);
        if to == Some(self.0.identity.id) {
            return Ok(Response::new(TransferLeaderReply { leader: self.0.identity.id.0 }));
        }
        // A frozen member would find the order to campaign when it wakes, and depose the leader long after this call.
        if let Some(id) = to
            && self.0.raft.status().voters.contains(&id)
            && round_trip(&self.0, id).await.is_none()
        {
            return Err(not_done(Code::Unavailable, format!("not done: member {id} does not answer the leader")));
        }
        if !self.0.leads() {
            return Err(Status::unavailable("the leader has changed"));
        }
        let chosen = self.0.raft.hand_over(to).await;
        let chosen = chosen.map_err(|_| match to {
            Some(id) => Status::failed_precondition(format!("member {id} is not an eligible voter")),
            None => Status::failed_precondition("there is no other voter"),
        })?;
        let done = self.0.raft.wait(|status| (status.leader == Some(chosen)).then_some(()));
        match self.0.io.clock.deadline(asker.deadline, done).await {
            Ok(()) => Ok(Response::new(TransferLeaderReply { leader: chosen.0 })),
            Err(_) => {
                Err(Status::unavailable(format!("member {chosen} is not the leader yet; see: cairn cluster status")))
            }
        }
    }
}

/// The round-trip time to a member in seconds; `None` unless that member answers.
pub(crate) async fn round_trip(server: &Server, to: NodeId) -> Option<f64> {
    let clock = &server.io.clock;
    let mut client = ClusterClient::new(server.channel(&server.address_of(to).ok()??));
    let began = clock.now();
    let call = client.heard(HeardRequest { id: server.identity.id.0, digest_index: 0 });
    let reply = clock.timeout(SAMPLE_PERIOD / 4, call).await.ok()?.ok()?.into_inner();
    ((reply.cluster_id, reply.id) == (server.identity.cluster.0, to.0)).then(|| clock.now().since(began).as_secs_f64())
}
