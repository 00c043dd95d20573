//! Decides which scheduled jobs are due.

use std::collections::BTreeMap;

use cairn_model::error::Fault;
use cairn_model::limits::{MISSED_MOMENT_MAX, MISSED_MOMENT_MIN};
use cairn_model::proto::v1;
use cairn_model::proto::v1::command::Kind;
use cairn_model::rules::auth::ROOT;
use cairn_model::rules::schedule::Schedule;
use cairn_model::table::Read;
use cairn_model::time::{ClusterTime, WallTime};
use cairn_state::damage;
use cairn_state::{calendar, command, job, restore};

/// A cache of all jobs' parsed schedules, and the calendar's shift for which it is valid. An entry is refreshed when
/// its job changes.
#[derive(Default)]
pub struct Schedules(BTreeMap<String, Known>, i64);

struct Known {
    /// The job's row when it was cached; `None` forces a refresh.
    job: Option<v1::Job>,
    /// `None` if the job has no valid schedule.
    schedule: Option<Schedule>,
    skips_missed: bool,
    next: Option<WallTime>,
}

impl Schedules {
    /// Returns the commands that start the runs due at `soon`, a lower bound on the next entry's timestamp. After an
    /// outage, only the newest missed time gets a run.
    ///
    /// # Errors
    /// The database failed.
    pub fn due(&mut self, head: &v1::Head, rows: &impl Read, soon: ClusterTime) -> Result<Vec<v1::Command>, Fault> {
        let Some(now) = calendar::at(head, soon).filter(|_| head.jobs > 0 && !restore::is_held(head)) else {
            self.0.clear();
            return Ok(Vec::new());
        };
        // The calendar was set back. Times computed from the wrong date would delay jobs until that date.
        let shift_ms = calendar::steady_shift_ms(head);
        if std::mem::replace(&mut self.1, shift_ms) != shift_ms {
            self.0.clear();
        }
        let jobs = job::all(rows)?;
        self.0.retain(|name, _| jobs.iter().any(|job| job.name == *name));
        let mut due = Vec::new();
        for job in jobs.into_iter().filter(|job| !job.stopped && !job.paused) {
            let is_known = |known: &Known| known.job.as_ref() == Some(&job);
            if !self.0.get(&job.name).is_some_and(is_known) {
                self.0.insert(job.name.clone(), Known::of(rows, &job)?);
            }
            let Some(known) = self.0.get_mut(&job.name).filter(|known| known.next.is_some_and(|next| next <= now))
            else {
                continue;
            };
            let Some(schedule) = &known.schedule else { continue };
            if damage::of_job(head, rows, &job)?.is_some() {
                continue;
            }
            let is_new =
                |moment: &WallTime| moment.0 > job.last_ms && job::past::covering(&job.past, moment.0).is_none();
            let moment = schedule.latest(now).filter(is_new);
            known.next = schedule.next_new(now, &job.past);
            let Some(moment) = moment else { continue };
            let age = u128::from(now.0 - moment.0);
            let patience = if known.skips_missed { MISSED_MOMENT_MIN } else { MISSED_MOMENT_MAX };
            sometimes!(age > MISSED_MOMENT_MIN.as_millis(), "a moment of a schedule had been missed");
            if age <= patience.as_millis() {
                // Forces a refresh, so that the job is reconsidered if the command is not applied.
                known.job = None;
                let start = v1::StartJobRun { name: job.name, version: job.version, moment_ms: moment.0 };
                due.push(command::plain(ROOT, Kind::StartJobRun(start)));
            }
        }
        Ok(due)
    }
}

impl Known {
    fn of(rows: &impl Read, job: &v1::Job) -> Result<Self, Fault> {
        let spec = job::spec(rows, job)?;
        let schedule = match &*spec.schedule {
            "" => None,
            line => match Schedule::read(line, &spec.timezone) {
                Ok(schedule) => Some(schedule),
                Err(why) => {
                    // The member that accepted the job could parse it, but may run another version.
                    tracing::error!(job = job.name, why, "a schedule cannot be read; the job does not run");
                    None
                }
            },
        };
        let next = schedule.as_ref().and_then(|schedule| schedule.next_new(WallTime(job.last_ms), &job.past));
        Ok(Self { job: Some(job.clone()), schedule, skips_missed: spec.skip_missed, next })
    }
}
