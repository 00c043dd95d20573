//! The services that etcd's clients call, one file each, and what they have in common.
//!
//! Refusals have etcd's codes and texts ([`errors`]), because clients compare them. [`gateway`] offers the same services as JSON.

mod auth;
mod errors;
pub mod gateway;
mod json;
pub(super) mod kv;
mod lease;
mod lock;
mod maintenance;
mod members;
pub(super) mod range_stream;
mod watch;

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use tonic::{Code, Response, Status};

use crate::api::Entered;
use crate::proto::etcdserverpb::{
    AlarmResponse, AuthDisableResponse, AuthEnableResponse, AuthRoleAddResponse, AuthRoleDeleteResponse,
    AuthRoleGrantPermissionResponse, AuthRoleRevokePermissionResponse, AuthUserAddResponse,
    AuthUserChangePasswordResponse, AuthUserDeleteResponse, AuthUserGrantRoleResponse, AuthUserRevokeRoleResponse,
    CompactionResponse, DeleteRangeResponse, LeaseGrantResponse, LeaseKeepAliveResponse, LeaseLeasesResponse,
    LeaseRevokeResponse, LeaseTimeToLiveResponse, PutResponse, RangeResponse, ResponseHeader, TxnResponse,
};
use crate::proto::v1::{command::Kind, reply};
use crate::server::forward::is_not_done;
use crate::server::{Caller, Server};
use crate::state::command::{self, Checked};
use crate::time::Monotonic;

pub use auth::AuthService;
pub(super) use errors::{failed, no_leader, rejected, stopped, too_late, unread};
pub use lease::LeaseService;
pub use lock::LockService;
pub use maintenance::MaintenanceService;
pub use members::MembersService;
pub use watch::WatchService;

/// An answer with a header.
pub trait Headed {
    /// The header.
    fn header(&mut self) -> &mut Option<ResponseHeader>;
}

macro_rules! headed {
    ($($answer:ty)*) => {$(
        impl Headed for $answer {
            fn header(&mut self) -> &mut Option<ResponseHeader> {
                &mut self.header
            }
        }
    )*};
}

headed! {
    RangeResponse PutResponse DeleteRangeResponse TxnResponse CompactionResponse
    LeaseGrantResponse LeaseRevokeResponse LeaseKeepAliveResponse LeaseTimeToLiveResponse LeaseLeasesResponse
    AlarmResponse
    AuthEnableResponse AuthDisableResponse AuthUserAddResponse AuthUserDeleteResponse AuthUserChangePasswordResponse
    AuthUserGrantRoleResponse AuthUserRevokeRoleResponse AuthRoleAddResponse AuthRoleDeleteResponse
    AuthRoleGrantPermissionResponse AuthRoleRevokePermissionResponse
}

/// The header of an answer that a member gives, as of a revision.
pub fn header(server: &Server, revision: i64) -> Option<ResponseHeader> {
    let (cluster_id, member_id) = (server.identity.cluster.0, server.identity.id.0);
    Some(ResponseHeader { cluster_id, member_id, revision, raft_term: server.raft.status().term.0 })
}

/// Adds to an answer who gives it.
pub fn sign<T: Headed>(server: &Server, mut answer: T) -> T {
    let revision = answer.header().as_ref().map_or(0, |header| header.revision);
    *answer.header() = header(server, revision);
    answer
}

/// Takes an answer of one kind out of what is of it.
macro_rules! only {
    ($kind:ident) => {
        |kind| match kind {
            reply::Kind::$kind(reply) => Some(reply),
            _ => None,
        }
    };
}
pub(super) use only;

/// Room for one more of those that stay for long, unless so many have it already.
///
/// # Errors
/// As etcd says it.
pub fn enter(entered: &Arc<AtomicUsize>, max: usize) -> Result<Entered, Status> {
    Entered::among(entered, max).ok_or_else(|| Status::resource_exhausted("etcdserver: too many requests"))
}

/// Carries out a command for one of etcd's clients, which have no sessions and do not try again by themselves: here it is tried
/// again as long as it has certainly not been done. `pick` takes the answer out of what is of its kind.
///
/// # Errors
/// As etcd says it.
pub async fn execute<T>(
    server: &Server,
    caller: &Caller,
    kind: Kind,
    deadline: Monotonic,
    pick: fn(reply::Kind) -> Option<T>,
) -> Result<T, Status> {
    caller.may_propose().map_err(|reject| rejected(&reject.into()))?;
    let mut command = caller.command(kind);
    server.fill_in(&mut command).await?;
    let command = Checked::new(command).map_err(|reject| rejected(&reject))?;
    let reply = loop {
        match server.execute_borrowed(&command, deadline).await {
            // Whoever led is gone, or does not lead any more, and this member has not heard of the next.
            Err(status) if is_not_done(&status) && status.code() == Code::Unavailable => {
                sometimes!("a request of one of etcd's clients waited for another leader");
                if !server.pause(deadline).await {
                    return Err(failed(status));
                }
            }
            outcome => break outcome.map_err(failed)?,
        }
    };
    match reply.kind {
        Some(reply::Kind::Rejection(rejection)) => Err(match command::reject(&rejection) {
            Some(reject) => rejected(&reject),
            None => Status::unknown("refused for a reason that only a newer version knows"),
        }),
        kind => match kind.and_then(pick) {
            Some(answer) => Ok(answer),
            None => Err(Status::unknown("an answer from a newer version")),
        },
    }
}

/// The same, as the answer that the client gets.
///
/// # Errors
/// As etcd says it.
pub async fn answer<T: Headed>(
    server: &Server,
    caller: &Caller,
    kind: Kind,
    deadline: Monotonic,
    pick: fn(reply::Kind) -> Option<T>,
) -> Result<Response<T>, Status> {
    execute(server, caller, kind, deadline, pick).await.map(|reply| Response::new(sign(server, reply)))
}
