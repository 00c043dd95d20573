//! Leader-only state of leases on keys: the authoritative time, and renewals that are not in the log.

use cairn_control::controller::Renewals;
use cairn_model::error::Fault;
use cairn_model::error_text::NO_MAJORITY;
use cairn_model::headers;
use cairn_model::ids::{Index, LeaseId, NodeId};
use cairn_model::proto::etcdserverpb::{LeaseKeepAliveResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse};
use cairn_model::proto::v1::cluster_client::ClusterClient;
use cairn_model::proto::v1::{self, TimeReply, TimeRequest, reply};
use cairn_model::time::{ClusterTime, Monotonic};
use cairn_model::wire::Wire as _;
use cairn_state::command::Checked;
use cairn_state::{auth, credential, kv, lease};
use tonic::{Code, Request, Status};

use crate::forward::{Done, not_done};
use crate::query::TimeToLive;
use crate::{Answered, Caller, ReadOptions, Server, internal};

impl Server {
    /// As leader, acknowledges a renewal that the lease's reserve covers. `None` if it must go through the log.
    pub(crate) async fn renew_from_reserve(
        &self,
        command: &Checked,
        id: LeaseId,
        deadline: Monotonic,
    ) -> Result<Option<Done>, Status> {
        let Some((term, now)) = self.raft.leader_time().filter(|_| command.command().session.is_none()) else {
            return Ok(None);
        };
        let row = self.reader.shared_view().and_then(|view| lease::find(&view.1, id)).map_err(internal)?;
        if !row.is_some_and(|row| Renewals::is_covered(&row, term, now)) {
            return Ok(None);
        }
        // Another leader may have revoked the lease.
        let unconfirmed =
            |status: Status| not_done(status.code(), format!("not done: {NO_MAJORITY} confirmed the leader"));
        self.read_barrier(deadline).await.map_err(unconfirmed)?;
        let renew = || {
            let (head, rows) = &*self.reader.shared_view()?;
            let is_allowed = auth::check_command(rows.auth(), command.command(), command.kind()).is_ok()
                && credential::is_valid(head, rows, &command.command().user)?;
            let row = lease::find(rows, id)?.filter(|_| is_allowed && head.applied_term == term.0);
            Ok::<_, Fault>(row.filter(|row| self.renewals.renew(id, row, term, now)).map(|row| {
                sometimes!("a lease on keys was renewed without a write");
                let renewed = LeaseKeepAliveResponse {
                    header: kv::header(head.revision),
                    id: id.0,
                    ttl: row.ttl_s.cast_signed(),
                };
                let reply = v1::Reply { kind: Some(reply::Kind::LeaseKeepAlive(renewed)) };
                (reply.encode_to_vec().into(), Index(head.applied_index))
            }))
        };
        renew().map_err(internal)
    }

    /// This member's cluster time, and its last unwritten renewal of a lease.
    pub fn own_time(&self, lease: LeaseId) -> TimeReply {
        let renewed = self.raft.leader_time().and_then(|(term, _)| self.renewals.last(lease, term));
        TimeReply { now_ms: self.raft.cluster_time().0, renewed_ms: renewed.unwrap_or_default().0 }
    }

    /// Returns a lease's remaining time by the leader's clock, which decides when it expires. A lagging member's
    /// cluster time is behind, so it would report too much.
    ///
    /// # Errors
    /// Those of [`Self::read`]; also `UNAVAILABLE` if the leader's time cannot be fetched.
    pub async fn time_to_live(
        &self,
        options: ReadOptions,
        caller: &Caller,
        asked: LeaseTimeToLiveRequest,
    ) -> Result<Answered<LeaseTimeToLiveResponse>, Status> {
        let TimeReply { now_ms, renewed_ms } = match options.serializable {
            true => self.own_time(LeaseId(asked.id)),
            false => self.time_of_leader(LeaseId(asked.id), options.deadline).await?,
        };
        let mut answered = self.read(options, caller, TimeToLive { asked, now: ClusterTime(now_ms) }).await?;
        if let Some(left) = answered.1.as_mut().ok().filter(|left| left.ttl >= 0 && renewed_ms > 0) {
            left.ttl = left.ttl.max(left.granted_ttl - now_ms.saturating_sub(renewed_ms).div_ceil(1_000).cast_signed());
        }
        Ok(answered)
    }

    async fn time_of_leader(&self, lease: LeaseId, deadline: Monotonic) -> Result<TimeReply, Status> {
        loop {
            let leader = self.await_leader(deadline).await?;
            if let Some(time) = Box::pin(self.unless_deposed(leader, self.time_of(leader, lease, deadline))).await {
                return time;
            }
        }
    }

    async fn time_of(&self, leader: NodeId, lease: LeaseId, deadline: Monotonic) -> Result<TimeReply, Status> {
        if leader == self.identity.id {
            return Ok(self.own_time(lease));
        }
        let address = self.address_of(leader)?.ok_or_else(|| Status::unavailable("the leader's address is unknown"))?;
        let mut request = Request::new(TimeRequest { lease: lease.0 });
        headers::name(self.identity.cluster, Some(leader), request.metadata_mut());
        let mut client = ClusterClient::new(self.channel(&address));
        match self.io.clock.deadline(deadline, client.time(request)).await {
            Ok(Ok(reply)) => Ok(reply.into_inner()),
            // The leader runs an older version; fall back to the local time.
            Ok(Err(status)) if status.code() == Code::Unimplemented => Ok(self.own_time(lease)),
            Ok(Err(status)) => Err(Status::unavailable(format!(
                "could not get the cluster time from the leader: {}",
                status.message()
            ))),
            Err(_) => Err(Status::unavailable(format!("no answer from the leader at {address}"))),
        }
    }
}
