//! Which instances of services begin and end.
//!
//! Each place of a service is to have one healthy instance of the newest version, on a worker that is heard and stays.
//! No instance is stopped before its successor has a place, and where both can run, before the successor is healthy.
//!
//! | file | owns |
//! |---|---|
//! | this one | which jobs need a decision |
//! | `view` | a service as the leader sees it |
//! | `decide` | what happens in each place, and when an update has succeeded or failed |
//! | `deployments` | which instances of a deployment are asked for their services, and which stay for their runs |
//! | `fit` | whether and where a successor can run |
//! | `prepare` | which workers fetch a package before an instance is stopped |

mod decide;
mod deployments;
mod fit;
mod prepare;
mod view;

use std::collections::BTreeMap;

pub(crate) use self::deployments::Discovery;
pub(crate) use self::fit::plan;
use self::view::{Cluster, ServiceView};
use crate::error::Fault;
use crate::limits::SERVICE_LASTS;
use crate::proto::v1::{self, ChangeInstances, Job, Worker, WorkerStatus, command::Kind};
use crate::state::auth::ROOT;
use crate::state::service::silent_from;
use crate::state::table::View;
use crate::state::{command, job};
use crate::time::ClusterTime;

/// What the leader knows of the services.
#[derive(Default)]
pub struct Services {
    known: BTreeMap<String, Known>,
    /// By job, as of the last look.
    pub(crate) discoveries: BTreeMap<String, Discovery>,
}

/// How a job was when nothing was to be done.
struct Known {
    job: Job,
    /// [`Cluster::fingerprint`]
    workers: u64,
    /// When there may be something to do although nothing has changed.
    next: ClusterTime,
}

/// How it stands with a worker, as far as instances are concerned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Condition {
    /// It is heard, or will be back.
    Stays,
    /// An operator wants it empty.
    Leaves,
    /// Nothing is heard from it.
    Silent,
    /// For so long that nothing runs there any more; or it was removed.
    Over,
}

fn condition(worker: &Worker, is_member: bool, now: ClusterTime, is_reconnecting: bool) -> Condition {
    // Clocks part in proportion to the time that passes, as with a lease.
    let over = SERVICE_LASTS + SERVICE_LASTS / 10;
    let is_silent = now >= silent_from(worker);
    match () {
        () if now.since(ClusterTime(worker.renewed_ms)) >= over => Condition::Over,
        // It never comes back, so there is no use in telling it what it should run.
        () if !is_member && worker.status() == WorkerStatus::Offline => Condition::Over,
        () if is_silent && !is_reconnecting => Condition::Silent,
        () if worker.drain_wanted || !is_member => Condition::Leaves,
        () => Condition::Stays,
    }
}

impl Services {
    /// The commands that change instances, as of `soon`, which the next stamp is not before.
    ///
    /// # Errors
    /// The database failed.
    pub fn due(&mut self, head: &v1::Head, rows: &View, soon: ClusterTime) -> Result<Vec<v1::Command>, Fault> {
        if head.jobs == 0 {
            *self = Self::default();
            return Ok(Vec::new());
        }
        let cluster = Cluster::read(head, rows, soon)?;
        let workers = cluster.fingerprint();
        let jobs = job::all(rows)?;
        self.known.retain(|name, _| jobs.iter().any(|job| job.name == *name));
        self.discoveries.retain(|name, _| jobs.iter().any(|job| job.name == *name));
        let mut due = Vec::new();
        for job in jobs {
            // The whole row is compared: a job that is removed and put again starts its counters anew.
            let is_known = |known: &Known| known.job == job && known.workers == workers && soon < known.next;
            if self.known.get(&job.name).is_some_and(is_known) {
                continue;
            }
            let spec = job::spec(rows, &job)?;
            let view = ServiceView::read(&cluster, &job, &spec)?;
            let (change, next) = decide::decide(&view)?;
            self.discoveries.remove(&job.name);
            self.discoveries.extend(view.discovery()?.map(|discovery| (job.name.clone(), discovery)));
            if change == (ChangeInstances { job: job.name.clone(), seen: job.changes, ..Default::default() }) {
                self.known.insert(job.name.clone(), Known { job, workers, next });
            } else {
                due.push(command::plain(ROOT, Kind::ChangeInstances(change)));
            }
        }
        Ok(due)
    }
}
