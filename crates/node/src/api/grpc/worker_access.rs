//! Permission check, audit record and routing for calls that access an attempt or a volume on a worker.

use std::time::Duration;

use cairn_model::ids::{NodeId, TaskId};
use cairn_model::io::Channel;
use cairn_model::io::FORWARDED;
use cairn_model::proto::v1::{AuditRecord, NamespacePermission as Permission};
use cairn_model::time::Monotonic;
use cairn_server::freshness::Freshness;
use cairn_server::{Caller, Server};
use cairn_state::{namespace, task};
use tonic::{Request, Status};

/// Less than the three seconds of a client's attempt, so that the error names the worker and not this server.
pub(crate) const WORKER_TIMEOUT: Duration = Duration::from_millis(2_700);

/// Waits for the start of a worker's answer.
pub(crate) async fn promptly<T>(server: &Server, call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    match server.io.clock.timeout(WORKER_TIMEOUT, call).await {
        // The worker has refused this server's credential, not the caller's.
        Ok(Err(status)) if status.code() == tonic::Code::Unauthenticated => Err(Status::unavailable(
            "the node at its address refuses this server; it may have joined again as another worker",
        )),
        Ok(answer) => answer,
        Err(_) => Err(Status::unavailable(format!("no answer within {WORKER_TIMEOUT:?}"))),
    }
}

/// One such call.
pub(crate) struct Access<'a> {
    server: &'a Server,
    pub(crate) caller: Caller,
    pub(crate) deadline: Monotonic,
    /// Another member has authorized, audited and forwarded the call.
    pub(crate) is_forwarded: bool,
}

/// An attempt that the caller may reach.
pub(crate) struct Reached {
    /// The worker that runs or ran the attempt.
    pub(crate) worker: NodeId,
    /// The task's name.
    pub(crate) name: String,
}

impl<'a> Access<'a> {
    pub(crate) fn of<T>(server: &'a Server, request: &Request<T>) -> Self {
        let caller = Caller::of(request);
        let is_forwarded = caller.is_member && request.metadata().contains_key(FORWARDED);
        Self { server, caller, deadline: server.deadline(request), is_forwarded }
    }

    /// Finds an attempt, if the caller has a permission in its namespace.
    pub(crate) async fn reach(&self, (id, token): (u64, u64), permission: Permission) -> Result<Reached, Status> {
        // The member that forwards a call has found the attempt here, and this member's own state may not catch up.
        let is_root = || self.caller.rights(&self.server.reader.auth()).is_ok_and(|rights| rights.all().is_ok());
        if self.is_forwarded && self.server.freshness() != Freshness::Current && is_root() {
            return Ok(Reached { worker: self.server.identity.id, name: String::new() });
        }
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

    pub(crate) async fn audit(&self, record: AuditRecord) -> Result<(), Status> {
        if self.is_forwarded { Ok(()) } else { self.server.audit(&self.caller, record, self.deadline).await }
    }

    /// Records an access that takes many calls.
    pub(crate) async fn audit_once(&self, record: AuditRecord) -> Result<(), Status> {
        if self.is_forwarded { Ok(()) } else { self.server.audit_once(&self.caller, record, self.deadline).await }
    }

    /// The channel to another node's worker. A call is passed on once.
    pub(crate) fn channel(&self, worker: NodeId) -> Result<Channel, Status> {
        let found = self.server.worker_channel(worker)?.filter(|_| !self.is_forwarded);
        found
            .map(|(_, channel)| channel)
            .ok_or_else(|| Status::unavailable(format!("worker {worker} cannot be reached")))
    }
}
