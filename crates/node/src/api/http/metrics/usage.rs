//! The metrics of a worker's disk, and of its running attempts.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cairn_model::ids::Token;
use cairn_model::io::{Disk, Io, Launcher};
use cairn_model::rules::namespace;
use cairn_worker::offload::Offload;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;

use super::census::Census;

/// A disk that hangs must not take the other metrics with it.
const PATIENCE: Duration = Duration::from_secs(2);

pub(super) struct Usage {
    /// `None` on a node that runs no tasks.
    io: Option<Io>,
    /// Starts with the first scrape.
    thread: OnceLock<Offload<dyn Launcher>>,
}

impl Usage {
    pub(super) fn new(io: Option<Io>) -> Arc<Self> {
        Arc::new(Self { io, thread: OnceLock::new() })
    }

    /// In the OpenMetrics format, without its end mark.
    pub(super) async fn text(&self) -> String {
        let Some((io, launcher)) = self.io.as_ref().and_then(|io| Some((io, io.launcher.clone()?))) else {
            return String::new();
        };
        let disk = io.disk.clone();
        let thread = self.thread.get_or_init(|| Offload::start(&*io.spawn, "usage", launcher));
        let text = io.clock.timeout(PATIENCE, thread.ask(move |launcher| measure(launcher, &*disk))).await;
        text.ok().and_then(Result::ok).unwrap_or_default()
    }
}

fn measure(launcher: &dyn Launcher, disk: &dyn Disk) -> std::io::Result<String> {
    let mut registry = Registry::with_prefix("cairn");
    registry.register(
        "worker_disk_free_bytes",
        "Bytes free where the tasks and volumes lie",
        ConstGauge::new(disk.free_bytes()? as f64),
    );
    registry.register(
        "worker_disk_full",
        "1 while that is too little for new tasks",
        ConstGauge::new(i64::from(launcher.is_disk_full())),
    );
    let cpu = Family::<[(&str, String); 4], Counter<f64, AtomicU64>>::default();
    let memory = Family::<[(&str, String); 4], Gauge>::default();
    for attempt in launcher.read_meters().unwrap_or_default().attempts {
        // Names are checked, and need no escaping. Prometheus itself sets the labels `job` and `instance`.
        let Some(name) = launcher.task_name(Token(attempt.token)) else { continue };
        let job = name.split_once('/').map_or("", |(job, _)| job);
        let labels = [
            ("namespace", namespace::of(&name)),
            ("name", job),
            ("task", &name),
            ("attempt", &attempt.token.to_string()),
        ]
        .map(|(label, value)| (label, value.to_owned()));
        cpu.get_or_create(&labels).inc_by(attempt.cpu_ms as f64 / 1_000.0);
        memory.get_or_create(&labels).set(attempt.memory_bytes.cast_signed());
    }
    registry.register("task_cpu_seconds", "CPU time of each running attempt", cpu);
    registry.register("task_memory_bytes", "Memory of each running attempt", memory);
    Ok(Census(registry).text())
}
