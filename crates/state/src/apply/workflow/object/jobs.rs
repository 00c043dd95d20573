//! Jobs that are deployments. Each program that a job has run is one deployment, which its instances serve together.
//!
//! ```text
//!   healthy ──(the leader asks it for its services)──► standby ──(its version is good)──► gets the new calls
//!        ──(a later version is good)──► its retired instances stay ──(its last run has ended)──► removed
//! ```
//!
//! So a version that is rolled back has had no call. `controller/services` decides what is kept and removed.

use cairn_model::error::Fault;
use cairn_model::proto::v1::{Deployment, Job, JobDeployment, JobSpec, PutDeployment, RegisterJob};
use cairn_model::rules::service::program_of;
use cairn_model::table::Read;

use super::directory;
use crate::apply::workflow::run::short;
use crate::apply::{Apply, event, save};
use crate::error::{ApplyError, catch, conflict};
use crate::rows::workflow::object::directory::{deployment, first_run};
use crate::rows::workflow::object::jobs::{entry, program_at};
use crate::rows::{self, job, namespace};
use crate::wording::{EventDetail, frozen};

/// Applies what an instance has answered, unless its job has gone on to another program.
pub(super) fn register(apply: &mut Apply<'_>, register: &RegisterJob) -> Result<(), Fault> {
    let asked = register.asked.unwrap_or_default();
    let Some(mut job) = job::find(&apply.rows, &register.job)? else { return Ok(()) };
    let spec = job::spec(&apply.rows, &job)?;
    let is_stale = job.deployments.iter().any(|it| it.program == asked.program && it.attempt >= asked.attempt);
    if is_stale || asked.program == 0 || program_of(&spec) != asked.program {
        return Ok(());
    }
    let failure = match &register.found {
        Some(found) => {
            catch(put(apply, (&mut job, &spec), asked, found))?.err().map(|reject| (reject.to_string(), true))
        }
        None => Some((register.error.clone(), register.is_refused)),
    };
    let (error, is_refused) = failure.unwrap_or_default();
    if let Some(rollout) = &mut job.rollout {
        (rollout.deployment_error, rollout.is_deployment_refused) = (short(&error), is_refused);
    }
    job.changes += 1;
    save::job(apply, &job)
}

fn put(
    apply: &mut Apply<'_>,
    (job, spec): (&mut Job, &JobSpec),
    asked: JobDeployment,
    found: &PutDeployment,
) -> Result<(), ApplyError> {
    let at = job.deployments.iter().position(|it| it.program == asked.program);
    let old = at.map(|at| deployment(&apply.rows, job.deployments[at].id)).transpose()?.flatten();
    let new = Deployment {
        url: String::new(),
        headers: Vec::new(),
        job: job.name.clone(),
        port: spec.service.as_ref().map(|service| service.deployment.clone()).unwrap_or_default(),
        role: spec.steps.iter().flat_map(|step| &step.options).map(|options| options.role.clone()).collect(),
        namespace: namespace::of(&job.name).into(),
        is_standby: old.as_ref().is_none_or(|old| old.is_standby),
        ..found.deployment.clone().unwrap_or_default()
    };
    let found = PutDeployment { deployment: Some(new.clone()), ..found.clone() };
    rows::workflow::object::directory::check_put(&found)?;
    let new = directory::put(apply, (old, new), &found.services)?;
    match at {
        Some(at) => job.deployments[at].attempt = asked.attempt,
        None => {
            job.deployments.push(JobDeployment { id: new.id, version: job.version, ..asked });
            let services = &short(&new.services.join(", "));
            let detail = EventDetail::DeploymentRegistered { version: job.version, deployment: new.id, services };
            event::note_job(apply, &job.name, detail)?;
        }
    }
    Ok(on_good(apply, job)?)
}

/// Sends new calls to the deployment of a job's last good version.
pub(crate) fn on_good(apply: &mut Apply<'_>, job: &Job) -> Result<(), Fault> {
    let good = program_at(&apply.rows, job, job.good_version)?;
    job.deployments.iter().filter(|it| it.program == good).try_for_each(|it| directory::activate(apply, it.id, &[]))
}

/// Whether a deployment is of neither the newest nor the last good version.
fn is_superseded(rows: &impl Read, job: &Job, entry: &JobDeployment) -> Result<bool, Fault> {
    Ok(![program_at(rows, job, job.version)?, program_at(rows, job, job.good_version)?].contains(&entry.program))
}

/// Removes a superseded deployment, unless it has a run. The job's row is written.
pub(crate) fn undeploy(apply: &mut Apply<'_>, id: u32) -> Result<(), Fault> {
    let Some(found) = deployment(&apply.rows, id)? else { return Ok(()) };
    if catch(check_removal(apply, &found))?.is_ok() && first_run(&apply.rows, id)?.is_none() {
        sometimes!("a job's old deployment was removed after its last run");
        forget(apply, &found)?;
        directory::remove(apply, id)?;
    }
    Ok(())
}

/// The leader would register a current version again at once.
pub(super) fn check_removal(apply: &Apply<'_>, of: &Deployment) -> Result<(), ApplyError> {
    let rows = &apply.rows;
    match entry(rows, of)? {
        Some((job, entry)) if !is_superseded(rows, &job, &entry)? => {
            conflict(frozen::job::deployment_in_use(apply.head.format, of.id, &job.name))
        }
        _ => Ok(()),
    }
}

/// Takes a deployment from its job, whose instances of it are then stopped.
pub(super) fn forget(apply: &mut Apply<'_>, of: &Deployment) -> Result<(), Fault> {
    let Some((mut job, entry)) = entry(&apply.rows, of)? else { return Ok(()) };
    job.deployments.retain(|it| it.id != of.id);
    job.changes += 1;
    save::job(apply, &job)?;
    event::note_job(apply, &job.name, EventDetail::DeploymentUnregistered { version: entry.version, deployment: of.id })
}

/// Removes the deployments of a job that is removed. Their runs become stuck.
pub(crate) fn on_removed(apply: &mut Apply<'_>, job: &Job) -> Result<(), Fault> {
    job.deployments.iter().try_for_each(|it| directory::remove(apply, it.id))
}

/// Like [`on_removed`], for a job whose own list of deployments is not trusted.
pub(crate) fn remove_all(apply: &mut Apply<'_>, job: &str) -> Result<(), Fault> {
    rows::workflow::object::directory::all(&apply.rows)?
        .iter()
        .filter(|it| it.job == job)
        .try_for_each(|it| directory::remove(apply, it.id))
}
