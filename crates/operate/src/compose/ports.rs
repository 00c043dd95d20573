//! Keeps a fixed port on its machine when it passes from one service to another.

use std::collections::BTreeSet;

use cairn_compose::Service;
use cairn_compose::service::Dependency;
use cairn_jobs::note;
use cairn_jobs::status::{Health, health};
use cairn_model::limits::{KILL_GRACE_MAX, RETIRE_PAUSE};
use cairn_model::proto::v1::{GetJobReply, JobSpec, ProjectCheckpoint, Task};
use cairn_model::rules::route::options_of;
use cairn_model::rules::task::{current, is_ended};

use super::Cluster;
use super::omissions::Planned;
use crate::Failure;
use crate::job::POLL_INTERVAL;

/// The ports that a job takes from others.
#[derive(Clone, Default)]
pub(super) struct Handover {
    /// The workers on which they are open.
    pub(super) homes: BTreeSet<u64>,
    givers: Vec<String>,
    ports: BTreeSet<u32>,
}

pub(super) fn fixed_ports(spec: &JobSpec) -> BTreeSet<u32> {
    if spec.service.is_none() {
        return BTreeSet::new();
    }
    let ports = options_of(spec).into_iter().flat_map(|options| &options.ports);
    ports.map(|port| port.number).filter(|number| *number > 0).collect()
}

/// The workers on which clients expect these ports of a job. They may be open elsewhere for a while.
pub(super) fn homes_of(ports: &BTreeSet<u32>, job: &GetJobReply) -> BTreeSet<u64> {
    let homes = job.job.iter().flat_map(|job| &job.status).flat_map(|status| &status.homes);
    let homes = BTreeSet::from_iter(homes.map(|home| home.worker));
    if !homes.is_empty() && !ports.is_empty() {
        return homes;
    }
    // The cluster keeps none for a job whose volume ties it to a worker.
    job.instances.iter().filter(|task| is_open_in(ports, task)).filter_map(current).map(|it| it.worker).collect()
}

fn is_open_in(ports: &BTreeSet<u32>, task: &Task) -> bool {
    let mut open = task.instance.iter().flat_map(|instance| &instance.ports);
    !is_ended(task) && open.any(|port| ports.contains(&port.number))
}

impl Handover {
    /// A command that was killed may have closed the ports already. Then `earlier` says where they were.
    pub(super) async fn find(
        cluster: &Cluster<'_>,
        job: &str,
        planned: &Planned<'_>,
        earlier: Option<&ProjectCheckpoint>,
    ) -> Result<Self, Failure> {
        let ports = |spec: Option<&JobSpec>| spec.map(fixed_ports).unwrap_or_default();
        let gained = &ports(planned.get(job).copied()) - &ports(cluster.jobs.get(job));
        let mut handover = Self::default();
        if cluster.has_history {
            for (giver, spec) in cluster.own() {
                let given = &(&fixed_ports(spec) - &ports(planned.get(&**giver).copied())) & &gained;
                if !given.is_empty() {
                    handover.givers.push(giver.clone());
                    handover.ports.extend(given);
                    handover.homes.extend(homes_of(&handover.ports, &cluster.client.get_job(giver).await?));
                }
            }
        }
        if handover.homes.is_empty() {
            let holders = earlier.iter().flat_map(|checkpoint| &checkpoint.jobs);
            for holder in holders.filter(|holder| holder.ports.iter().any(|port| gained.contains(port))) {
                handover.homes.extend(&holder.port_homes);
                if holder.name != job && !handover.givers.contains(&holder.name) {
                    handover.givers.push(holder.name.clone());
                    handover.ports.extend(holder.ports.iter().filter(|port| gained.contains(port)));
                }
            }
        }
        Ok(handover)
    }

    /// Makes the taker wait for the updates of the givers, unless those wait for the taker.
    pub(super) fn order(&self, services: &mut [Service], taker: usize) {
        for giver in &self.givers {
            let Some(giver) = services.iter().find(|it| it.job == *giver) else { continue };
            if !depends_on(services, giver, &services[taker].name) {
                let dependency = Dependency::optional(&giver.name);
                services[taker].dependencies.push(dependency);
            }
        }
    }

    /// Waits until the instances that are leaving have closed the ports. An instance with a new volume would otherwise
    /// start on another worker, and stay there.
    pub(super) async fn await_closed(&self, cluster: &Cluster<'_>) -> Result<(), Failure> {
        let is_leaving =
            |task: &Task| is_open_in(&self.ports, task) && matches!(health(task), Health::Leaving | Health::Stopping);
        for giver in &self.givers {
            for polls in 0..(RETIRE_PAUSE + KILL_GRACE_MAX).as_millis() / POLL_INTERVAL.as_millis() {
                if !cluster.client.get_job(giver).await?.instances.iter().any(is_leaving) {
                    break;
                }
                if polls == 0 {
                    note!(cluster.progress, "waiting for {giver} to close the port that it gives up");
                }
                cluster.client.pause(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }
}

fn depends_on(services: &[Service], service: &Service, other: &str) -> bool {
    let (mut open, mut seen) = (vec![service], BTreeSet::new());
    while let Some(service) = open.pop() {
        for dependency in service.dependencies.iter().filter(|it| seen.insert(&*it.service)) {
            open.extend(services.iter().find(|it| it.name == dependency.service));
        }
    }
    seen.contains(other)
}
