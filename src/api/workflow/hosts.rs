//! What the state has for the hosts of workflows.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use futures_util::stream::{self, BoxStream};
use tonic::{Request, Response, Status};

use crate::api::Entered;
use crate::ids::Index;
use crate::limits::{RUN_HOSTS_MAX, RUN_NEWS_MAX, RUN_PAGE_BYTES, RUNS_FOLLOWED_MAX, WATCH_PERIOD};
use crate::proto::v1::{self, FollowReply, FollowRequest, Run, RunNews};
use crate::server::{Caller, Server, internal};
use crate::state::table::View;
use crate::state::workflow;

/// The service for hosts of workflows.
pub struct RunsService {
    server: Arc<Server>,
    streams: Arc<AtomicUsize>,
}

impl RunsService {
    /// The service of a member.
    pub fn new(server: Arc<Server>) -> Self {
        Self { streams: server.metrics.streams.host.clone(), server }
    }
}

#[tonic::async_trait]
impl v1::runs_server::Runs for RunsService {
    type FollowStream = BoxStream<'static, Result<FollowReply, Status>>;

    async fn follow(&self, request: Request<FollowRequest>) -> Result<Response<Self::FollowStream>, Status> {
        let entered = Entered::among(&self.streams, 2 * RUN_HOSTS_MAX)
            .ok_or_else(|| Status::resource_exhausted("too many hosts are told here already; ask another member"))?;
        let user = Caller::of(&request).user.to_string();
        let FollowRequest { host, after } = request.into_inner();
        let (server, sent) = (self.server.clone(), BTreeMap::new());
        let following = Following { server, host, user, after, seen: Index(0), sent, _entered: entered };
        let replies =
            stream::try_unfold(following, |mut it| async move { it.next().await.map(|reply| Some((reply, it))) });
        Ok(Response::new(Box::pin(replies)))
    }
}

/// A stream to one host.
struct Following {
    server: Arc<Server>,
    host: u64,
    user: String,
    /// The last change that it was told of.
    after: u64,
    /// The state that was looked at last.
    seen: Index,
    /// How much of each run's journal it was sent, under which fence.
    sent: BTreeMap<u64, (u64, u64)>,
    _entered: Entered,
}

impl Following {
    /// What has changed since the last reply; after a while without anything, that nothing has.
    async fn next(&mut self) -> Result<FollowReply, Status> {
        let clock = self.server.io.clock.clone();
        let until = clock.now() + WATCH_PERIOD;
        loop {
            let (head, rows) = self.server.reader.view().map_err(internal)?;
            self.seen = Index(head.applied_index);
            if !workflow::has_host(&rows, self.host, &self.user).map_err(internal)? {
                return Err(Status::not_found(format!("host {:016x} is not known here", self.host)));
            }
            let (runs, change) = workflow::changed(&rows, self.host, self.after, RUN_NEWS_MAX).map_err(internal)?;
            if !runs.is_empty() || clock.now() >= until {
                return self.tell(&rows, runs, change);
            }
            drop(rows);
            let seen = self.seen;
            let changed = self.server.raft.wait(move |status| (status.applied > seen).then_some(()));
            let _ = clock.deadline(until, changed).await;
        }
    }

    /// News of these runs, as many as fit into a reply.
    fn tell(&mut self, rows: &View, runs: Vec<Run>, change: u64) -> Result<FollowReply, Status> {
        let (mut reply, mut bytes) = (FollowReply { news: Vec::new(), change }, 0);
        if self.sent.len() > RUNS_FOLLOWED_MAX {
            // The host asks for what it lacks.
            self.sent.clear();
        }
        for run in runs {
            if bytes >= RUN_PAGE_BYTES {
                break;
            }
            let before = self.sent.get(&run.number).filter(|(fence, _)| *fence == run.fence).map(|(_, sent)| *sent);
            // Of a run that is new here a short journal comes along.
            let from = before.or((run.bytes < RUN_PAGE_BYTES as u64 / 8).then_some(0)).unwrap_or(run.entries);
            let entries = match from < run.entries {
                true => workflow::entries(rows, &run, from).map_err(internal)?,
                false => Vec::new(),
            };
            bytes += entries.iter().map(|entry| entry.value.len() + 64).sum::<usize>() + 256;
            self.sent.insert(run.number, (run.fence, from + entries.len() as u64));
            reply.change = run.change;
            reply.news.push(RunNews { run: Some(run), from, entries });
        }
        self.after = reply.change;
        Ok(reply)
    }
}
