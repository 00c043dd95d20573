//! A thread pool for slow work. A connection thread serves many calls, so nothing slow may run there.

use std::sync::{Arc, Mutex, MutexGuard};

use cairn_model::io::{self, Spawn, Wanted};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tonic::Status;

type Job = Box<dyn FnOnce() + Send>;

/// One thread of a pool.
struct Thread;

impl io::Worker for Thread {
    type Job = Job;

    fn run(&mut self, jobs: &mut Vec<Job>) {
        jobs.drain(..).for_each(|job| job());
    }
}

/// Threads, each of which runs one job at a time.
pub struct Pool {
    /// A plural noun for the jobs, used in error messages.
    name: &'static str,
    idle: Idle,
    /// One permit for each idle thread.
    free: Arc<Semaphore>,
    /// One permit for each further job that may run or wait.
    room: Semaphore,
}

type Idle = Arc<Mutex<Vec<mpsc::Sender<Job>>>>;

/// A thread that is in use.
struct Lent {
    to: mpsc::Sender<Job>,
    idle: Idle,
    _free: OwnedSemaphorePermit,
}

impl Drop for Lent {
    fn drop(&mut self) {
        lock(&self.idle).push(self.to.clone());
    }
}

fn lock(idle: &Idle) -> MutexGuard<'_, Vec<mpsc::Sender<Job>>> {
    idle.lock().expect("no code panics while it holds the threads")
}

impl Pool {
    /// Starts `count` threads, named after their jobs. At most `room` jobs run or wait.
    pub fn new(spawn: &dyn Spawn, name: &'static str, count: usize, room: usize) -> Self {
        let idle = (0..count).map(|_| io::own(spawn, name, Thread, 1)).collect();
        let (free, room) = (Arc::new(Semaphore::new(count)), Semaphore::new(room));
        Self { name, idle: Arc::new(Mutex::new(idle)), free, room }
    }

    /// Runs a job on the next idle thread. A job that its caller has cancelled does not start; a running job can check
    /// for cancellation.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED` if too many jobs wait, `UNAVAILABLE` if this member stops.
    pub async fn run<T: Send + 'static>(&self, work: impl FnOnce(Wanted) -> T + Send + 'static) -> Result<T, Status> {
        let stops = || Status::unavailable("this node stops");
        let busy = |_| Status::resource_exhausted(format!("too many {} wait; try again later", self.name));
        let _room = self.room.try_acquire().map_err(busy)?;
        let free = self.free.clone().acquire_owned().await.map_err(|_| stops())?;
        let to = lock(&self.idle).pop().expect("each idle thread has a permit");
        let lent = Lent { to: to.clone(), idle: self.idle.clone(), _free: free };
        let (answer, answered) = oneshot::channel();
        let here = Arc::default();
        let wanted = Wanted::by(&here);
        let job: Job = Box::new(move || {
            let done = wanted.is_wanted().then(|| work(wanted));
            // Free the thread before replying, because the caller may submit its next job immediately.
            drop(lent);
            drop(done.map(|done| answer.send(done)));
        });
        to.try_send(job).map_err(|_| stops())?;
        let done = answered.await.map_err(|_| stops());
        drop(here);
        done
    }
}
