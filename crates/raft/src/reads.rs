//! Linearizable reads: batched read-index rounds, and the leader lease that avoids them.
//!
//! The lease depends on the [core](crate::core)'s leader stickiness: a member that has heard from a leader supports no
//! other candidate for an election timeout. That timeout is configured per member, but is at least
//! [`ELECTION_TIMEOUT_MIN`]. So once a quorum confirms a round, no other leader can be elected for that long after the
//! round was **sent**, by the responders' clocks. The lease is shortened to allow for a clock drift of
//! [`CLOCK_DRIFT_PPM_MAX`]. It ends with the term or a membership change, and a leadership transfer disables it for the
//! rest of the term.
//!
//! With up to three voters, a follower's read needs neither a round nor a lease, because that follower and the leader
//! are a quorum. The leader is in its term when it answers, and the follower drops an answer from a term before its own.
//! So neither had voted in a later term when the read began, and no later leader existed then.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cairn_model::ids::{Incarnation, Index, NodeId, Term};
use cairn_model::limits::{CLOCK_DRIFT_PPM_MAX, ELECTION_TIMEOUT_MIN, READS_PENDING_MAX, TICK};
use cairn_model::time::Monotonic;
use raft::eraftpb::{Message, MessageType};
use tokio::sync::oneshot;

use crate::core::{Core, Reign};
use crate::manager::Observer;
use crate::validate::InvalidMessage;

/// The initial and the maximum timeout of a read-index round.
const PATIENCE_MIN: Duration = Duration::from_millis(2 * TICK.as_millis() as u64);
const PATIENCE_MAX: Duration = Duration::from_secs(2);

/// A waiting read. It receives the applied index once that has reached the read index.
pub type Reader = oneshot::Sender<Index>;

/// A read-index round in flight.
struct Round {
    asked: Monotonic,
    /// The scope of the lease that this round would grant, if this member was leader when it was sent.
    reign: Option<Reign>,
    readers: Vec<Reader>,
}

/// A leader lease: no other member can lead before `until`.
#[derive(Clone, Copy)]
struct Lease {
    reign: Reign,
    until: Monotonic,
}

/// The reads of one member.
pub struct Reads {
    /// Tags each round, so that responses meant for an earlier incarnation are ignored.
    life: (NodeId, Incarnation),
    /// Notified whenever a read relies on the lease.
    observer: Arc<dyn Observer>,
    /// Reads that wait for the next round.
    waiting: Vec<Reader>,
    /// Rounds in flight, by the counter in their context.
    rounds: BTreeMap<u64, Round>,
    /// Confirmed, and waiting for the state to apply the index.
    confirmed: BTreeMap<Index, Vec<Reader>>,
    counter: u64,
    /// The term of the last committed entry when the rounds in flight began.
    term: Term,
    /// Whether this member knew a leader then.
    has_leader: bool,
    /// The timeout after which a round is retried. It backs off, or no round would complete on a high-latency network.
    patience: Duration,
    /// The lease's duration from the start of a round; `None` if lease reads are disabled.
    span: Option<Duration>,
    lease: Option<Lease>,
    /// Whether there was a read since the last renewal check.
    wanted: bool,
}

/// The lease's duration from the start of a round, by the leader's clock. One tick is subtracted, because a follower's
/// first tick may come at once.
pub fn lease_span() -> Duration {
    let million = 1_000_000;
    let least = ELECTION_TIMEOUT_MIN - TICK;
    least * (million - CLOCK_DRIFT_PPM_MAX as u32) / (million + CLOCK_DRIFT_PPM_MAX as u32)
}

impl Reads {
    /// Starts with no pending reads. `span` is the lease's duration; `None` disables lease reads.
    pub fn new(life: (NodeId, Incarnation), span: Option<Duration>, observer: Arc<dyn Observer>) -> Self {
        Self {
            life,
            observer,
            waiting: Vec::new(),
            rounds: BTreeMap::new(),
            confirmed: BTreeMap::new(),
            counter: 0,
            term: Term(0),
            has_leader: false,
            patience: PATIENCE_MIN,
            span,
            lease: None,
            wanted: false,
        }
    }

    /// Queues a read. If too many are pending it is dropped, which its caller reports as busy.
    pub fn add(&mut self, reader: Reader) {
        let asked = self.rounds.values().map(|round| round.readers.len());
        let pending = self.waiting.len() + asked.chain(self.confirmed.values().map(Vec::len)).sum::<usize>();
        if pending < READS_PENDING_MAX {
            self.waiting.push(reader);
        }
    }

