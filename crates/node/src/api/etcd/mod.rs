//! The etcd-compatible services, one per file, and their shared code.
//!
//! Refusals have etcd's codes and texts (`errors`), because clients compare them. [`gateway`] offers the same services as JSON.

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

use cairn_model::headers::is_not_done;
use cairn_model::proto::etcdserverpb::{
    AlarmResponse, AuthDisableResponse, AuthEnableResponse, AuthRoleAddResponse, AuthRoleDeleteResponse,
    AuthRoleGrantPermissionResponse, AuthRoleRevokePermissionResponse, AuthUserAddResponse,
    AuthUserChangePasswordResponse, AuthUserDeleteResponse, AuthUserGrantRoleResponse, AuthUserRevokeRoleResponse,
    CompactionResponse, DeleteRangeResponse, LeaseGrantResponse, LeaseKeepAliveResponse, LeaseLeasesResponse,
    LeaseRevokeResponse, LeaseTimeToLiveResponse, PutResponse, RangeResponse, ResponseHeader, TxnResponse,
};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{self, reply};
use cairn_model::time::Monotonic;
use cairn_server::{Caller, Server};
use cairn_state::command::{self, Checked};
use tonic::{Code, Response, Status};

pub use self::auth::AuthService;
pub(super) use self::errors::{failed, no_leader, rejected, stopped, too_late, unread};
pub use self::lease::LeaseService;
pub use self::lock::LockService;
pub use self::maintenance::MaintenanceService;
pub use self::members::MembersService;
pub use self::watch::WatchService;
use super::Entered;

/// A response type with an etcd response header.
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

/// Builds this member's response header for a revision.
pub fn header(server: &Server, revision: i64) -> Option<ResponseHeader> {
    let (cluster_id, member_id) = (server.identity.cluster.0, server.identity.id.0);
    Some(ResponseHeader { cluster_id, member_id, revision, raft_term: server.raft.status().term.0 })
}

/// Fills in the cluster id, member id and term of a response's header.
pub fn sign<T: Headed>(server: &Server, mut answer: T) -> T {
    let revision = answer.header().as_ref().map_or(0, |header| header.revision);
    *answer.header() = header(server, revision);
    answer
}

/// Builds a closure that extracts one variant of `reply::Kind`.
macro_rules! only {
    ($kind:ident) => {
        |kind| match kind {
            reply::Kind::$kind(reply) => Some(reply),
            _ => None,
        }
    };
}
pub(super) use only;

/// Takes one of `max` slots for long-lived calls.
///
/// # Errors
/// etcd's "too many requests" error, if all slots are taken.
pub fn enter(entered: &Arc<AtomicUsize>, max: usize) -> Result<Entered, Status> {
    Entered::among(entered, max).ok_or_else(|| Status::resource_exhausted("etcdserver: too many requests"))
}

/// Executes a command for an etcd client. These clients have no sessions and do not retry, so the member retries as
/// long as the command certainly had no effect. `pick` extracts the expected kind of reply.
///
/// # Errors
/// The reject or failure, as an etcd error.
pub fn execute<T>(
    server: &Server,
    caller: &Caller,
    kind: Kind,
    deadline: Monotonic,
    pick: fn(reply::Kind) -> Option<T>,
) -> impl Future<Output = Result<T, Status>> {
    // An `async fn` would keep room for several copies of `kind`, and each move of the future would copy that.
    execute_boxed(server, caller, Box::new(caller.command(kind)), deadline, pick)
}

async fn execute_boxed<T>(
    server: &Server,
    caller: &Caller,
    mut command: Box<v1::Command>,
    deadline: Monotonic,
    pick: fn(reply::Kind) -> Option<T>,
) -> Result<T, Status> {
    caller.may_propose().map_err(|reject| rejected(&reject.into()))?;
    server.fill_in(&mut command).await?;
    let command = Checked::of_boxed(command).map_err(|reject| rejected(&reject))?;
    let reply = loop {
        let status = match server.execute_borrowed(&command, deadline).await {
            // The leader has failed or stepped down, and this member does not know its successor yet.
            Err(status) if is_not_done(&status) && status.code() == Code::Unavailable => status,
            outcome => break outcome.map_err(failed)?,
        };
        sometimes!("a request of one of etcd's clients waited for another leader");
        if !server.pause(deadline).await {
            return Err(failed(status));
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

/// Like `execute`, but returns a gRPC response with its header filled in.
///
/// # Errors
/// The reject or failure, as an etcd error.
pub async fn answer<T: Headed>(
    server: &Server,
    caller: &Caller,
    kind: Kind,
    deadline: Monotonic,
    pick: fn(reply::Kind) -> Option<T>,
) -> Result<Response<T>, Status> {
    execute(server, caller, kind, deadline, pick).await.map(|reply| Response::new(sign(server, reply)))
}
