//! What `cairn top` knows at one time.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use cairn_model::limits::METERED_WORKERS_MAX;
use cairn_model::proto::v1::{MemberRole, OverviewReply, StatusReply, Worker, WorkerReading, WorkerStatus};
use cairn_sdk::client::{Client, ClientError};
use serde::Serialize;

use super::Sort;
use crate::Failure;
use crate::admin::problems::ProblemsView;
use crate::admin::worker::status_name;

pub(super) struct Frame {
    pub(super) overview: OverviewReply,
    pub(super) status: StatusReply,
    /// The fullest first.
    pub(super) workers: Vec<Worker>,
    readings: BTreeMap<u64, WorkerReading>,
    /// Those of the frame before.
    earlier: BTreeMap<u64, WorkerReading>,
}

/// What a machine or an attempt uses. The CPU rate needs two readings.
#[derive(Clone, Copy, Default, Serialize)]
pub(super) struct Used {
    pub(super) cpu_milli: Option<u64>,
    pub(super) memory_bytes: Option<u64>,
}

#[derive(Serialize)]
pub(super) struct TaskRow<'a> {
    pub(super) id: u64,
    pub(super) name: &'a str,
    pub(super) worker: u64,
    pub(super) used: Used,
}

/// A frame as JSON.
#[derive(Serialize)]
pub(super) struct FrameView<'a> {
    #[serde(flatten)]
    problems: ProblemsView<'a>,
    counts: BTreeMap<&'a str, u64>,
    callers: Vec<CallerView<'a>>,
    workers: Vec<WorkerView>,
    tasks: Vec<TaskRow<'a>>,
}

#[derive(Serialize)]
struct CallerView<'a> {
    name: &'a str,
    load: f64,
    waiting: u64,
}

#[derive(Serialize)]
struct WorkerView {
    id: u64,
    status: &'static str,
    capacity: ResourcesView,
    reserved: ResourcesView,
    used: Used,
}

#[derive(Serialize)]
struct ResourcesView {
    cpu_milli: u64,
    memory_bytes: u64,
}

impl Frame {
    pub(super) async fn fetch(client: &Client, before: Option<&Self>) -> Result<Self, Failure> {
        let overview = client.overview(before.is_some()).await?;
        let status = overview.reports.first().and_then(|report| report.status.clone()).unwrap_or_default();
        let mut workers = match client.known_workers().await {
            // The caller may view no namespace, or the member has had no quorum since its start.
            Err(ClientError::Rejected(_)) => Vec::new(),
            Err(_) if status.leader == 0 => Vec::new(),
            workers => workers?,
        };
        let members = status.members.iter().flat_map(|row| &row.member);
        let removed: BTreeSet<_> = members.filter(|it| it.role() == MemberRole::Removed).map(|it| it.id).collect();
        workers.retain(|worker| !removed.contains(&worker.id));
        workers.sort_by_key(|worker| Reverse(worker.used.unwrap_or_default().cpu_milli));
        let online = workers.iter().filter(|worker| worker.status() != WorkerStatus::Offline);
        let ids: Vec<_> = online.map(|worker| worker.id).take(METERED_WORKERS_MAX).collect();
        let readings = if ids.is_empty() { Vec::new() } else { client.read_meters(ids).await? };
        let readings = readings.into_iter().filter(|it| it.error.is_empty()).map(|it| (it.worker, it)).collect();
        let earlier = before.map(|before| before.readings.clone()).unwrap_or_default();
        Ok(Self { overview, status, workers, readings, earlier })
    }

    pub(super) fn used_by(&self, worker: u64) -> Used {
        let Some(now) = self.readings.get(&worker) else { return Used::default() };
        let cpu_milli = self.rate(now, now.cpu_ms, |before| Some(before.cpu_ms));
        Used { cpu_milli, memory_bytes: Some(now.memory_bytes) }
    }

    pub(super) fn tasks(&self, sort: Sort) -> Vec<TaskRow<'_>> {
        let mut rows = Vec::new();
        for now in self.readings.values() {
            for attempt in &now.attempts {
                let counter = |before: &WorkerReading| {
                    before.attempts.iter().find(|other| other.token == attempt.token).map(|other| other.cpu_ms)
                };
                let cpu_milli = self.rate(now, attempt.cpu_ms, counter);
                let used = Used { cpu_milli, memory_bytes: Some(attempt.memory_bytes) };
                rows.push(TaskRow { id: attempt.task, name: &attempt.name, worker: now.worker, used });
            }
        }
        rows.sort_by_key(|TaskRow { used, .. }| match sort {
            Sort::Cpu => Reverse((used.cpu_milli, used.memory_bytes)),
            Sort::Memory => Reverse((used.memory_bytes, used.cpu_milli)),
        });
        rows
    }

    /// Thousandths of a CPU since the worker's reading before, in which `counter` finds the CPU time.
    fn rate(&self, now: &WorkerReading, cpu_ms: u64, counter: impl Fn(&WorkerReading) -> Option<u64>) -> Option<u64> {
        let before = self.earlier.get(&now.worker)?;
        cpu_ms.checked_sub(counter(before)?)?.saturating_mul(1_000).checked_div(now.at_ms.checked_sub(before.at_ms)?)
    }

    pub(super) fn view(&self, sort: Sort) -> FrameView<'_> {
        let worker = |it: &Worker| {
            let [capacity, reserved] = [it.capacity, it.used]
                .map(Option::unwrap_or_default)
                .map(|it| ResourcesView { cpu_milli: it.cpu_milli, memory_bytes: it.memory_bytes });
            WorkerView { id: it.id, status: status_name(it.status()), capacity, reserved, used: self.used_by(it.id) }
        };
        let OverviewReply { tallies, callers, .. } = &self.overview;
        FrameView {
            problems: ProblemsView::new(&self.overview),
            counts: tallies.iter().map(|tally| (&*tally.subject, tally.count)).collect(),
            callers: callers
                .iter()
                .map(|it| CallerView { name: &it.name, load: it.load, waiting: it.waiting })
                .collect(),
            workers: self.workers.iter().map(worker).collect(),
            tasks: self.tasks(sort),
        }
    }
}
