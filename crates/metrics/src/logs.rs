//! Sends lines of tasks' output to a collector, as OTLP logs over gRPC.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_model::error::Repeats;
use cairn_model::ids::{ClusterId, NodeId};
use cairn_model::io::{Channel, ChannelError, Clock, Io};
use cairn_model::lines::Line;
use cairn_model::rules::{namespace, task};
use cairn_model::time::Monotonic;
use opentelemetry_proto::tonic::collector::logs::v1::ExportLogsServiceRequest;
use opentelemetry_proto::tonic::collector::logs::v1::logs_service_client::LogsServiceClient;
use opentelemetry_proto::tonic::common::v1::AnyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::logs::v1::{LogRecord, ResourceLogs, ScopeLogs, SeverityNumber};
use opentelemetry_proto::tonic::resource::v1::Resource;
use tonic::{Code, Status};

use crate::tracer::{THROTTLE_MAX, attributes, retry_after};

const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the collector may fail before that is a problem.
const TROUBLE_PATIENCE: Duration = Duration::from_secs(30);

/// What has become of the entries of a call.
#[derive(Debug, PartialEq, Eq)]
pub enum Exported {
    /// The collector has taken all but so many. It does not say which those are.
    Taken(usize),
    /// It has refused the call for good, perhaps for one of its entries.
    Refused,
    /// They are to be sent again, after at least this pause.
    Later(Duration),
}

/// Since when the collector has taken nothing, and why once that has lasted.
#[derive(Debug, Default)]
pub struct Trouble(Mutex<Option<(Monotonic, String)>>);

impl Trouble {
    fn note(&self, failure: Option<&str>, now: Monotonic) {
        let mut trouble = self.0.lock().expect("no code panics while it holds the trouble");
        let since = trouble.as_ref().map_or(now, |(since, _)| *since);
        let has_lasted = now.since(since) >= TROUBLE_PATIENCE;
        *trouble = failure.map(|why| (since, if has_lasted { task::cut(why, 200).into() } else { String::new() }));
    }

    pub(crate) fn lasting(&self) -> String {
        self.0.lock().expect("no code panics while it holds the trouble").clone().unwrap_or_default().1
    }
}

/// A line of an attempt, or the mark of a gap in its output.
pub struct Entry {
    /// The attempt's fencing token.
    pub attempt: u64,
    /// The name of its task.
    pub task: Arc<str>,
    /// It grows with each line of the attempt, and a repeat has the same. `None` for the mark of a gap.
    pub position: Option<u64>,
    /// Its text, stream and time.
    pub line: Line,
}

/// The collector of one worker.
pub struct LogExporter {
    clock: Arc<dyn Clock>,
    collector: Channel,
    cluster: String,
    worker: Vec<(&'static str, String)>,
    failures: Repeats,
}

impl LogExporter {
    /// Every record gets the cluster's id, and the worker's id and name.
    pub fn new(io: &Io, collector: Channel, cluster: ClusterId, id: NodeId, name: Option<&str>) -> Self {
        let worker = [("cairn.cluster", cluster.hex()), ("cairn.worker", id.to_string())]
            .into_iter()
            .chain(name.map(|name| ("host.name", name.into())))
            .collect();
        Self { clock: io.clock.clone(), collector, cluster: cluster.hex(), worker, failures: Repeats::new() }
    }

    /// Sends entries in one call, and notes in `trouble` whether the collector works.
    pub async fn export(&self, entries: &[Entry], trouble: &Trouble) -> Exported {
        let resource_logs = entries.chunk_by(|a, b| a.attempt == b.attempt).map(|it| self.of_attempt(it)).collect();
        let mut client = LogsServiceClient::new(self.collector.clone());
        let reply = self.clock.timeout(EXPORT_TIMEOUT, client.export(ExportLogsServiceRequest { resource_logs })).await;
        let (why, result) = match reply.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer in time"))) {
            Ok(reply) => {
                let partial = reply.into_inner().partial_success.unwrap_or_default();
                let rejected = usize::try_from(partial.rejected_log_records).unwrap_or(0).min(entries.len());
                (partial.error_message, Exported::Taken(rejected))
            }
            Err(status) => (format!("{:?}: {}", status.code(), ChannelError::explain(&status)), verdict(&status)),
        };
        let what = match result {
            Exported::Taken(0) => "",
            Exported::Taken(_) | Exported::Refused => "rejects lines; they are dropped",
            Exported::Later(_) => "takes no lines; they wait on disk",
        };
        // A collector that takes only the marks of dropped lines does not work.
        match result {
            Exported::Taken(rejected) if rejected < entries.len() => {
                if entries.iter().any(|entry| entry.position.is_some()) {
                    trouble.note(None, self.clock.now());
                }
            }
            _ => trouble.note(Some(if why.is_empty() { "it rejects all lines" } else { &why }), self.clock.now()),
        }
        if !what.is_empty() && self.failures.is_news(what, self.clock.now()) {
            tracing::warn!(why, "the log collector (--otlp-logs) {what}");
        }
        result
    }

    fn of_attempt(&self, entries: &[Entry]) -> ResourceLogs {
        let (within, task) = namespace::split(&entries[0].task);
        let mut labels = vec![
            ("service.namespace", within.into()),
            ("service.name", task.split_once('/').map_or("task", |(job, _)| job).into()),
            ("service.instance.id", task.into()),
            ("cairn.attempt", entries[0].attempt.to_string()),
        ];
        labels.extend_from_slice(&self.worker);
        ResourceLogs {
            resource: Some(Resource { attributes: attributes(labels), ..Resource::default() }),
            scope_logs: vec![ScopeLogs {
                log_records: entries.iter().map(|it| self.record(it)).collect(),
                ..ScopeLogs::default()
            }],
            ..ResourceLogs::default()
        }
    }

    fn record(&self, Entry { attempt, position, line, .. }: &Entry) -> LogRecord {
        let stream = if line.is_error { "stderr" } else { "stdout" };
        let labels = match position {
            Some(at) => {
                vec![("log.iostream", stream.into()), ("log.record.uid", format!("{}-{attempt}-{at}", self.cluster))]
            }
            None => vec![("cairn.gap", "true".into())],
        };
        // Only the second is known. Stores sort by time, so the nanoseconds carry the order.
        let nanos = u64::from(line.at_s) * 1_000_000_000 + position.unwrap_or(0) % 1_000_000_000;
        LogRecord {
            time_unix_nano: if line.at_s == 0 { 0 } else { nanos },
            observed_time_unix_nano: self.clock.wall().0.saturating_mul(1_000_000),
            severity_number: if position.is_some() { SeverityNumber::Unspecified } else { SeverityNumber::Warn }.into(),
            body: Some(AnyValue { value: Some(Value::StringValue(line.text())) }),
            attributes: attributes(labels),
            ..LogRecord::default()
        }
    }
}

/// OTLP names the codes that may be retried (OTLP Specification, "Failures"). A wrong key or pipeline is retried too: it
/// is no fault of the lines, and an operator can correct it.
fn verdict(status: &Status) -> Exported {
    match (retry_after(status), status.code()) {
        (Some(pause), _) => Exported::Later(pause.min(THROTTLE_MAX)),
        (None, Code::Unauthenticated | Code::PermissionDenied | Code::Unimplemented | Code::NotFound) => {
            Exported::Later(Duration::ZERO)
        }
        (None, _) => Exported::Refused,
    }
}
