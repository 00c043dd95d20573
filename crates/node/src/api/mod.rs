//! The services: decode, check, call, encode. Each protocol has a folder, and the other files serve all of them.
//!
//! | module | serves |
//! |---|---|
//! | `grpc` | our own clients, members and workers |
//! | [`etcd`] | etcd's clients |
//! | [`http`] | the API below `/v1`, the dashboard, metrics and probes |
//! | `ingress` | Restate's clients, which call handlers |
//! | `dispatch`, `answer` | routing of calls to their handlers; large response bodies |
//! | `authorization`, `revocation` | the permission for every call; ending the streams of a caller that loses it |
//! | `origin` | which web pages may call |
//! | `expansion` | the bound on the memory of a decoded request |
//! | `observe`, `run_spans` | metrics and spans of all calls; the spans of runs and steps |
//! | `problem_survey` | the list of problems |

mod answer;
mod authorization;
mod dispatch;
pub mod etcd;
mod expansion;
pub(crate) mod grpc;
pub mod http;
pub(crate) mod ingress;
mod observe;
mod origin;
pub(crate) mod problem_survey;
mod revocation;
mod run_spans;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::middleware::from_fn_with_state;
use cairn_metrics::Metrics;
use cairn_model::error::Repeats;
use cairn_model::io::{AS_JSON, AS_JSON_OLDER, DASHBOARD, Handler, Io, handler_of, is_browser_at_root, routes_of};
use cairn_model::limits::LIST_REQUEST_BYTES_MAX;
use cairn_model::limits::MESSAGE_BYTES_MAX;
use cairn_model::proto::etcdserverpb::auth_server::AuthServer;
use cairn_model::proto::etcdserverpb::cluster_server::ClusterServer as MembersServer;
use cairn_model::proto::etcdserverpb::lease_server::LeaseServer;
use cairn_model::proto::etcdserverpb::maintenance_server::MaintenanceServer;
use cairn_model::proto::health::health_server::HealthServer;
use cairn_model::proto::v1::JoinReply;
use cairn_model::proto::v1::actors_server::ActorsServer;
use cairn_model::proto::v1::applications_server::ApplicationsServer;
use cairn_model::proto::v1::cluster_server::ClusterServer;
use cairn_model::proto::v1::deployments_server::DeploymentsServer;
use cairn_model::proto::v1::enrolment_server::EnrolmentServer;
use cairn_model::proto::v1::exec_server::ExecServer;
use cairn_model::proto::v1::files_server::FilesServer;
use cairn_model::proto::v1::founding_server::FoundingServer;
use cairn_model::proto::v1::meters_server::MetersServer;
use cairn_model::proto::v1::operator_server::OperatorServer;
use cairn_model::proto::v1::peer_server::PeerServer;
use cairn_model::proto::v1::runs_server::RunsServer;
use cairn_model::proto::v1::store_server::StoreServer;
use cairn_model::proto::v1::systems_server::SystemsServer;
use cairn_model::proto::v1::tasks_server::TasksServer;
use cairn_model::proto::v1::tuples_server::TuplesServer;
use cairn_model::proto::v1::volumes_server::VolumesServer;
use cairn_model::proto::v1::work_server::WorkServer;
use cairn_model::proto::v3electionpb::election_server::ElectionServer;
use cairn_model::proto::v3lockpb::lock_server::LockServer;
use cairn_server::Server;
use cairn_worker::transfer::open_store;
use tonic::service::Routes;

#[doc(hidden)]
pub use self::etcd::gateway;
pub use self::grpc::cluster::ClusterService;
pub(crate) use self::grpc::cluster::round_trip;
use self::grpc::founding::FoundingService;
pub use self::grpc::health::{Health, HealthService};
pub use self::grpc::worker_only::WorkerService;
use self::grpc::{
    actors, assignments, blobs, deployments, enrolment, exec, meters, operator, output, peer, tuples, volumes,
    workflow_hosts,
};
use self::http::{dashboard, metrics, probe, rest};

/// A slot under a concurrency limit, released on drop.
pub struct Entered(Arc<AtomicUsize>);

impl Entered {
    /// Takes a slot, or returns `None` if `max` are taken.
    fn among(entered: &Arc<AtomicUsize>, max: usize) -> Option<Self> {
        let one = Self(entered.clone());
        (entered.fetch_add(1, Ordering::Relaxed) < max).then_some(one)
    }
}

