//! What a member's attempts at one deployment share. No bound is shared between deployments.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use cairn_model::error::Fault;
use cairn_model::io::Io;
use cairn_model::limits::DEPLOYMENT_BUFFER_BYTES;
use cairn_model::proto::v1::Deployment;
use cairn_model::rules::workflow::object::parse_headers;
use cairn_model::table::Read;
use cairn_state::job;
use cairn_state::workflow::object::jobs;
use tokio::sync::{Notify, Semaphore};

use super::endpoint::Endpoint;
use super::trials::Trials;

pub(super) struct Site {
    pub(super) deployment: Deployment,
    pub(super) headers: http::HeaderMap,
    io: Io,
    endpoints: Mutex<Endpoints>,
    pub(super) buffer: Arc<Semaphore>,
    /// Runs wait for their turn: handlers that only wait are to suspend.
    is_crowded: AtomicBool,
    /// They are to suspend too, so that the instance can make way for another old version.
    must_yield: AtomicBool,
    pub(super) crowded: Notify,
    pub(super) trials: Trials,
}

pub(super) enum Standing {
    Serves,
    /// It may be frozen, and keep its connections open.
    Unhealthy,
    Lost,
}

#[derive(Default)]
struct Endpoints {
    all: Vec<Arc<Endpoint>>,
    /// The URLs at which attempts may go on.
    running: Vec<String>,
    /// Those of them whose workers are suspects.
    withheld: Vec<String>,
    unhealthy: Vec<String>,
    /// The job's count of changes when they were read.
    changes: Option<u64>,
}

impl Site {
    pub(super) fn new(io: &Io, deployment: Deployment) -> Self {
        let own = deployment.job.is_empty().then(|| Arc::new(Endpoint::new(io, &deployment.url, deployment.is_http1)));
        let endpoints = Mutex::new(Endpoints { all: own.into_iter().collect(), ..Endpoints::default() });
        let buffer = Arc::new(Semaphore::new(DEPLOYMENT_BUFFER_BYTES));
        let headers = parse_headers(&deployment.headers).unwrap_or_default();
        Self {
            deployment,
            headers,
            io: io.clone(),
            endpoints,
            buffer,
            is_crowded: false.into(),
            must_yield: false.into(),
            crowded: Notify::new(),
            trials: Trials::default(),
        }
    }

    /// Where an attempt goes; `None` if a job has no instance. Consecutive numbers take in turn those instances that
    /// answer this member best.
    pub(super) fn endpoint(&self, rows: &impl Read, number: u64) -> Result<Option<Arc<Endpoint>>, Fault> {
        let known = self.refresh(rows)?;
        let all = Vec::from_iter(known.all.iter().map(|endpoint| (endpoint.probe.reach(), endpoint)));
        let best = all.iter().map(|(reach, _)| *reach).min();
        let choice = Vec::from_iter(all.iter().filter(|(reach, _)| Some(*reach) == best).map(|(_, it)| *it));
        Ok(number.checked_rem(choice.len() as u64).map(|at| choice[at as usize].clone()))
    }

    /// How an attempt's instance does. It counts as serving while no other could take its calls.
    pub(super) fn standing(&self, rows: &impl Read, endpoint: &Endpoint) -> Result<Standing, Fault> {
        let known = self.refresh(rows)?;
        Ok(if self.deployment.job.is_empty() || known.all.is_empty() || known.running.contains(&endpoint.url) {
            Standing::Serves
        } else if known.unhealthy.contains(&endpoint.url) {
            Standing::Unhealthy
        } else {
            Standing::Lost
        })
    }

    /// Whether a job's instance is on a suspect, and others get the new calls.
    pub(super) fn is_withheld(&self, rows: &impl Read, endpoint: &Endpoint) -> Result<bool, Fault> {
        let known = self.refresh(rows)?;
        Ok(known.withheld.contains(&endpoint.url) && known.all.iter().all(|other| other.url != endpoint.url))
    }

    fn refresh(&self, rows: &impl Read) -> Result<MutexGuard<'_, Endpoints>, Fault> {
        let mut known = self.endpoints.lock().expect("no code panics while it holds the endpoints");
        if !self.deployment.job.is_empty() {
            let job = job::find(rows, &self.deployment.job)?;
            let changes = job.as_ref().map(|job| job.changes);
            if changes != known.changes {
                let must_yield =
                    job.map_or(Ok(false), |job| jobs::may_become_dormant(rows, &job, self.deployment.id))?;
                if !self.must_yield.swap(must_yield, Ordering::Relaxed) && must_yield {
                    self.crowded.notify_waiters();
                }
                let endpoint = |url: &String| {
                    let open = known.all.iter().find(|it| it.url == *url).cloned();
                    open.unwrap_or_else(|| Arc::new(Endpoint::new(&self.io, url, self.deployment.is_http1)))
                };
                let all = jobs::urls(rows, &self.deployment)?.iter().map(endpoint).collect();
                let running = jobs::running_urls(rows, &self.deployment)?;
                let withheld = jobs::withheld_urls(rows, &self.deployment)?;
                let unhealthy = jobs::unhealthy_urls(rows, &self.deployment)?;
                *known = Endpoints { all, running, withheld, unhealthy, changes };
            }
        }
        Ok(known)
    }

    pub(super) fn is_crowded(&self) -> bool {
        self.is_crowded.load(Ordering::Relaxed) || self.must_yield()
    }

    pub(super) fn must_yield(&self) -> bool {
        self.must_yield.load(Ordering::Relaxed)
    }

    pub(super) fn set_crowded(&self, is_crowded: bool) {
        if !self.is_crowded.swap(is_crowded, Ordering::Relaxed) && is_crowded {
            self.crowded.notify_waiters();
        }
    }
}
