//! The leader's loop that ends deploys: those of a job when its change has a result, and any that has expired.

use std::sync::Arc;

use cairn_model::error::Fault;
use cairn_model::limits::{CONTROL_PERIOD, DEPLOY_WAIT_MAX, REQUEST_TIMEOUT};
use cairn_model::proto::v1::change_deploy::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{
    ChangeDeploy, Deploy, DeployState, EndDeploy, GetJob, QueryRequest, query_reply, query_request,
};
use cairn_model::rules::deploy::end;
use cairn_server::{Caller, Server};
use cairn_state::deploy;
use cairn_worker::Desired;
use futures_util::future::join_all;

/// The deploys that one round examines.
const ROUND: usize = 32;

pub(crate) async fn run(server: Arc<Server>) -> Result<(), Fault> {
    let mut after = String::new();
    loop {
        server.io.clock.sleep(CONTROL_PERIOD).await;
        if server.raft.leader_time().is_none() {
            continue;
        }
        let open = deploy::open(&server.reader.shared_view()?.1, &after, ROUND)?;
        after = open.get(ROUND - 1).map(|last| last.id.clone()).unwrap_or_default();
        let mut ends = Vec::new();
        for deploy in &open {
            ends.extend(find_end(&server, deploy).await);
        }
        // What is refused or lost is found again in a later round.
        let command = |end| Kind::ChangeDeploy(ChangeDeploy { change: Some(Change::End(end)) });
        join_all(ends.into_iter().map(|end| Desired::execute(&*server, command(end), REQUEST_TIMEOUT))).await;
    }
}

async fn find_end(server: &Server, deploy: &Deploy) -> Option<EndDeploy> {
    if server.raft.cluster_time().0 >= deploy.expires_ms {
        let why = match deploy.change {
            Some(_) => format!("it had no result after {} hours", DEPLOY_WAIT_MAX.as_secs() / 3_600),
            None => "its command was killed, or has lost its connection".into(),
        };
        return Some(EndDeploy { if_expired: true, ..end(&deploy.id, DeployState::Abandoned, &why) });
    }
    let change = deploy.change.as_ref()?;
    // The change is earlier in the log than its deploy, so this member's own state has it.
    let kind = Some(query_request::Kind::GetJob(GetJob { name: change.job.clone() }));
    let query = QueryRequest { kind, serializable: true, ..QueryRequest::default() };
    let reply = server.query(query, &Caller::root(), server.deadline_in(None)).await.ok()?;
    let query_reply::Kind::GetJob(job) = reply.kind? else { return None };
    cairn_jobs::deploy::result(change, &job).map(|(state, text)| end(&deploy.id, state, &text))
}
