//! A cell's ties: its watchers, global names, duties and routes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cairn_model::rules::actor::ActorAddress;
use tokio::sync::oneshot;

use super::{Control, Duty, Tenure, Ties, Watcher};
use crate::actor::inlet::{Inlet, Source};
use crate::actor::life::STOP_TIMEOUT;
use crate::actor::scope::Scope;
use crate::actor::{Exit, lock};

impl Control {
    pub(in crate::actor) fn address(&self) -> String {
        if self.is_virtual() { self.name.to_string() } else { format!("{}@{}", self.name, self.core.name) }
    }

    pub(in crate::actor) fn is_virtual(&self) -> bool {
        self.name.contains('/')
    }

    pub(in crate::actor) fn is_closed(&self) -> bool {
        lock(&self.status).is_closed
    }

    /// How its last life has ended, once no other will follow.
    pub(in crate::actor) fn final_exit(&self) -> Option<Exit> {
        self.if_tied(|ties| ties.last_exit.clone()).filter(|_| self.is_closed())
    }

    pub(in crate::actor) fn is_running(&self) -> bool {
        lock(&self.status).is_running
    }

    /// Its place among its supervisor's children.
    pub(in crate::actor) fn place(&self) -> Option<u64> {
        self.if_tied(|ties| Some(ties.supervisor.as_ref()?.1))
    }

    /// Its supervisor's name, and its place there.
    pub(in crate::actor) fn supervisor(&self) -> Option<(Arc<str>, u64)> {
        self.if_tied(|ties| ties.supervisor.clone())
    }

    /// After how long a stop kills it.
    pub(in crate::actor) fn stop_timeout(&self) -> Duration {
        self.if_tied(|ties| ties.stop_timeout).unwrap_or(STOP_TIMEOUT)
    }

    /// The outcome of a singleton's last start on this node.
    pub(in crate::actor) fn last_start(&self) -> Option<Result<(), String>> {
        self.if_tied(|ties| ties.last_start.clone())
    }

    pub(in crate::actor) fn note_start(&self, outcome: Result<(), String>) {
        self.with_ties(|ties| ties.last_start = Some(outcome));
    }

    pub(in crate::actor) fn forget_failed_start(&self) {
        self.if_tied(|ties| ties.last_start.take_if(|outcome| outcome.is_err()));
    }

    pub(in crate::actor) fn with_names<T>(&self, work: impl FnOnce(&mut BTreeMap<String, Tenure>) -> T) -> T {
        self.with_ties(|ties| work(&mut ties.names))
    }

    /// The global names that it needs, and does not hold.
    pub(in crate::actor) fn awaited_names(&self) -> BTreeMap<String, Tenure> {
        let lacking = self.if_tied(|Ties { names, on_close, .. }| {
            Some(
                names
                    .clone()
                    .into_iter()
                    .filter(|(name, _)| !on_close.contains_key(&Duty::Name(name.clone())))
                    .collect(),
            )
        });
        lacking.unwrap_or_default()
    }

    pub(in crate::actor) fn is_singleton(&self) -> bool {
        self.if_tied(|ties| Some(ties.names.values().any(|it| *it == Tenure::Singleton))).unwrap_or(false)
    }

    pub(in crate::actor) fn release_names(&self) {
        let is_name = |duty: &Duty, _: &mut _| matches!(duty, Duty::Name(_));
        let names: Vec<_> = self.with_ties(|ties| ties.on_close.extract_if(.., is_name).collect());
        names.into_iter().for_each(|(_, release)| release());
    }

    fn with_ties<T>(&self, work: impl FnOnce(&mut Ties) -> T) -> T {
        work(lock(&self.status).ties.get_or_insert_default())
    }

    fn if_tied<T>(&self, work: impl FnOnce(&mut Ties) -> Option<T>) -> Option<T> {
        work(lock(&self.status).ties.as_deref_mut()?)
    }

    pub(in crate::actor) fn set_running(&self) {
        let mut status = lock(&self.status);
        (status.is_running, status.traps_exits) = (true, false);
    }

    pub(in crate::actor) fn set_supervisor(&self, name: Arc<str>, order: u64, stop_timeout: Option<Duration>) {
        lock(&self.status).is_supervised = true;
        self.with_ties(|ties| {
            ties.supervisor = Some((name, order));
            ties.stop_timeout = stop_timeout;
        });
    }

    pub(in crate::actor) fn mark_supervisor(&self) {
        lock(&self.status).is_supervisor = true;
    }

    pub(in crate::actor) fn is_supervisor(&self) -> bool {
        lock(&self.status).is_supervisor
    }

    pub(in crate::actor) fn on_hand_over(&self, hand_over: fn(&Self)) {
        self.with_ties(|ties| ties.hand_over = Some(hand_over));
    }

    /// Has a singleton give its name to the node that has reserved it.
    pub(in crate::actor) fn hand_over(&self) {
        if let Some(hand_over) = self.if_tied(|ties| ties.hand_over) {
            hand_over(self);
        }
    }

    pub(in crate::actor) fn set_traps_exits(&self, traps: bool) {
        lock(&self.status).traps_exits = traps;
    }

    pub(in crate::actor) fn scope(&self) -> Option<Arc<Scope>> {
        self.if_tied(|ties| ties.scope.clone())
    }

    pub(in crate::actor) fn set_scope(&self, scope: Option<Arc<Scope>>) {
        if scope.is_some() {
            self.with_ties(|ties| ties.scope = scope);
        }
    }

