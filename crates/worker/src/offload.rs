//! Runs the blocking calls of an I/O trait on a thread of their own.

use std::io;
use std::sync::Arc;

use cairn_model::io::{Spawn, Worker, own};
use tokio::sync::{mpsc, oneshot};

/// The capacity of the thread's queue.
const JOBS_MAX: usize = 16;

type Job<T> = Box<dyn FnOnce(&T) + Send>;

struct Owner<T: ?Sized>(Arc<T>);

impl<T: ?Sized + Send + Sync + 'static> Worker for Owner<T> {
    type Job = Job<T>;

    fn run(&mut self, jobs: &mut Vec<Job<T>>) {
        jobs.drain(..).for_each(|job| job(&*self.0));
    }
}

/// A handle to the thread. Cheap to clone.
pub struct Offload<T: ?Sized>(mpsc::Sender<Job<T>>);

impl<T: ?Sized> Clone for Offload<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T: ?Sized + Send + Sync + 'static> Offload<T> {
    /// Starts a thread that runs calls on `resource` one at a time; up to `JOBS_MAX` calls queue.
    pub fn start(spawn: &dyn Spawn, name: &'static str, resource: Arc<T>) -> Self {
        Self(own(spawn, name, Owner(resource), JOBS_MAX))
    }

    /// Runs `call` on the thread. Fails with its error, or if the thread has stopped.
    pub async fn ask<R: Send + 'static>(
        &self,
        call: impl FnOnce(&T) -> io::Result<R> + Send + 'static,
    ) -> io::Result<R> {
        let gone = || io::Error::other("the node is stopping");
        let (reply, answer) = oneshot::channel();
        let job: Job<T> = Box::new(move |resource| drop(reply.send(call(resource))));
        self.0.send(job).await.map_err(|_| gone())?;
        answer.await.map_err(|_| gone())?
    }

    /// Queues `call` without waiting, unless the queue is full.
    pub(crate) fn try_tell(&self, call: impl FnOnce(&T) + Send + 'static) {
        let _ = self.0.try_send(Box::new(call));
    }
}
