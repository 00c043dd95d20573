//! The actor that supervises. Its children's cells belong to its own cell, so they outlast its restarts.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use cairn_model::rules::actor::check_name;
use cairn_model::time::Monotonic;
use tokio::sync::oneshot;

use super::{Child, Restart, Strategy, Supervisor};
use crate::actor::cell::{AnyCell, Duty, Tenure};
use crate::actor::mailbox::Manner;
use crate::actor::watch::Subject;
use crate::actor::{Actor, ActorError, Context, Down, Error, ErrorKind, Exit, Monitor, life};

pub(super) enum Order {
    Start(Child),
    Stop(String),
    /// The backoff of a round of restarts has passed.
    Resume(u64),
    /// Another node has reserved the name of the singleton in this place.
    HandOver(u64),
}

pub(super) struct Supervising {
    spec: Arc<Supervisor>,
    /// By their places, which are in the order of starting.
    slots: BTreeMap<u64, Slot>,
    by_monitor: BTreeMap<Monitor, u64>,
    /// The times and places of the restarts within the period.
    restarts: VecDeque<(Monotonic, u64)>,
    /// The last place, and the last round.
    places: u64,
    rounds: u64,
}

struct Slot {
    child: Arc<Child>,
    cell: Arc<dyn AnyCell>,
    is_dynamic: bool,
    state: State,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Running(Monitor),
    /// For this round of restarts.
    Waiting(u64),
    Stopped,
}

impl Supervising {
    pub(super) fn new(spec: Arc<Supervisor>) -> Self {
        let (slots, by_monitor, restarts, places, rounds) = Default::default();
        Self { spec, slots, by_monitor, restarts, places, rounds }
    }

    /// Gives a child a place and a cell, which takes its name and queues its messages.
    fn add(&mut self, child: Arc<Child>, is_dynamic: bool, context: &Context<Self>) -> Result<u64, Error> {
        self.places += 1;
        let cell = adopt(&child, self.places, context)?;
        self.slots.insert(self.places, Slot { child, cell, is_dynamic, state: State::Stopped });
        Ok(self.places)
    }

    async fn start(&mut self, place: u64, context: &mut Context<Self>) -> Result<(), Error> {
        let slot = self.slots.get_mut(&place).expect("it has a place");
        // An earlier life of this supervisor may have just killed it.
        slot.cell.control().ended().await;
        slot.cell = adopt(&slot.child, place, context)?;
        let name = &slot.cell.control().name;
        let monitor = context.watch(&Subject::Local(slot.cell.clone()), name.to_string());
        let (started, outcome) = oneshot::channel();
        // If the supervisor is killed meanwhile, so is the child.
        slot.state = State::Running(monitor);
        let (control, timeout) = (slot.cell.control(), slot.child.start_timeout);
        let scope = control.scope();
        // A singleton times its own start, to give up its name afterwards.
        let limit = timeout.filter(|_| !slot.child.is_singleton);
        let outcome = match slot.child.starter.start(started, timeout) {
            Ok(()) => tokio::select! {
                biased;
                outcome = life::await_start(&*slot.cell, outcome, limit) => outcome,
                // A supervisor is interrupted in its own child, and stops the others in order.
                error = control.core.interruption(scope.as_ref().map(|it| &*it.application)), if timeout.is_some() => {
                    Err(slot.cell.stop_within(Exit::failed(error), Manner::Kill, None).await)
                }
            },
            Err(error) => Err(Exit::failed(error)),
        };
        if let Err(exit) = outcome {
            slot.state = State::Stopped;
            context.demonitor(monitor);
            return Err(Error::new(ErrorKind::Failed, format!("the start of {name} {exit}")));
        }
        self.by_monitor.insert(monitor, place);
        Ok(())
    }

    async fn stop(&mut self, place: u64, manner: Manner, context: &mut Context<Self>) {
        let slot = self.slots.get_mut(&place).expect("it has a place");
        if let State::Running(monitor) = slot.state {
            context.demonitor(monitor);
            self.by_monitor.remove(&monitor);
            slot.cell.stop_within(Exit::Shutdown, manner, slot.child.stop_timeout).await;
        }
        slot.state = State::Stopped;
    }

    async fn stop_all(&mut self, manner: Manner, context: &mut Context<Self>) {
        let mut stops = Vec::new();
        for slot in self.slots.values().filter(|slot| slot.is_dynamic && self.spec.stops_in_parallel) {
            stops.push(slot.cell.stop_within(Exit::Shutdown, manner, slot.child.stop_timeout));
        }
        futures_util::future::join_all(stops).await;
        for place in self.slots.keys().rev().copied().collect::<Vec<_>>() {
            self.stop(place, manner, context).await;
            // Its successor on another node need not wait for the rest of the tree.
            if manner == Manner::Drain && context.cell.control.core.is_stopping() {
                let control = self.slots[&place].cell.control();
                // A handler that blocks its thread outlasts a kill.
                if !control.is_running() {
                    control.release_names();
                }
                control.seal();
            }
        }
    }

