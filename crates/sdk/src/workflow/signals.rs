//! The signals that a handler has not consumed yet.
//!
//! A signal that does not decode is set aside by an entry of the journal, so that every later version of the handler
//! passes over it, too. Until that entry has come, later signals of its name wait.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use cairn_model::proto::v1::run_record::Kind as Said;
use cairn_model::proto::v1::{RunEntry, SetAside, UnreadSignals};
use cairn_model::rules::workflow::signals::add_unread;

use super::records::{Record, error};

/// Checks that a value decodes as the type that a call asks for.
pub(super) type Accepts = fn(&[u8]) -> Result<(), String>;

enum State {
    Free,
    /// It is the answer to this call, which may still be dropped.
    Offered(u64),
    /// It does not decode, for this reason.
    Rejected {
        why: String,
        is_reported: bool,
    },
    /// A later entry sets it aside.
    SetAside,
}

struct Signal {
    place: u64,
    name: String,
    value: Bytes,
    state: State,
}

#[derive(Default)]
pub(super) struct Signals {
    buffered: VecDeque<Signal>,
    /// The positions of the signals that entries ahead set aside.
    foreseen: BTreeSet<u64>,
    /// An earlier handler has accepted or set aside every signal that it asked for within this many entries.
    settled: u64,
    has_rejected: bool,
}

fn place_of(set_aside: &RunEntry) -> Option<u64> {
    std::str::from_utf8(&set_aside.value).ok()?.parse().ok()
}

impl Signals {
    pub(super) fn new(settled: u64) -> Self {
        Self { settled, ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.buffered.is_empty()
    }

    /// Notes an entry that sets a signal aside, before replay reaches that signal.
    pub(super) fn foresee(&mut self, set_aside: &RunEntry) {
        self.foreseen.extend(place_of(set_aside));
    }

    pub(super) fn push(&mut self, place: u64, entry: RunEntry) {
        let state = if self.foreseen.contains(&place) { State::SetAside } else { State::Free };
        self.buffered.push_back(Signal { place, name: entry.name, value: entry.value, state });
    }

    /// Consumes an entry that sets a signal aside.
    pub(super) fn set_aside(&mut self, entry: &RunEntry) -> Result<(), String> {
        let at = self.buffered.iter().position(|signal| Some(signal.place) == place_of(entry));
        let signal = at.and_then(|at| self.buffered.remove(at));
        let signal = signal.ok_or_else(|| format!("a signal {:?} is set aside, and is not there", entry.name))?;
        self.foreseen.remove(&signal.place);
        Ok(())
    }

    /// Reserves the oldest signal of a name for a call, and returns its value.
    pub(super) fn offer(&mut self, call: u64, name: &str, accepts: Option<Accepts>) -> Option<Bytes> {
        let signal = self.buffered.iter_mut().find(|it| it.name == name && !matches!(it.state, State::Offered(_)))?;
        if !matches!(signal.state, State::Free) {
            return None;
        }
        match accepts.map_or(Ok(()), |accepts| accepts(&signal.value)) {
            Ok(()) => signal.state = State::Offered(call),
            Err(why) => (signal.state, self.has_rejected) = (State::Rejected { why, is_reported: false }, true),
        }
        matches!(signal.state, State::Offered(_)).then(|| signal.value.clone())
    }

    pub(super) fn consume(&mut self, call: u64) {
        self.buffered.retain(|signal| !matches!(signal.state, State::Offered(to) if to == call));
    }

    /// Frees the signal of a call that was dropped.
    pub(super) fn withdraw(&mut self, call: u64) {
        let offered = self.buffered.iter_mut().find(|signal| matches!(signal.state, State::Offered(to) if to == call));
        offered.into_iter().for_each(|signal| signal.state = State::Free);
    }

    /// Describes a signal that this code cannot decode, and that the journal does not set aside.
    pub(super) fn rejection(&self) -> Option<String> {
        self.buffered.iter().take_while(|_| self.has_rejected).find_map(|signal| match &signal.state {
            State::Rejected { why, .. } => Some(format!("the signal {:?} does not decode: {why}", signal.name)),
            _ => None,
        })
    }

    /// Describes a rejected signal that earlier code has decoded, which means that a deploy has changed its type.
    pub(super) fn broken(&self, seen: u64) -> Option<String> {
        self.rejection().filter(|_| seen <= self.settled).map(|why| format!("{why}; earlier code has accepted it"))
    }

    /// The records that set rejected signals aside, each once.
    pub(super) fn records(&mut self) -> Vec<Record> {
        let mut records = Vec::new();
        for signal in self.buffered.iter_mut().take_while(|_| self.has_rejected) {
            if let State::Rejected { why, is_reported } = &mut signal.state
                && !std::mem::replace(is_reported, true)
            {
                let said = Said::SetAside(SetAside { place: signal.place, why: error(why) });
                records.push(Record { name: signal.name.clone(), ..Record::of_run(said) });
            }
        }
        records
    }

    /// Consumes the signals of a name that decode, and that no call has reserved.
    pub(super) fn take_all(&mut self, name: &str, accepts: Accepts) -> Vec<Bytes> {
        let mut taken = Vec::new();
        self.buffered.retain(|signal| {
            let is_taken = signal.name == name && matches!(signal.state, State::Free) && accepts(&signal.value).is_ok();
            taken.extend(is_taken.then(|| signal.value.clone()));
            !is_taken
        });
        taken
    }

    pub(super) fn unread(&self) -> Vec<UnreadSignals> {
        let mut list = Vec::new();
        for signal in &self.buffered {
            add_unread(&mut list, &signal.name, signal.place);
        }
        list
    }

    pub(super) fn places(&self) -> impl Iterator<Item = u64> {
        self.buffered.iter().map(|signal| signal.place)
    }
}
