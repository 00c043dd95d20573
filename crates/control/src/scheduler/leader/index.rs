//! Finds the best worker for a task without scoring all of them.
//!
//! Tasks with the same rules about labels share an index, whatever their sizes. It has the online workers that match
//! those rules, in one [`Tree`] for each combination of the labels that affect a score. An index is built when a task
//! first needs it, and catches up with the changed workers whenever it is used.

use std::collections::BTreeMap;

use cairn_model::limits::INDEXED_MAX;
use cairn_model::proto::v1::scheduling::Strategy;
use cairn_model::proto::v1::{Scheduling, Task, Worker, WorkerStatus};
use cairn_model::rules::host_path;
use cairn_model::rules::scheduling::label;
use cairn_model::wire::Wire as _;
use cairn_state::{room, scheduling, task};
use xxhash_rust::xxh3::Xxh3;

use super::fleet::Fleet;
use super::tree::{Bounds, Key, Search, Tree};
use crate::scheduler::fit::pinned_to;
use crate::scheduler::rank::{Ranker, Score, Standing, amounts, fullness, spread_label, strategy_key};

/// All indexes, by the hash of their selectors.
#[derive(Default)]
pub(super) struct Indexes {
    all: BTreeMap<u128, Index>,
    uses: u64,
}

/// The part of a task that decides which workers an index has, and how it sorts them.
struct Selector {
    features: Vec<String>,
    paths: Vec<cairn_model::proto::v1::HostPath>,
    understanding: u32,
    /// Only the strategy, the constraints, the preferences and the names of the counted resources.
    rules: Scheduling,
    /// The labels of the spread and of affinities.
    labels: Vec<String>,
}

struct Index {
    selector: Selector,
    trees: BTreeMap<u128, Tree>,
    /// Each worker's tree, and its key there.
    entries: BTreeMap<u64, (u128, Key)>,
    /// The [`Fleet::version`] that it shows.
    version: u64,
    last_use: u64,
}

/// Adds a text to a hash, so that no two lists of texts add the same bytes.
pub(super) fn hash_part(hash: &mut Xxh3, part: impl AsRef<[u8]>) {
    hash.update(&part.as_ref().len().to_le_bytes());
    hash.update(part.as_ref());
}

impl Selector {
    fn of(task: &Task) -> Self {
        let mut rules = Scheduling { priority: 0, worker: 0, group: None, ..scheduling::of(task).clone() };
        rules.resources.iter_mut().for_each(|counted| counted.count = 0);
        let labels = rules.affinities.drain(..).map(|rule| rule.by).chain([spread_label(task).into()]);
        let labels = labels.filter(|label| !label.is_empty()).collect();
        let features = task::features(task).map(String::from).collect();
        Self {
            features,
            paths: host_path::needed(task).collect(),
            understanding: task::understanding(task.options.as_ref()),
            rules,
            labels,
        }
    }

    fn hash(&self) -> u128 {
        let mut hash = Xxh3::new();
        hash.update(&[self.understanding as u8, self.labels.len() as u8]);
        hash_part(&mut hash, self.rules.encode_to_vec());
        self.paths.iter().for_each(|path| hash_part(&mut hash, path.encode_to_vec()));
        self.labels.iter().chain(&self.features).for_each(|text| hash_part(&mut hash, text));
        hash.digest128()
    }

    fn matches(&self, worker: &Worker) -> bool {
        worker.status() == WorkerStatus::Online
            && worker.understands >= self.understanding
            && self.features.iter().all(|feature| worker.features.contains(feature))
            && self.paths.iter().all(|path| host_path::is_allowed(worker, path))
            && self.rules.constraints.iter().all(|rule| rule.matches(worker))
            && self.rules.resources.iter().all(|wanted| room::count_of(&worker.counted, &wanted.name) > 0)
    }

    /// The same for all workers whose labels give them the same standing.
    fn tree_of(&self, worker: &Worker) -> u128 {
        let mut hash = Xxh3::new();
        for preference in self.rules.preferences.iter().flat_map(|preference| &preference.condition) {
            hash.update(&[preference.matches(worker).into()]);
        }
        for value in self.labels.iter().map(|name| label(worker, name)) {
            hash.update(&[value.is_some().into()]);
            hash_part(&mut hash, value.unwrap_or_default());
        }
        hash.digest128()
    }

    fn entry(&self, worker: &Worker) -> (Key, Bounds) {
        let (capacity, used) = (amounts(worker.capacity), amounts(worker.used));
        let (order, least) = match self.rules.strategy() {
            // Its key depends on the task. Among workers of one size, the least use gives a tight bound.
            Strategy::Spread => ((capacity[0], capacity[1]), (0, 0)),
            other => (strategy_key(other, worker, [0; 3]), strategy_key(other, worker, [0; 3])),
        };
        let units = self.rules.resources.first().map_or(0, |wanted| room::unused_units(worker, &wanted.name));
        let free = sizes(amounts(Some(room::unused(worker))), units);
        let used = std::array::from_fn(|at| if capacity[at] == 0 { 0 } else { used[at] });
        ((order, worker.id), Bounds { free, used, capacity, least: (least, worker.id) })
    }
}

