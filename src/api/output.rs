//! The output of tasks, fetched from wherever it lies.

use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::future::{BoxFuture, FutureExt, ready};
use futures_util::stream::{self, BoxStream};
use tonic::{Request, Response, Status};

use crate::ids::{NodeId, TaskId, Token};
use crate::io::{Clock, SnapshotOrder, as_member};
use crate::limits::{MESSAGE_BYTES_MAX, WORKER_PERIOD};
use crate::proto::v1::tasks_client::TasksClient;
use crate::proto::v1::{
    OutputPiece, OutputRecord, OutputRequest, SnapshotsReply, SnapshotsRequest, TypeReply, TypeRequest,
    snapshots_request, tasks_server,
};
use crate::server::{FORWARDED, ReadOptions, Server, internal};
use crate::state::{task, volume};
use crate::time::Monotonic;
use crate::worker::Outputs;

/// The service for the output of tasks.
pub struct TasksService(pub Arc<Server>);

pub(super) type Pieces = BoxStream<'static, Result<OutputPiece, Status>>;

#[tonic::async_trait]
impl tasks_server::Tasks for TasksService {
    type OutputStream = Pieces;

    async fn output(&self, request: Request<OutputRequest>) -> Result<Response<Pieces>, Status> {
        let server = &self.0;
        let deadline = server.deadline(&request);
        let forwarded = request.metadata().contains_key(FORWARDED);
        let request = request.into_inner();
        let worker = worker_of(server, (request.task, request.token), deadline).await?;
        if worker == server.identity.id {
            let (state, clock) = (server.clone(), server.io.clock.clone());
            let is_under_way = move |id, token| ready(is_under_way(&state, id, token)).boxed();
            let own = Own { outputs: server.outputs.clone(), clock, is_under_way };
            return Ok(Response::new(own.pieces(request)));
        }
        if forwarded {
            return Err(Status::failed_precondition(format!("attempt {} is not on this member", request.token)));
        }
        self.fetch(worker, request).await
    }

    async fn r#type(&self, request: Request<TypeRequest>) -> Result<Response<TypeReply>, Status> {
        let server = &self.0;
        let (deadline, forwarded) = (server.deadline(&request), request.metadata().contains_key(FORWARDED));
        let request = request.into_inner();
        let worker = worker_of(server, (request.task, request.token), deadline).await?;
        if worker == server.identity.id {
            return type_keys(server.outputs.as_ref(), request).await;
        }
        let address = server.address_of(worker)?.filter(|_| !forwarded);
        let address = address.ok_or_else(|| Status::unavailable(format!("worker {worker} cannot be reached")))?;
        let request = as_member(request);
        TasksClient::new(server.io.network.connect(&address)).r#type(request).await
    }

    async fn snapshots(&self, request: Request<SnapshotsRequest>) -> Result<Response<SnapshotsReply>, Status> {
        let server = &self.0;
        let (deadline, forwarded) = (server.deadline(&request), request.metadata().contains_key(FORWARDED));
        let request = request.into_inner();
        let worker = worker_of(server, (request.task, request.token), deadline).await?;
        if worker == server.identity.id {
            return snapshots((server.outputs.as_ref(), &*server.io.clock), request).await;
        }
        let address = server.address_of(worker)?.filter(|_| !forwarded);
        let address = address.ok_or_else(|| Status::unavailable(format!("worker {worker} cannot be reached")))?;
        let request = as_member(request);
        TasksClient::new(server.io.network.connect(&address)).snapshots(request).await
    }
}

/// Does something with the snapshots of a virtual machine that runs here.
pub(super) async fn snapshots(
    (outputs, clock): (Option<&Outputs>, &dyn Clock),
    request: SnapshotsRequest,
) -> Result<Response<SnapshotsReply>, Status> {
    let off = || Status::not_found(format!("attempt {} is not a running VM on this worker", request.token));
    let name = |name: &String| match volume::check_snapshot_name(name) {
        Ok(()) => Ok(name.clone()),
        Err(reject) => Err(Status::invalid_argument(reject.to_string())),
    };
    let order = match &request.order {
        None => SnapshotOrder::List,
        Some(snapshots_request::Order::Save(text)) => SnapshotOrder::Save(name(text)?),
        Some(snapshots_request::Order::Load(text)) => SnapshotOrder::Load(name(text)?),
        Some(snapshots_request::Order::Delete(text)) => SnapshotOrder::Delete(name(text)?),
    };
    match outputs.ok_or_else(off)?.order(clock, Token(request.token), order).await {
        Ok(snapshots) => Ok(Response::new(SnapshotsReply { snapshots })),
        Err(Some(why)) => Err(Status::failed_precondition(why)),
        Err(None) => Err(off()),
    }
}

