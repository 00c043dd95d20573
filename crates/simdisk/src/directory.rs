//! A disk's directory entries. Changes are visible at once, and durable after a directory sync.

use std::collections::BTreeMap;

use cairn_model::io::RngStream;

use crate::Number;

/// Files by their names.
pub(crate) type Names = BTreeMap<String, Number>;

/// A change to a directory.
#[derive(Clone)]
pub(crate) enum Naming {
    Made(String, Number),
    Removed(String),
    /// The old name and the new one.
    Renamed(String, String),
}

impl Naming {
    fn apply(self, names: &mut Names) {
        match self {
            Self::Made(name, number) => drop(names.insert(name, number)),
            Self::Removed(name) => drop(names.remove(&name)),
            Self::Renamed(from, to) => {
                if let Some(number) = names.remove(&from) {
                    names.insert(to, number);
                }
            }
        }
    }
}

/// A directory.
#[derive(Default)]
pub(crate) struct Directory {
    live: Names,
    durable: Names,
    /// The changes since the last sync, in order.
    unsynced: Vec<Naming>,
}

impl Directory {
    /// A directory whose entries are all durable.
    pub(crate) fn of(names: Names) -> Self {
        Self { live: names.clone(), durable: names, unsynced: Vec::new() }
    }

    /// The entries that the host sees.
    pub(crate) fn live(&self) -> &Names {
        &self.live
    }

    /// The entries as of the last sync.
    pub(crate) fn durable(&self) -> &Names {
        &self.durable
    }

    /// Applies a change without syncing it.
    pub(crate) fn change(&mut self, naming: Naming) {
        naming.clone().apply(&mut self.live);
        self.unsynced.push(naming);
    }

    /// Makes all changes durable.
    pub(crate) fn sync(&mut self) {
        self.durable = self.live.clone();
        self.unsynced.clear();
    }

    /// Simulates a power cut: any subset of the unsynced changes may survive, and each is atomic.
    pub(crate) fn power_cut(&mut self, drop_permille: u64, rng: &mut RngStream) {
        for naming in self.unsynced.drain(..) {
            let undone = rng.chance(drop_permille);
            let replaces = matches!(&naming, Naming::Renamed(_, to) if self.durable.contains_key(to));
            sometimes!(undone && replaces, "a power cut undid that a file took another's place");
            sometimes!(undone && matches!(naming, Naming::Removed(_)), "a power cut undid that a file was removed");
            if !undone {
                naming.apply(&mut self.durable);
            }
        }
        self.live = self.durable.clone();
    }

    /// Whether a file has a name, or may have one after a power cut.
    pub(crate) fn may_name(&self, number: Number) -> bool {
        let made = self.unsynced.iter().filter_map(|naming| match naming {
            Naming::Made(_, number) => Some(number),
            Naming::Removed(_) | Naming::Renamed(..) => None,
        });
        self.live.values().chain(self.durable.values()).chain(made).any(|other| *other == number)
    }
}
