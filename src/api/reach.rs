//! Permission check, audit record and routing for calls that access an attempt or a volume on a worker.

use tonic::{Request, Status};

use crate::ids::{NodeId, TaskId};
use crate::io::Channel;
use crate::proto::v1::{AuditRecord, NamespacePermission as Permission};
use crate::server::{Caller, FORWARDED, Server};
use crate::state::{namespace, task};
use crate::time::Monotonic;

/// One such call.
pub(super) struct Access<'a> {
    server: &'a Server,
    pub(super) caller: Caller,
    pub(super) deadline: Monotonic,
    /// Another member has authorized, audited and forwarded the call.
    pub(super) is_forwarded: bool,
}

/// An attempt that the caller may reach.
pub(super) struct Reached {
    /// The worker that runs or ran the attempt.
    pub(super) worker: NodeId,
    /// The task's name.
    pub(super) name: String,
}

impl<'a> Access<'a> {
    pub(super) fn of<T>(server: &'a Server, request: &Request<T>) -> Self {
        let caller = Caller::of(request);
        let is_forwarded = caller.is_member && request.metadata().contains_key(FORWARDED);
        Self { server, caller, deadline: server.deadline(request), is_forwarded }
    }

    /// Finds an attempt, if the caller has a permission in its namespace.
    pub(super) async fn reach(&self, (id, token): (u64, u64), permission: Permission) -> Result<Reached, Status> {
        let found = self.server.authorize(self.deadline, |head, rows| {
            let task = task::find(rows, TaskId(id))?;
            self.caller.rights_in(head, rows)?.in_namespace(task.as_ref().map(namespace::of_task), permission)?;
            Ok(task.unwrap_or_default())
        });
        let task = found.await?;
        match task.attempts.iter().find(|attempt| attempt.token == token) {
            Some(attempt) => Ok(Reached { worker: NodeId(attempt.worker), name: task::name(&task).into() }),
            None => Err(Status::not_found(format!("task {id} has no attempt {token}, or none any more"))),
        }
    }

    pub(super) async fn audit(&self, record: AuditRecord) -> Result<(), Status> {
        if self.is_forwarded { Ok(()) } else { self.server.audit(&self.caller, record, self.deadline).await }
    }

    /// Records an access that takes many calls.
    pub(super) async fn audit_once(&self, record: AuditRecord) -> Result<(), Status> {
        if self.is_forwarded { Ok(()) } else { self.server.audit_once(&self.caller, record, self.deadline).await }
    }

    /// The channel to another node's worker. A call is passed on once.
    pub(super) fn channel(&self, worker: NodeId) -> Result<Channel, Status> {
        let found = self.server.worker_channel(worker)?.filter(|_| !self.is_forwarded);
        found
            .map(|(_, channel)| channel)
            .ok_or_else(|| Status::unavailable(format!("worker {worker} cannot be reached")))
    }
}