    /// Adds a watcher. On a closed cell it is called at once.
    pub(in crate::actor) fn watch(&self, key: u64, watcher: Watcher) {
        let mut status = lock(&self.status);
        let is_over = status.is_closed && !status.is_running;
        let ties = status.ties.get_or_insert_default();
        if !is_over {
            ties.watchers.insert(key, watcher);
            return;
        }
        let exit = ties.last_exit.clone().unwrap_or(Exit::NoActor);
        drop(status);
        (watcher.notice)(Some(exit));
    }

    /// Resolves when the current life has ended, at once if there is none.
    pub(in crate::actor) fn ended(&self) -> impl Future<Output = Exit> + use<> {
        let (sender, ended) = oneshot::channel();
        let mut status = lock(&self.status);
        let is_running = status.is_running;
        let ties = status.ties.get_or_insert_default();
        match is_running {
            true => {
                let notice = Box::new(move |exit| drop(sender.send(exit)));
                ties.watchers.insert(self.core.number(), Watcher { link: None, notice });
            }
            false => drop(sender.send(ties.last_exit.clone())),
        }
        async { ended.await.ok().flatten().unwrap_or(Exit::NoActor) }
    }

    pub(in crate::actor) fn unwatch(&self, key: u64) -> Option<Watcher> {
        self.if_tied(|ties| ties.watchers.remove(&key))
    }

    pub(in crate::actor) fn has_links(&self) -> bool {
        self.if_tied(|ties| Some(ties.watchers.values().any(|it| it.link.is_some()))).unwrap_or(false)
    }

    /// Whether an outbox of this node has letters for it.
    pub(super) fn has_local_letters(&self) -> bool {
        let Some(membership) = &self.core.membership else { return false };
        let names: Vec<_> = self.with_names(|names| names.keys().cloned().map(ActorAddress::Global).collect());
        names
            .into_iter()
            .chain(ActorAddress::parse(&self.name, Some(&self.core.name)))
            .any(|it| membership.has_letters(&it))
    }

    /// The keys of its links to an address.
    pub(in crate::actor) fn links_to(&self, address: &str) -> Vec<u64> {
        let is_meant = |(_, watcher): &(&u64, &Watcher)| watcher.link.as_deref() == Some(address);
        self.if_tied(|ties| Some(ties.watchers.iter().filter(is_meant).map(|(key, _)| *key).collect()))
            .unwrap_or_default()
    }

    /// Runs `release` when the cell closes, at once if it has.
    pub(in crate::actor) fn on_close(&self, duty: Duty, release: impl FnOnce() + Send + 'static) {
        let mut status = lock(&self.status);
        if status.is_closed {
            drop(status);
            return release();
        }
        let before = status.ties.get_or_insert_default().on_close.insert(duty, Box::new(release));
        drop(status);
        drop(before);
    }

    pub(in crate::actor) fn forget(&self, duty: &Duty) {
        drop(self.if_tied(|ties| ties.on_close.remove(duty)));
    }

    pub(in crate::actor) fn has_global_name(&self) -> bool {
        self.if_tied(|ties| Some(matches!(ties.on_close.keys().next()?, Duty::Name(_)))).unwrap_or(false)
    }

    /// False if the cell takes no more routes.
    pub(in crate::actor) fn add_inlet(&self, inlet: &Arc<Inlet>) -> bool {
        let mut status = lock(&self.status);
        let is_open = !(status.is_sealed || status.refuses_movable && inlet.source == Source::Movable);
        if is_open {
            status.ties.get_or_insert_default().inlets.insert(inlet.key, inlet.clone());
        }
        is_open
    }

    pub(in crate::actor) fn remove_inlet(&self, inlet: &Inlet) {
        drop(self.if_tied(|ties| ties.inlets.remove(&inlet.key)));
    }

    /// Closes all routes. Their senders get back what was not handled, and look the address up again.
    pub(in crate::actor) fn close_inlets(&self) {
        let inlets = self.if_tied(|ties| Some(std::mem::take(&mut ties.inlets))).unwrap_or_default();
        inlets.values().for_each(|inlet| inlet.close(None));
    }

    /// Gives back what is queued for its groups, if they all have other members.
    pub(in crate::actor) fn give_back(&self) {
        let Some(membership) = &self.core.membership else { return };
        let (groups, inlets): (Vec<_>, Vec<_>) = self
            .if_tied(|ties| {
                let groups = ties
                    .on_close
                    .keys()
                    .filter_map(|duty| if let Duty::Group(group) = duty { Some(group.clone()) } else { None });
                Some((groups.collect(), ties.inlets.values().cloned().collect()))
            })
            .unwrap_or_default();
        if !groups.is_empty() && membership.have_members(&groups) {
            inlets.iter().for_each(|inlet| inlet.give_back());
        }
    }

    pub(in crate::actor) fn has_direct_callers(&self) -> bool {
        self.if_tied(|ties| Some(ties.inlets.values().any(|it| it.source == Source::Direct))).unwrap_or(false)
    }

    /// Has other nodes keep their messages to its global names, or its virtual address, for the next holder.
    pub(in crate::actor) fn refuse_movable(&self) {
        lock(&self.status).refuses_movable = true;
        let inlets = self
            .if_tied(|ties| Some(ties.inlets.extract_if(.., |_, it| it.source == Source::Movable).collect::<Vec<_>>()));
        inlets.into_iter().flatten().for_each(|(_, inlet)| inlet.close(None));
    }

    /// Closes all routes, and refuses new ones.
    pub(in crate::actor) fn seal(&self) {
        lock(&self.status).is_sealed = true;
        self.close_inlets();
    }
}
