//! Counts and times each call, and records its span.

use std::sync::Arc;

use http::Response;
use http::request::Parts;
use tonic::{Code, Status};

use super::admission;
use crate::metrics::calls::Method;
use crate::metrics::spans::{self, Context, Span};
use crate::server::Server;
use crate::time::{Monotonic, WallTime};

/// A call under way. It is recorded when this is dropped: as cancelled, if it got no answer.
pub(super) struct Observed {
    server: Arc<Server>,
    method: Method,
    began: Monotonic,
    span: Option<(Context, WallTime)>,
    code: Code,
}

impl Observed {
    /// Begins a call; `None` if the request is none. The context of its span becomes an extension of the request.
    pub(super) fn begin(server: &Arc<Server>, parts: &mut Parts) -> Option<Self> {
        let method = server.metrics.calls.method(parts.uri.path())?;
        let tracer = server.metrics.tracer.get().filter(|_| admission::is_of_client(parts));
        let span = tracer.map(|tracer| {
            let context =
                tracer.begin(parts.headers.get(spans::HEADER).and_then(|value| Context::parse(value.to_str().ok()?)));
            parts.extensions.insert(context);
            (context, server.io.clock.wall())
        });
        Some(Self { server: server.clone(), method, began: server.io.clock.now(), span, code: Code::Cancelled })
    }

    pub(super) fn end<B>(mut self, response: &Response<B>) {
        self.code = response.headers().get(Status::GRPC_STATUS).map_or_else(
            || if response.status().is_success() { Code::Ok } else { Code::Unauthenticated },
            |code| Code::from_bytes(code.as_bytes()),
        );
    }
}

impl Drop for Observed {
    fn drop(&mut self) {
        let Self { server, method, code, .. } = &*self;
        let took = server.io.clock.now().since(self.began);
        server.metrics.calls.observe(*method, *code, took);
        if let Some((tracer, (context, began))) = server.metrics.tracer.get().zip(self.span) {
            let attributes = vec![("rpc.system", "grpc".into())];
            let error = (*code != Code::Ok).then(|| format!("{code:?}"));
            tracer.record(Span { context, name: method.name.into(), is_call: true, began, took, attributes, error });
        }
    }
}
