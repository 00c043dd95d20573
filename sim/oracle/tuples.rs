//! Oracle: the promises of docs/reference/tuples.md, checked against what clients saw.
//!
//! Every tuple is unique, so linearizability needs no search: an answer has only tuples that may have been there during
//! its call, and misses none that was certainly there throughout. A tuple has one holder at a time, is consumed at most
//! once, and is lost only to a call of unknown outcome.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use super::{Evidence, Oracle, Violations};
use crate::load::tuples::Tuples;
use crate::record::history::Interval;

const LINEARIZABLE: &str = "the tuple space is linearizable";
const HOLDER: &str = "a tuple has one holder at a time";

/// What clients have done and seen.
#[derive(Default)]
pub struct Ledger {
    seen: Mutex<Seen>,
    /// What a queue has done wrong, with whether that rests on the clocks.
    pub(crate) queue_faults: Mutex<Vec<(&'static str, bool)>>,
}

/// See [`Ledger`].
#[derive(Default)]
pub struct Seen {
    /// By the number that makes each unique. Refused writes are removed.
    pub written: BTreeMap<u64, Written>,
    /// Reads, takes and counts that were answered.
    pub looks: Vec<Look>,
    /// Takes without a hold that have no known outcome.
    pub unknown_takes: usize,
    /// When the subscription began, and the number and id of each tuple that it got.
    pub followed: Option<(Duration, Vec<(u64, u64)>)>,
    /// The space was emptied at the end.
    pub is_drained: bool,
}

/// A tuple.
#[derive(Debug, Default)]
pub struct Written {
    /// Its first field, which patterns select by.
    pub kind: u64,
    /// When the write began.
    pub from: Duration,
    /// When the write was acknowledged, and the id.
    pub acknowledged: Option<(Duration, u64)>,
    /// Its time to live.
    pub ttl: Option<Duration>,
    /// The takes that have returned it.
    pub takes: Vec<Take>,
}

/// One delivery of a tuple.
#[derive(Clone, Debug, Default)]
pub struct Take {
    /// The tuple's count of deliveries.
    pub delivery: u64,
    /// The call.
    pub call: Interval,
    /// Until when the holder may count on the tuple; `None` for a take without a hold.
    pub held_until: Option<Duration>,
    /// When the holder was told that its hold had ended.
    pub refused: Option<Duration>,
    /// When its release was acknowledged.
    pub released: Option<Duration>,
    /// When the tuple was certainly gone.
    pub consumed: Option<Duration>,
    /// An acknowledgement has no known outcome.
    pub may_have_consumed: bool,
    /// It was settled although its hold had long ended by the holder's clock.
    pub was_late: bool,
}

/// A call that has looked for a kind of tuples, or for any.
#[derive(Debug)]
pub struct Look {
    /// The call.
    pub call: Interval,
    /// The pattern.
    pub kind: Option<u64>,
    /// The answer.
    pub found: Found,
}

/// The answer to a [`Look`].
#[derive(Debug)]
pub enum Found {
    /// The number and id of the oldest match.
    Oldest(Option<(u64, u64)>),
    /// The available matches.
    Count(u64),
}

impl Ledger {
    /// Locks the records.
    pub fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().unwrap()
    }
}

/// The shortest that a span of cluster time lasts on the run's clock.
pub fn at_least(span: Duration) -> Duration {
    (span * 9 / 10).saturating_sub(Duration::from_millis(2))
}

impl Written {
    /// Whether every delivery is known, up to the one that consumed it.
    fn is_accounted_for(&self) -> bool {
        self.takes.iter().any(|take| take.consumed.is_some() && take.delivery == self.takes.len() as u64)
    }

    fn was_available_throughout(&self, (from, to): Interval) -> bool {
        let is_apart = |take: &Take| take.call.0 > to || take.released.is_some_and(|at| at < from);
        self.acknowledged.is_some_and(|(at, _)| at < from)
            && self.is_accounted_for()
            && self.takes.iter().all(is_apart)
            && (self.ttl.is_none() || self.takes.iter().any(|take| take.call.0 > to))
    }

    fn may_be_there(&self, (from, to): Interval) -> bool {
        self.from <= to && !self.takes.iter().any(|take| take.consumed.is_some_and(|at| at < from))
    }

    fn check_holders(&self, evidence: &Evidence<'_>) -> Result<(), &'static str> {
        let clocks_hold = evidence.plan.clocks_hold();
        for (at, take) in self.takes.iter().enumerate() {
            let others = self.takes.iter().enumerate().filter(|(other, _)| *other != at);
            for (_, next) in others.filter(|(_, other)| other.delivery >= take.delivery) {
                if next.delivery == take.delivery || take.consumed.is_some() {
                    return Err("it was delivered twice under one number, or after it was consumed");
                }
                if clocks_hold && take.held_until.is_some_and(|until| next.call.1 < until) {
                    return Err("it was taken during a hold");
                }
            }
            if clocks_hold && take.refused.is_some() && take.refused < take.held_until {
                return Err("its holder was refused during the hold");
            }
            // Otherwise cluster time may have stood still.
            if take.was_late && evidence.plan.is_undisturbed() {
                return Err("an expired holder has settled it");
            }
        }
        Ok(())
    }
}

impl Seen {
    fn check_look(&self, Look { call, kind, found }: &Look) -> Result<(), String> {
        let matches = || self.written.iter().filter(|(_, tuple)| kind.is_none_or(|kind| kind == tuple.kind));
        let mut certain = matches().filter(|(_, tuple)| tuple.was_available_throughout(*call));
        let mut possible = matches().filter(|(_, tuple)| tuple.may_be_there(*call));
        match *found {
            Found::Count(count) => {
                let bounds = certain.count() as u64..=possible.count() as u64;
                if bounds.contains(&count) { Ok(()) } else { Err(format!("the count must be in {bounds:?}")) }
            }
            Found::Oldest(Some((number, id)))
                if !possible.any(|(own, it)| *own == number && it.acknowledged.is_none_or(|(_, own)| own == id)) =>
            {
                Err(format!("that tuple was not there: {:?}", self.written.get(&number)))
            }
            Found::Oldest(found) => {
                let is_older = |it: &Written| found.is_none_or(|(_, id)| it.acknowledged.is_some_and(|it| it.1 < id));
                certain.find(|(_, it)| is_older(it)).map_or(Ok(()), |missed| Err(format!("it missed {missed:?}")))
            }
        }
    }

