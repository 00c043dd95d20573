//! One lane: a window of admitted work, and start-time fair queuing of the rest (Goyal, Vin & Cheng, 1996). The caller
//! that was admitted for the least time goes next.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use cairn_model::ids::Term;
use cairn_model::limits::{ADMISSION_CALLER_BYTES, ADMISSION_LANE_BYTES, ADMISSION_WINDOW};

/// The least that a waiting command counts.
const WAITER_BYTES: u64 = 1024;

pub(super) struct Queue<T> {
    pub(super) term: Term,
    admitted: Duration,
    /// The virtual time: the turn of the command that was admitted last.
    now: Duration,
    bytes: u64,
    callers: BTreeMap<String, Line<T>>,
}

struct Line<T> {
    /// The virtual time at which its next command is due.
    turn: Duration,
    bytes: u64,
    waiting: VecDeque<(u64, T)>,
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self { term: Term(0), admitted: Duration::ZERO, now: Duration::ZERO, bytes: 0, callers: BTreeMap::new() }
    }
}

impl<T> Queue<T> {
    /// A new term empties the window, because what was sent to an earlier leader may never be answered.
    pub(super) fn note_term(&mut self, term: Term) {
        if term > self.term {
            self.term = term;
            self.admitted = Duration::ZERO;
        }
    }

    pub(super) fn admitted(&self) -> Duration {
        self.admitted
    }

    /// Admits a command if none waits and the window has space.
    pub(super) fn try_pass(&mut self, cost: Duration) -> bool {
        let passes = self.bytes == 0 && self.admitted < ADMISSION_WINDOW;
        if passes {
            self.admitted += cost;
            self.callers.clear();
        }
        passes
    }

    pub(super) fn release(&mut self, term: Term, cost: Duration) {
        if term == self.term {
            self.admitted -= cost;
        }
    }

    /// Frees the space of a caller's oldest commands for which nothing waits any more.
    pub(super) fn drop_abandoned(&mut self, caller: &str, is_abandoned: impl Fn(&T) -> bool) {
        let Some(line) = self.callers.get_mut(caller) else { return };
        while let Some((freed, _)) = line.waiting.pop_front_if(|(_, item)| is_abandoned(item)) {
            line.bytes -= freed;
            self.bytes -= freed;
        }
    }

    /// Whether too many commands wait to queue this one. Each caller can queue one, whatever the others do.
    pub(super) fn is_full(&self, caller: &str, bytes: u64) -> bool {
        let own = self.callers.get(caller).map_or(0, |line| line.bytes);
        own > 0 && (own + bytes > ADMISSION_CALLER_BYTES || self.bytes + bytes > ADMISSION_LANE_BYTES)
    }

    pub(super) fn push(&mut self, caller: &str, bytes: u64, item: T) {
        let bytes = bytes.max(WAITER_BYTES);
        let new = || Line { turn: self.now, bytes: 0, waiting: VecDeque::new() };
        let line = self.callers.entry(caller.into()).or_insert_with(new);
        line.waiting.push_back((bytes, item));
        line.bytes += bytes;
        self.bytes += bytes;
    }

    /// Admits the next command, if the window has space.
    pub(super) fn pop(&mut self, cost_of: impl Fn(&str, &T) -> Duration) -> Option<(T, Duration)> {
        if self.admitted >= ADMISSION_WINDOW {
            return None;
        }
        let (caller, line) =
            self.callers.iter_mut().filter(|(_, line)| line.bytes > 0).min_by_key(|(_, line)| line.turn)?;
        let (bytes, item) = line.waiting.pop_front()?;
        let cost = cost_of(caller, &item);
        line.bytes -= bytes;
        self.bytes -= bytes;
        self.now = line.turn;
        line.turn += cost;
        self.admitted += cost;
        // A caller that sends one costly command at a time keeps its debt. An idle one saves no credit.
        self.callers.retain(|_, line| line.bytes > 0 || line.turn > self.now);
        Some((item, cost))
    }

    pub(super) fn waiting(&self, caller: &str) -> u64 {
        self.callers.get(caller).map_or(0, |line| line.waiting.len() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callers_get_equal_time_whatever_they_send() {
        // Each caller's name, the milliseconds of a command, and how many it keeps waiting.
        let callers = [("flood", 10, 500), ("costly", 400, 1), ("light", 1, 2)];
        let mut queue = Queue::default();
        for (at, (name, _, count)) in callers.into_iter().enumerate() {
            (0..count).for_each(|_| queue.push(name, 0, at));
        }
        let mut got = [0_u64; 3];
        for _ in 0..10_000 {
            let (at, cost) = queue.pop(|_, at| Duration::from_millis(callers[*at].1)).unwrap();
            got[at] += callers[at].1;
            queue.push(callers[at].0, 0, at);
            queue.release(Term(0), cost);
        }
        assert!(got.iter().all(|time| time.abs_diff(got[2]) <= 400), "{got:?}");
    }

    #[test]
    fn a_full_window_opens_with_a_new_term_and_not_with_a_late_release() {
        let mut queue = Queue::default();
        assert!(queue.try_pass(ADMISSION_WINDOW * 9) && !queue.try_pass(Duration::ZERO));
        (0..2).for_each(|_| queue.push("a", 0, ()));
        queue.note_term(Term(1));
        assert!(!queue.try_pass(Duration::ZERO) && queue.pop(|_, ()| ADMISSION_WINDOW).is_some());
        queue.release(Term(0), ADMISSION_WINDOW * 9);
        assert!(queue.pop(|_, ()| ADMISSION_WINDOW).is_none());
    }

    #[test]
    fn a_flood_fills_only_its_own_line() {
        let mut queue = Queue::default();
        for name in ["a", "b", "c"] {
            while !queue.is_full(name, 1 << 20) {
                queue.push(name, 1 << 20, ());
            }
        }
        assert_eq!(["a", "b", "c"].map(|name| queue.waiting(name)), [128, 128, 1]);
        queue.drop_abandoned("a", |()| true);
        assert!(!queue.is_full("c", 1 << 20));
    }
}
