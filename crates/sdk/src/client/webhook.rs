//! Client calls for the webhook that is told of problems.

use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{GetWebhook, ProblemLog, SetWebhook, query_reply, query_request, reply};
use cairn_model::rules::format;

use super::{Client, ClientError, unexpected};

impl Client {
    /// Names the URL that gets the start and the end of each problem. An empty one removes it. Only root may.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn set_webhook(&self, url: &str) -> Result<ProblemLog, ClientError> {
        self.check_format(format::PROBLEMS).await?;
        match self.execute(Kind::SetWebhook(SetWebhook { url: url.into() })).await? {
            reply::Kind::ProblemLog(log) => Ok(log),
            other => Err(unexpected(&other)),
        }
    }

    /// The webhook without its path, and how far it has been told. Only root may ask.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn webhook(&self) -> Result<ProblemLog, ClientError> {
        if self.is_before(format::PROBLEMS).await? {
            return Ok(ProblemLog::default());
        }
        match self.query(query_request::Kind::GetWebhook(GetWebhook {})).await? {
            query_reply::Kind::GetWebhook(log) => Ok(log),
            other => Err(unexpected(&other)),
        }
    }
}
