//! Sends spans to a collector by OTLP over gRPC. Retries follow the sections "Failures" and "Throttling" of its
//! specification.
//!
//! OpenTelemetry's SDK is not used: it would bypass the I/O traits for time, randomness and threads.

use std::collections::VecDeque;
use std::error::Error as _;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use cairn_model::backoff::Backoff;
use cairn_model::error::Repeats;
use cairn_model::ids::{ClusterId, NodeId};
use cairn_model::io::{Channel, ChannelError, Clock, Io, RngStream};
use cairn_model::limits::{SPANS_WAITING_MAX, TROUBLE_BYTES_MAX};
use cairn_model::spans::{Context, Span};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_client::TraceServiceClient;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use opentelemetry_proto::tonic::trace::v1::{self as otlp};
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

use crate::Count;

const EXPORT_PERIOD: Duration = Duration::from_millis(500);
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// Spans in one call: well below the 4 MiB that gRPC's servers take by default.
const EXPORT_SPANS_MAX: usize = 2_048;
const BACKOFF_MAX: Duration = Duration::from_secs(8);
/// The longest pause that a collector can ask for.
pub(crate) const THROTTLE_MAX: Duration = Duration::from_secs(300);

/// Queues the spans of a node, and sends them.
pub struct Tracer {
    clock: Arc<dyn Clock>,
    collector: Channel,
    resource: Resource,
    ids: Mutex<RngStream>,
    ratio: f64,
    /// A span stays here until the collector has answered for it.
    waiting: Mutex<VecDeque<Span>>,
    /// Held during an export, which removes the front of the queue afterwards.
    exporting: tokio::sync::Mutex<()>,
    dropped: Count,
    failures: Repeats,
}

impl fmt::Debug for Tracer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tracer").finish_non_exhaustive()
    }
}

impl Tracer {
    /// Creates a tracer that samples `ratio` (0 to 1) of new traces, and counts lost spans in `dropped`.
    pub fn new(io: &Io, collector: Channel, ratio: f64, cluster: ClusterId, node: NodeId, dropped: Count) -> Arc<Self> {
        let attributes = attributes(vec![
            ("service.name", "cairn".into()),
            ("service.version", env!("CARGO_PKG_VERSION").into()),
            ("service.instance.id", format!("{}/{node}", cluster.hex())),
        ]);
        Arc::new(Self {
            clock: io.clock.clone(),
            collector,
            resource: Resource { attributes, ..Resource::default() },
            ids: Mutex::new(io.rng.stream("spans")),
            ratio,
            waiting: Mutex::default(),
            exporting: Default::default(),
            dropped,
            failures: Repeats::new(),
        })
    }

    /// The context of a new span.
    pub fn begin(&self, parent: Option<Context>) -> Context {
        self.sample(Context::below(parent, self.draw()))
    }

    /// Applies the sampling ratio to a context that follows from a row.
    pub fn sample(&self, context: Context) -> Context {
        context.sampled_at(self.ratio)
    }

    /// Queues a span, unless its trace is not sampled.
    pub fn record(&self, mut span: Span) {
        if !self.sample(span.context).sampled {
            return;
        }
        span.error = span.error.map(|error| error[..error.floor_char_boundary(TROUBLE_BYTES_MAX)].into());
        let mut waiting = self.waiting();
        match waiting.len() {
            ..SPANS_WAITING_MAX => waiting.push_back(span),
            _ => drop(self.dropped.inc()),
        }
    }

    /// Sends spans for as long as it is polled.
    pub async fn run(self: Arc<Self>) {
        let mut backoff = Backoff::new(EXPORT_PERIOD, BACKOFF_MAX);
        let mut pause = EXPORT_PERIOD;
        loop {
            self.clock.sleep(pause).await;
            pause = match self.flush().await {
                Ok(()) => {
                    backoff.reset();
                    EXPORT_PERIOD
                }
                Err(least) => backoff.fail_with_jitter(&mut self.rng()).max(least.min(THROTTLE_MAX)),
            };
        }
    }

    /// Exports the queued spans. After a transient failure they stay queued, and the error is the minimum retry delay.
    pub async fn flush(&self) -> Result<(), Duration> {
        let _exporting = self.exporting.lock().await;
        let mut left = self.waiting().len();
        while left > 0 {
            let count = left.min(EXPORT_SPANS_MAX);
            let spans = self.waiting().iter().take(count).map(encoded).collect();
            if let Err(status) = self.export(spans).await {
                let why = format!("{:?}: {}", status.code(), ChannelError::explain(&status));
                if let Some(pause) = retry_after(&status) {
                    self.warn("is unavailable; spans are queued", &why);
                    return Err(pause);
                }
                self.dropped.inc_by(count as u64);
                self.warn("refuses spans; they are dropped", &why);
            }
            self.waiting().drain(..count);
            left -= count;
        }
        Ok(())
    }

