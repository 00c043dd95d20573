//! Client calls for what Compose projects remember. Only the command line needs them.

use cairn_model::proto::v1::{GetProject, Project, query_reply, query_request};

use super::{Client, ClientError, unexpected};

impl Client {
    #[doc(hidden)]
    pub async fn get_project(&self, name: &str) -> Result<Option<Project>, ClientError> {
        match self.query(query_request::Kind::GetProject(GetProject { name: self.qualified(name) })).await? {
            query_reply::Kind::GetProject(reply) => Ok(reply.project),
            other => Err(unexpected(&other)),
        }
    }
}
