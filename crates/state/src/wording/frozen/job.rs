//! Jobs and services.

use std::fmt::Display;

pub(crate) const NO_CALENDAR: &str = "the cluster does not know the time yet; try again in a moment";
pub(crate) const OWN_ADDRESSES: &str = "the job's own addresses";

pub(crate) fn addresses_of_reader(reader: impl Display) -> String {
    format!("addresses that lead to job {reader}, whose template reads this job's")
}

pub(crate) fn must_stay_deployment(name: impl Display) -> String {
    format!("job {name} is a deployment, and this version is none; first: cairn job stop --remove {name}")
}

pub(crate) fn published_key_taken(name: impl Display, prefix: impl Display, key: impl Display) -> String {
    format!(
        "job {name} would be published under {prefix}, where there is somebody else's key {key}: remove it, or give the job \
         another name"
    )
}

pub(crate) fn restart_cycle(whose: impl Display) -> String {
    format!("it reads {whose}, so restarts would never end; set on_change to a signal or \"none\"")
}

pub(crate) fn revert_needs_service(name: impl Display, version: impl Display) -> String {
    format!("job {name} or its version {version} is no service; put that version")
}

pub(crate) fn run_not_ended(run: impl Display, job: impl Display) -> String {
    format!("run {run} of job {job} has not ended; wait for it, or stop the job")
}

pub(crate) fn too_many_deployments(name: impl Display, limit: impl Display, oldest: impl Display) -> String {
    format!(
        "job {name} keeps {limit} versions for their runs, which is the limit; wait for the runs \
         of one, or give them up: cairn deployment remove {oldest} --force"
    )
}

pub(crate) fn too_many_runs(limit: impl Display, job: impl Display) -> String {
    format!("{limit} runs of job {job} have not ended")
}

pub(crate) fn version_differs(name: impl Display, version: impl Display, replaces: impl Display) -> String {
    format!("job {name} is at version {version}, not {replaces}")
}

pub(crate) fn deployment_in_use(format: u32, id: u32, job: &str) -> String {
    let state = super::by_format(format, "in use", "in force");
    format!("deployment {id} is a version of the job {job} that is {state}; remove that: cairn job stop --remove {job}")
}
