//! The room and the ports that workers keep for the proxy. Otherwise a tenant would take them while the proxy is away,
//! as in a drain, and answer for all sites.

use std::collections::BTreeSet;

use cairn_model::error::Fault;
use cairn_model::ids::{NodeId, TaskId};
use cairn_model::proto::v1::{Head, JobSpec, ProxyReserve, Task, Worker};
use cairn_model::rules::format;
use cairn_model::rules::route::{PROXY_JOB, options_of};
use cairn_model::rules::task::understanding;
use cairn_model::table::Read;

use crate::rows::{job, room, scheduling, service, task, worker};

/// The jobs that one reserve yields to. A worker with more has room for the proxy once another has restarted.
const INCUMBENTS_MAX: usize = 64;

/// What the proxy needs on each worker that suits it.
struct Proxy {
    instance: Task,
    /// Those of its newest version, and of the good one to which it may roll back.
    ports: BTreeSet<u32>,
}

impl Proxy {
    /// `None` unless it is to run on all such workers.
    fn read(head: &Head, rows: &impl Read) -> Result<Option<Self>, Fault> {
        if head.format < format::SHARED_PROXY {
            return Ok(None);
        }
        let Some(job) = job::find(rows, PROXY_JOB)?.filter(|job| !job.stopped) else { return Ok(None) };
        let newest = job::version(rows, PROXY_JOB, job.version)?.unwrap_or_default();
        let is_proxy = options_of(&newest).is_some_and(|options| options.proxy.is_some());
        if !is_proxy || !newest.service.as_ref().is_some_and(|service| service.on_all_workers) {
            return Ok(None);
        }
        let good = service::unplaced(&job::version(rows, PROXY_JOB, job.good_version)?.unwrap_or_default());
        let instance = service::unplaced(&newest);
        let ports = task::fixed_ports(&instance).chain(task::fixed_ports(&good)).collect();
        Ok(Some(Self { instance, ports }))
    }

    /// The reserve that a worker is to have. That is the stored one, unless the proxy's needs have changed.
    fn reserve_on(&self, rows: &impl Read, worker: &Worker) -> Result<Option<ProxyReserve>, Fault> {
        if !suits(worker, &self.instance) {
            return Ok(None);
        }
        let resources = Some(task::wanted(&self.instance));
        let ports = Vec::from_iter(self.ports.iter().copied());
        if worker.proxy_reserve.as_ref().is_some_and(|it| it.resources == resources && it.ports == ports) {
            return Ok(worker.proxy_reserve.clone());
        }
        Ok(Some(ProxyReserve { resources, ports, yields_to: self.incumbents(rows, worker)? }))
    }

    /// The services on a worker that are in the proxy's way. Those that could not move come first.
    fn incumbents(&self, rows: &impl Read, worker: &Worker) -> Result<Vec<String>, Fault> {
        let mut ids = task::ids_of_worker(rows, NodeId(worker.id))?;
        ids.extend(worker.holds.iter().map(|hold| TaskId(hold.task)));
        let mut instances = Vec::new();
        for id in ids {
            instances.extend(task::find(rows, id)?.filter(|task| task.instance.is_some()));
        }
        let has_room = instances.iter().any(|task| task.job == PROXY_JOB)
            || worker::fits(
                &task::wanted(&self.instance),
                &room::remaining_for(&without_reserve(worker), &self.instance),
            );
        let mut ranked = BTreeSet::new();
        for task in instances.iter().filter(|task| task.job != PROXY_JOB) {
            let has_port = task::fixed_ports(task).any(|port| self.ports.contains(&port));
            if has_port || !has_room {
                ranked.insert((!has_port, !service::has_volume(task), task.job.clone()));
            }
        }
        Ok(ranked.into_iter().map(|(.., job)| job).take(INCUMBENTS_MAX).collect())
    }
}

fn without_reserve(worker: &Worker) -> Worker {
    Worker { proxy_reserve: None, ..worker.clone() }
}

/// The reserve that a worker is to have.
pub(crate) fn of_worker(head: &Head, rows: &impl Read, worker: &Worker) -> Result<Option<ProxyReserve>, Fault> {
    match Proxy::read(head, rows)? {
        Some(proxy) => proxy.reserve_on(rows, worker),
        None => Ok(None),
    }
}

/// Whether a worker could run a task if it were empty.
fn suits(worker: &Worker, task: &Task) -> bool {
    worker.understands >= understanding(task.options.as_ref())
        && worker::missing_features(worker, task).is_empty()
        && scheduling::violated(task, worker).is_none()
        && worker::fits(&task::wanted(task), &worker.capacity.unwrap_or_default())
}

/// Says which fixed ports of a job belong to the proxy, on workers that the job could otherwise run on.
pub fn port_warnings(rows: &impl Read, spec: &JobSpec) -> Result<Vec<String>, Fault> {
    let mut warnings = Vec::new();
    if spec.name == PROXY_JOB {
        return Ok(warnings);
    }
    for step in &spec.steps {
        let task =
            service::unplaced(&JobSpec { name: spec.name.clone(), steps: vec![step.clone()], ..JobSpec::default() });
        if task::fixed_ports(&task).next().is_none() {
            continue;
        }
        let mut workers = worker::of_members(rows)?;
        workers.retain(|worker| suits(worker, &task));
        for port in task::fixed_ports(&task) {
            let is_reserved = |worker: &&Worker| {
                worker.proxy_reserve.iter().any(|it| it.ports.contains(&port) && !it.yields_to.contains(&spec.name))
            };
            let effect = match workers.iter().filter(is_reserved).count() {
                0 => continue,
                count if count == workers.len() => "all workers that suit this job, so the job waits".into(),
                count => format!(
                    "{count} of the {} workers that suit this job, so the job runs only on the others",
                    workers.len()
                ),
            };
            warnings.push(format!(
                "port {port} is reserved for the cluster's proxy on {effect}. Give the job a route in place of that port; see \
                 docs/reference/routes.md"
            ));
        }
    }
    Ok(warnings)
}
