//! The queries about deployments, durable objects and invocations.

use cairn_model::error::Reject;
use cairn_model::proto::v1::durable_service::Kind;
use cairn_model::proto::v1::{
    GetInvocation, GetInvocationReply, GetObject, GetObjectReply, Head, ListDeployments, ListDeploymentsReply,
    NamespacePermission,
};
use cairn_model::rules::auth::{DASHBOARD_ROLE, Rights};
use cairn_model::rules::kv::{NoAnswer, prefix_end};
use cairn_state::table::View;
use cairn_state::workflow::{self, object};
use tonic::Status;

use crate::query::Query;
use crate::{Answered, Caller, ReadOptions, Server};

impl Server {
    /// Looks at an invocation; if that is asked for, until it has ended.
    pub async fn await_invocation(
        &self,
        options: ReadOptions,
        caller: &Caller,
        get: GetInvocation,
    ) -> Result<Answered<GetInvocationReply>, Status> {
        let goes_on = |reply: &GetInvocationReply| reply.found.as_ref().is_some_and(|row| row.outcome.is_none());
        self.read_while(options, caller, (get.wait_ms, get), goes_on).await
    }
}

impl Query for GetInvocation {
    type Answer = GetInvocationReply;

    fn is_brief(&self) -> bool {
        true
    }

    fn answer(&self, _: &Head, rows: &View, rights: Rights<'_>) -> Result<GetInvocationReply, NoAnswer> {
        let name = self.name.clone().unwrap_or_default();
        let reply = object::find_invocation(rows, &name)?;
        // An invocation id cannot be guessed, but a key can.
        let path = match (&reply.found, name.target) {
            (Some(row), _) => workflow::path(&row.workflow, &row.id),
            (None, Some(target)) if target.handler.is_empty() => workflow::path(&target.service, &target.key),
            (None, Some(target)) if target.key.is_empty() => workflow::path(&target.service, &object::id_of(&[])),
            (None, Some(target)) => workflow::path(&target.service, &format!("{}/{}", target.key, object::id_of(&[]))),
            (None, None) => return Ok(reply),
        };
        // A caller gets the result of its call.
        rights.read(&path, b"").or_else(|_| rights.write(&path, b""))?;
        Ok(reply)
    }
}

impl Query for GetObject {
    type Answer = GetObjectReply;

    fn answer(&self, _: &Head, rows: &View, rights: Rights<'_>) -> Result<GetObjectReply, NoAnswer> {
        object::check_key(&self.key)?;
        let prefix = workflow::path(&self.service, &format!("{}/", self.key));
        if !rights.holds(DASHBOARD_ROLE) {
            rights.read(&prefix, &prefix_end(&prefix))?;
        }
        let reply = object::get_object(rows, self)?;
        // The state outlasts its deployment.
        match object::service(rows, &self.service)?.map(|service| service.kind()) {
            None if reply == GetObjectReply::default() => {
                Err(Reject::NotFound(format!("the object {:?}", self.service)).into())
            }
            Some(Kind::Service) => {
                let why = format!("{} is a service, and has no state", self.service);
                Err(Reject::Invalid { field: "object".into(), why }.into())
            }
            _ => Ok(reply),
        }
    }
}

impl Query for ListDeployments {
    type Answer = ListDeploymentsReply;

    fn answer(&self, _: &Head, rows: &View, rights: Rights<'_>) -> Result<ListDeploymentsReply, NoAnswer> {
        rights.in_namespace(None, NamespacePermission::View)?;
        let is_visible = |namespace: &str| rights.in_namespace(Some(namespace), NamespacePermission::View).is_ok();
        Ok(object::list_deployments(rows, self.after, is_visible)?)
    }
}
