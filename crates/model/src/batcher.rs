//! Batches requests: those that arrive during a call share the next one. An idle batcher sends immediately, so it adds
//! no delay.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::StreamExt;
use futures_util::future::{BoxFuture, Either, select};
use futures_util::stream::FuturesUnordered;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};

use crate::io::{Clock, Spawn};
use crate::limits::{BATCH_BYTES_MAX, BATCHER_CALLS_MAX, BATCHER_ITEMS_MAX, BATCHER_WAITING_MAX};
use crate::time::Monotonic;

/// Why a request was not answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unanswered {
    /// Never sent: the queue is full.
    Full,
    /// Never sent: its deadline passed while it waited.
    Late,
    /// Never sent: its caller chose another receiver meanwhile.
    Moved,
    /// Never sent: the batcher has ended.
    Ended,
    /// Sent, and the outcome is unknown.
    Lost,
}

/// A request in the queue, and its caller.
struct Waiting<T, A> {
    item: T,
    deadline: Monotonic,
    claim: Claim,
    answer: oneshot::Sender<A>,
}

/// Decides between sending a request and giving it up: whichever side claims it first.
#[derive(Clone, Default)]
struct Claim(Arc<AtomicBool>);

impl Claim {
    fn take(&self) -> bool {
        !self.0.swap(true, Ordering::AcqRel)
    }
}

/// Sends batches of one kind of request to one receiver. Clones share the queue; the batcher stops when the last one is
/// dropped.
pub struct Batcher<T, A> {
    queue: mpsc::Sender<Waiting<T, A>>,
}

impl<T, A> Clone for Batcher<T, A> {
    fn clone(&self) -> Self {
        Self { queue: self.queue.clone() }
    }
}

impl<T: Send + 'static, A: Send + 'static> Batcher<T, A> {
    /// Starts a batcher. `carry` makes one call: it must return the replies in item order, and time out by the latest
    /// of the items' deadlines. Items without a reply count as lost. `bytes` returns an item's size.
    pub fn new<C>(spawn: &dyn Spawn, name: &'static str, bytes: fn(&T) -> usize, carry: C) -> Self
    where
        C: Fn(Vec<(T, Monotonic)>) -> BoxFuture<'static, Vec<A>> + Send + Sync + 'static,
    {
        let (queue, waiting) = mpsc::channel(BATCHER_WAITING_MAX);
        spawn.spawn(name, Box::pin(run(waiting, bytes, carry))).detach();
        Self { queue }
    }

    /// Sends an item and waits for its reply. Gives up if `moved` resolves while the item is still queued.
    ///
    /// # Errors
    /// See [`Unanswered`].
    pub async fn pass(
        &self,
        clock: &dyn Clock,
        item: T,
        deadline: Monotonic,
        moved: impl Future<Output = ()> + Send,
    ) -> Result<A, Unanswered> {
        let (answer, mut answered) = oneshot::channel();
        let claim = Claim::default();
        let waiting = Waiting { item, deadline, claim: claim.clone(), answer };
        match self.queue.try_send(waiting) {
            Ok(()) => {}
            Err(TrySendError::Full(_)) => return Err(Unanswered::Full),
            Err(TrySendError::Closed(_)) => return Err(Unanswered::Ended),
        }
        let known = match clock.deadline(deadline, select(&mut answered, pin!(moved))).await {
            Ok(Either::Left((answer, _))) => answer.ok(),
            Ok(Either::Right(_)) if claim.take() => return Err(Unanswered::Moved),
            // It has been sent.
            Ok(Either::Right(_)) => clock.deadline(deadline, answered).await.ok().and_then(Result::ok),
            Err(_) if claim.take() => return Err(Unanswered::Late),
            Err(_) => None,
        };
        known.ok_or(Unanswered::Lost)
    }
}

/// Sends queued requests, with at most [`BATCHER_CALLS_MAX`] calls at a time.
async fn run<T, A, C>(mut queue: mpsc::Receiver<Waiting<T, A>>, bytes: fn(&T) -> usize, carry: C)
where
    C: Fn(Vec<(T, Monotonic)>) -> BoxFuture<'static, Vec<A>>,
{
    let mut calls = FuturesUnordered::new();
    let mut next: Option<Waiting<T, A>> = None;
    loop {
        let room = calls.len() < BATCHER_CALLS_MAX;
        tokio::select! {
            biased;
            Some(()) = calls.next(), if !calls.is_empty() => {}
            first = async { match next.take() { Some(first) => Some(first), None => queue.recv().await } }, if room => {
                let Some(first) = first else { break };
                let (mut size, mut batch) = (bytes(&first.item), vec![first]);
                while batch.len() < crate::limit!(BATCHER_ITEMS_MAX)
                    && let Ok(waiting) = queue.try_recv()
                {
                    size += bytes(&waiting.item);
                    if size > BATCH_BYTES_MAX {
                        next = Some(waiting);
                        break;
                    }
                    batch.push(waiting);
                }
                // A caller that gave up was told that its request will not be sent.
                batch.retain(|waiting| !waiting.answer.is_closed() && waiting.claim.take());
                if batch.is_empty() {
                    continue;
                }
                let (items, answers): (Vec<_>, Vec<_>) =
                    batch.into_iter().map(|waiting| ((waiting.item, waiting.deadline), waiting.answer)).unzip();
                let call = carry(items);
                calls.push(async move {
                    for (waiting, answer) in answers.into_iter().zip(call.await) {
                        let _ = waiting.send(answer);
                    }
                });
            }
        }
    }
    while calls.next().await.is_some() {}
}
