//! Metrics computed at scrape time: for the state, open streams and the certificate.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

use cairn_control::problems::keeps_failing;
use cairn_jobs::status::Availability;
use cairn_metrics::{Labelled, Streams};
use cairn_model::error::Fault;
use cairn_model::io::Io;
use cairn_model::limits::PROBLEMS_MAX;
use cairn_model::problems::{Kind, Problem};
use cairn_model::proto::v1::{Head, JobSummary, ListJobs, RunPhase, TaskPhase};
use cairn_model::time::ClusterTime;
use cairn_server::Server;
use cairn_state::schema::TASKS;
use cairn_state::table::View;
use cairn_state::{job, machine, network, service, task, workflow};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;

/// The metrics of one scrape.
pub(super) struct Census(pub(super) Registry);

impl Census {
    /// Collects the metrics that every node has.
    pub(super) fn of_node(io: &Io) -> Self {
        let mut census = Self(Registry::with_prefix("cairn"));
        if let Some(seconds) = io.certificate_seconds() {
            census.0.register(
                "certificate_expiry_days",
                "Days until the node's certificate expires",
                ConstGauge::new(seconds as f64 / 86_400.0),
            );
        }
        census
    }

    /// Collects a member's metrics. It scans all tasks, so run it on the reader pool.
    pub(super) fn of_member(server: &Server) -> Result<Self, Fault> {
        let mut census = Self::of_node(&server.io);
        let ((head, rows), status) = (server.reader.view()?, server.raft.status());
        for (name, help, value) in [
            ("keys_revision", "The newest revision", head.revision),
            ("keys_compacted_revision", "The oldest revision that can be read", head.compacted),
            (
                "state_file_bytes",
                "Size of the state's files",
                machine::file_bytes(&*server.io.disk).unwrap_or_default(),
            ),
            ("leases", "Leases on keys", head.leases_live),
            ("watches", "Watches of keys at this member", server.metrics.watches.load(Ordering::Relaxed) as u64),
            ("answers_bytes", "Bytes of the budget that large answers hold", server.budget.used() as u64),
            ("raft_voters", "Members that vote", status.voters.len() as u64),
        ] {
            census.0.register(name, help, ConstGauge::new(value.cast_signed()));
        }
        let Streams { watch, keep_alive, lock, backup, worker, host } = &server.metrics.streams;
        let streams = [
            ("watch", watch),
            ("keep_alive", keep_alive),
            ("lock", lock),
            ("backup", backup),
            ("worker", worker),
            ("host", host),
        ];
        census.add(
            "streams",
            "Open streams",
            "kind",
            streams.map(|(kind, open)| (kind, open.load(Ordering::Relaxed) as u64)),
        );
        let lags = status.matched.iter().map(|(id, matched)| (id, status.last.0.saturating_sub(matched.0)));
        census.add("peer_lag_entries", "At the leader: entries that each member lacks", "peer", lags);
        let loads = cairn_metrics::Labelled::default();
        for caller in server.admission.heaviest() {
            loads.get_or_create(&[("caller", caller.name)]).set(caller.load);
        }
        census.0.register("caller_load", "Seconds of write work a second, for the heaviest users and roles", loads);
        census.count_tasks(&head, &rows)?;
        census.count_jobs(&rows)?;
        census.count_runs(&head, &rows, server.raft.cluster_time())?;
        census.count_addresses(&rows)?;
        Ok(census)
    }

    pub(super) fn with_problems(mut self, problems: &[Problem]) -> Self {
        let family = Family::<[(&str, String); 3], Gauge>::default();
        for kind in Kind::ALL {
            // Each subject's names are checked, and need no escaping.
            for Problem { subject, name, .. } in problems.iter().filter(|it| it.kind == *kind).take(PROBLEMS_MAX) {
                let labels = [("kind", kind.name()), ("subject", subject.name()), ("name", name)];
                family.get_or_create(&labels.map(|(label, value)| (label, value.into()))).set(1);
            }
        }
        self.0.register("problem", "1 for each problem that `cairn cluster status` lists", family);
        self
    }

    /// The text in the OpenMetrics format, without its end mark.
    pub(super) fn text(&self) -> String {
        let mut text = String::new();
        prometheus_client::encoding::text::encode_registry(&mut text, &self.0)
            .expect("writing to a string does not fail");
        text
    }

    fn add(
        &mut self,
        name: &str,
        help: &str,
        label: &'static str,
        values: impl IntoIterator<Item = (impl ToString, u64)>,
    ) {
        let family = Labelled::default();
        for (key, value) in values {
            family.get_or_create(&[(label, key.to_string())]).set(value as f64);
        }
        self.0.register(name, help, family);
    }

    fn count_tasks(&mut self, head: &Head, rows: &View) -> Result<(), Fault> {
        let mut phases: BTreeMap<_, _> =
            (1..).map_while(|number| Some((TaskPhase::try_from(number).ok()?, 0))).collect();
        let (mut failures, mut failing) = (0, BTreeMap::<String, u64>::new());
        TASKS.all().each(rows, |task| {
            *phases.entry(task.phase()).or_default() += 1;
            failures += if task::is_ended(&task) { 0 } else { i64::from(task.failures) };
            if keeps_failing(&task, ClusterTime(head.cluster_time_ms)) {
                *failing.entry(task.job).or_default() += 1;
            }
            Ok(ControlFlow::Continue(()))
        })?;
        let phases = phases.into_iter().map(|(phase, count)| (format!("{phase:?}").to_lowercase(), count));
        self.add("tasks", "Tasks that the cluster remembers", "phase", phases);
        self.0.register("task_failures", "Failed attempts of tasks that have not ended", ConstGauge::new(failures));
        self.add(
            "job_instances_failing",
            "Instances of each service that keep failing, even if healthy now",
            "name",
            failing,
        );
        Ok(())
    }

