//! A node's metrics. They need no I/O trait, because they only count in memory. Each node has its own registry, so
//! nodes that share a process stay separate.
//!
//! This crate is internal to Cairn, and its interface may change in any release. Programs use `cairn` or `cairn-sdk`.

pub mod calls;
pub(crate) mod history;
pub mod logs;
pub mod peers;
pub mod tracer;

use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cairn_model::io::Process;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Metric, Registry, Unit};

/// A family of gauges with one label.
pub type Labelled = Family<[(&'static str, String); 1], Gauge<f64, AtomicU64>>;

/// The number of open streams of each kind. The services enforce their limits with these counters.
#[derive(Debug, Default)]
pub struct Streams {
    /// Streams that watch keys.
    pub watch: Arc<AtomicUsize>,
    /// Streams that renew leases.
    pub keep_alive: Arc<AtomicUsize>,
    /// Calls that wait in a lock queue.
    pub lock: Arc<AtomicUsize>,
    /// Streams that send a backup to a client.
    pub backup: Arc<AtomicUsize>,
    /// Streams on which workers watch their desired state.
    pub worker: Arc<AtomicUsize>,
    /// Streams to workflow hosts.
    pub host: Arc<AtomicUsize>,
}

/// A gauge.
pub type Level = Gauge<i64, std::sync::atomic::AtomicI64>;
/// A monotonic counter.
pub type Count = Counter<u64, AtomicU64>;

/// A histogram of durations.
#[derive(Clone, Debug)]
pub struct Times(Histogram);

impl Times {
    /// Creates buckets from 0.1 ms to about 13 s.
    fn new() -> Self {
        Self(Histogram::new(exponential_buckets(0.0001, 2.0, 18)))
    }

    /// Records a duration.
    pub fn observe(&self, took: Duration) {
        self.0.observe(took.as_secs_f64());
    }
}

/// All metrics of one node.
#[derive(Debug)]
pub struct Metrics {
    registry: Registry,
    /// The member's term.
    pub term: Level,
    /// 1 while the member leads.
    pub leads: Level,
    /// The last index known to be committed.
    pub commit_index: Level,
    /// The last index that the state has applied.
    pub applied_index: Level,
    /// The first index that the log still holds.
    pub first_index: Level,
    /// Leader changes that the member has seen.
    pub leader_changes: Count,
    /// Entries written to the log.
    pub log_entries: Count,
    /// Durable writes of the log, each with one sync.
    pub log_writes: Times,
    /// Outgoing Raft messages dropped because a peer's queue was full.
    pub messages_dropped: Count,
    /// Snapshots made for members that are behind.
    pub snapshots_taken: Count,
    /// Snapshots that the member has installed.
    pub snapshots_installed: Count,
    /// Latency of client commands on the leader, from proposal to apply.
    pub commands: Times,
    /// Commands refused because of overload or low disk space.
    pub commands_refused: Count,
    /// Latency of linearizable reads, from the request until the state has caught up.
    pub reads: Times,
    /// Tasks of the cluster that wait for a worker.
    pub tasks_pending: Level,
    /// Workers in the cluster with a live lease.
    pub workers_live: Level,
    /// Sessions of clients.
    pub sessions_live: Level,
    /// Size of the keys and their history, in bytes.
    pub keys_bytes: Level,
    /// Alarms that are raised.
    pub alarms: Level,
    /// Free bytes on the data directory's file system.
    pub free_bytes: Level,
    /// 1 while the member knows a leader.
    pub has_leader: Level,
    /// Quota for keys and their history while this member leads, in bytes.
    pub keys_quota: Level,
    /// Bytes that must stay free on the data directory's file system.
    pub free_floor: Level,
    /// Runs of workflows that have not ended.
    pub runs_live: Level,
    #[doc(hidden)]
    pub calls: calls::Calls,
    #[doc(hidden)]
    pub streams: Streams,
    #[doc(hidden)]
    pub watches: Arc<AtomicUsize>,
    #[doc(hidden)]
    pub tick_delays: Times,
    #[doc(hidden)]
    pub round_trips: Labelled,
    #[doc(hidden)]
    pub peers: Arc<peers::Peers>,
    #[doc(hidden)]
    pub backups: Count,
    #[doc(hidden)]
    pub last_backup: Level,
    #[doc(hidden)]
    pub spans_dropped: Count,
    /// Lines of output that the collector has taken.
    pub log_lines_shipped: Count,
    /// Places where output was lost before the collector took it.
    pub log_gaps: Count,
    /// Lines of output that the collector has refused for good.
    pub log_lines_dropped: Count,
    /// Failed calls to the collector of output.
    pub log_export_failures: Count,
    #[doc(hidden)]
    pub history: history::History,
    /// Set at the start of a node that sends traces.
    #[doc(hidden)]
    pub tracer: OnceLock<Arc<tracer::Tracer>>,
    #[doc(hidden)]
    pub log_trouble: logs::Trouble,
}

impl Metrics {
    /// Why the collector has taken no output for a while; empty if it takes it.
    #[doc(hidden)]
    pub fn log_shipping_error(&self) -> String {
        self.log_trouble.lasting()
    }

    /// Registers all metrics, at zero.
    pub fn new() -> Arc<Self> {
        let mut registry = Registry::with_prefix("cairn");
        registry.register("build", "The version that runs", Info::new([("version", env!("CARGO_PKG_VERSION"))]));
        let r = &mut registry;
        Arc::new(Self {
            term: add(r, "raft_term", "The member's term"),
            leads: add(r, "raft_leads", "1 while the member leads"),
            commit_index: add(r, "raft_commit_index", "The last index known to be committed"),
            applied_index: add(r, "raft_applied_index", "The last index that the state has applied"),
            first_index: add(r, "raft_first_index", "The first index that the log still holds"),
            tasks_pending: add(r, "tasks_pending", "Tasks of the cluster that wait for a worker"),
            workers_live: add(r, "workers_live", "Workers of the cluster whose lease lives"),
            sessions_live: add(r, "sessions_live", "Sessions of clients"),
            keys_bytes: add(r, "keys_bytes", "Bytes that keys and their history take"),
            alarms: add(r, "alarms", "Alarms that are raised"),
            free_bytes: add(r, "disk_free_bytes", "Bytes free where the data lies"),
            has_leader: add(r, "raft_has_leader", "1 while the member knows a leader"),
            keys_quota: add(r, "keys_quota_bytes", "Bytes that keys and their history may take"),
            free_floor: add(r, "disk_floor_bytes", "Bytes that are to stay free where the data lies"),
            runs_live: add(r, "workflow_runs_live", "Runs of workflows that have not ended"),
            leader_changes: add(r, "raft_leader_changes", "How often the member came to know another leader"),
            log_entries: add(r, "log_entries", "Entries written to the log"),
            messages_dropped: add(r, "raft_messages_dropped", "Messages to members dropped because too many waited"),
            snapshots_taken: add(r, "snapshots_taken", "Snapshots made for members that are behind"),
            snapshots_installed: add(r, "snapshots_installed", "Snapshots that the member went over to"),
            commands_refused: add(r, "commands_refused", "Commands refused for want of room"),
            log_writes: add_times(r, "log_write", "Durable writes of the log, each with one sync"),
            commands: add_times(r, "command", "Commands answered as leader, from proposal to applied"),
            reads: add_times(r, "read_barrier", "Confirmed reads"),
            calls: calls::Calls::new(r),
            tick_delays: add_times(r, "raft_tick_delay", "How late Raft's loop ran its ticks"),
            round_trips: add(
                r,
                "peer_round_trip_seconds",
                "The last round trip to each member; +Inf without an answer",
            ),
            peers: Arc::new(peers::Peers::new(r)),
            backups: add(r, "backups", "Backups that the member has sent to their end"),
            last_backup: add(r, "backup_last_timestamp_seconds", "When it sent the last; 0 if none since its start"),
            log_lines_shipped: add(r, "log_lines_shipped", "Lines of output that the collector has taken"),
            log_gaps: add(r, "log_gaps", "Places where output was lost before the collector took it"),
            log_lines_dropped: add(r, "log_lines_dropped", "Lines of output that the collector has refused for good"),
            log_export_failures: add(r, "log_export_failures", "Failed calls to the collector of output"),
            spans_dropped: add(r, "spans_dropped", "Spans that did not reach the collector"),
            streams: Streams::default(),
            watches: Arc::default(),
            history: history::History::default(),
            tracer: OnceLock::new(),
            log_trouble: logs::Trouble::default(),
            registry,
        })
    }

    /// Encodes all metrics in the OpenMetrics text format, which Prometheus reads.
    pub fn text(&self) -> String {
        let mut text = String::new();
        encode(&mut text, &self.registry).expect("writing to a string does not fail");
        text
    }

    /// Like `text`, but adds the standard `process_*` metrics.
    pub fn text_with(&self, process: Option<Process>) -> String {
        let text = self.text();
        let Some(process) = process else { return text };
        let mut all = text.trim_end().trim_end_matches("# EOF").to_owned();
        for (name, kind, help, value) in [
            ("process_resident_memory_bytes", "gauge", "Memory that the process holds", process.memory_bytes as f64),
            ("process_cpu_seconds", "counter", "Processor time so far", process.cpu_seconds),
            ("process_open_fds", "gauge", "Files and sockets that are open", process.open_files as f64),
            ("process_max_fds", "gauge", "Files and sockets that may be open", process.max_files as f64),
            ("process_start_time_seconds", "gauge", "When the process began", process.started),
        ] {
            let sample = if kind == "counter" { "_total" } else { "" };
            all += &format!("# HELP {name} {help}.\n# TYPE {name} {kind}\n{name}{sample} {value}\n");
        }
        all + "# EOF\n"
    }
}

fn add<M: Metric + Clone + Default>(registry: &mut Registry, name: &str, help: &str) -> M {
    let metric = M::default();
    registry.register(name, help, metric.clone());
    metric
}

fn add_times(registry: &mut Registry, name: &str, help: &str) -> Times {
    let times = Times::new();
    registry.register_with_unit(name, help, Unit::Seconds, times.0.clone());
    times
}
