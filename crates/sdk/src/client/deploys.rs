//! Client calls for deploys. Only the command line needs them.

use cairn_model::proto::v1::change_deploy::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{
    ChangeDeploy, Deploy, ListDependents, ListDependentsReply, ListDeploys, query_reply, query_request, reply,
};

use super::{Client, ClientError, unexpected};

impl Client {
    #[doc(hidden)]
    pub async fn change_deploy(&self, change: Change) -> Result<Deploy, ClientError> {
        match self.execute(Kind::ChangeDeploy(ChangeDeploy { change: Some(change) })).await? {
            reply::Kind::ChangeDeploy(reply) => Ok(reply.deploy.unwrap_or_default()),
            other => Err(unexpected(&other)),
        }
    }

    #[doc(hidden)]
    pub async fn list_deploys(&self, list: ListDeploys) -> Result<Vec<Deploy>, ClientError> {
        match self.query(query_request::Kind::ListDeploys(list)).await? {
            query_reply::Kind::ListDeploys(reply) => Ok(reply.deploys),
            other => Err(unexpected(&other)),
        }
    }

    #[doc(hidden)]
    pub async fn list_dependents(&self, job: &str) -> Result<ListDependentsReply, ClientError> {
        match self.query(query_request::Kind::ListDependents(ListDependents { job: self.qualified(job) })).await? {
            query_reply::Kind::ListDependents(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }
}
