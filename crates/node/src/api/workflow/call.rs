//! The run that an HTTP request names.

use axum::body::Bytes;
use axum::http::StatusCode;
use cairn_model::proto::v1::change_run::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{ChangeRun, ChangeRunReply, GetRun, GetRunReply, query_reply, query_request, reply};
use cairn_model::spans::{self, Context};

use crate::api::call::{Call, Refusal, unexpected};

impl Call {
    /// Changes the run that the path names.
    pub(super) async fn change(&self, change: Change) -> Result<ChangeRunReply, Refusal> {
        let trace = self.header(spans::HEADER).ok().flatten().and_then(Context::parse);
        let trace = trace.map(|context| context.to_string()).unwrap_or_default();
        let (workflow, id) = (self.segment("workflow"), self.segment("id"));
        match self
            .execute(Kind::ChangeRun(ChangeRun { workflow, id, change: Some(change), key: Bytes::new(), trace }))
            .await?
        {
            reply::Kind::ChangeRun(reply) => Ok(reply),
            _ => Err(unexpected()),
        }
    }

    /// Reads the run that the path names. The reply has it.
    pub(super) async fn get(&self, from: u64, wait_ms: u64) -> Result<GetRunReply, Refusal> {
        let (workflow, id) = (self.segment("workflow"), self.segment("id"));
        let missing = Refusal(StatusCode::NOT_FOUND, format!("run {workflow}/{id} does not exist"));
        match self.query(query_request::Kind::GetRun(GetRun { workflow, id, from, wait_ms })).await? {
            query_reply::Kind::GetRun(reply) if reply.run.is_some() => Ok(reply),
            query_reply::Kind::GetRun(_) => Err(missing),
            _ => Err(unexpected()),
        }
    }
}