    async fn export(&self, spans: Vec<otlp::Span>) -> Result<(), Status> {
        let count = spans.len() as u64;
        let scope_spans = vec![otlp::ScopeSpans { spans, ..Default::default() }];
        let resource_spans =
            vec![otlp::ResourceSpans { resource: Some(self.resource.clone()), scope_spans, ..Default::default() }];
        let mut client = TraceServiceClient::new(self.collector.clone());
        let call = client.export(ExportTraceServiceRequest { resource_spans });
        let late = |_| Status::deadline_exceeded(format!("no answer within {EXPORT_TIMEOUT:?}"));
        let reply = self.clock.timeout(EXPORT_TIMEOUT, call).await.map_err(late)??.into_inner();
        if let Some(partial) = reply.partial_success.filter(|partial| partial.rejected_spans > 0) {
            self.dropped.inc_by(partial.rejected_spans.cast_unsigned().min(count));
            self.warn("refuses some spans; they are dropped", &partial.error_message);
        }
        Ok(())
    }

    fn warn(&self, what: &str, why: &str) {
        // A collector's messages may differ each time.
        if self.failures.is_news(what, self.clock.now()) {
            tracing::warn!(why, "the trace collector (--otlp) {what}");
        }
    }

    fn draw(&self) -> u128 {
        let mut bits = [0; 16];
        self.rng().fill(&mut bits);
        u128::from_le_bytes(bits)
    }

    fn rng(&self) -> MutexGuard<'_, RngStream> {
        self.ids.lock().expect("no code panics while it holds the stream")
    }

    fn waiting(&self) -> MutexGuard<'_, VecDeque<Span>> {
        self.waiting.lock().expect("no code panics while it holds the spans")
    }
}

/// The minimum delay before a failed export is retried; `None` if it is not retryable.
pub(crate) fn retry_after(status: &Status) -> Option<Duration> {
    use Code::{Aborted, Cancelled, DataLoss, DeadlineExceeded, OutOfRange, ResourceExhausted, Unavailable};
    let asked = status.get_details_retry_info().map(|info| info.retry_delay.unwrap_or_default());
    match status.code() {
        // The transport has failed, for which tonic has several codes.
        _ if status.source().is_some() => Some(Duration::ZERO),
        Cancelled | DeadlineExceeded | Aborted | OutOfRange | Unavailable | DataLoss => Some(asked.unwrap_or_default()),
        ResourceExhausted => asked,
        _ => None,
    }
}

fn encoded(span: &Span) -> otlp::Span {
    let Context { trace, span: id, parent, .. } = span.context;
    let began = span.began.0.saturating_mul(1_000_000);
    otlp::Span {
        trace_id: trace.to_be_bytes().into(),
        span_id: id.to_be_bytes().into(),
        parent_span_id: if parent == 0 { Vec::new() } else { parent.to_be_bytes().into() },
        name: span.name.clone(),
        kind: if span.is_call { SpanKind::Server } else { SpanKind::Consumer }.into(),
        start_time_unix_nano: began,
        end_time_unix_nano: began.saturating_add(span.took.as_nanos() as u64),
        attributes: attributes(span.attributes.clone()),
        status: span.error.clone().map(|message| otlp::Status { message, code: StatusCode::Error.into() }),
        ..Default::default()
    }
}

pub(crate) fn attributes(pairs: Vec<(&'static str, String)>) -> Vec<KeyValue> {
    let text = |text| Some(AnyValue { value: Some(Value::StringValue(text)) });
    pairs
        .into_iter()
        .map(|(key, value)| KeyValue { key: key.into(), value: text(value), ..Default::default() })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exhausted_collector_is_retried_only_if_it_names_a_pause() {
        let pause = Some(Duration::from_secs(3));
        let throttled = |code| Status::with_error_details(code, "", tonic_types::ErrorDetails::with_retry_info(pause));
        assert_eq!(retry_after(&throttled(Code::ResourceExhausted)), pause);
        assert_eq!(retry_after(&throttled(Code::Unavailable)), pause);
        assert_eq!(retry_after(&Status::resource_exhausted("")), None);
        assert_eq!(retry_after(&throttled(Code::Unauthenticated)), None);
    }
}