/// Types at the console of a virtual machine that runs here.
pub(super) async fn type_keys(outputs: Option<&Outputs>, request: TypeRequest) -> Result<Response<TypeReply>, Status> {
    let TypeRequest { token, keys, .. } = request;
    let is_typed = match outputs {
        Some(outputs) => outputs.type_keys(Token(token), keys).await,
        None => false,
    };
    match is_typed {
        true => Ok(Response::new(TypeReply {})),
        false => Err(Status::not_found(format!("attempt {token} is not a running VM on this worker"))),
    }
}

/// How far a stream of pieces has come.
enum Next {
    From(u64),
    Ended,
}

/// A program waits for this reader; it goes on when the stream ends.
struct Hold {
    outputs: Option<Outputs>,
    token: Token,
}

impl Drop for Hold {
    fn drop(&mut self) {
        if let Some(outputs) = &self.outputs {
            outputs.release(self.token);
        }
    }
}

/// The output that lies on this machine.
pub(super) struct Own<F> {
    /// The way to it; `None` if nothing may be run here.
    pub(super) outputs: Option<Outputs>,
    /// The node's clock.
    pub(super) clock: Arc<dyn Clock>,
    /// Whether an attempt is to be run here, or runs: as of no earlier than it was asked for.
    pub(super) is_under_way: F,
}

impl<F> Own<F>
where
    F: Fn(TaskId, Token) -> BoxFuture<'static, Result<bool, Status>> + Send + Sync + 'static,
{
    /// The output of one attempt.
    pub(super) fn pieces(self, request: OutputRequest) -> Pieces {
        let own = Arc::new(self);
        let OutputRequest { task, token, offset, follow, holds } = request;
        let hold = holds.then(|| Hold { outputs: own.outputs.clone(), token: Token(token) });
        let pieces = stream::try_unfold((Next::From(offset), hold), move |(next, hold)| {
            let own = own.clone();
            async move {
                let Next::From(offset) = next else { return Ok(None) };
                loop {
                    match own.piece(Token(token), offset, holds).await {
                        Some(piece) if !piece.records.is_empty() || piece.ended => {
                            let next = if piece.ended { Next::Ended } else { Next::From(piece.next) };
                            return Ok(Some((piece, (next, hold))));
                        }
                        Some(_) if !follow => return Ok(None),
                        // It has not begun here yet, unless it is over.
                        None if !(follow && (own.is_under_way)(TaskId(task), Token(token)).await?) => {
                            let text = format!("the output of attempt {token} is not kept here, or there was none");
                            return Err(Status::not_found(text));
                        }
                        Some(_) | None => own.clock.sleep(WORKER_PERIOD).await,
                    }
                }
            }
        });
        Box::pin(pieces)
    }

    async fn piece(&self, token: Token, offset: u64, holds: bool) -> Option<OutputPiece> {
        let piece = self.outputs.as_ref()?.read_as(token, offset, holds).await?;
        let records = piece.records.into_iter().map(|(stderr, data)| OutputRecord { stderr, data }).collect();
        Some(OutputPiece { records, next: piece.next, ended: piece.ended, begin: piece.begin })
    }
}

/// Where an attempt is, or was.
pub(super) async fn worker_of(
    server: &Server,
    (task, token): (u64, u64),
    deadline: Monotonic,
) -> Result<NodeId, Status> {
    let (_, view) = server.view(ReadOptions::linearizable(deadline)).await?;
    let found = task::find(&view, TaskId(task)).map_err(internal)?;
    let attempt = found.and_then(|task| task.attempts.into_iter().find(|attempt| attempt.token == token));
    let missing = || Status::not_found(format!("task {task} has no attempt {token}, or none any more"));
    Ok(NodeId(attempt.ok_or_else(missing)?.worker))
}

impl TasksService {
    /// What another member's worker has.
    async fn fetch(&self, worker: NodeId, request: OutputRequest) -> Result<Response<Pieces>, Status> {
        let token = request.token;
        let address = self.0.address_of(worker)?;
        let place = address.as_ref().map_or("an unknown address".into(), ToString::to_string);
        let unreachable = move |status: Status| match status.code() {
            tonic::Code::NotFound => status,
            _ => {
                let why = status.message();
                Status::unavailable(format!(
                    "the output of attempt {token} is on worker {worker} at {place}, which cannot be reached: {why}"
                ))
            }
        };
        let Some(address) = address else { return Err(unreachable(Status::unavailable("it has left"))) };
        let request = as_member(request);
        let mut client =
            TasksClient::new(self.0.io.network.connect(&address)).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let pieces = client.output(request).await.map_err(&unreachable)?.into_inner();
        Ok(Response::new(pieces.map(move |piece| piece.map_err(&unreachable)).boxed()))
    }
}

fn is_under_way(server: &Server, id: TaskId, token: Token) -> Result<bool, Status> {
    let (_, view) = server.reader.view().map_err(internal)?;
    let task = task::find(&view, id).map_err(internal)?;
    Ok(task.is_some_and(|task| task::current(&task).is_some_and(|attempt| attempt.token == token.0)))
}
