//! A treap of workers in which each subtree knows the extremes of its workers. A search skips the subtrees that have no
//! room, or no better score than the best so far (branch and bound).

use xxhash_rust::xxh3::xxh3_64;

use crate::scheduler::rank::Score;

/// Where a worker stands in its tree, and its id.
pub(super) type Key = ((u64, u64), u64);

/// The extremes of some workers. No single worker need have all of them.
#[derive(Clone, Copy)]
pub(super) struct Bounds {
    /// The most that is free of each thing that a task can want.
    pub(super) free: [u64; 5],
    /// The least that is used.
    pub(super) used: [u64; 3],
    /// The largest capacity.
    pub(super) capacity: [u64; 3],
    /// The lowest key of the strategy, with that worker's id.
    pub(super) least: Key,
}

impl Bounds {
    fn with(self, other: &Self) -> Self {
        Self {
            free: std::array::from_fn(|at| self.free[at].max(other.free[at])),
            used: std::array::from_fn(|at| self.used[at].min(other.used[at])),
            capacity: std::array::from_fn(|at| self.capacity[at].max(other.capacity[at])),
            least: self.least.min(other.least),
        }
    }
}

#[derive(Default)]
pub(super) struct Tree(Option<Box<Node>>);

struct Node {
    key: Key,
    /// A hash of the id. Parents have greater ones, which keeps the depth logarithmic.
    weight: u64,
    own: Bounds,
    all: Bounds,
    /// The lower keys, and the higher.
    children: [Tree; 2],
}

impl Node {
    fn refresh(&mut self) {
        self.all = self.children.iter().flat_map(|child| &child.0).fold(self.own, |all, child| all.with(&child.all));
    }
}

/// What a search looks for.
pub(super) trait Search {
    /// A score that none of these workers is below; `None` if none has room.
    fn bound(&self, bounds: &Bounds) -> Option<Score>;
    /// A worker's score, if it can take the task.
    fn score(&self, worker: u64) -> Option<Score>;
}

impl Tree {
    /// One of its workers.
    pub(super) fn any(&self) -> Option<u64> {
        self.0.as_ref().map(|node| node.key.1)
    }

    pub(super) fn bounds(&self) -> Option<&Bounds> {
        self.0.as_ref().map(|node| &node.all)
    }

    /// Adds a worker, or replaces its bounds.
    pub(super) fn insert(&mut self, key: Key, own: Bounds) {
        let Some(node) = &mut self.0 else {
            let weight = xxh3_64(&key.1.to_le_bytes());
            self.0 = Some(Box::new(Node { key, weight, own, all: own, children: Default::default() }));
            return;
        };
        if key == node.key {
            node.own = own;
            return node.refresh();
        }
        let side = usize::from(key > node.key);
        node.children[side].insert(key, own);
        match node.children[side].0.take_if(|child| child.weight > node.weight) {
            Some(mut child) => {
                node.children[side] = std::mem::take(&mut child.children[1 - side]);
                node.refresh();
                child.children[1 - side] = std::mem::take(self);
                child.refresh();
                self.0 = Some(child);
            }
            None => node.refresh(),
        }
    }

    pub(super) fn remove(&mut self, key: Key) {
        let Some(node) = &mut self.0 else { return };
        if key == node.key {
            let [lower, higher] = std::mem::take(&mut node.children);
            *self = Self::join(lower, higher);
        } else {
            node.children[usize::from(key > node.key)].remove(key);
            node.refresh();
        }
    }

    fn join(lower: Self, higher: Self) -> Self {
        let mut root = match (lower.0, higher.0) {
            (None, only) | (only, None) => return Self(only),
            (Some(mut lower), Some(higher)) if lower.weight > higher.weight => {
                lower.children[1] = Self::join(std::mem::take(&mut lower.children[1]), Self(Some(higher)));
                lower
            }
            (lower, Some(mut higher)) => {
                higher.children[0] = Self::join(Self(lower), std::mem::take(&mut higher.children[0]));
                higher
            }
        };
        root.refresh();
        Self(Some(root))
    }

    /// Lowers `best` to the best score of this tree's workers.
    pub(super) fn search(&self, search: &impl Search, best: &mut Option<Score>) {
        let Some(node) = &self.0 else { return };
        let [lower, higher] = node.children.each_ref().map(|child| (child.bounds(), Some(child)));
        let mut parts =
            [lower, (Some(&node.own), None), higher].map(|(of, part)| (of.and_then(|it| search.bound(it)), part));
        parts.sort_unstable_by_key(|(bound, _)| *bound);
        for (bound, part) in parts {
            if bound.is_some_and(|bound| best.is_none_or(|best| bound < best)) {
                match part {
                    Some(child) => child.search(search, best),
                    None => *best = search.score(node.key.1).into_iter().chain(*best).min(),
                }
            }
        }
    }
}
