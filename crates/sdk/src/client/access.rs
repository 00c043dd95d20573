//! Client calls for namespaces, tokens and the audit log.

use std::time::Duration;

use cairn_model::proto::v1::change_access::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::get_task::By;
use cairn_model::proto::v1::{self, query_reply, query_request, reply};
use cairn_model::rules::namespace;

use super::{Client, ClientError, unexpected};

impl Client {
    /// Returns a clone that resolves job and task names in a namespace, and lists only that namespace.
    ///
    /// A name that is written as `NAMESPACE:NAME` needs none of this, and answers always have that form.
    #[must_use]
    pub fn in_namespace(&self, namespace: &str) -> Self {
        Self { namespace: namespace.into(), ..self.clone() }
    }

    /// The stored form of a job's or a task's name.
    #[doc(hidden)]
    pub fn qualified(&self, name: &str) -> String {
        namespace::qualify(&self.namespace, name)
    }

    pub(super) fn qualify_command(&self, kind: &mut Kind) {
        let name = match kind {
            Kind::PutJob(v1::PutJob { spec: Some(spec), .. }) => &mut spec.name,
            Kind::SubmitTask(v1::SubmitTask { spec: Some(spec) }) => &mut spec.name,
            Kind::SubmitWith(v1::SubmitWith { spec: Some(spec), .. }) => &mut spec.name,
            Kind::StopJob(v1::StopJob { name, .. }) | Kind::ControlJob(v1::ControlJob { name, .. }) => name,
            Kind::RevertJob(revert) => &mut revert.name,
            Kind::OrderVolume(order) => &mut order.job,
            _ => return,
        };
        *name = self.qualified(name);
    }

    pub(super) fn qualify_query(&self, kind: &mut query_request::Kind) {
        use query_request::Kind;
        let name = match kind {
            Kind::GetJob(v1::GetJob { name }) | Kind::GetTask(v1::GetTask { by: Some(By::Name(name)), .. }) => name,
            Kind::GetVolume(get) => &mut get.owner,
            Kind::PlanJob(v1::PlanJob { spec: Some(spec) }) => &mut spec.name,
            Kind::ListEvents(list) if !list.job.is_empty() => &mut list.job,
            _ => return,
        };
        *name = self.qualified(name);
    }

    /// Changes a namespace, or a role's permissions in one, or revokes a token. For root.
    ///
    /// # Errors
    /// See [`ClientError`]. `Invalid` before the cluster has reached format 7.
    pub async fn change_access(&self, change: Change) -> Result<v1::ChangeAccessReply, ClientError> {
        let change = Kind::ChangeAccess(v1::ChangeAccess { change: Some(change) });
        self.check_understood(&change).await?;
        match self.execute(change).await? {
            reply::Kind::ChangeAccess(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Creates a token with which workers can join for `ttl`, at most 30 days, and returns its text. For root.
    ///
    /// # Errors
    /// See [`Self::change_access`].
    pub async fn create_join_token(&self, ttl: Duration) -> Result<String, ClientError> {
        let create = v1::CreateToken { ttl_ms: ttl.as_millis().try_into().unwrap_or(u64::MAX), ..Default::default() };
        Ok(self.change_access(Change::CreateToken(create)).await?.secret)
    }

    /// Lists the namespaces that the caller may view, with their quotas and usage.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_namespaces(&self) -> Result<Vec<v1::NamespaceStatus>, ClientError> {
        match self.query(query_request::Kind::ListNamespaces(v1::ListNamespaces {})).await? {
            query_reply::Kind::ListNamespaces(reply) => Ok(reply.namespaces),
            other => Err(unexpected(&other)),
        }
    }

    /// Lists the valid tokens, without their texts, and the workers' credentials. For root.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_tokens(&self) -> Result<v1::ListTokensReply, ClientError> {
        match self.query(query_request::Kind::ListTokens(v1::ListTokens {})).await? {
            query_reply::Kind::ListTokens(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Reads one page of the audit log, oldest first. For root.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_audit(&self, asked: v1::ListAudit) -> Result<Vec<v1::AuditRecord>, ClientError> {
        match self.query(query_request::Kind::ListAudit(asked)).await? {
            query_reply::Kind::ListAudit(reply) => Ok(reply.records),
            other => Err(unexpected(&other)),
        }
    }

    /// Returns the caller's authenticated identity. Any member answers from its local state.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn who_am_i(&self) -> Result<v1::WhoAmIReply, ClientError> {
        match self.query_any(query_request::Kind::WhoAmI(v1::WhoAmI {}), true).await? {
            query_reply::Kind::WhoAmI(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }
}
