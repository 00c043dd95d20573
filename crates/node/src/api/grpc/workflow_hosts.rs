//! Streams to each workflow host the changes of the runs that are assigned to it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use cairn_model::ids::Index;
use cairn_model::limits::{
    RUN_HOSTS_MAX, RUN_NEWS_MAX, RUN_PAGE_BYTES, RUNS_FOLLOWED_MAX, WATCH_PATIENCE, WATCH_PERIOD,
};
use cairn_model::proto::v1::{self, FollowReply, FollowRequest, Run, RunNews};
use cairn_model::time::Monotonic;
use cairn_model::wire::Wire as _;
use cairn_server::{Caller, Server, internal};
use cairn_state::table::View;
use cairn_state::workflow;
use futures_util::stream::{self, BoxStream};
use tonic::{Request, Response, Status};

use crate::api::Entered;

/// The gRPC service for workflow hosts.
pub struct RunsService {
    server: Arc<Server>,
    streams: Arc<AtomicUsize>,
}

impl RunsService {
    /// Creates the service for a member.
    pub fn new(server: Arc<Server>) -> Self {
        Self { streams: server.metrics.streams.host.clone(), server }
    }
}

#[tonic::async_trait]
impl v1::runs_server::Runs for RunsService {
    type FollowStream = BoxStream<'static, Result<FollowReply, Status>>;

    async fn follow(&self, request: Request<FollowRequest>) -> Result<Response<Self::FollowStream>, Status> {
        let entered = Entered::among(&self.streams, 2 * RUN_HOSTS_MAX).ok_or_else(|| {
            Status::resource_exhausted("too many workflow host streams on this server; try another server")
        })?;
        let user = Caller::of(&request).user.to_string();
        let FollowRequest { host, after } = request.into_inner();
        let (server, sent) = (self.server.clone(), BTreeMap::new());
        let following = Following {
            server,
            host,
            user,
            after,
            seen: Index(0),
            confirmed: None,
            sent,
            is_served: false,
            _entered: entered,
        };
        let replies = stream::try_unfold(following, |mut it| async move {
            let next = it.next().await;
            it.is_served = next.is_ok();
            next.map(|reply| Some((reply, it)))
        });
        Ok(Response::new(Box::pin(replies)))
    }
}

/// The stream to one workflow host.
struct Following {
    server: Arc<Server>,
    host: u64,
    user: String,
    /// Number of the last change sent.
    after: u64,
    /// Applied index of the last state read.
    seen: Index,
    /// When a quorum last confirmed that this member is up to date.
    confirmed: Option<Monotonic>,
    /// By run number: the fencing token, and the journal position sent under it.
    sent: BTreeMap<u64, (u64, u64)>,
    /// The last reply was no error, so only the host ends this stream.
    is_served: bool,
    _entered: Entered,
}

impl Drop for Following {
    fn drop(&mut self) {
        if self.is_served {
            let peer = Some(v1::suspicion::Peer::Host(self.host));
            self.server.suspicions.report(v1::Suspicion { peer, is_suspect: true, ..Default::default() });
        }
    }
}

impl Following {
    /// Waits for changes since the last reply. Returns an empty reply after `WATCH_PERIOD` without any.
    async fn next(&mut self) -> Result<FollowReply, Status> {
        let clock = self.server.io.clock.clone();
        if self.confirmed.is_none_or(|at| clock.now().since(at) >= WATCH_PATIENCE / 2) {
            // A member that is cut off would report for ever that nothing has changed.
            self.server.read_barrier(clock.now() + WATCH_PATIENCE / 2).await?;
            self.confirmed = Some(clock.now());
        }
        let until = clock.now() + WATCH_PERIOD;
        loop {
            let (head, rows) = self.server.reader.view().map_err(internal)?;
            self.seen = Index(head.applied_index);
            if !workflow::has_host(&rows, self.host, &self.user).map_err(internal)? {
                return Err(Status::not_found(format!("unknown workflow host {:016x}", self.host)));
            }
            let (runs, change) =
                workflow::changed(&rows, self.host, self.after, limit!(RUN_NEWS_MAX)).map_err(internal)?;
            if !runs.is_empty() || clock.now() >= until {
                return self.build_reply(&rows, runs, change);
            }
            drop(rows);
            let seen = self.seen;
            let changed = self.server.raft.wait(move |status| (status.applied > seen).then_some(()));
            let _ = clock.deadline(until, changed).await;
        }
    }

    /// Builds a reply with updates for as many of these runs as fit.
    fn build_reply(&mut self, rows: &View, runs: Vec<Run>, change: u64) -> Result<FollowReply, Status> {
        let (mut reply, mut bytes) = (FollowReply { news: Vec::new(), change }, 0);
        if self.sent.len() > RUNS_FOLLOWED_MAX {
            // This is safe: the workflow host fetches the entries that it lacks.
            self.sent.clear();
        }
        for run in runs {
            if bytes >= limit!(RUN_PAGE_BYTES) {
                break;
            }
            let before = self.sent.get(&run.number).filter(|(fence, _)| *fence == run.fence).map(|(_, sent)| *sent);
            // The first update of a run includes its journal only if that is short.
            let from = before.or((run.bytes < limit!(RUN_PAGE_BYTES) as u64 / 8).then_some(0)).unwrap_or(run.entries);
            let entries = match from < run.entries {
                true => workflow::entries(rows, &run, from).map_err(internal)?,
                false => Vec::new(),
            };
            bytes += entries.iter().map(|entry| entry.encoded_len()).sum::<usize>() + run.encoded_len();
            self.sent.insert(run.number, (run.fence, from + entries.len() as u64));
            reply.change = run.change;
            reply.news.push(RunNews { run: Some(run), from, entries });
        }
        self.after = reply.change;
        Ok(reply)
    }
}
