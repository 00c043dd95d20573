//! Changes one job, and waits for what follows from that.
//!
//! | file | owns |
//! |---|---|
//! | `check` | what is refused or warned of before a put |
//! | `difference` | the settings in which two specifications differ |
//! | `put` | the put, with its upload and its deploy |
//! | `rollout`, `run` | the waits for a service and for a run |
//! | `verbs` | restart, scale, revert, start and the like |

pub mod check;
pub mod difference;
mod outcome;
pub mod put;
pub(crate) mod rollout;
pub mod run;
pub mod verbs;

use std::time::Duration;

use cairn_model::proto::v1::{GetJobReply, Job, JobSpec, JobSummary};
use cairn_model::rules::schedule::Schedule;
use cairn_sdk::client::Client;

pub use self::outcome::Outcome;
use crate::Failure;

/// Interval between polls of a run or of events.
pub const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The number of upcoming scheduled times to show.
const MOMENTS: usize = 3;

/// The next scheduled times of a job; none while it is stopped or paused.
pub fn moments(spec: &JobSpec, job: &Job) -> Vec<String> {
    let Ok(schedule) = Schedule::read(&spec.schedule, &spec.timezone) else { return Vec::new() };
    schedule.upcoming(job).take(MOMENTS).map(|moment| schedule.text(moment)).collect()
}

/// Reads a job that must exist.
pub async fn find(client: &Client, name: &str) -> Result<(Job, GetJobReply), Failure> {
    let reply = client.get_job(name).await?;
    let missing = || Failure::Refused(format!("there is no job {name}; see: cairn job list"));
    Ok((reply.job.clone().ok_or_else(missing)?, reply))
}

/// All jobs, in the order of their names.
pub async fn all(client: &Client) -> Result<Vec<JobSummary>, Failure> {
    let mut jobs: Vec<JobSummary> = Vec::new();
    loop {
        let after = jobs.last().and_then(|summary| summary.job.as_ref()).map_or(String::new(), |job| job.name.clone());
        let page = client.list_jobs(&after).await?;
        jobs.extend(page.jobs);
        if !page.more {
            return Ok(jobs);
        }
    }
}
