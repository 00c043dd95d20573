//! Traces: contexts as W3C's Trace Context has them, and spans sent to a collector by OTLP over gRPC.
//!
//! OpenTelemetry's SDK is not used: it reads the clock, draws numbers and starts threads past the seams.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_client::TraceServiceClient;
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue, any_value::Value};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::{self as otlp, span::SpanKind, status::StatusCode};

use super::Count;
use crate::error::Repeats;
use crate::ids::{ClusterId, NodeId};
use crate::io::{Channel, Clock, Io, RngStream};
use crate::limits::SPANS_WAITING_MAX;
use crate::time::WallTime;

/// The header with a call's context.
pub(crate) const HEADER: &str = "traceparent";
/// The variable with a program's context.
pub(crate) const VARIABLE: &str = "TRACEPARENT";

const EXPORT_PERIOD: Duration = Duration::from_millis(500);
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// Spans in one call: well below the 4 MiB that gRPC's servers take by default.
const EXPORT_SPANS_MAX: usize = 2_048;

/// Names a span within its trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Context {
    trace: u128,
    span: u64,
    /// 0: none, or not known.
    parent: u64,
    sampled: bool,
}

impl Context {
    /// Reads `version-trace-span-flags`. Later versions may have more fields.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut fields = text.split('-');
        let mut hex = |digits: usize| {
            let is_hex = |field: &&str| {
                field.len() == digits && field.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
            };
            u128::from_str_radix(fields.next().filter(is_hex)?, 16).ok()
        };
        let (version, trace, span, flags) = (hex(2)?, hex(32)?, hex(16)? as u64, hex(2)?);
        let is_valid = version != 0xff && trace != 0 && span != 0 && (version > 0 || fields.next().is_none());
        is_valid.then_some(Self { trace, span, parent: 0, sampled: flags & 1 == 1 })
    }

    /// A span below `parent`, or the first of a new trace. `bits` must be unique.
    pub(crate) fn below(parent: Option<Self>, bits: u128) -> Self {
        let parent = parent.unwrap_or(Self { trace: bits.max(1), span: 0, parent: 0, sampled: true });
        Self { span: ((bits >> 64) as u64).max(1), parent: parent.span, ..parent }
    }
}

impl Context {
    /// The span of a workflow's run. Its ids follow from the run's row, so every member finds the same.
    pub(crate) fn of_run(run: &crate::proto::v1::Run) -> Self {
        Self::below(Self::parse(&run.trace), xxhash_rust::xxh3::xxh3_128(&[&run.key[..], b"span"].concat()))
    }
}

impl fmt::Display for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "00-{:032x}-{:016x}-{:02x}", self.trace, self.span, u8::from(self.sampled))
    }
}

/// A call or an attempt that has ended.
pub(crate) struct Span {
    pub(crate) context: Context,
    pub(crate) name: String,
    pub(crate) is_call: bool,
    pub(crate) began: WallTime,
    pub(crate) took: Duration,
    pub(crate) attributes: Vec<(&'static str, String)>,
    pub(crate) error: Option<String>,
}

/// Queues the spans of a node, and sends them.
pub(crate) struct Tracer {
    clock: Arc<dyn Clock>,
    collector: Channel,
    resource: Resource,
    ids: Mutex<RngStream>,
    waiting: Mutex<Vec<Span>>,
    dropped: Count,
    failures: Repeats,
}

impl fmt::Debug for Tracer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tracer").finish_non_exhaustive()
    }
}

impl Tracer {
    pub(crate) fn new(io: &Io, collector: Channel, cluster: ClusterId, node: NodeId, dropped: Count) -> Arc<Self> {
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
            waiting: Mutex::default(),
            dropped,
            failures: Repeats::new(),
        })
    }

    /// The context of a new span.
    pub(crate) fn begin(&self, parent: Option<Context>) -> Context {
        let mut bits = [0; 16];
        self.ids.lock().expect("no code panics while it holds the stream").fill(&mut bits);
        Context::below(parent, u128::from_le_bytes(bits))
    }

    /// Queues a span, unless its trace is not sampled.
    pub(crate) fn record(&self, span: Span) {
        let mut waiting = self.waiting.lock().expect("no code panics while it holds the spans");
        match waiting.len() {
            _ if !span.context.sampled => {}
            ..SPANS_WAITING_MAX => waiting.push(span),
            _ => drop(self.dropped.inc()),
        }
    }

    /// Sends spans for as long as it is polled.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            self.clock.sleep(EXPORT_PERIOD).await;
            self.flush().await;
        }
    }

    /// Sends what waits, once.
    pub(crate) async fn flush(&self) {
        let mut waiting = std::mem::take(&mut *self.waiting.lock().expect("no code panics while it holds the spans"));
        while !waiting.is_empty() {
            let left = waiting.len();
            let spans = waiting.drain(..left.min(EXPORT_SPANS_MAX)).map(encoded).collect();
            let scope_spans = vec![otlp::ScopeSpans { spans, ..Default::default() }];
            let resource_spans =
                vec![otlp::ResourceSpans { resource: Some(self.resource.clone()), scope_spans, ..Default::default() }];
            let mut client = TraceServiceClient::new(self.collector.clone());
            let why = match self
                .clock
                .timeout(EXPORT_TIMEOUT, client.export(ExportTraceServiceRequest { resource_spans }))
                .await
            {
                Ok(Ok(_)) => continue,
                Ok(Err(status)) => status.message().to_owned(),
                Err(_) => format!("no answer within {EXPORT_TIMEOUT:?}"),
            };
            self.dropped.inc_by(left as u64);
            if self.failures.is_news(&why, self.clock.now()) {
                tracing::warn!(why, "the collector of traces (--otlp) takes no spans; they are dropped");
            }
            return;
        }
    }
}

fn encoded(span: Span) -> otlp::Span {
    let Context { trace, span: id, parent, .. } = span.context;
    let began = span.began.0.saturating_mul(1_000_000);
    otlp::Span {
        trace_id: trace.to_be_bytes().into(),
        span_id: id.to_be_bytes().into(),
        parent_span_id: if parent == 0 { Vec::new() } else { parent.to_be_bytes().into() },
        name: span.name,
        kind: if span.is_call { SpanKind::Server } else { SpanKind::Consumer }.into(),
        start_time_unix_nano: began,
        end_time_unix_nano: began.saturating_add(span.took.as_nanos() as u64),
        attributes: attributes(span.attributes),
        status: span.error.map(|message| otlp::Status { message, code: StatusCode::Error.into() }),
        ..Default::default()
    }
}

fn attributes(pairs: Vec<(&'static str, String)>) -> Vec<KeyValue> {
    let text = |text| Some(AnyValue { value: Some(Value::StringValue(text)) });
    pairs
        .into_iter()
        .map(|(key, value)| KeyValue { key: key.into(), value: text(value), ..Default::default() })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::Context;

    #[test]
    fn contexts_are_read_strictly() {
        let text = "00-000000000000000000000000000000ab-00000000000000cd-01";
        assert_eq!(Context::parse(text).unwrap().to_string(), text);
        assert_eq!(Context::parse(&format!("01{}-more", &text[2..])), Context::parse(text));
        for (part, bad) in
            [("ab", "00"), ("cd", "00"), ("ab", "AB"), ("00-", "ff-"), ("-01", "-01-"), ("-01", "-+1"), ("-01", "")]
        {
            assert_eq!(Context::parse(&text.replacen(part, bad, 1)), None, "{bad}");
        }
    }
}
