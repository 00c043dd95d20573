//! The limits that a seed makes very small. The product reads them with `limit!`, so there is no list of them here.

use std::cell::RefCell;
use std::collections::BTreeMap;

use cairn_model::io::Rng;

/// The share of seeds that have small limits, and of their limits that are small, in thousandths.
const SEEDS_PERMILLE: u64 = 400;
const LIMITS_PERMILLE: u64 = 300;

/// The seed's randomness, and its choice for each limit that was read.
type Drawn = (Rng, BTreeMap<&'static str, Option<u8>>);

thread_local! {
    /// Each run has a thread of its own.
    static DRAWN: RefCell<Option<Drawn>> = const { RefCell::new(None) };
}

/// Decides whether the run on this thread has small limits.
pub(crate) fn draw(rng: &Rng) {
    if rng.stream("small limits").chance(SEEDS_PERMILLE) {
        DRAWN.set(Some((rng.child("limits"), BTreeMap::new())));
    }
}

/// The value of a limit in the run on this thread, if it is small there.
pub(crate) fn small(path: &'static str) -> Option<u8> {
    DRAWN.with_borrow_mut(|drawn| {
        let (rng, values) = drawn.as_mut()?;
        let name = path.rsplit(':').next()?;
        *values.entry(name).or_insert_with(|| {
            let mut rng = rng.stream(name);
            let choices: &[u8] = if name.contains("BYTES") { &[1, 30, 200] } else { &[1, 2, 3] };
            rng.chance(LIMITS_PERMILLE).then(|| *rng.pick(choices))
        })
    })
}

/// Lists the small limits that the run on this thread has read.
pub(crate) fn describe() -> String {
    DRAWN.with_borrow(|drawn| {
        let values = drawn.iter().flat_map(|(_, values)| values);
        let small = Vec::from_iter(values.filter_map(|(name, value)| Some(format!("{name} = {}", (*value)?))));
        if small.is_empty() { "none".into() } else { small.join(", ") }
    })
}
