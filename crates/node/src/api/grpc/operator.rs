//! The `Operator` service, for the dashboard and `cairn debug`: member reports, the output of many attempts, and files
//! for a bug report.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;

use cairn_model::error::Fault;
use cairn_model::limits::{JOBS_PAGE_MAX, LOGS_AT_ONCE_MAX};
use cairn_model::proto::v1::tasks_server::Tasks as _;
use cairn_model::proto::v1::{self, DebugFile, LogsPiece, MemberReport, NamespacePermission, OutputRequest};
use cairn_model::rules::auth::{DASHBOARD_ROLE, Rights};
use cairn_server::{Caller, Server, internal};
use cairn_state::schema::NAMESPACE_ROWS;
use cairn_state::table::View;
use cairn_state::{event, machine, namespace};
use futures_util::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use tonic::{Request, Response, Status};

use super::output::{Pieces, TasksService};
use crate::api::http::metrics;
use crate::api::problem_survey::{Surveyor, own_report};

/// How many pieces of an attempt's earlier output a stream starts with.
const TAIL_PIECES: usize = 2;

/// Returns the bug report files that only the embedding program has: its configuration and its log.
pub(crate) type Diagnostics = Arc<dyn Fn() -> Vec<DebugFile> + Send + Sync>;

pub(crate) struct OperatorService {
    pub(crate) server: Arc<Server>,
    pub(crate) surveyor: Arc<Surveyor>,
    pub(crate) diagnostics: Option<Diagnostics>,
}

#[tonic::async_trait]
impl v1::operator_server::Operator for OperatorService {
    async fn report(&self, request: Request<v1::ReportRequest>) -> Result<Response<MemberReport>, Status> {
        // Members of 0.2 pass the report on to any user.
        let caller = if request.get_ref().is_whole { Caller::root() } else { Caller::default() };
        own_report(&self.server, &caller).map(Response::new)
    }

    async fn overview(&self, request: Request<v1::OverviewRequest>) -> Result<Response<v1::OverviewReply>, Status> {
        let survey =
            if request.get_ref().is_poll { self.surveyor.recent().await } else { self.surveyor.fresh().await }?;
        let (caller, view) = (Caller::of(&request), self.server.reader.shared_view().map_err(internal)?);
        let rights = caller.rights(view.1.auth()).map_err(|reject| crate::api::etcd::rejected(&reject.into()))?;
        let viewer = viewer(&caller, &view.1, rights).map_err(internal)?;
        let callers = if rights.reads_metrics() { self.server.admission.heaviest() } else { Vec::new() };
        Ok(Response::new(v1::OverviewReply { viewer: Some(viewer), callers, ..survey.seen_with(rights) }))
    }

    type LogsStream = BoxStream<'static, Result<LogsPiece, Status>>;

    async fn logs(&self, request: Request<v1::LogsRequest>) -> Result<Response<Self::LogsStream>, Status> {
        let caller = Caller::of(&request);
        let attempts = request.into_inner().attempts;
        if attempts.len() > LOGS_AT_ONCE_MAX {
            return Err(Status::invalid_argument(format!("attempts: {}; at most {LOGS_AT_ONCE_MAX}", attempts.len())));
        }
        let streams = attempts.into_iter().map(|attempt| {
            let pieces = stream::once(follow(TasksService(self.server.clone()), caller.clone(), attempt)).try_flatten();
            let named = move |piece: Result<_, Status>| {
                let error = piece.as_ref().err().map(|status| status.message().to_owned()).unwrap_or_default();
                Ok(LogsPiece { token: attempt.token, piece: piece.ok(), error })
            };
            pieces.map(named).boxed()
        });
        Ok(Response::new(stream::select_all(streams).boxed()))
    }

    async fn maintain(
        &self,
        request: Request<v1::MaintainBackups>,
    ) -> Result<Response<v1::MaintainBackupsReply>, Status> {
        super::backups::request_maintenance(&self.server, request.into_inner()).map(Response::new)
    }

    async fn debug(&self, _: Request<v1::DebugRequest>) -> Result<Response<v1::DebugReply>, Status> {
        let server = self.server.clone();
        let mut files = self.server.readers.run(move |_| debug_files(&server)).await?.map_err(internal)?;
        files.extend(self.diagnostics.iter().flat_map(|diagnostics| diagnostics()));
        Ok(Response::new(v1::DebugReply { files }))
    }
}

fn viewer(caller: &Caller, rows: &View, rights: Rights<'_>) -> Result<v1::Viewer, Fault> {
    let mut deploys_in = vec![namespace::DEFAULT.to_owned()];
    NAMESPACE_ROWS.all().each(rows, |row| {
        deploys_in.extend(Some(row.name).filter(|name| name != namespace::DEFAULT));
        Ok(ControlFlow::Continue(()))
    })?;
    deploys_in.retain(|name| rights.in_namespace(Some(name), NamespacePermission::Deploy).is_ok());
    let is_root = rights.all().is_ok();
    Ok(v1::Viewer { user: caller.label(), is_root, views_all: is_root || rights.holds(DASHBOARD_ROLE), deploys_in })
}

/// Follows an attempt's output from its offset, or else from its last pieces.
async fn follow(tasks: TasksService, caller: Caller, attempt: OutputRequest) -> Result<Pieces, Status> {
    let request = |offset, follow| caller.request(OutputRequest { offset, follow, holds: false, ..attempt });
    let mut starts = VecDeque::new();
    if attempt.offset == 0
        && let Ok(earlier) = tasks.output(request(0, false)).await
    {
        // Bound the scan by the retained output: a program may write faster than this reads.
        let mut earlier = earlier
            .into_inner()
            .take(2 * cairn_model::limits::OUTPUT_BYTES_KEPT as usize / cairn_model::limits::OUTPUT_PIECE_BYTES);
        while let Some(Ok(piece)) = earlier.next().await {
            starts.push_back(piece.begin);
            starts.drain(..starts.len().saturating_sub(TAIL_PIECES));
        }
    }
    Ok(tasks.output(request(starts.pop_front().unwrap_or(attempt.offset), true)).await?.into_inner())
}

fn debug_files(server: &Server) -> Result<Vec<DebugFile>, Fault> {
    let (head, rows) = server.reader.view()?;
    let head = machine::without_keys(head);
    let newest = v1::ListEvents { before: u64::MAX, limit: JOBS_PAGE_MAX as u32, ..v1::ListEvents::default() };
    let files = [
        ("version.txt", format!("cairn {} on {}\n", env!("CARGO_PKG_VERSION"), std::env::consts::ARCH)),
        ("metrics.txt", metrics::text(server, &[])?),
        ("raft.txt", format!("{:#?}\n{:#?}\n", server.raft.status(), server.metrics.history.leader_changes())),
        ("state.txt", format!("{head:#?}\n")),
        ("events.txt", event::list(&rows, &newest)?.events.iter().map(|event| format!("{event:?}\n")).collect()),
    ];
    Ok(files.map(|(name, text)| DebugFile { name: name.into(), text }).into())
}