    /// Closes a stopped child's cell. Unless it `keeps_place` for a restart with its siblings, it is forgotten.
    fn retire(&mut self, place: u64, keeps_place: bool, context: &Context<Self>) {
        let cell = self.slots[&place].cell.clone();
        context.cell.control.forget(&Duty::Child(cell.control().name.clone()));
        cell.retire();
        if !keeps_place {
            self.slots.remove(&place);
        }
    }

    /// Restarts a child that has exited, with those that the strategy adds. A failed start counts as another exit.
    /// Without a `why`, the child is not at fault, and the restart does not count against the intensity.
    async fn restart(
        &mut self,
        mut place: u64,
        mut why: Option<String>,
        context: &mut Context<Self>,
    ) -> Result<(), ActorError> {
        let mut has_failed = false;
        loop {
            let delay = why.map_or(Ok(Duration::ZERO), |why| self.count_restart(place, &why, context))?;
            let affected = match self.spec.strategy {
                Strategy::OneForOne => place..=place,
                Strategy::OneForAll => 0..=u64::MAX,
                Strategy::RestForOne => place..=u64::MAX,
            };
            self.rounds += 1;
            for place in self.slots.range(affected).rev().map(|(place, _)| *place).collect::<Vec<_>>() {
                self.stop(place, Manner::Next, context).await;
                match self.slots.get_mut(&place).filter(|slot| slot.child.restart != Restart::Temporary) {
                    Some(slot) => slot.state = State::Waiting(self.rounds),
                    None => self.retire(place, false, context),
                }
            }
            // Slow starts may fail for ever without reaching the intensity, and a stop must get its turn between them.
            if std::mem::replace(&mut has_failed, true) || !delay.is_zero() {
                context.after(delay, Order::Resume(self.rounds));
                return Ok(());
            }
            let Some(failed) = self.resume(self.rounds, place, context).await else { return Ok(()) };
            (place, why) = (failed.0, Some(failed.1));
        }
    }

    /// Returns the backoff, or fails at one restart too many.
    fn count_restart(&mut self, place: u64, why: &str, context: &Context<Self>) -> Result<Duration, ActorError> {
        let Supervisor { restarts_max, period, backoff, .. } = *self.spec;
        let now = context.cell.control.core.io.clock.now();
        while self.restarts.pop_front_if(|(at, _)| now.since(*at) >= period).is_some() {}
        if self.restarts.len() >= restarts_max {
            return Err(ActorError::new(format_args!(
                "more than {restarts_max} restarts within {period:?}; last, {why}"
            )));
        }
        let earlier = self.restarts.iter().filter(|(_, other)| *other == place).count();
        self.restarts.push_back((now, place));
        Ok(backoff.nth(earlier as u32))
    }

    /// Starts the children of a round in order, and returns the first that fails. `hint` is one of them, or 0.
    async fn resume(&mut self, round: u64, hint: u64, context: &mut Context<Self>) -> Option<(u64, String)> {
        let places = if self.spec.strategy == Strategy::OneForOne && hint > 0 { hint..=hint } else { 0..=u64::MAX };
        let waiting = self.slots.range(places).filter(|(_, slot)| slot.state == State::Waiting(round));
        for place in waiting.map(|(place, _)| *place).collect::<Vec<_>>() {
            if let Err(error) = self.start(place, context).await {
                return Some((place, error.to_string()));
            }
        }
        None
    }

    /// Stops a singleton, and starts it as a standby. Its siblings go on, as they do beside any standby.
    async fn hand_over(&mut self, place: u64, context: &mut Context<Self>) -> Result<(), ActorError> {
        let Some(slot) = self.slots.get(&place).filter(|slot| slot.child.is_singleton) else { return Ok(()) };
        let cell = slot.cell.clone();
        let control = cell.control();
        // The order may have waited in the mailbox.
        let successor = control.core.cluster()?.directory.read(|cache| cache.reservations.get(&*control.name).cloned());
        if successor.is_none_or(|node| *node == *control.core.name) || !control.has_global_name() {
            return Ok(());
        }
        if !matches!(slot.state, State::Running(_)) {
            control.release_names();
            return Ok(());
        }
        sometimes!("a singleton was handed over for a trial");
        // Other nodes keep their messages for the next holder. Those for `name@node` would be stranded in a standby.
        cell.set_standby(true);
        control.close_inlets();
        self.stop(place, Manner::Drain, context).await;
        if control.is_running() {
            cell.set_standby(false);
            return Ok(());
        }
        control.release_names();
        match self.start(place, context).await {
            Ok(()) => Ok(()),
            Err(error) => self.restart(place, Some(error.to_string()), context).await,
        }
    }