    /// Confirms the queued reads under the lease, or starts a read-index round for them.
    pub fn answer(&mut self, core: &mut Core, now: Monotonic) {
        if self.waiting.is_empty() && self.rounds.is_empty() {
            return;
        }
        self.follow_leader(core.committed_term(), core.has_leader());
        if self.waiting.is_empty() {
            return;
        }
        if self.has_lease(core, now) {
            sometimes!("something was read under a lease");
            self.confirmed.entry(core.committed()).or_default().append(&mut self.waiting);
            self.on_applied(core.applied());
        } else if let Some(number) = self.ask(core.reign(), now) {
            self.send(core, number);
        }
    }

    /// Steps a peer's message. A read-index request is answered directly if the lease is valid, or if the leader and its
    /// sender are a quorum.
    ///
    /// # Errors
    /// It is malformed; nothing has changed.
    pub fn step(&mut self, core: &mut Core, message: Message, now: Monotonic) -> Result<(), InvalidMessage> {
        let asks = message.get_msg_type() == MessageType::MsgReadIndex;
        if asks && self.has_lease(core, now) {
            sometimes!("another member's reads were answered under a lease");
            return core.answer_read(message);
        }
        if asks && core.is_quorum_with(NodeId(message.from)) {
            sometimes!("a follower's reads were answered because it is a quorum with the leader");
            return core.answer_read(message);
        }
        core.step(message)
    }

    /// On each tick, requeues the reads of timed-out rounds, and renews a lease that is in use.
    pub fn tick(&mut self, core: &mut Core, now: Monotonic) {
        self.give_up_old(now);
        if let Some(number) = self.renew(core.reign(), now) {
            self.send(core, number);
        }
    }

