//! Sends lines of tasks' output to a collector, as OTLP logs over gRPC.

use std::sync::Arc;
use std::time::Duration;

use cairn_model::error::Repeats;
use cairn_model::ids::{ClusterId, NodeId};
use cairn_model::io::{Channel, ChannelError, Clock, Io};
use cairn_model::lines::Line;
use cairn_model::rules::namespace;
use opentelemetry_proto::tonic::collector::logs::v1::ExportLogsServiceRequest;
use opentelemetry_proto::tonic::collector::logs::v1::logs_service_client::LogsServiceClient;
use opentelemetry_proto::tonic::common::v1::AnyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::logs::v1::{LogRecord, ResourceLogs, ScopeLogs, SeverityNumber};
use opentelemetry_proto::tonic::resource::v1::Resource;
use tonic::{Code, Status};

use crate::tracer::{THROTTLE_MAX, attributes, retry_after};

const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);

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

    /// Returns how many entries the collector has rejected for good, or the least pause before they are sent again.
    pub async fn export(&self, entries: &[Entry]) -> Result<usize, Duration> {
        let resource_logs = entries.chunk_by(|a, b| a.attempt == b.attempt).map(|it| self.of_attempt(it)).collect();
        let mut client = LogsServiceClient::new(self.collector.clone());
        let reply = self.clock.timeout(EXPORT_TIMEOUT, client.export(ExportLogsServiceRequest { resource_logs })).await;
        let (why, result) = match reply.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer in time"))) {
            Ok(reply) => match reply.into_inner().partial_success.filter(|it| it.rejected_log_records > 0) {
                None => return Ok(0),
                Some(it) => (it.error_message, Ok(entries.len().min(it.rejected_log_records as usize))),
            },
            Err(status) if status.code() == Code::InvalidArgument => (status.message().into(), Ok(entries.len())),
            // OTLP would drop more. But an operator can correct a key or a pipeline, and the lines wait on disk.
            Err(status) => (
                format!("{:?}: {}", status.code(), ChannelError::explain(&status)),
                Err(retry_after(&status).unwrap_or_default().min(THROTTLE_MAX)),
            ),
        };
        let what = if result.is_ok() { "rejects lines; they are dropped" } else { "takes no lines; they wait on disk" };
        if self.failures.is_news(what, self.clock.now()) {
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
