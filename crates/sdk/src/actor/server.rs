//! What a node serves on its address: streams, a member's requests, readiness and metrics.

use std::sync::Arc;

use cairn_model::headers;
use cairn_model::io::{Handler, LIVEZ, Listener, READYZ, handler_of};
use cairn_model::limits::REQUEST_TIMEOUT;
use cairn_model::proto::v1::actor_node_server::{ActorNode, ActorNodeServer};
use cairn_model::proto::v1::node_control::Verb;
use cairn_model::proto::v1::{
    ActorTicket, ApplicationReply, CallerFrames, NodeControl, NodeControlReply, NodeFrames, TrialResult,
};
use cairn_model::rules::actor::{ActorAddress, is_signed};
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

use super::cluster::registration::Registration;
use super::frames::BATCH_BYTES_MAX;
use super::mailbox::Manner;
use super::remote::inbound;
use super::system::Core;
use super::{Error, ErrorKind, Exit, System};

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

pub(super) async fn serve(core: Arc<Core>, listener: Box<dyn Listener>) {
    let service = ActorNodeServer::new(Service(core.clone())).max_decoding_message_size(BATCH_BYTES_MAX);
    let (calls, shared) = (handler_of(Routes::new(service)), core.clone());
    let handler: Handler = Arc::new(move |request| {
        // The reasons may hold users' errors, so they are only for callers with a ticket.
        let (status, text) = match request.uri().path() {
            READYZ if !shared.troubles().is_empty() => (http::StatusCode::SERVICE_UNAVAILABLE, "not ready\n"),
            READYZ | LIVEZ => (http::StatusCode::OK, "ok\n"),
            "/metrics" => {
                let response = http::Response::builder().header(http::header::CONTENT_TYPE, OPEN_METRICS);
                let response = response.body(Body::new(shared.render_metrics())).expect("the header is valid");
                return Box::pin(std::future::ready(response));
            }
            _ => return calls(request),
        };
        let mut response = http::Response::new(Body::new(text.to_owned()));
        *response.status_mut() = status;
        Box::pin(std::future::ready(response))
    });
    let halted = core.clone();
    if let Err(error) = listener.serve_on(0, handler, Box::pin(async move { halted.halted().await })).await {
        core.warn(&format!("the listener of actor node {} failed: {error}", core.name));
    }
}

struct Service(Arc<Core>);

impl Service {
    async fn kill(&self, address: &str) -> Result<(), Error> {
        let cell = self.0.resolve(&ActorAddress::parse(address, None).map_err(Error::invalid)?);
        let cell = cell.ok_or_else(|| Error::new(ErrorKind::NotFound, format!("{address} is not running")))?;
        self.0.warn(&format!("actor {address} is killed on request"));
        cell.stop_within(Exit::Killed, Manner::Kill, None).await;
        Ok(())
    }

    fn verify(
        &self,
        metadata: &MetadataMap,
        ticket: Option<ActorTicket>,
    ) -> Result<(Arc<Registration>, ActorTicket), Status> {
        let registration = self.0.cluster().and_then(|cluster| cluster.registration());
        let registration = registration.map_err(|error| Status::unavailable(error.to_string()))?;
        // A restored copy of the cluster signs the same tickets.
        headers::check_cluster(registration.cluster, metadata.get(headers::CLUSTER).map(|id| id.as_bytes()))?;
        let ticket = ticket.filter(|ticket| is_signed(&registration.ticket_key, ticket));
        Ok((registration, ticket.ok_or_else(|| Status::unauthenticated("the ticket is not for this incarnation"))?))
    }
}

#[tonic::async_trait]
impl ActorNode for Service {
    type ConnectStream = BoxStream<'static, Result<NodeFrames, Status>>;

    async fn connect(
        &self,
        request: Request<Streaming<CallerFrames>>,
    ) -> Result<Response<Self::ConnectStream>, Status> {
        let (metadata, _, mut requests) = request.into_parts();
        let hello = self.0.io.clock.timeout(REQUEST_TIMEOUT, requests.message()).await;
        let mut hello = hello.map_err(|_| Status::unauthenticated("no ticket came"))??.unwrap_or_default();
        let ((registration, ticket), number) = (self.verify(&metadata, hello.ticket.take())?, hello.stream);
        let requests = stream::iter([Ok(hello)]).chain(requests).boxed();
        inbound::serve(&self.0, &registration, (&ticket, number), requests).map(Response::new)
    }

    async fn control(&self, request: Request<NodeControl>) -> Result<Response<NodeControlReply>, Status> {
        let (metadata, _, NodeControl { ticket, verb }) = request.into_parts();
        if !self.verify(&metadata, ticket)?.1.node.is_empty() {
            return Err(Status::permission_denied("only members may control a node"));
        }
        let (system, mut reply) = (System(self.0.clone()), NodeControlReply::default());
        let changed = |result: Result<Vec<String>, Error>| match result {
            Ok(changed) => Some(ApplicationReply { changed, failure: None }),
            Err(error) => Some(ApplicationReply { changed: Vec::new(), failure: Some(error.into()) }),
        };
        match verb.ok_or_else(|| Status::unimplemented("the verb is from a newer version"))? {
            Verb::Report(_) => reply.report = Some(self.0.report()),
            Verb::List(list) => reply.list = Some(self.0.list(&list.after)),
            Verb::Start(name) => reply.application = changed(system.start_application(&name).await),
            Verb::Stop(name) => reply.application = changed(system.stop_application(&name).await),
            Verb::Tie(tie) => reply.failure = self.0.tie_here(tie).await.err().map(Into::into),
            Verb::Trial(false) => {
                let failures = self.0.failed_starts().into_iter().map(|(_, check)| check.failure).collect();
                reply.trial = Some(TrialResult { failures, ..TrialResult::default() });
            }
            Verb::Trial(true) => match system.trial().await {
                Ok(result) => reply.trial = Some(result),
                Err(error) => reply.failure = Some(error.into()),
            },
            Verb::Kill(address) => reply.failure = self.kill(&address).await.err().map(Into::into),
        }
        Ok(Response::new(reply))
    }
}
