//! Validates job specifications.

use std::collections::BTreeSet;

use super::schedule::Schedule;
use super::{namespace, scheduling, service, task, workflow};
use crate::error::Reject;
use crate::limits::{JOB_NAME_BYTES_MAX, JOB_SPEC_BYTES_MAX, JOB_STEPS_MAX};
use crate::proto::v1::{self, JobSpec, JobStep, TaskSpec, TimeSpan};
use crate::rules::invalid;
use crate::time::WallTime;
use crate::wire::Wire as _;

/// Checks that a name is a valid DNS label.
pub fn check_name(field: &str, name: &str) -> Result<(), Reject> {
    let plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let is_label = (1..=JOB_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(plain);
    if is_label && !name.starts_with('-') && !name.ends_with('-') && !name.bytes().all(|byte| byte.is_ascii_digit()) {
        return Ok(());
    }
    let rule =
        format!("1 to {JOB_NAME_BYTES_MAX} lower-case letters, digits or -, not only digits, and no - at either end");
    invalid(field, format!("{name:?}; it has {rule}"))
}

/// Checks a specification without looking at the state, the clock or the time zones.
pub fn check_spec(spec: Option<&JobSpec>) -> Result<&JobSpec, Reject> {
    check_spec_in(super::format::NEWEST, spec)
}

/// Like [`check_spec`], by the rules of a format.
pub fn check_spec_in(format: u32, spec: Option<&JobSpec>) -> Result<&JobSpec, Reject> {
    let Some(spec) = spec else { return invalid("spec", "missing".into()) };
    check_name("name", namespace::check_prefix(&spec.name)?)?;
    if spec.encoded_len() > JOB_SPEC_BYTES_MAX {
        return invalid("spec", format!("{} bytes; at most {JOB_SPEC_BYTES_MAX}", spec.encoded_len()));
    }
    if !(1..=JOB_STEPS_MAX).contains(&spec.steps.len()) {
        return invalid("steps", format!("{}; from 1 to {JOB_STEPS_MAX}", spec.steps.len()));
    }
    let names: BTreeSet<&str> = spec.steps.iter().map(|step| &*step.name).collect();
    if names.len() < spec.steps.len() {
        return invalid("steps", "two have the same name".into());
    }
    for step in &spec.steps {
        if spec.steps.len() > 1 || !step.name.is_empty() {
            check_name("steps", &step.name)?;
        }
        if let Some(unknown) = step.after.iter().find(|name| !names.contains(&***name)) {
            return invalid("after", format!("{unknown:?}, of step {:?}; the job has no such step", step.name));
        }
        if step.when_failed && step.after.is_empty() {
            return invalid("when", format!("\"failed\", of step {:?}; it is after no other", step.name));
        }
        if let Some(started) = &step.workflow {
            if step.task.is_some() || step.options.is_some() || spec.service.is_some() {
                return invalid("workflow", format!("{:?}; it goes with neither a task nor a service", started.name));
            }
            workflow::check_start(&started.name, started.input.as_bytes())?;
            continue;
        }
        let task = step.task.as_ref().map(|task| TaskSpec { name: String::new(), ..task.clone() });
        task::check_submitted(task.as_ref())?;
        task::check_options(step.options.as_ref())?;
        if let (Some(service), Some(options @ v1::TaskOptions { disconnect_ms: 1.., .. })) =
            (&spec.service, &step.options)
            && (!service.exclusive || !options.volumes.is_empty() || options.guest.is_some())
        {
            return invalid(
                "disconnect",
                "only for tasks, steps, and exclusive services without volumes; other services outlive a lease anyway"
                    .into(),
            );
        }
    }
    if let Some(names) = circle(&spec.steps) {
        return invalid("after", format!("the steps {names} wait for each other"));
    }
    super::backup::check_job(spec, format)?;
    super::route::check_job(spec)?;
    scheduling::check_job(spec)?;
    service::check(spec).map(|()| spec)
}

/// Returns the names of the steps that a dependency cycle blocks, if any.
fn circle(steps: &[JobStep]) -> Option<String> {
    let mut left: Vec<&JobStep> = steps.iter().collect();
    loop {
        let names: BTreeSet<&str> = left.iter().map(|step| &*step.name).collect();
        let before = left.len();
        left.retain(|step| step.after.iter().any(|name| names.contains(&**name)));
        if left.is_empty() {
            return None;
        }
        if left.len() == before {
            return Some(left.iter().map(|step| &*step.name).collect::<Vec<_>>().join(", "));
        }
    }
}

/// Validates a submitted job, including its schedule, before it is proposed.
///
/// # Errors
/// Names the invalid field.
pub fn check_put(put: &v1::PutJob) -> Result<(), Reject> {
    let spec = check_spec(put.spec.as_ref())?;
    spec.backup.iter().try_for_each(super::backup::check_new_policy)?;
    if put.port_homes.len() > crate::limits::INSTANCES_MAX as usize {
        return invalid("port_homes", format!("{}; at most {}", put.port_homes.len(), crate::limits::INSTANCES_MAX));
    }
    if let Some(service) = spec.service.as_ref().filter(|service| !service.rule.is_empty())
        && let Err(why) = super::route::rule::parse(&service.rule)
    {
        return invalid("rule", format!("Traefik cannot parse it: {why}"));
    }
    if spec.schedule.is_empty() {
        return if spec.timezone.is_empty() { Ok(()) } else { invalid("timezone", "given without a schedule".into()) };
    }
    let schedule = Schedule::read(&spec.schedule, &spec.timezone);
    let schedule = schedule.map_err(|why| Reject::Invalid { field: "run".into(), why })?;
    // Any start time will do: a schedule that never fires in the future never fired in the past either.
    match schedule.next(WallTime(0)) {
        Some(_) => Ok(()),
        None => invalid("run", format!("{:?}; that moment never comes", spec.schedule)),
    }
}

/// The span that contains a time.
pub fn covering(spans: &[TimeSpan], millis: u64) -> Option<&TimeSpan> {
    spans.iter().find(|span| (span.first_ms..=span.last_ms).contains(&millis))
}

/// The ways in which a task uses other jobs, the most binding first. Each gives their names as they are written.
pub const USES: [fn(&crate::proto::v1::TaskOptions) -> Vec<&str>; 3] = [
    |it| super::volume::sharing::owners(it).filter_map(|it| super::service::instance_of(it)).map(|it| it.0).collect(),
    |it| it.scheduling.iter().flat_map(|it| &it.affinities).filter(|it| !it.is_anti).map(|it| &*it.job).collect(),
    |it| it.templates.iter().flat_map(|it| &it.services).map(String::as_str).collect(),
];

/// Whether a specification has the job in `volumes_of`, an affinity or a template.
pub fn uses(spec: &JobSpec, job: &str) -> bool {
    let options = spec.steps.iter().flat_map(|step| &step.options);
    let mut names = options.flat_map(|it| USES.iter().flat_map(|kind| kind(it)));
    names.any(|name| super::namespace::qualify(super::namespace::of(&spec.name), name) == job)
}