    fn count_runs(
        &mut self,
        head: &cairn_model::proto::v1::Head,
        rows: &View,
        now: cairn_model::time::ClusterTime,
    ) -> Result<(), Fault> {
        let all = workflow::counts(head, rows, now)?;
        // Names of workflows need no escaping.
        let each = |of: fn(&workflow::Counts) -> u64| all.iter().map(move |(name, counts)| (name, of(counts)));
        for (name, help, values) in [
            ("workflow_runs_stuck", "Runs that wait for an operator", each(|it| it.stuck)),
            ("workflow_runs_hostless", "Runs whose version no live host serves", each(|it| it.hostless)),
            ("workflow_runs_waiting", "Runs that wait until a host has room", each(|it| it.waiting)),
            (
                "workflow_queue_age_seconds",
                "How long the oldest run has waited for a host",
                each(|it| it.queue_age.as_secs()),
            ),
            ("workflow_runs_blocked", "Runs that wait for a quota, a limit or a permission", each(|it| it.blocked)),
            ("workflow_runs_queued", "Runs beyond their workflow's limit of concurrent runs", each(|it| it.queued)),
        ] {
            self.add(name, help, "workflow", values);
        }
        let failed = Family::<[(&str, String); 1], Counter>::default();
        for (name, count) in each(|it| it.failed) {
            failed.get_or_create(&[("workflow", name.clone())]).inc_by(count);
        }
        self.0.register("workflow_runs_failed", "Runs that have failed", failed);
        Ok(())
    }

    fn count_addresses(&mut self, rows: &View) -> Result<(), Fault> {
        let (mut free, mut held) = (Vec::new(), Vec::new());
        let all = network::all(rows)?;
        // Network names are DNS labels and need no escaping.
        for network in &all {
            free.push((network.name(), network.free_count()?));
            held.push((network.name(), network.allocations.iter().filter(|it| it.job.is_empty()).count() as u64));
        }
        self.add("network_addresses_free", "Addresses that new VMs or containers can get", "network", free);
        self.add("network_addresses_held", "Addresses that wait for `cairn network release`", "network", held);
        Ok(())
    }

    fn count_jobs(&mut self, rows: &View) -> Result<(), Fault> {
        let mut phases = BTreeMap::from(
            ["stopped", "healthy", "degraded", "scheduled", "running", "succeeded", "failed"].map(|phase| (phase, 0)),
        );
        let (mut failed, mut missing, mut blocked) = (Vec::new(), Vec::new(), Vec::new());
        let mut asked = ListJobs::default();
        while let page = job::list(rows, &asked)?.jobs
            && !page.is_empty()
        {
            for summary in page {
                let has_failed = summary.last_result() == RunPhase::Failed;
                let JobSummary { job, spec, run, healthy, .. } = summary;
                let (job, spec) = (job.unwrap_or_default(), spec.unwrap_or_default());
                if has_failed && !job.stopped && spec.service.is_none() {
                    failed.push((job.name.clone(), 1));
                }
                if job.status.as_ref().is_some_and(|status| !status.blocked.is_empty()) {
                    blocked.push((job.name.clone(), 1));
                }
                // The released phases of a service ignore its rollout, and count one that is down as degraded.
                let availability = spec.service.is_some().then(|| Availability::of(&job, &spec, healthy));
                let phase = match (availability, run.unwrap_or_default().phase()) {
                    (Some(Availability::Stopped | Availability::ScaledToZero), _) => "stopped",
                    (Some(Availability::Healthy), _) => "healthy",
                    (Some(Availability::Degraded | Availability::Down | Availability::NoWorkerMatches), _) => {
                        // A service on all workers that matches none lacks an instance, too.
                        let lacking = service::wanted(&job, &spec).saturating_sub(healthy).max(1);
                        missing.push((job.name.clone(), u64::from(lacking)));
                        "degraded"
                    }
                    (None, _) if job.stopped => "stopped",
                    (None, RunPhase::Failed) => "failed",
                    (None, RunPhase::Running) => "running",
                    (None, RunPhase::Succeeded) => "succeeded",
                    (None, RunPhase::Unspecified | RunPhase::Stopped) => "scheduled",
                };
                *phases.entry(phase).or_default() += 1;
                asked.after = job.name;
            }
        }
        self.add("jobs", "Jobs", "phase", phases);
        // Job names are DNS labels and need no escaping.
        self.add("job_failed", "1 for each job with a failed run and no successful one after it", "name", failed);
        self.add(
            "job_blocked",
            "1 for each service with an instance that cannot be replaced or moved",
            "name",
            blocked,
        );
        self.add("job_instances_missing", "Healthy instances that each degraded service lacks", "name", missing);
        Ok(())
    }
}
