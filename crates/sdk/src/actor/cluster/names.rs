//! Global names: one actor in the whole cluster has each.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use cairn_model::proto::v1::actor_claim::Kind;
use cairn_model::rules::actor::check_name;
use tokio::sync::oneshot;

use super::publisher::{self, Publisher, claim_of};
use super::registration::Registration;
use crate::actor::cell::{AnyCell, Duty, Tenure};
use crate::actor::mailbox::Manner;
use crate::actor::system::Core;
use crate::actor::{ActorRef, Error, ErrorKind, Exit, Remote, System, life, lock};

/// The names that one incarnation holds or has asked for.
#[derive(Default)]
pub(in crate::actor) struct Names(Mutex<BTreeMap<String, Held>>);

struct Held {
    cell: Arc<dyn AnyCell>,
    is_committed: bool,
}

impl Names {
    pub(in crate::actor) fn holder(&self, name: &str) -> Option<Arc<dyn AnyCell>> {
        lock(&self.0).get(name).filter(|held| held.is_committed).map(|held| held.cell.clone())
    }

    /// Whether the node has asked for a name, and does not know the answer yet.
    pub(in crate::actor) fn is_pending(&self, name: &str) -> bool {
        lock(&self.0).get(name).is_some_and(|held| !held.is_committed)
    }

    /// Kills all holders, and releases their names.
    pub(super) fn give_up(&self, publisher: &Publisher) {
        let names: Vec<String> = lock(&self.0).keys().cloned().collect();
        for (cell, name) in names.iter().filter_map(|name| Some((self.holder(name)?, name))) {
            let control = cell.control();
            control.core.warn(&format!(
                "{} loses the global name {name} with its node's lease, and is killed",
                control.address()
            ));
            // First, so that a restart finds the name missing.
            control.forget(&Duty::Name(name.clone()));
            cell.stop(None, Exit::NodeLost, Manner::Kill);
            drop(self.release(name, publisher));
        }
    }

    fn release(&self, name: &str, publisher: &Publisher) -> Option<impl Future<Output = Result<u64, Error>> + use<>> {
        let cell = self.holder(name)?;
        // Queued messages go back to their senders, which find the next holder.
        cell.control().close_inlets();
        let mut names = lock(&self.0);
        names.remove(name)?;
        let released = publisher.release(claim_of(Kind::Name, name, &cell.control().name));
        drop(names);
        cell.control().close_inlets();
        cell.control().forget(&Duty::Name(name.into()));
        if !cell.control().has_global_name() {
            cell.set_lease(None);
        }
        Some(released)
    }
}

impl System {
    /// Makes an actor of this node reachable as `name@global`, until it has stopped for good.
    ///
    /// When the node's lease ends by its own clock, the actor is killed with [`Exit::NodeLost`], before another node can
    /// get the name. A frozen process may still finish one handler after that. Its supervisor restarts it when it has the
    /// name again. An actor that has registered itself also restarts if another has the name, unless its start hook then fails.
    ///
    /// # Errors
    /// `Taken` if another actor has the name; to take over later, use [`Child::singleton`](crate::actor::Child::singleton).
    /// `Unavailable` or `Unknown` without an
    /// answer from the cluster, and `Full` while it has no space: try again later. `Denied` without the permission.
    pub async fn register_global<A: Remote>(&self, name: &str, actor: &ActorRef<A>) -> Result<(), Error> {
        check_name("global name", name).map_err(Error::invalid)?;
        let cell = self.0.reachable(actor)?;
        let tenure = if life::is_current(cell.control()) { Tenure::Own } else { Tenure::Given };
        register(&self.0, name, cell, tenure).await
    }

    /// Gives up a global name that an actor of this node has. False if none has; one that has lost it
    /// and waits for it then restarts without it.
    ///
    /// # Errors
    /// `Unknown` after the timeout; the name is still released. `Invalid` for a singleton.
    pub async fn unregister_global(&self, name: &str) -> Result<bool, Error> {
        let registration = self.0.cluster()?.registration()?;
        if let Some(cell) = registration.names.holder(name) {
            if cell.control().with_names(|names| names.get(name) == Some(&Tenure::Singleton)) {
                return Err(Error::invalid(format!(
                    "{name} is a singleton, and keeps its name while it runs: use stop_child"
                )));
            }
            cell.control().with_names(|names| names.remove(name));
        } else {
            let waits = |cell: &&Arc<dyn AnyCell>| {
                cell.control().awaited_names().get(name).is_some_and(|it| *it != Tenure::Singleton)
            };
            for standby in self.0.cells().iter().filter(waits) {
                standby.control().with_names(|names| names.remove(name));
                standby.stop(None, Exit::NodeLost, Manner::Kill);
            }
        }
        let Some(released) = registration.names.release(name, &registration.publisher) else { return Ok(false) };
        publisher::within(&self.0, released).await.map(|_| true)
    }
}

pub(in crate::actor) async fn register(
    core: &Core,
    name: &str,
    cell: Arc<dyn AnyCell>,
    tenure: Tenure,
) -> Result<(), Error> {
    core.check_reachable(&*cell)?;
    let registration = core.cluster()?.await_registration(core).await?;
    {
        let mut names = lock(&registration.names.0);
        match names.get(name) {
            Some(held) if held.cell.control().name != cell.control().name => {
                return Err(Error::new(
                    ErrorKind::Taken,
                    format!("{name} is held by {}", held.cell.control().address()),
                ));
            }
            Some(Held { is_committed: true, .. }) => return Ok(()),
            Some(_) => return Err(Error::unknown(format_args!("an earlier registration of {name} is under way"))),
            None => names.insert(name.into(), Held { cell: cell.clone(), is_committed: false }),
        };
    }
    let ((sender, outcome), shared) = (oneshot::channel(), registration.clone());
    let (claim, name) = (claim_of(Kind::Name, name, &cell.control().name), name.to_owned());
    registration.publisher.claim(claim, move |result| {
        match &result {
            Ok(_) => commit(shared, name, &cell, tenure),
            Err(_) => drop(lock(&shared.names.0).remove(&name)),
        }
        let _ = sender.send(result.map(drop));
    });
    publisher::within(core, async { outcome.await.unwrap_or_else(|_| Err(publisher::lost())) }).await
}

fn commit(registration: Arc<Registration>, name: String, cell: &Arc<dyn AnyCell>, tenure: Tenure) {
    cell.set_lease(Some(registration.lease.clone()));
    lock(&registration.names.0).insert(name.clone(), Held { cell: cell.clone(), is_committed: true });
    let held = name.clone();
    cell.control().on_close(Duty::Name(name.clone()), move || {
        drop(registration.names.release(&name, &registration.publisher));
    });
    let tenure = if tenure == Tenure::Contested { Tenure::Given } else { tenure };
    cell.control().with_names(|names| names.insert(held, tenure));
}
