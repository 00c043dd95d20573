//! Counts a service's instances by worker and by zone, a value of the label `spread`.
//!
//! A round asks once for each instance that it assigns, so the counts follow the changes instead of being recomputed.

use std::cell::RefCell;
use std::collections::BTreeMap;

use cairn_model::proto::v1::Worker;
use cairn_model::rules::scheduling::label;

/// The worker of each place's newest instance.
#[derive(Clone, Default)]
pub(super) struct Places {
    workers: BTreeMap<u32, u64>,
    changes: Vec<Change>,
    counted: RefCell<Counted>,
}

#[derive(Clone, Copy)]
enum Change {
    Add(u64),
    Remove(u64),
}

/// The counts for one label, after so many changes.
#[derive(Clone, Default)]
struct Counted {
    spread: String,
    changes: usize,
    counts: Counts,
}

#[derive(Clone, Default)]
pub(super) struct Counts {
    /// The worker of each instance, sorted.
    workers: Vec<u64>,
    /// The zone is empty for workers that lack the label.
    zones: BTreeMap<String, u32>,
}

impl Places {
    /// Instances on these workers, whose places are not known.
    pub(super) fn unnumbered(workers: Vec<u64>) -> Self {
        Self { changes: workers.into_iter().map(Change::Add).collect(), ..Self::default() }
    }

    pub(super) fn set(&mut self, place: u32, worker: Option<u64>) {
        self.changes.extend(self.workers.remove(&place).map(Change::Remove));
        self.changes.extend(worker.map(Change::Add));
        self.workers.extend(worker.map(|worker| (place, worker)));
    }

    /// Counts the instances of the other places. The workers must have the same labels in every call.
    pub(super) fn besides<'w>(&self, place: u32, spread: &str, worker: impl Fn(u64) -> Option<&'w Worker>) -> Counts {
        let zone = |id| Some(label(worker(id).filter(|_| !spread.is_empty())?, spread).unwrap_or_default());
        let counted = &mut *self.counted.borrow_mut();
        if counted.spread != spread {
            *counted = Counted { spread: spread.into(), ..Counted::default() };
        }
        self.changes[counted.changes..].iter().for_each(|change| counted.counts.apply(*change, zone));
        counted.changes = self.changes.len();
        let mut counts = counted.counts.clone();
        if let Some(id) = self.workers.get(&place) {
            counts.apply(Change::Remove(*id), zone);
        }
        counts
    }
}

impl Counts {
    pub(super) fn on_worker(&self, id: u64) -> u32 {
        (self.below(id + 1) - self.below(id)) as u32
    }

    pub(super) fn in_zone_of(&self, worker: &Worker, spread: &str) -> u32 {
        if self.zones.is_empty() {
            return 0;
        }
        self.zones.get(label(worker, spread).unwrap_or_default()).copied().unwrap_or(0)
    }

    fn below(&self, id: u64) -> usize {
        self.workers.partition_point(|other| *other < id)
    }

    fn apply<'z>(&mut self, change: Change, zone: impl Fn(u64) -> Option<&'z str>) {
        let (Change::Add(id) | Change::Remove(id)) = change;
        let at = self.below(id);
        let in_zone = zone(id).map(|zone| self.zones.entry(zone.into()).or_default()).into_iter();
        match change {
            Change::Add(_) => {
                self.workers.insert(at, id);
                in_zone.for_each(|count| *count += 1);
            }
            Change::Remove(_) => {
                self.workers.remove(at);
                in_zone.for_each(|count| *count -= 1);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn counts_follow_the_places(steps in vec((0..6_u32, proptest::option::of(0..6_u64), 0..6_u32, 2..4_u64), 0..30)) {
            let features = |id| vec![format!("by2={}", id % 2), format!("by3={}", id % 3)];
            let workers: Vec<_> = (0..6).map(|id| Worker { id, features: features(id), ..Worker::default() }).collect();
            let mut places = Places::default();
            let mut model = BTreeMap::new();
            for (place, worker, own, zones) in steps {
                places.set(place, worker);
                model.insert(place, worker);
                let spread = format!("by{zones}");
                let counts = places.besides(own, &spread, |id| workers.get(id as usize));
                for row in &workers {
                    let others = model.iter().filter(|(place, _)| **place != own).filter_map(|(_, id)| *id);
                    let like = |modulus| others.clone().filter(|id| id % modulus == row.id % modulus).count() as u32;
                    prop_assert_eq!((counts.on_worker(row.id), counts.in_zone_of(row, &spread)), (like(6), like(zones)));
                }
            }
        }
    }
}
