//! The gRPC health checking protocol. The whole server has one answer, under the empty service name and `cairn`.

use std::pin::Pin;
use std::sync::{Arc, Mutex};

use cairn_model::proto::health::health_check_response::ServingStatus;
use cairn_model::proto::health::{HealthCheckRequest, HealthCheckResponse};
use futures_util::{Stream, stream};
use tokio::sync::Notify;
use tonic::{Request, Response, Status};

/// The node's serving status. The lifecycle sets it, and health checks read it.
#[derive(Clone, Default)]
pub struct Health(Arc<Inner>);

#[derive(Default)]
struct Inner {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Clone, Copy, Default)]
struct State {
    serving: bool,
    ended: bool,
}

impl Health {
    /// Sets the serving status. Has no effect after `end`.
    pub fn set_serving(&self, serving: bool) {
        self.change(|state| state.serving = serving);
    }

    /// Marks the node as shutting down: it reports `NOT_SERVING` permanently.
    pub fn end(&self) {
        self.change(|state| state.ended = true);
    }

    /// Whether a check would be answered with `SERVING`.
    pub(crate) fn is_serving(&self) -> bool {
        self.status() == ServingStatus::Serving
    }

    /// Whether the node is shutting down.
    pub(crate) fn has_ended(&self) -> bool {
        self.0.state.lock().expect("no code panics while it holds two flags").ended
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.0.state.lock().expect("no code panics while it holds two flags"));
        self.0.changed.notify_waiters();
    }

    /// Creates the gRPC service that reports this status.
    pub fn service(&self) -> HealthService {
        HealthService(self.clone())
    }

    fn status(&self) -> ServingStatus {
        match *self.0.state.lock().expect("no code panics while it holds two flags") {
            State { serving: true, ended: false } => ServingStatus::Serving,
            State { .. } => ServingStatus::NotServing,
        }
    }

    /// Waits until the status differs from `last`, and returns it.
    async fn next(&self, last: Option<ServingStatus>) -> ServingStatus {
        loop {
            let changed = self.0.changed.notified();
            let status = self.status();
            if Some(status) != last {
                return status;
            }
            changed.await;
        }
    }
}

/// The gRPC service that reports a [`Health`].
pub struct HealthService(Health);

fn known(service: &str) -> bool {
    matches!(service, "" | "cairn")
}

fn response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}

#[tonic::async_trait]
impl cairn_model::proto::health::health_server::Health for HealthService {
    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        match request.into_inner().service {
            service if known(&service) => Ok(Response::new(response(self.0.status()))),
            service => Err(Status::not_found(format!("there is no service {service:?}"))),
        }
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        if !known(&request.into_inner().service) {
            // The protocol requires `SERVICE_UNKNOWN` on a stream that stays open, because the service may appear
            // later.
            let unknown = stream::iter([Ok(response(ServingStatus::ServiceUnknown))]);
            return Ok(Response::new(Box::pin(stream::StreamExt::chain(unknown, stream::pending()))));
        }
        let updates = stream::unfold((self.0.clone(), None), async |(health, last)| {
            let status = health.next(last).await;
            Some((Ok(response(status)), (health, Some(status))))
        });
        Ok(Response::new(Box::pin(updates)))
    }
}
