//! The CPU time and memory of workers and their attempts, for the dashboard and `cairn top`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cairn_model::ids::NodeId;
use cairn_model::io::FORWARDED;
use cairn_model::io::{Io, Launcher, as_member};
use cairn_model::limits::{METERED_ATTEMPTS_MAX, METERED_WORKERS_MAX};
use cairn_model::problems::members::explained;
use cairn_model::proto::v1::meters_client::MetersClient;
use cairn_model::proto::v1::meters_server::Meters;
use cairn_model::proto::v1::{AttemptReading, Head, MeterReadings, NamespacePermission, ReadMeters, WorkerReading};
use cairn_model::rules::auth::Rights;
use cairn_model::rules::kv::NoAnswer;
use cairn_server::query::Query;
use cairn_server::{Caller, ReadOptions, Server};
use cairn_state::table::View;
use cairn_state::{namespace, task};
use cairn_worker::offload::Offload;
use futures_util::future::join_all;
use tonic::{Code, Request, Response, Status};

/// How long a worker may take to measure.
const PATIENCE: Duration = Duration::from_secs(1);

pub(crate) struct MetersService {
    id: NodeId,
    io: Option<Io>,
    /// Absent on a worker-only node.
    server: Option<Arc<Server>>,
    /// Starts with the first call. The worker's own thread must stay free to extend deadlines.
    thread: OnceLock<Offload<dyn Launcher>>,
}

impl MetersService {
    pub(crate) fn new(id: NodeId, io: Option<Io>, server: Option<Arc<Server>>) -> Self {
        Self { id, io, server, thread: OnceLock::new() }
    }

    async fn read_own(&self) -> Result<WorkerReading, Status> {
        let found = self.io.as_ref().and_then(|io| Some((io, io.launcher.clone()?)));
        let (io, launcher) = found.ok_or_else(|| Status::not_found("it runs no tasks"))?;
        let thread = self.thread.get_or_init(|| Offload::start(&*io.spawn, "meters", launcher));
        let reading = thread.ask(|launcher| launcher.read_meters()).await;
        let reading = reading.map_err(|error| Status::failed_precondition(format!("it cannot measure: {error}")))?;
        Ok(WorkerReading { worker: self.id.0, ..reading })
    }

    async fn read_worker(&self, server: &Server, id: NodeId) -> Result<WorkerReading, Status> {
        if id == self.id {
            return self.read_own().await;
        }
        let (_, channel) = server.worker_channel(id)?.ok_or_else(|| Status::not_found("there is no such worker"))?;
        let reply = match MetersClient::new(channel).read(as_member(ReadMeters::default())).await {
            Err(status) if status.code() == Code::Unimplemented => Err(Status::unimplemented("it is older than 0.3")),
            reply => reply,
        };
        let reading = reply?.into_inner().workers.pop().filter(|reading| reading.worker == id.0);
        reading.ok_or_else(|| Status::unavailable("another node has its address"))
    }
}

#[tonic::async_trait]
impl Meters for MetersService {
    async fn read(&self, request: Request<ReadMeters>) -> Result<Response<MeterReadings>, Status> {
        let caller = Caller::of(&request);
        let is_forwarded = request.metadata().contains_key(FORWARDED);
        let server = match &self.server {
            Some(server) if !(is_forwarded && caller.is_member) => server,
            None if !is_forwarded => return Err(Status::unavailable("this worker keeps no state; ask a server")),
            _ => return Ok(Response::new(MeterReadings { workers: vec![self.read_own().await?] })),
        };
        let options = ReadOptions { serializable: true, deadline: server.deadline(&request) };
        let workers = request.into_inner().workers;
        if workers.len() > METERED_WORKERS_MAX {
            return Err(Status::invalid_argument(format!("workers: {}; at most {METERED_WORKERS_MAX}", workers.len())));
        }
        let read = |worker| async move {
            let reading = explained(server.io.clock.timeout(PATIENCE, self.read_worker(server, NodeId(worker))).await);
            reading.unwrap_or_else(|error| WorkerReading { worker, error, ..WorkerReading::default() })
        };
        let readings = NameAttempts(join_all(workers.into_iter().map(read)).await);
        let (_, named) = server.read(options, &caller, readings).await?;
        named.map(Response::new).map_err(|reject| crate::api::etcd::rejected(&reject))
    }
}

/// Adds its task to each attempt, and drops those that the caller may not view.
struct NameAttempts(Vec<WorkerReading>);

impl Query for NameAttempts {
    type Answer = MeterReadings;

    fn answer(&self, _: &Head, rows: &View, rights: Rights<'_>) -> Result<MeterReadings, NoAnswer> {
        let mut workers = self.0.clone();
        for reading in &mut workers {
            let mut by_token: BTreeMap<_, _> = reading.attempts.drain(..).map(|it| (it.token, it)).collect();
            for id in task::ids_of_worker(rows, NodeId(reading.worker))? {
                let Some(task) = task::find(rows, id)? else { continue };
                if rights.in_namespace(Some(namespace::of_task(&task)), NamespacePermission::View).is_ok()
                    && let Some(measured) = task::current(&task).and_then(|attempt| by_token.remove(&attempt.token))
                {
                    reading.attempts.push(AttemptReading { task: id.0, name: task::name(&task).into(), ..measured });
                }
            }
            reading.attempts.sort_by_key(|attempt| Reverse(attempt.memory_bytes));
            reading.attempts.truncate(METERED_ATTEMPTS_MAX / self.0.len());
        }
        Ok(MeterReadings { workers })
    }
}