    fn check_order(&self) -> Result<(), String> {
        let known = || self.written.values().filter_map(|tuple| Some((tuple.from, tuple.acknowledged?)));
        for (_, (at, id)) in known() {
            if let Some(later) = known().find(|(from, (_, later))| *from > at && *later <= id) {
                return Err(format!("{later:?} was written after tuple {id}"));
            }
        }
        let Some((since, got)) = &self.followed else { return Ok(()) };
        let last = got.last().map_or(0, |(_, id)| *id);
        let is_missed = |(number, tuple): &(&u64, &Written)| {
            let id = tuple.acknowledged.map(|(_, id)| id).filter(|id| tuple.from > *since && *id < last);
            id.is_some_and(|id| !got.contains(&(**number, id)))
        };
        let is_wrong =
            |at: usize| !self.written.contains_key(&got[at].0) || got[..at].iter().any(|it| it.0 == got[at].0);
        match self.written.iter().find(is_missed) {
            None if got.is_sorted_by_key(|(_, id)| *id) && !(0..got.len()).any(is_wrong) => Ok(()),
            missed => Err(format!("a subscriber got {got:?}, and missed {missed:?}")),
        }
    }

    fn check_losses(&self) -> Result<(), String> {
        let is_lost = |tuple: &&Written| {
            let has_ended = tuple.takes.iter().any(|take| take.consumed.is_some() || take.may_have_consumed);
            self.is_drained && tuple.acknowledged.is_some() && tuple.ttl.is_none() && !has_ended
        };
        match self.written.values().filter(is_lost).collect::<Vec<_>>() {
            lost if lost.len() > self.unknown_takes => {
                Err(format!("{} takes cannot have {lost:?}", self.unknown_takes))
            }
            _ => Ok(()),
        }
    }
}

/// Checks the ledger when the run has ended.
pub struct Promises;

impl Oracle for Promises {
    fn at_end(&self, evidence: &Evidence<'_>, violations: &Violations) {
        let seen = evidence.loads.get::<Tuples>().ledger.seen();
        for (number, tuple) in &seen.written {
            if let Err(why) = tuple.check_holders(evidence) {
                violations.add(HOLDER, format!("tuple {number}: {why}: {tuple:?}"));
            }
        }
        let queue_faults = evidence.loads.get::<Tuples>().ledger.queue_faults.lock().unwrap();
        for (what, _) in queue_faults.iter().filter(|(_, is_timed)| !is_timed || evidence.plan.clocks_hold()) {
            violations.add("a queue keeps its times and limits", what.to_string());
        }
        let looks = seen.looks.iter().map(|look| seen.check_look(look).map_err(|why| format!("{look:?}: {why}")));
        for why in looks.chain([seen.check_order(), seen.check_losses()]).filter_map(Result::err) {
            violations.add(LINEARIZABLE, why);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: u64) -> Duration {
        Duration::from_secs(second)
    }

    /// The tuples 1 and 2 are written at 1 s and 2 s, and taken at 11 s and 12 s.
    fn two_tuples() -> Seen {
        let tuple = |id| {
            let take =
                Take { delivery: 1, call: (at(10 + id), at(10 + id)), consumed: Some(at(10 + id)), ..Take::default() };
            (id, Written { from: at(id), acknowledged: Some((at(id), id)), takes: vec![take], ..Written::default() })
        };
        Seen { written: [1, 2].map(tuple).into(), is_drained: true, ..Seen::default() }
    }

    #[test]
    fn an_answer_has_the_oldest_tuple_that_is_there() {
        let holds = |second, found| {
            two_tuples().check_look(&Look { call: (at(second), at(second)), kind: None, found }).is_ok()
        };
        let oldest = |id| Found::Oldest(Some((id, id)));
        assert!(holds(5, oldest(1)) && holds(5, Found::Count(2)) && holds(20, Found::Oldest(None)));
        assert!(
            !holds(5, oldest(2)) && !holds(5, Found::Oldest(None)) && !holds(20, oldest(1)) && !holds(0, oldest(1))
        );
        assert!(!holds(5, Found::Count(1)) && !holds(20, Found::Count(1)));
    }

    #[test]
    fn no_tuple_is_missed_or_lost() {
        let follows = |ids: &[u64]| {
            let got = ids.iter().map(|id| (*id, *id)).collect();
            Seen { followed: Some((at(0), got)), ..two_tuples() }.check_order().is_ok()
        };
        assert!(follows(&[1, 2]) && !follows(&[2]) && !follows(&[2, 1]) && !follows(&[1, 1, 2]));
        let mut seen = two_tuples();
        seen.written.entry(1).or_default().takes.clear();
        assert!(seen.check_losses().is_err() && Seen { unknown_takes: 1, ..seen }.check_losses().is_ok());
    }
}
