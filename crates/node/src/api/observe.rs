//! Counts and times each call, and records its span.

use std::fmt::{self, Debug, Write};
use std::sync::{Arc, OnceLock};

use cairn_metrics::calls::Method;
use cairn_model::proto::v1::{change_actors, command, query_request};
use cairn_model::spans::{self, Context, Span};
use cairn_model::time::{Monotonic, WallTime};
use cairn_server::Server;
use http::Response;
use http::request::Parts;
use tonic::{Code, Status};

use super::authorization;

/// A call under way. It is recorded when this is dropped: as cancelled, if it got no answer.
pub(super) struct Observed {
    server: Arc<Server>,
    method: Method,
    began: Monotonic,
    span: Option<(Arc<CallSpan>, WallTime)>,
    code: Code,
}

impl Observed {
    /// Starts observing a call; `None` if the path is no known method. Its [`CallSpan`] becomes an extension of the
    /// request.
    pub(super) fn begin(server: &Arc<Server>, parts: &mut Parts) -> Option<Self> {
        let method = server.metrics.calls.method(parts.uri.path())?;
        let tracer = server.metrics.tracer.get().filter(|_| authorization::is_of_client(parts));
        let span = tracer.map(|tracer| {
            let context =
                tracer.begin(parts.headers.get(spans::HEADER).and_then(|value| Context::parse(value.to_str().ok()?)));
            let span = Arc::new(CallSpan { context, operation: OnceLock::new(), is_rejected: OnceLock::new() });
            parts.extensions.insert(span.clone());
            (span, server.io.clock.wall())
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
        let Some((tracer, (span, began))) = server.metrics.tracer.get().zip(self.span.clone()) else { return };
        let Some(name) = span.operation.get().cloned().unwrap_or_else(|| Some(method.name.into())) else { return };
        let (service, method) = method.name.split_once('/').unwrap_or_default();
        let attributes =
            vec![("rpc.system", "grpc".into()), ("rpc.service", service.into()), ("rpc.method", method.into())];
        let error = (*code != Code::Ok).then(|| format!("{code:?}"));
        let error = error.or_else(|| span.is_rejected.get().map(|()| "Rejected".into()));
        tracer.record(Span { context: span.context, name, is_call: true, began, took, attributes, error });
    }
}

/// The span of a call. `Store` has two methods for all commands and queries, so it names the operation here.
pub(super) struct CallSpan {
    pub(super) context: Context,
    /// `None`: the call gets no span.
    operation: OnceLock<Option<String>>,
    is_rejected: OnceLock<()>,
}

impl CallSpan {
    pub(super) fn name_command(&self, kind: &command::Kind) {
        use command::Kind;
        let _ = self.operation.set(match kind {
            // Heartbeats would crowd out the users' calls.
            Kind::RenewWorker(_) | Kind::KeepSession(_) | Kind::KeepHost(_) | Kind::ReportAway(_) => None,
            Kind::ChangeActors(it) if matches!(it.change, Some(change_actors::Change::Renew(_))) => None,
            Kind::SubmitWith(_) => Some("SubmitTask".into()),
            Kind::ControlJob(it) => Some(variant(&it.verb()) + "Job"),
            Kind::ChangeRun(it) if let Some(change) = &it.change => Some(variant(change) + "Run"),
            Kind::ChangeTuples(it) if let Some(change) = &it.change => Some(variant(change) + "Tuple"),
            Kind::ChangeNetwork(it) if let Some(change) = &it.change => Some(variant(change) + "Network"),
            Kind::ChangeAccess(it) if let Some(change) = &it.change => Some(variant(change)),
            Kind::OrderVolume(it) if let Some(order) = &it.order => Some(variant(&order.verb()) + "Vm"),
            kind => Some(variant(kind)),
        });
    }

    pub(super) fn name_query(&self, kind: &query_request::Kind) {
        let _ = self.operation.set(Some(variant(kind)));
    }

    /// Marks the span as failed, although the gRPC code is OK. A rejection's text may name keys, and is left out.
    pub(super) fn reject(&self) {
        let _ = self.is_rejected.set(());
    }
}

/// The name of an enum's variant. The formatting stops before its fields, which may be large or secret.
fn variant(value: &dyn Debug) -> String {
    struct FirstWord(String);
    impl Write for FirstWord {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            self.0.extend(text.chars().take_while(char::is_ascii_alphanumeric));
            Err(fmt::Error)
        }
    }
    let mut word = FirstWord(String::new());
    let _ = write!(word, "{value:?}");
    word.0
}
