//! Model clients: each runs one operation at a time, against a member that can accept it.

use std::time::Duration;

use cairn_model::ids::Index;
use cairn_model::time::ClusterTime;
use tokio::sync::oneshot;

use super::checks::Operation;
use super::{Event, Model};
use crate::cluster::CLIENT_TIMEOUT;
use crate::plan::fault::Place;
use crate::run::Verdict;

/// The maximum delay before a refused operation is retried.
const RETRY_MAX: Duration = Duration::from_millis(200);

/// A model client.
#[derive(Default)]
pub struct Client {
    /// Operations left to start. The extra client that probes recovery never runs out.
    pub left: u64,
    /// Counts the client's steps, so that stale wake-up events are ignored.
    turn: u64,
    operation: Option<(Operation, Duration)>,
    /// A member accepted the current operation, so it may take effect.
    is_taken: bool,
}

impl Client {
    /// Creates a client that runs `left` operations.
    pub fn new(left: u64) -> Self {
        Self { left, ..Self::default() }
    }
}

impl Model {
    /// Steps a client: retries its current operation or starts the next.
    pub(super) fn serve(&mut self, client: usize, turn: u64) -> Result<(), Verdict> {
        let Client { left, turn: current, operation, is_taken } = &mut self.clients[client];
        if *current != turn {
            return Ok(());
        }
        *current += 1;
        // The operation timed out. If a member accepted it, it may still take effect.
        if let Some((given_up, _)) = operation.take_if(|(_, deadline)| *is_taken || *deadline <= self.now)
            && !*is_taken
        {
            self.not_done.push(given_up.number);
        }
        if operation.is_none() {
            if *left == 0 {
                return Ok(());
            }
            *left -= 1;
            self.operations += 1;
            let writes = self.choices.chance(600) || client >= self.plan.clients;
            *operation = Some((self.checks.begin(self.operations, writes), self.now + CLIENT_TIMEOUT));
        }
        let Some((operation, deadline)) = *operation else { return Ok(()) };
        let asked = self.ask(client, operation);
        let client_now = &mut self.clients[client];
        client_now.is_taken = asked.is_some();
        let (turn, wait) = match asked {
            Some(_) => (client_now.turn, deadline.saturating_sub(self.now)),
            None => (client_now.turn, Duration::from_micros(self.choices.range(1_000, RETRY_MAX.as_micros() as u64))),
        };
        self.after(wait, Event::Client(client, turn));
        asked.map_or(Ok(()), |place| self.go_on(place))
    }

    /// Submits an operation to a random usable member. Returns that member's place if it accepted.
    fn ask(&mut self, client: usize, operation: Operation) -> Option<Place> {
        let reached: Vec<Place> = self.running().map(|(place, _)| place).collect();
        let usable = |place: &Place| {
            self.asked.as_ref().is_none_or(|asked| asked.contains(place))
                && self.hosts[*place].paused == 0
                && self.member(*place).is_some_and(|member| !operation.writes || member.core.leads())
        };
        let usable: Vec<Place> = reached.into_iter().filter(usable).collect();
        if usable.is_empty() {
            return None;
        }
        let place = *self.choices.pick(&usable);
        let member = self.hosts[place].member.as_mut()?;
        if operation.writes {
            let stamp = ClusterTime(self.now.as_millis() as u64);
            let mut command = operation.number.to_le_bytes().to_vec();
            command.resize(self.plan.value_bytes.max(command.len()), 0);
            let (index, term) = member.core.propose(stamp, vec![command.into()]).ok()?;
            member.writers.insert(index, (term, client, operation));
        } else {
            let (reader, answer) = oneshot::channel();
            member.reads.add(reader);
            member.readers.push((client, operation, answer));
        }
        Some(place)
    }

    pub(super) fn answer_readers(&mut self, place: Place) {
        let Some(member) = &mut self.hosts[place].member else { return };
        let mut answers = Vec::new();
        member.readers.retain_mut(|(client, operation, answer)| match answer.try_recv() {
            Ok(index) => {
                answers.push((*client, *operation, index));
                false
            }
            Err(error) => error == oneshot::error::TryRecvError::Empty,
        });
        answers.into_iter().for_each(|(client, operation, index)| self.answer(client, operation, Some(index)));
    }

    /// Handles a reply, which may arrive after the client timed out. `index` is `None` if another entry superseded the
    /// operation.
    pub(super) fn answer(&mut self, number: usize, operation: Operation, index: Option<Index>) {
        match index {
            Some(index) => self.checks.on_answer(operation, index),
            None => self.not_done.push(operation.number),
        }
        let client = &mut self.clients[number];
        if client.operation.is_none_or(|(current, _)| current.number != operation.number) {
            return;
        }
        self.answered += 1;
        client.operation = None;
        client.turn += 1;
        if number >= self.plan.clients {
            self.served = index.or(self.served);
        }
        let pause = Duration::from_micros(self.choices.range(0, self.plan.pause.as_micros() as u64 + 1));
        let next = Event::Client(number, client.turn);
        self.after(pause, next);
    }
}