    /// Handles a confirmed read index.
    pub fn on_confirmed(&mut self, core: &Core, context: &[u8], index: Index, now: Monotonic) {
        let words: Vec<u64> = context.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word)).collect();
        // Ignore responses meant for an earlier incarnation.
        sometimes!(words.get(1) != Some(&self.life.1.0), "an answer came to a question of an earlier life");
        if let [node, incarnation, number] = words[..]
            && (NodeId(node), Incarnation(incarnation)) == self.life
        {
            self.on_answer(number, index, core.reign(), now);
        }
    }

    /// Requeues the reads in flight once a new leader can answer, or the old one is back. They went to the old leader,
    /// or were dropped.
    fn follow_leader(&mut self, term: Term, has_leader: bool) {
        let had_leader = std::mem::replace(&mut self.has_leader, has_leader);
        if std::mem::replace(&mut self.term, term) != term || has_leader && !had_leader {
            self.waiting.extend(std::mem::take(&mut self.rounds).into_values().flat_map(|round| round.readers));
            self.patience = PATIENCE_MIN;
        }
    }

    /// Sends a read-index request: a leader confirms its leadership with a quorum, and a follower asks the leader.
    fn send(&self, core: &mut Core, number: u64) {
        let words = [self.life.0.0, self.life.1.0, number];
        core.read_index(words.iter().flat_map(|word| word.to_le_bytes()).collect());
    }

    /// Whether a read may be served under the lease at `now`.
    fn has_lease(&mut self, core: &Core, now: Monotonic) -> bool {
        let reign = core.reign();
        let holds = self.holds(reign, now);
        if let Some((term, _)) = reign.filter(|_| holds) {
            self.observer.on_lease(self.life, term);
        }
        holds
    }

    /// Whether the lease is valid for `reign` at `now`. Also marks it as in use, so that it is renewed.
    fn holds(&mut self, reign: Option<Reign>, now: Monotonic) -> bool {
        let lease = self.lease.filter(|lease| Some(lease.reign) == reign);
        let holds = lease.is_some_and(|lease| now < lease.until);
        sometimes!(lease.is_some() && !holds, "a lease was over when something was read");
        self.wanted = true;
        holds
    }

    /// Starts a round for all queued reads and returns its number, unless one is in flight. Later reads must wait for
    /// the next round.
    fn ask(&mut self, reign: Option<Reign>, now: Monotonic) -> Option<u64> {
        self.rounds.is_empty().then(|| self.begin(reign, now))
    }

    /// Starts a round to renew the lease for future reads, if there was a read since the last call.
    fn renew(&mut self, reign: Option<Reign>, now: Monotonic) -> Option<u64> {
        let wanted = std::mem::take(&mut self.wanted) && self.span.is_some() && reign.is_some();
        if wanted { self.ask(reign, now) } else { None }
    }

    fn begin(&mut self, reign: Option<Reign>, asked: Monotonic) -> u64 {
        self.counter += 1;
        let readers = std::mem::take(&mut self.waiting);
        self.rounds.insert(self.counter, Round { asked, reign, readers });
        self.counter
    }

    /// Completes a round, and extends the lease.
    fn on_answer(&mut self, counter: u64, index: Index, reign: Option<Reign>, now: Monotonic) {
        let Some(round) = self.rounds.remove(&counter) else { return };
        // Adapt the timeout to twice the measured round trip.
        self.patience = (2 * now.since(round.asked)).clamp(PATIENCE_MIN, PATIENCE_MAX);
        self.confirmed.entry(index).or_default().extend(round.readers);
        if let (Some(span), Some(reign)) = (self.span, reign.filter(|_| reign == round.reign)) {
            let until = round.asked + span;
            // Rounds complete in order, so this never shortens the lease.
            self.lease = Some(Lease { reign, until });
        }
    }

    /// Requeues the reads of timed-out rounds: raft-rs may drop a request silently.
    fn give_up_old(&mut self, now: Monotonic) {
        let is_old = |round: &Round| now.since(round.asked) >= self.patience;
        let old: Vec<u64> =
            self.rounds.iter().filter(|(_, round)| is_old(round)).map(|(counter, _)| *counter).collect();
        for round in old.into_iter().filter_map(|counter| self.rounds.remove(&counter)) {
            sometimes!("a read was asked for anew");
            self.patience = (2 * self.patience).min(PATIENCE_MAX);
            self.waiting.extend(round.readers.into_iter().filter(|reader| !reader.is_closed()));
        }
    }

    /// Releases the confirmed reads whose index has been applied.
    pub fn on_applied(&mut self, applied: Index) {
        while let Some(first) = self.confirmed.first_entry() {
            if *first.key() > applied {
                sometimes!("a confirmed read waited for the state");
                break;
            }
            for reader in first.remove() {
                let _ = reader.send(applied);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_ends_before_the_fastest_clock_lets_others_lead() {
        let drift = CLOCK_DRIFT_PPM_MAX as f64 / 1e6;
        let longest = lease_span().as_secs_f64() / (1.0 - drift);
        // The first tick may come at once.
        let shortest = (ELECTION_TIMEOUT_MIN - TICK).as_secs_f64() / (1.0 + drift);
        assert!(longest <= shortest, "{longest} > {shortest}");
        assert!(longest > 0.99 * shortest, "{longest} is much less than {shortest}");
    }

    #[test]
    fn reads_are_sent_again_when_the_same_leader_is_back() {
        let mut reads = Reads::new((NodeId(1), Incarnation(1)), None, Arc::new(()));
        reads.follow_leader(Term(3), false);
        reads.add(oneshot::channel().0);
        reads.ask(None, Monotonic::default()).expect("no round is in flight");
        reads.follow_leader(Term(3), false);
        assert_eq!((reads.waiting.len(), reads.rounds.len()), (0, 1));
        reads.follow_leader(Term(3), true);
        assert_eq!((reads.waiting.len(), reads.rounds.len()), (1, 0));
    }

    #[test]
    fn a_lease_is_bound_to_who_reigns_and_to_when_it_was_asked() {
        let (span, at) = (Duration::from_millis(800), |millis: u64| Monotonic::from_nanos(millis * 1_000_000));
        let reign = |term, change| Some((cairn_model::ids::Term(term), Index(change)));
        let reads_with = |span| Reads::new((NodeId(1), Incarnation(1)), span, Arc::new(()));
        let mut reads = reads_with(Some(span));
        assert_eq!(reads.renew(reign(3, 1), at(0)), None, "nobody has read");
        assert!(!reads.holds(reign(3, 1), at(0)));
        let number = reads.renew(reign(3, 1), at(100)).expect("somebody has");
        reads.on_answer(number, Index(7), reign(3, 1), at(600));
        assert!(reads.holds(reign(3, 1), at(899)));
        for (other, now) in [(reign(3, 1), 900), (reign(4, 1), 700), (reign(3, 2), 700), (None, 700)] {
            assert!(!reads.holds(other, at(now)), "{other:?} at {now}");
        }
        // A round sent before a membership change grants no lease in the new configuration.
        let number = reads.renew(reign(3, 1), at(1_000)).expect("somebody has read");
        reads.on_answer(number, Index(9), reign(3, 2), at(1_010));
        assert!(!reads.holds(reign(3, 2), at(1_020)));
        assert!(!reads_with(None).holds(reign(3, 1), at(0)));
    }
}
