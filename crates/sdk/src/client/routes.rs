//! Client calls for routes. A job's specification has the routes themselves.

use cairn_model::proto::v1::change_routes::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{ChangeRoutes, ListRoutes, ListRoutesReply, query_reply, query_request, reply};
use cairn_model::rules::format;

use super::{Client, ClientError, unexpected};

impl Client {
    /// Lists the routes and the granted domains of the namespaces that the caller may view.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_routes(&self) -> Result<ListRoutesReply, ClientError> {
        if self.is_before(format::ROUTES).await? {
            return Ok(ListRoutesReply::default());
        }
        match self.query(query_request::Kind::ListRoutes(ListRoutes {})).await? {
            query_reply::Kind::ListRoutes(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Grants or revokes a domain, which only root may, or ends the backoff of a host's certificate.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn change_routes(&self, change: Change) -> Result<(), ClientError> {
        self.check_format(format::ROUTES).await?;
        match self.execute(Kind::ChangeRoutes(ChangeRoutes { change: Some(change) })).await? {
            reply::Kind::ChangeRoutes(_) => Ok(()),
            other => Err(unexpected(&other)),
        }
    }
}
