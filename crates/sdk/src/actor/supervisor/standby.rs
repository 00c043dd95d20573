//! The start of a supervised actor that must first get its global names.

use std::future::{pending, poll_fn};
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use cairn_model::io::TaskHandle;
use futures_util::future::BoxFuture;
use tokio::sync::Notify;

use crate::actor::cell::{AnyCell, Cell, Tenure};
use crate::actor::cluster::group;
use crate::actor::cluster::names;
use crate::actor::{Actor, Context, Error, ErrorKind, Exit, life, lock};

/// How long a supervisor waits for the cluster's first answer before it starts its next child.
const PATIENCE: Duration = Duration::from_secs(1);
/// The head start of nodes whose checks pass.
const UNREADY_DELAY: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

pub(super) struct Standby<A> {
    pub(super) factory: Arc<Mutex<dyn FnMut() -> A + Send>>,
    /// Of the start hook.
    pub(super) timeout: Duration,
}

impl<A: Actor> life::LateStart<A> for Standby<A> {
    fn start(self: Box<Self>, context: &mut Context<A>) -> BoxFuture<'_, Result<Box<A>, Exit>> {
        Box::pin(self.take_over(context))
    }
}

impl<A: Actor> Standby<A> {
    /// Waits for the names, creates the actor, and runs its start hook.
    async fn take_over(self: Box<Self>, context: &mut Context<A>) -> Result<Box<A>, Exit> {
        let cell = context.cell.clone();
        let clock = &cell.control.core.io.clock;
        let taken = Notify::new();
        let release_supervisor = async {
            let _ = clock.timeout(PATIENCE.min(self.timeout / 2), taken.notified()).await;
            let _aside = stand_aside(&cell);
            context.owned().started.take().into_iter().for_each(|started| drop(started.send(Ok(()))));
            pending().await
        };
        let acquired = async {
            acquire(cell.clone(), &taken).await.map_err(Exit::failed)?;
            match cell.mailbox.lease() {
                Some(lease) if !lease.wait(&**clock).await => Err(Exit::NodeLost),
                _ => Ok(()),
            }
        };
        cell.mailbox.set_busy(false);
        tokio::select! {
        biased;
        exit = poll_fn(|_| cell.mailbox.requested_stop().map_or(Poll::Pending, Poll::Ready)) => return Err(exit),
        acquired = acquired => acquired?,
        () = release_supervisor => {}
        }

        // A hand-over makes it a standby before this life begins.
        cell.mailbox.set_standby(false);
        cell.mailbox.set_busy(true);
        let control = &cell.control;
        let started = life::contain(&control.core, self.timeout, async {
            let mut actor = Box::new(lock(&self.factory)());
            actor.started(context).await.map(|()| actor)
        });
        let actor = started.await.map_err(|error| {
            if control.is_singleton() {
                let why = format!("the start of the singleton {} failed: {error}", control.name);
                control.core.note_failed_start(&control.name, control.scope().as_deref(), why.clone());
                control.note_start(Err(why));
                // Another node may do better.
                control.release_names();
            }
            Exit::failed(error)
        })?;
        control.core.forget_failed_start(&control.name);
        control.note_start(Ok(()));
        cell.control.with_names(|names| names.retain(|_, tenure| *tenure != Tenure::Contested));
        Ok(actor)
    }
}

/// Takes a standby out of its groups, and refuses its messages, until the result is dropped.
fn stand_aside<A: Actor>(cell: &Arc<Cell<A>>) -> TaskHandle {
    let cell = cell.clone();
    let set = move |is_standby| {
        cell.mailbox.set_standby(is_standby);
        group::set_standby(&cell.control, is_standby);
        if is_standby {
            cell.control.close_inlets();
        }
    };
    set(true);
    TaskHandle::new(move || set(false))
}

/// Takes the names in their order, so that two standbys cannot each hold what the other waits for.
async fn acquire(cell: Arc<dyn AnyCell>, taken: &Notify) -> Result<(), Error> {
    let control = cell.control();
    let core = &control.core;
    let directory = &core.cluster()?.directory;
    for (name, tenure) in control.awaited_names() {
        loop {
            if core.parts.has_failing_check() || !core.failed_starts().is_empty() {
                taken.notify_one();
                core.io.clock.sleep(UNREADY_DELAY).await;
            }
            if core.is_stopping() {
                return pending().await;
            }
            match names::register(core, &name, cell.clone(), tenure).await {
                Ok(()) if !control.awaited_names().contains_key(&name) => break,
                Ok(()) => {}
                Err(error) if error.kind() == ErrorKind::Taken && tenure == Tenure::Own => {
                    control.with_names(|names| names.insert(name, Tenure::Contested));
                    break;
                }
                Err(error) if error.kind() == ErrorKind::Taken => taken.notify_one(),
                Err(error) if matches!(error.kind(), ErrorKind::Invalid | ErrorKind::Denied) => return Err(error),
                Err(error) => core.warn(&format!("{} waits for the global name {name}: {error}", control.address())),
            }
            core.io.clock.sleep(RETRY_PAUSE).await;
            directory
                .wait(|cache| tenure == Tenure::Own || cache.names.get(&name).is_none_or(|node| **node == *core.name))
                .await;
        }
    }
    Ok(())
}
