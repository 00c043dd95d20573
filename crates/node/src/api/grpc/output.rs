//! Serves task output from the worker that stores it.

use std::sync::Arc;

use cairn_model::ids::{NodeId, TaskId, Token};
use cairn_model::io::FORWARDED;
use cairn_model::io::{Clock, SnapshotOrder, as_member};
use cairn_model::limits::{MESSAGE_BYTES_MAX, WORKER_PERIOD};
use cairn_model::proto::v1::tasks_client::TasksClient;
use cairn_model::proto::v1::{
    NamespacePermission as Permission, OutputPiece, OutputRecord, OutputRequest, SnapshotsReply, SnapshotsRequest,
    TypeReply, TypeRequest, snapshots_request, tasks_server,
};
use cairn_server::{Server, internal};
use cairn_state::{audit, task, volume};
use cairn_worker::Outputs;
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{self, BoxStream};
use tonic::{Request, Response, Status};

use super::worker_access::{Access, Reached};

/// The service for the output of tasks.
pub struct TasksService(pub Arc<Server>);

pub(crate) type Pieces = BoxStream<'static, Result<OutputPiece, Status>>;

#[tonic::async_trait]
impl tasks_server::Tasks for TasksService {
    type OutputStream = Pieces;

    async fn output(&self, request: Request<OutputRequest>) -> Result<Response<Pieces>, Status> {
        let (server, forwarded) = (&self.0, request.metadata().contains_key(FORWARDED));
        let OutputRequest { task, token, .. } = *request.get_ref();
        let Reached { worker, .. } = Access::of(server, &request).reach((task, token), Permission::View).await?;
        let request = request.into_inner();
        if worker == server.identity.id {
            let (state, clock) = (server.clone(), server.io.clock.clone());
            let is_under_way = move |id, token| is_under_way(state.clone(), id, token).boxed();
            let own = Own { outputs: server.outputs.clone(), clock, is_under_way };
            return Ok(Response::new(own.pieces(request)));
        }
        if forwarded {
            return Err(Status::failed_precondition(format!("attempt {} is not on this member", request.token)));
        }
        self.fetch(worker, request).await
    }

    async fn r#type(&self, request: Request<TypeRequest>) -> Result<Response<TypeReply>, Status> {
        let (server, access) = (&self.0, Access::of(&self.0, &request));
        let request = request.into_inner();
        let Reached { worker, name } = access.reach((request.task, request.token), Permission::Exec).await?;
        access.audit_once(audit::entry("console", name, format!("attempt {}", request.token))).await?;
        if worker == server.identity.id {
            return type_keys(server.outputs.as_ref(), request).await;
        }
        TasksClient::new(access.channel(worker)?).r#type(as_member(request)).await
    }

    async fn snapshots(&self, request: Request<SnapshotsRequest>) -> Result<Response<SnapshotsReply>, Status> {
        let (server, access) = (&self.0, Access::of(&self.0, &request));
        let request = request.into_inner();
        let change = request.order.as_ref().map(|order| match order {
            snapshots_request::Order::Save(snapshot) => ("vm snapshot", snapshot),
            snapshots_request::Order::Load(snapshot) => ("vm restore", snapshot),
            snapshots_request::Order::Delete(snapshot) => ("vm forget", snapshot),
        });
        let permission = if change.is_some() { Permission::Deploy } else { Permission::View };
        let Reached { worker, name } = access.reach((request.task, request.token), permission).await?;
        if let Some((action, snapshot)) = change {
            access.audit(audit::entry(action, name, snapshot)).await?;
        }
        if worker == server.identity.id {
            return snapshots((server.outputs.as_ref(), &*server.io.clock), request).await;
        }
        TasksClient::new(access.channel(worker)?).snapshots(as_member(request)).await
    }
}

/// Lists, saves, loads or deletes snapshots of a VM on this worker.
pub(crate) async fn snapshots(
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

/// Sends keystrokes to the console of a VM on this worker.
pub(crate) async fn type_keys(outputs: Option<&Outputs>, request: TypeRequest) -> Result<Response<TypeReply>, Status> {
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

/// The position of an output stream.
enum Next {
    From(u64),
    Ended,
}

/// Backpressure from this reader on the program, released when the stream ends.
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

/// Reads the output stored on this machine.
pub(crate) struct Own<F> {
    /// Access to the output; `None` if this node runs no tasks.
    pub(crate) outputs: Option<Outputs>,
    /// The node's clock.
    pub(crate) clock: Arc<dyn Clock>,
    /// Checks whether an attempt is assigned to or running on this worker, in a state no older than the request.
    pub(crate) is_under_way: F,
}

impl<F> Own<F>
where
    F: Fn(TaskId, Token) -> BoxFuture<'static, Result<bool, Status>> + Send + Sync + 'static,
{
    /// The output of one attempt.
    pub(crate) fn pieces(self, request: OutputRequest) -> Pieces {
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
                        // No output here: the attempt has either not started yet, or has ended.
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
        let (times, piece) = self.outputs.as_ref()?.read_timed(token, offset, holds).await?;
        let timed = piece.records.into_iter().zip(times.into_iter().chain(std::iter::repeat(0)));
        let records = timed.map(|((stderr, data), at_s)| OutputRecord { stderr, data, at_s }).collect();
        Some(OutputPiece { records, next: piece.next, ended: piece.ended, begin: piece.begin })
    }
}

impl TasksService {
    /// Proxies the output from another node's worker.
    async fn fetch(&self, worker: NodeId, request: OutputRequest) -> Result<Response<Pieces>, Status> {
        let token = request.token;
        let found = self.0.worker_channel(worker)?;
        let place = found.as_ref().map_or("an unknown address".into(), |(address, _)| address.to_string());
        let unreachable = move |status: Status| match status.code() {
            tonic::Code::NotFound => status,
            _ => {
                let why = status.message();
                Status::unavailable(format!(
                    "the output of attempt {token} is on worker {worker} at {place}, which cannot be reached: {why}"
                ))
            }
        };
        let Some((_, channel)) = found else { return Err(unreachable(Status::unavailable("it has left"))) };
        let request = as_member(request);
        let mut client = TasksClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let pieces =
            super::worker_access::promptly(&self.0, client.output(request)).await.map_err(&unreachable)?.into_inner();
        Ok(Response::new(pieces.map(move |piece| piece.map_err(&unreachable)).boxed()))
    }
}

async fn is_under_way(server: Arc<Server>, id: TaskId, token: Token) -> Result<bool, Status> {
    let is_current = || -> Result<bool, Status> {
        let (_, view) = server.reader.view().map_err(internal)?;
        let task = task::find(&view, id).map_err(internal)?;
        Ok(task.is_some_and(|task| task::current(&task).is_some_and(|attempt| attempt.token == token.0)))
    };
    if is_current()? {
        return Ok(true);
    }
    // A member that is late takes a forwarded call without a read barrier, and may not know the attempt yet.
    server.read_barrier(server.io.clock.now() + super::worker_access::WORKER_TIMEOUT).await?;
    is_current()
}
