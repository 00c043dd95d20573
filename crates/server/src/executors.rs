//! Queries of executors and of their events, and the leader's wait until every member has registered a version.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use cairn_model::error::Fault;
use cairn_model::ids::{ClusterId, Index, NodeId};
use cairn_model::limits::REQUEST_TIMEOUT;
use cairn_model::proto::v1::cluster_client::ClusterClient;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{
    EnableExecutor, ExecutorReply, ExecutorRequest, ExecutorVersion, Head, HeardRequest, Member, ReadExecutorEvents,
    ReadExecutorEventsReply,
};
use cairn_model::rules::auth::{ROOT, Rights};
use cairn_model::rules::kv::NoAnswer;
use cairn_model::time::ClusterTime;
use cairn_model::wire::Wire as _;
use cairn_state::executor::{Registry, enabled_version};
use cairn_state::table::View;
use cairn_state::{command, format, member};
use futures_util::future::join_all;
use tonic::{Code, Status};

use crate::forward::not_done;
use crate::query::Query;
use crate::{Answered, Caller, ReadOptions, Server, internal};

/// What each member had registered when it was last asked; `None` if it did not answer.
pub(crate) type Survey = Mutex<BTreeMap<NodeId, Option<Vec<ExecutorVersion>>>>;

impl Server {
    /// Asks all members for their executors, and as leader enables the highest versions that all of them have. Returns
    /// whether this member had a version that was not enabled yet.
    pub async fn enable_executors(&self) -> Result<bool, Fault> {
        let (head, members) = self.reader.view().and_then(|(head, rows)| Ok((head, member::servers(&rows)?)))?;
        let mut pending = self.reader.executors().versions();
        pending.retain(|it| it.version > enabled_version(&head, &it.name));
        if pending.is_empty() || head.format < format::EXECUTORS {
            return Ok(!pending.is_empty());
        }
        let answers = join_all(members.iter().map(|member| self.registered_at(member))).await;
        *self.survey() = members.iter().map(|member| NodeId(member.id)).zip(answers).collect();
        pending.retain(|wanted| self.obstacles(wanted).is_empty());
        if let Some(ExecutorVersion { name, version }) = pending.into_iter().max_by_key(|it| it.version)
            && self.leads()
        {
            let enable = EnableExecutor { name, version, members: members.iter().map(|member| member.id).collect() };
            let command = command::plain(ROOT, Kind::EnableExecutor(enable)).encode_to_vec();
            let proposal = self.raft.propose_for(command.into(), Index(head.applied_index));
            let _ = self.io.clock.timeout(REQUEST_TIMEOUT, proposal).await;
        }
        Ok(true)
    }

    async fn registered_at(&self, member: &Member) -> Option<Vec<ExecutorVersion>> {
        if member.id == self.identity.id.0 {
            return Some(self.reader.executors().versions());
        }
        let mut client = ClusterClient::new(self.channel(&member.address.parse().ok()?));
        let asked = client.heard(HeardRequest { id: self.identity.id.0, digest_index: 0 });
        let reply = self.io.clock.timeout(REQUEST_TIMEOUT, asked).await.ok()?.ok()?.into_inner();
        (reply.cluster_id == self.identity.cluster.0 && reply.id == member.id).then_some(reply.executors)
    }

    fn survey(&self) -> MutexGuard<'_, BTreeMap<NodeId, Option<Vec<ExecutorVersion>>>> {
        self.executor_survey.lock().expect("no code panics while it holds the survey")
    }

    /// The members that keep a version from being enabled, in words.
    fn obstacles(&self, wanted: &ExecutorVersion) -> Vec<String> {
        let obstacle = |(id, registered): (&NodeId, &Option<Vec<_>>)| match registered {
            Some(registered) if registered.contains(wanted) => None,
            Some(_) => Some(format!("member {id} has not registered it")),
            None => Some(format!("member {id} does not answer")),
        };
        self.survey().iter().filter_map(obstacle).collect()
    }

    /// Makes the caller retry a request for a version that this member has, and the cluster has not enabled yet. The
    /// state decides on all other requests.
    pub(crate) fn check_executor(&self, request: &ExecutorRequest) -> Result<(), Status> {
        let ExecutorRequest { name, version, .. } = request;
        let enabled = enabled_version(&self.reader.shared_view().map_err(internal)?.0, name);
        if enabled >= *version || !self.reader.executors().serves(request) {
            return Ok(());
        }
        let obstacles = self.obstacles(&ExecutorVersion { name: name.clone(), version: *version });
        let why = if obstacles.is_empty() { "try again".into() } else { obstacles.join(", ") };
        Err(not_done(
            Code::Unavailable,
            format!("not done: version {version} of executor {name} is not enabled yet: {why}"),
        ))
    }

    pub(crate) async fn ask_executor(
        &self,
        options: ReadOptions,
        caller: &Caller,
        request: ExecutorRequest,
    ) -> Result<Answered<ExecutorReply>, Status> {
        self.check_executor(&request)?;
        let ask = Ask {
            executors: self.reader.executors().clone(),
            user: caller.user.to_string(),
            now: self.raft.cluster_time(),
            request,
        };
        self.read(options, caller, ask).await
    }

    /// Reads events, and waits up to `wait_ms` if the reader has had them all.
    pub(crate) async fn read_executor_events(
        &self,
        options: ReadOptions,
        caller: &Caller,
        request: ReadExecutorEvents,
    ) -> Result<Answered<ReadExecutorEventsReply>, Status> {
        let ReadExecutorEvents { from, wait_ms, .. } = request;
        let read = EventsRead { executors: self.reader.executors().clone(), cluster: self.identity.cluster, request };
        self.read_while(options, caller, (wait_ms, read), |reply| reply.last + 1 == from).await
    }
}

#[derive(Clone)]
struct EventsRead {
    executors: Arc<Registry>,
    cluster: ClusterId,
    request: ReadExecutorEvents,
}

impl Query for EventsRead {
    type Answer = ReadExecutorEventsReply;

    fn answer(&self, head: &Head, rows: &View, rights: Rights<'_>) -> Result<Self::Answer, NoAnswer> {
        let reply = self.executors.read_events(head, rows, &self.request, rights)?;
        Ok(ReadExecutorEventsReply { cluster_id: self.cluster.0, ..reply })
    }
}

struct Ask {
    executors: Arc<Registry>,
    user: String,
    now: ClusterTime,
    request: ExecutorRequest,
}

impl Query for Ask {
    type Answer = ExecutorReply;

    fn answer(&self, head: &Head, rows: &View, rights: Rights<'_>) -> Result<ExecutorReply, NoAnswer> {
        self.executors.ask(head, rows, &self.request, &self.user, rights, self.now)
    }
}
