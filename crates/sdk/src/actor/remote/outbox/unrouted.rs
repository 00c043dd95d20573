//! What becomes of letters while their outbox has no route.

use std::sync::Arc;
use std::time::Duration;

use cairn_model::rules::actor::ActorAddress;
use cairn_model::time::Monotonic;

use super::{Letter, Outbox};
use crate::actor::cluster::rotation;
use crate::actor::{Error, ErrorKind, lock};

/// How long groups pass over a member after an attempt to reach it has failed.
const PASSED_OVER: Duration = Duration::from_secs(2);
/// How long exits wait for letters to an address whose node is not known yet.
const SEARCH_PATIENCE: Duration = Duration::from_secs(1);

impl Letter {
    fn is_awaited(&self) -> bool {
        self.waiter.as_ref().is_some_and(|slot| Arc::strong_count(slot) > 1)
    }
}

impl Outbox {
    /// Stamps the waiting letters, and returns the last known node. `None` ends the search: there is nothing to do.
    pub(in crate::actor) fn next_search(&self, deadline: Monotonic) -> Option<Option<String>> {
        let mut state = lock(&self.state);
        state.remove_unsent(|letter| letter.waiter.as_ref().is_some_and(|slot| slot.has_ended()));
        state.unsent.iter_mut().for_each(|letter| letter.deadline = letter.deadline.or(Some(deadline)));
        state.is_resolving = state.route.is_none() && !state.unsent.is_empty();
        self.room.notify_one();
        self.note_backlog(&mut state);
        state.searched_since = state.searched_since.or(Some(self.core.io.clock.now())).filter(|_| state.is_resolving);
        state.is_resolving.then(|| state.node.clone())
    }

    /// Notes why there is no route, and drops the letters that no caller waits for and whose time is up.
    pub(in crate::actor) fn note(&self, trouble: Error, now: Monotonic) {
        lock(&self.state).trouble = Some(trouble);

        self.fail(&self.unreached(self.core.timeout), |it| !it.is_awaited() && it.deadline.is_some_and(|at| at <= now));
    }

    /// Notes that the address has had an actor, and may get another.
    pub(in crate::actor) fn expect_actor(&self) {
        lock(&self.state).expects_actor = true;
    }

    /// Fails the calls that the last attempt was made for. Accepted letters wait for a successor until their deadline,
    /// because no caller could send them again. True if any do.
    pub(in crate::actor) fn give_up(&self, error: Error, now: Monotonic) -> bool {
        let may_pass = lock(&self.state).expects_actor
            && matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Failed | ErrorKind::Full);
        self.fail(&error, |it| {
            it.deadline.is_some_and(|at| !may_pass || it.mode.is_none() || it.is_awaited() || at <= now)
        });
        let mut state = lock(&self.state);
        state.trouble = Some(error);
        state.unsent.iter().any(|letter| letter.deadline.is_some())
    }

    pub(super) fn fail(&self, error: &Error, is_meant: impl Fn(&Letter) -> bool) {
        let error = error.clone().undelivered();
        let mut failed = lock(&self.state).remove_unsent(is_meant);
        failed.retain(|letter| {
            let is_dead = !letter.is_awaited() && letter.waiter.as_ref().is_none_or(|slot| !slot.has_ended());
            letter.waiter.iter().for_each(|slot| slot.answer(Err(error.clone())));
            is_dead && letter.mode.is_some()
        });
        self.drop_letters(&error, failed);
    }

    pub(super) fn drop_letters(&self, error: &Error, letters: impl IntoIterator<Item = Letter>) {
        self.core.drop_letters(&self.address.to_string(), error, letters.into_iter().map(|it| Some(it.json)));
    }

    pub(in crate::actor) fn is_passed_over(&self) -> bool {
        lock(&self.state).passed_over_until.is_some_and(|until| self.core.io.clock.now() < until)
    }

    /// Marks the address as unreachable, and gives the letters that any member of a group may have to other members.
    pub(in crate::actor) fn pass_over(&self) {
        let movable: Vec<_> = {
            let mut state = lock(&self.state);
            state.passed_over_until = Some(self.core.io.clock.now() + PASSED_OVER);
            state.unsent.iter().filter_map(|it| Some((it.number, it.group.clone()?))).collect()
        };
        for (number, group) in movable {
            let Some(other) = rotation::substitute(&self.core, &group) else { continue };
            let mut state = lock(&self.state);
            let at = state.unsent.iter().position(|it| it.number == number);
            let Some(letter) = at.and_then(|at| state.unsent.remove(at)) else { continue };
            state.bytes -= letter.json.len();
            drop(state);
            // It needs no room there: the node holds no more letters than before.
            other.push(&mut lock(&other.state), letter);
        }
    }

    /// Whether a tell up to the number `last` is unsent, and is about to go to `node`.
    pub(in crate::actor) fn is_sending(&self, last: u64, node: &str) -> bool {
        let state = lock(&self.state);
        if !state.unsent.iter().any(|it| it.number <= last && !it.is_awaited()) {
            return false;
        }
        match &self.address {
            ActorAddress::Named { node: own, .. } => own == node && state.trouble.is_none(),
            _ if state.is_open() => state.node.as_deref() == Some(node),
            _ => state.searched_since.is_none_or(|at| self.core.io.clock.now().since(at) < SEARCH_PATIENCE),
        }
    }
}