/// What is compared to see whether a task may fit in a subtree. The fourth is the lesser of CPU and memory: without it,
/// workers that lack CPU and workers that lack memory would together seem to have both.
fn sizes([cpu, memory, disk]: [u64; 3], units: u32) -> [u64; 5] {
    [cpu, memory, disk, cpu.min(memory >> 20), units.into()]
}

impl Index {
    fn catch_up(&mut self, fleet: &Fleet) {
        for id in fleet.changed_since(self.version) {
            let worker = fleet.worker(id).filter(|worker| self.selector.matches(worker));
            let new = worker.map(|worker| (self.selector.tree_of(worker), self.selector.entry(worker)));
            let place = new.map(|(tree, (key, _))| (tree, key));
            let old = match place {
                Some(place) => self.entries.insert(id, place),
                None => self.entries.remove(&id),
            };
            if let Some((tree, key)) = old.filter(|old| Some(*old) != place) {
                self.trees.entry(tree).and_modify(|tree| tree.remove(key));
                if self.trees.get(&tree).is_some_and(|tree| tree.any().is_none()) {
                    self.trees.remove(&tree);
                }
            }
            if let Some((tree, (key, bounds))) = new {
                self.trees.entry(tree).or_default().insert(key, bounds);
            }
        }
        self.version = fleet.version();
    }
}

/// The search in one tree.
struct InTree<'a> {
    ranker: &'a Ranker<'a>,
    fleet: &'a Fleet,
    standing: Standing,
    wanted: [u64; 3],
    sizes: [u64; 5],
    is_spread: bool,
}

impl Search for InTree<'_> {
    fn bound(&self, bounds: &Bounds) -> Option<Score> {
        if self.sizes.iter().zip(bounds.free).any(|(wanted, free)| *wanted > free) {
            return None;
        }
        let (least, worker) = bounds.least;
        let strategy = if self.is_spread { (fullness(bounds.used, self.wanted, bounds.capacity), 0) } else { least };
        Some(Score { is_unreserved: true, standing: self.standing, strategy, worker, ..Score::default() })
    }

    fn score(&self, worker: u64) -> Option<Score> {
        self.ranker.score(self.fleet.worker(worker)?)
    }
}

impl Indexes {
    fn of(&mut self, task: &Task, fleet: &Fleet) -> &Index {
        let selector = Selector::of(task);
        let hash = selector.hash();
        if !self.all.contains_key(&hash) {
            self.evict();
        }
        let (trees, entries) = Default::default();
        let index = self.all.entry(hash).or_insert(Index { selector, trees, entries, version: 0, last_use: 0 });
        self.uses += 1;
        index.last_use = self.uses;
        index.catch_up(fleet);
        index
    }

    fn evict(&mut self) {
        let (entries_max, indexes_max) = INDEXED_MAX;
        while self.all.len() >= indexes_max || self.all.values().map(|it| it.entries.len()).sum::<usize>() > entries_max
        {
            let oldest = self.all.iter().min_by_key(|(_, index)| index.last_use).map(|(hash, _)| *hash);
            self.all.retain(|hash, _| Some(*hash) != oldest);
        }
    }

    /// Whether any online worker has the features and labels that a task needs.
    pub(super) fn has_match(&mut self, task: &Task, fleet: &Fleet) -> bool {
        !self.of(task, fleet).entries.is_empty()
    }

    /// The score of the best worker that can take the ranker's task.
    pub(super) fn best(&mut self, ranker: &Ranker<'_>, fleet: &Fleet) -> Option<Score> {
        let (task, score) = (ranker.task, |id| ranker.score(fleet.worker(id)?));
        if let Some(id) = pinned_to(task) {
            return score(id);
        }
        let mut best = ranker.favourites().filter_map(score).min();
        let wanted = amounts(Some(task::wanted(task)));
        let sizes = sizes(wanted, scheduling::counted(task).first().map_or(0, |counted| counted.count));
        let is_spread = scheduling::of(task).strategy() == Strategy::Spread;
        let search_in = |tree: &Tree| {
            let standing = ranker.best_standing_like(fleet.worker(tree.any()?)?)?;
            let search = InTree { ranker, fleet, standing, wanted, sizes, is_spread };
            Some((search.bound(tree.bounds()?)?, search))
        };
        let trees = self.of(task, fleet).trees.values();
        let mut searches: Vec<_> = trees.filter_map(|tree| Some((search_in(tree)?, tree))).collect();
        searches.sort_unstable_by_key(|((bound, _), _)| *bound);
        for ((bound, search), tree) in searches {
            if best.is_some_and(|best| best <= bound) {
                break;
            }
            tree.search(&search, &mut best);
        }
        best
    }
}
