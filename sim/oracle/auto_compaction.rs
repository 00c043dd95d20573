//! Oracle 20: automatic compaction keeps the configured history, and soon drops anything older (etcd's documentation,
//! "History compaction").

use std::time::Duration;

use cairn_model::entry::Body;
use cairn_model::entry::{Entry, Outcome};
use cairn_model::history::History;
use cairn_model::ids::Index;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{self, reply};
use prost::Message;

use super::{Applied, Disks, Oracle, Violations};

const ORACLE: &str = "the past is kept for as long as it is to be";
/// The share of the retention period, in percent, that must pass on an accurate clock before a compaction. The rest
/// allows for a fast clock on the leader.
const LEAST_PERCENT: u32 = 80;

/// Tracks automatic compactions, in runs whose clients never compact.
#[derive(Default)]
pub struct AutoCompaction {
    keeps: History,
    /// The index of the last entry processed.
    last: Index,
    /// When the store was first known to be at each revision.
    reached: Vec<(u64, Duration)>,
    /// The revision and time of each compaction.
    compactions: Vec<(u64, Duration)>,
    /// The highest revision of any compaction, also of a client's.
    compacted: u64,
}

impl AutoCompaction {
    /// Sets the retention policy.
    pub fn keeps(&mut self, keeps: History) {
        self.keeps = keeps;
    }

    /// Records a member's current revision. Replies would not suffice: services, workflows, actors and expired leases
    /// change keys without one.
    pub fn on_revision(&mut self, revision: u64, now: Duration) {
        if revision > self.newest() {
            self.reached.push((revision, now));
        }
    }

    /// The revision and time of each automatic compaction.
    pub fn compactions(&self) -> &[(u64, Duration)] {
        &self.compactions
    }

    /// The highest revision up to which the history has been compacted, by Cairn or by a client.
    pub(crate) fn compacted(&self) -> u64 {
        self.compacted
    }

    /// The newest revision that is known.
    pub fn newest(&self) -> u64 {
        self.reached.last().map_or(1, |(revision, _)| *revision)
    }
}

impl Oracle for AutoCompaction {
    fn on_applied(&mut self, applied: &Applied<'_>, _: &mut dyn Disks, violations: &Violations) {
        let Applied { entry, outcome, at: now, .. } = *applied;
        if entry.index <= self.last {
            return;
        }
        self.last = entry.index;
        for (revision, newest) in compactions(entry, outcome) {
            self.compacted = self.compacted.max(revision);
            if self.keeps == History::All {
                continue;
            }
            self.compactions.push((revision, now));
            if let Some(what) = self.too_early(revision, newest, now) {
                violations.add(ORACLE, format!("{what} ({:?} is to be kept)", self.keeps));
            }
        }
    }
}

impl AutoCompaction {
    fn too_early(&self, revision: u64, newest: u64, now: Duration) -> Option<String> {
        match self.keeps {
            History::All => None,
            History::Revisions(kept) => {
                (revision + kept > newest).then(|| format!("compacted at {revision} when {newest} was the newest"))
            }
            History::Age(age) => {
                let reached = self.reached.iter().find(|(reached, _)| *reached >= revision).map(|(_, at)| *at);
                let is_old = reached.is_some_and(|at| at + age * LEAST_PERCENT / 100 <= now);
                (!is_old).then(|| format!("compacted at {revision}, which came at {reached:?}, at {now:?}"))
            }
        }
    }

    /// The oldest revision that may still be readable once the store has been idle for longer than the retention
    /// period.
    pub fn oldest(&self) -> u64 {
        match self.keeps {
            History::All => 0,
            History::Revisions(kept) => self.newest().saturating_sub(kept + kept / 10),
            History::Age(_) => self.newest(),
        }
    }
}

/// An entry's compactions: the compacted revision, and the store's revision at the time.
fn compactions(entry: &Entry, outcome: &Outcome) -> Vec<(u64, u64)> {
    let Body::Commands { commands, .. } = &entry.body else { return Vec::new() };
    let done = commands.iter().zip(&outcome.replies).filter_map(|(command, reply)| {
        let Ok(v1::Command { kind: Some(Kind::Compact(compact)), .. }) = v1::Command::decode(command.clone()) else {
            return None;
        };
        match v1::Reply::decode(reply.clone()).ok()?.kind? {
            reply::Kind::Compact(reply) => {
                Some((compact.revision.cast_unsigned(), reply.header?.revision.cast_unsigned()))
            }
            _ => None,
        }
    });
    done.collect()
}