    async fn start_dynamic(&mut self, child: Child, context: &mut Context<Self>) -> Result<String, Error> {
        let place = self.add(Arc::new(child), true, context)?;
        self.start(place, context).await.inspect_err(|_| self.retire(place, false, context))?;
        Ok(self.slots[&place].cell.control().name.to_string())
    }

    async fn remove(&mut self, name: &str, context: &mut Context<Self>) -> Result<String, Error> {
        let is_named = |place: &u64| self.slots.get(place).is_some_and(|slot| *slot.cell.control().name == *name);
        // A static child keeps its place after its cell has closed.
        let place = context.cell.control.core.find(name).and_then(|cell| cell.control().place());
        let found = place.into_iter().chain(1..=self.spec.children.len() as u64).find(is_named);
        let missing =
            || Error::new(ErrorKind::NotFound, format!("supervisor {} has no child {name:?}", self.spec.name));
        let place = found.ok_or_else(missing)?;
        self.stop(place, Manner::Drain, context).await;
        self.retire(place, false, context);
        Ok(name.into())
    }
}

fn adopt(child: &Child, place: u64, context: &Context<Supervising>) -> Result<Arc<dyn AnyCell>, Error> {
    let own = &context.cell.control;
    if child.is_singleton {
        own.core.cluster().and(check_name("name of a singleton", &child.name).map_err(Error::invalid))?;
    }
    let cell = child.starter.cell(&own.core, &child.name)?;
    if child.is_singleton {
        cell.control().with_names(|names| names.insert(child.name.clone(), Tenure::Singleton));
    }
    cell.control().set_supervisor(own.name.clone(), place, child.stop_timeout);
    cell.control().on_hand_over(super::hand_over);
    cell.control().set_scope(own.scope());
    let retired = cell.clone();
    own.on_close(Duty::Child(cell.control().name.clone()), move || retired.retire());
    Ok(cell)
}

impl Actor for Supervising {
    type Message = Order;
    type Reply = Result<String, Error>;

    async fn started(&mut self, context: &mut Context<Self>) -> Result<(), ActorError> {
        context.cell.control.mark_supervisor();
        // All names first, so that a child can find its later siblings.
        for child in &self.spec.clone().children {
            self.add(child.clone(), false, context)?;
        }
        for place in 1..=self.places {
            if let Err(error) = self.start(place, context).await {
                self.stop_all(Manner::Next, context).await;
                return Err(error.into());
            }
        }
        Ok(())
    }

    async fn handle(&mut self, order: Order, context: &mut Context<Self>) -> Result<Self::Reply, ActorError> {
        Ok(match order {
            Order::Start(child) => self.start_dynamic(child, context).await,
            Order::Stop(name) => self.remove(&name, context).await,
            Order::HandOver(place) => {
                self.hand_over(place, context).await?;
                Ok(String::new())
            }
            Order::Resume(round) => {
                if let Some((place, why)) = self.resume(round, 0, context).await {
                    self.restart(place, Some(why), context).await?;
                }
                Ok(String::new())
            }
        })
    }

    async fn down(&mut self, down: Down, context: &mut Context<Self>) -> Result<(), ActorError> {
        let Some(place) = down.monitor.and_then(|monitor| self.by_monitor.remove(&monitor)) else { return Ok(()) };
        let slot = self.slots.get_mut(&place).expect("a monitored child has a place");
        slot.state = State::Stopped;
        match (slot.child.restart, &down.exit, slot.is_dynamic) {
            // It was stuck, and a stop has given it up.
            _ if slot.cell.control().is_closed() => self.retire(place, false, context),
            (Restart::Temporary, ..) => self.retire(place, false, context),
            (Restart::Transient, Exit::Normal | Exit::Shutdown, is_dynamic) => self.retire(place, !is_dynamic, context),
            (_, Exit::NodeLost, _) => self.restart(place, None, context).await?,
            _ => self.restart(place, Some(format!("{} {}", down.address, down.exit)), context).await?,
        }
        Ok(())
    }

    async fn stopped(&mut self, _: &Exit, context: &mut Context<Self>) {
        // Before a restart, the children keep their messages for their next lives.
        let manner = if context.owned().is_draining { Manner::Drain } else { Manner::Next };
        self.stop_all(manner, context).await;
        for place in self.slots.iter().filter(|(_, slot)| slot.is_dynamic).map(|(place, _)| *place).collect::<Vec<_>>()
        {
            self.retire(place, false, context);
        }
    }
}

impl Drop for Supervising {
    /// A supervisor that is killed takes its children along.
    fn drop(&mut self) {
        for slot in self.slots.values().rev() {
            match slot.state {
                _ if slot.is_dynamic => slot.cell.retire(),
                State::Running(_) => slot.cell.stop(None, Exit::Killed, Manner::Kill),
                State::Waiting(_) | State::Stopped => {}
            }
        }
    }
}
