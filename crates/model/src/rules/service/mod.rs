//! Predicates on services and their instances.

pub mod release;
pub mod rollout;
pub mod spec;

pub(crate) use self::spec::{check, check_ports, is_needed, needs_rollouts};
pub use self::spec::{
    check_change, hook_command, instance_of, is_alike, is_plain_name, lender, needs_projects, owns_volume, program_of,
    volume_names,
};
use crate::error::Reject;
use crate::limits::HEALTH_CHANGES_MAX;
use crate::proto::v1::{self, Job, JobSpec, Rollout, Task};
use crate::rules::task;

/// The error that a worker reports when another process has bound a fixed port.
pub const PORT_TAKEN: &str = "is taken by another program on this worker";

/// Whether a task keeps running after its worker's lease ends.
pub fn lasts(task: &Task) -> bool {
    task.options.as_ref().is_some_and(|options| options.lasts)
}

/// Whether a template of a running instance has changed for which it is to be replaced.
pub fn has_old_files(task: &Task) -> bool {
    task.instance.iter().flat_map(|instance| &instance.templates).any(|status| status.is_outdated)
}

/// How many instances a service should have.
pub fn wanted(job: &Job, spec: &JobSpec) -> u32 {
    match &spec.service {
        Some(service) if service.on_all_workers => job.status.as_ref().map_or(0, |status| status.wanted),
        service => service.as_ref().map_or(0, |service| service.count),
    }
}

/// Validates a watchdog's report without reading the state.
pub fn check_away(report: &v1::ReportAway) -> Result<(), Reject> {
    if report.attempts.len() > HEALTH_CHANGES_MAX {
        let why = format!("{} entries; at most {HEALTH_CHANGES_MAX}", report.attempts.len());
        return Err(Reject::Invalid { field: "attempts".into(), why });
    }
    report.attempts.iter().try_for_each(|attempt| task::check_exit(attempt.exit.as_ref()))
}

/// Whether the newest version has canaries, and goes no further until it is promoted.
pub fn awaits_promotion(job: &Job, spec: &JobSpec) -> bool {
    let update = spec.service.as_ref().and_then(|service| service.update.as_ref());
    let is_held = |rollout: &Rollout| !rollout.is_promoted && !rollout.is_cold;
    update.is_some_and(|update| update.canary > 0) && job.good_version > 0 && job.rollout.as_ref().is_some_and(is_held)
}
