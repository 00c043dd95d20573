//! What the dashboard and `cairn debug` ask: the reports of all members, the output of many attempts, and files for a bug report.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use tonic::{Code, Request, Response, Status};

use super::output::{Pieces, TasksService};
use super::{ClusterService, metrics};
use crate::client::troubles::{explained, is_from, troubles};
use crate::error::Fault;
use crate::ids::NodeId;
use crate::limits::{JOBS_PAGE_MAX, LOGS_AT_ONCE_MAX};
use crate::proto::v1::cluster_client::ClusterClient;
use crate::proto::v1::operator_client::OperatorClient;
use crate::proto::v1::tasks_server::Tasks as _;
use crate::proto::v1::{self, DebugFile, LogsPiece, MemberReport, OutputRequest};
use crate::server::{Caller, FORWARDED, Server, internal};
use crate::state::{event, machine, member};

/// How long another member may take with its report.
const PATIENCE: Duration = Duration::from_secs(1);
/// Pieces of an attempt's earlier output with which a stream begins.
const TAIL_PIECES: usize = 2;

/// Gives the files for a bug report that only the program has: its configuration and its log.
pub(crate) type Diagnostics = Arc<dyn Fn() -> Vec<DebugFile> + Send + Sync>;

pub(super) struct OperatorService {
    pub(super) server: Arc<Server>,
    pub(super) diagnostics: Option<Diagnostics>,
}

impl OperatorService {
    fn own_report(&self) -> Result<MemberReport, Status> {
        let metrics = &self.server.metrics;
        Ok(MemberReport {
            // As any user sees it.
            status: Some(ClusterService(self.server.clone()).status_now(&Caller::default())?),
            disk_free_bytes: metrics.free_bytes.get().cast_unsigned(),
            samples: metrics.history.samples(),
            leader_changes: metrics.history.leader_changes(),
        })
    }

    async fn report_of(&self, member: &v1::Member) -> Result<MemberReport, Status> {
        let channel = self
            .server
            .channel(&member.address.parse().map_err(|_| Status::internal("the member's address is invalid"))?);
        let report = match OperatorClient::new(channel.clone()).report(v1::ReportRequest {}).await {
            Ok(report) => report.into_inner(),
            // An older version has its status only.
            Err(status) if status.code() == Code::Unimplemented => {
                let mut request = Request::new(v1::StatusRequest::default());
                request.metadata_mut().insert(FORWARDED, "1".parse().expect("plain text"));
                let status = ClusterClient::new(channel).status(request).await?.into_inner();
                MemberReport { status: Some(v1::StatusReply { digest: 0, ..status }), ..MemberReport::default() }
            }
            Err(status) => return Err(status),
        };
        Ok(report)
    }
}

#[tonic::async_trait]
impl v1::operator_server::Operator for OperatorService {
    async fn report(&self, _: Request<v1::ReportRequest>) -> Result<Response<MemberReport>, Status> {
        self.own_report().map(Response::new)
    }

    async fn overview(&self, _: Request<v1::OverviewRequest>) -> Result<Response<v1::OverviewReply>, Status> {
        let own = self.own_report()?;
        let status = own.status.clone().unwrap_or_default();
        let members = status.members.iter().filter_map(|row| row.member.as_ref());
        let others = members.filter(|member| member::is_server(member) && member.id != status.id);
        let mut asked = Vec::new();
        for member in others {
            let answer = self.server.io.clock.timeout(PATIENCE, self.report_of(member));
            asked.push(async move { (NodeId(member.id), explained(answer.await)) });
        }
        let mut answers = vec![(NodeId(status.id), Ok(own))];
        answers.extend(join_all(asked).await);
        let statuses = answers
            .iter()
            .filter_map(|(id, answer)| Some((*id, answer.as_ref().map(|report| report.status.as_ref()).transpose()?)));
        let troubles = troubles(&status, &statuses.collect());
        let is_own = |id, report: &MemberReport| report.status.as_ref().is_some_and(|own| is_from(id, &status, own));
        let reports =
            answers.into_iter().filter_map(|(id, answer)| answer.ok().filter(|report| is_own(id, report))).collect();
        Ok(Response::new(v1::OverviewReply { reports, troubles }))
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

    async fn debug(&self, _: Request<v1::DebugRequest>) -> Result<Response<v1::DebugReply>, Status> {
        let server = self.server.clone();
        let mut files = self.server.readers.run(move |_| debug_files(&server)).await?.map_err(internal)?;
        files.extend(self.diagnostics.iter().flat_map(|diagnostics| diagnostics()));
        Ok(Response::new(v1::DebugReply { files }))
    }
}

/// Follows an attempt's output from its offset, or else from its last pieces.
async fn follow(tasks: TasksService, caller: Caller, attempt: OutputRequest) -> Result<Pieces, Status> {
    let request = |offset, follow| caller.request(OutputRequest { offset, follow, holds: false, ..attempt });
    let mut starts = VecDeque::new();
    if attempt.offset == 0
        && let Ok(earlier) = tasks.output(request(0, false)).await
    {
        // No more than is kept: a program may write faster than this reads.
        let mut earlier = earlier
            .into_inner()
            .take(2 * crate::limits::OUTPUT_BYTES_KEPT as usize / crate::limits::OUTPUT_PIECE_BYTES);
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
        ("metrics.txt", metrics::text(server)?),
        ("raft.txt", format!("{:#?}\n{:#?}\n", server.raft.status(), server.metrics.history.leader_changes())),
        ("state.txt", format!("{head:#?}\n")),
        ("events.txt", event::list(&rows, &newest)?.events.iter().map(|event| format!("{event:?}\n")).collect()),
    ];
    Ok(files.map(|(name, text)| DebugFile { name: name.into(), text }).into())
}