impl Drop for Entered {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// What the embedding program adds to a member's services.
#[derive(Default)]
pub struct Program {
    /// The files of the dashboard.
    pub pages: Option<dashboard::Pages>,
    /// The source of further files for `cairn debug bundle`.
    pub diagnostics: Option<operator::Diagnostics>,
}

/// Builds all services of a member. Watches read up to `events_max` changes per batch.
pub fn routes(node: &Arc<Server>, health: &Health, events_max: usize) -> Routes {
    let joined = JoinReply { cluster_id: node.identity.cluster.0, ..JoinReply::default() };
    routes_of(handler(node, health, events_max, Program::default(), FoundingService::new(joined, Vec::new())).0)
}

/// Like `routes`, but returns a handler, and the source of its lists of problems.
pub(crate) fn handler(
    node: &Arc<Server>,
    health: &Health,
    events_max: usize,
    program: Program,
    founding: FoundingService,
) -> (Handler, Arc<problem_survey::Surveyor>) {
    let peer =
        PeerServer::new(peer::PeerService(node.clone(), Repeats::new())).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let actors = actors::ActorsService::new(node.clone());
    let surveyor = problem_survey::Surveyor::new(node.clone(), actors.clone());
    let lock = etcd::LockService::new(node.clone());
    let services = Routes::new(HealthServer::new(health.service()))
        .add_service(peer)
        .add_service(
            OperatorServer::new(operator::OperatorService {
                server: node.clone(),
                surveyor: surveyor.clone(),
                diagnostics: program.diagnostics,
            })
            .max_decoding_message_size(LIST_REQUEST_BYTES_MAX),
        )
        .add_service(LeaseServer::new(etcd::LeaseService::new(node.clone())))
        .add_service(LockServer::new(lock.clone()))
        .add_service(ElectionServer::new(lock))
        .add_service(MembersServer::new(etcd::MembersService(node.clone())))
        .add_service(AuthServer::new(etcd::AuthService(node.clone())))
        .add_service(MaintenanceServer::new(etcd::MaintenanceService::new(node.clone())))
        .add_service(ClusterServer::new(ClusterService(node.clone())).max_decoding_message_size(LIST_REQUEST_BYTES_MAX))
        .add_service(FoundingServer::new(founding))
        .add_service(TasksServer::new(output::TasksService(node.clone())))
        .add_service(FilesServer::new(blobs::FilesService(node.clone())).max_decoding_message_size(MESSAGE_BYTES_MAX))
        .add_service(VolumesServer::new(volumes::VolumesService {
            id: node.identity.id,
            store: node.outputs.as_ref().and_then(|_| open_store(&node.io)),
            server: Some(node.clone()),
        }))
        .add_service(ExecServer::new(exec::ExecService {
            launcher: node.io.launcher.clone(),
            server: Some(node.clone()),
        }))
        .add_service(MetersServer::new(meters::MetersService::new(
            node.identity.id,
            Some(node.io.clone()),
            Some(node.clone()),
        )))
        .add_service(RunsServer::new(workflow_hosts::RunsService::new(node.clone())))
        .add_service(EnrolmentServer::new(enrolment::EnrolmentService(node.clone())))
        .add_service(DeploymentsServer::new(deployments::DeploymentsService(node.clone())))
        .add_service(ActorsServer::new(actors.clone()))
        .add_service(ApplicationsServer::new(actors.clone()))
        .add_service(SystemsServer::new(actors))
        .add_service(
            TuplesServer::new(tuples::TuplesService(node.clone())).max_decoding_message_size(LIST_REQUEST_BYTES_MAX),
        )
        .add_service(WorkServer::new(assignments::WorkService::new(node.clone())))
        .prepare();
    let plain = metrics::route(node.clone(), surveyor.clone())
        .merge(rest::routes(node, &surveyor))
        .merge(probe::routes(node.clone(), health));
    let routes = services.into_axum_router().fallback(probe::nowhere).merge(plain);
    let calls = dispatch::handler(node.clone(), events_max, handler_of(routes.into()));
    let services = routes_of(calls.clone()).into_axum_router();
    let web =
        handler_of(gateway::routes(node, &services).merge(dashboard::routes(program.pages)).merge(services).into());
    let server = node.clone();
    let handler: Handler = Arc::new(move |request| {
        if request.uri().path() == "/cairn.v1.Peer/Raft" {
            return calls(peer::note_arrivals(&server, request));
        }
        let is_web = [AS_JSON, AS_JSON_OLDER, DASHBOARD].iter().any(|start| request.uri().path().starts_with(start));
        if is_web || is_browser_at_root(&request) { web(request) } else { calls(request) }
    });
    (handler, surveyor)
}

/// Builds all services of a worker-only node.
pub fn worker_routes(worker: &WorkerService, health: &Health, metrics: &Arc<Metrics>) -> Routes {
    worker_routes_on(None, worker, health, metrics)
}

/// Like `worker_routes`, with process and certificate metrics from `io`.
pub(crate) fn worker_routes_on(
    io: Option<Io>,
    worker: &WorkerService,
    health: &Health,
    metrics: &Arc<Metrics>,
) -> Routes {
    let store = StoreServer::new(worker.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let services = Routes::new(HealthServer::new(health.service()))
        .add_service(store)
        .add_service(ClusterServer::new(worker.clone()))
        .add_service(TasksServer::new(worker.clone()))
        .add_service(MetersServer::new(meters::MetersService::new(worker.remote.identity.id, io.clone(), None)))
        .add_service(ExecServer::new(exec::ExecService {
            launcher: io.as_ref().and_then(|io| io.launcher.clone()),
            server: None,
        }))
        .add_service(VolumesServer::new(volumes::VolumesService {
            id: worker.remote.identity.id,
            store: io.as_ref().and_then(open_store),
            server: None,
        }))
        .prepare();
    let plain = metrics::plain_route(metrics.clone(), io).merge(probe::worker_routes(worker.remote.clone(), health));
    let routes = services.into_axum_router().fallback(probe::nowhere).merge(plain);
    Routes::from(routes.layer(from_fn_with_state(worker.clone(), authorization::admit_members)))
}
