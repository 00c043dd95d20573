//! Marks of rare situations. A simulation that never reaches a mark has not tested what the mark names.
//! `sim/record/mark.rs` lists all marks.
//!
//! The simulator connects at run time, so the same compiled crates serve it and production. Without it, a mark costs
//! one load and one branch.

use std::sync::OnceLock;

/// Marks a rare situation, so that a simulated test can require that some seed reaches it: `sometimes!("sold out")`, or
/// `sometimes!(attempt > 1, "a charge was repeated")`. The condition is evaluated only in the simulator.
#[macro_export]
macro_rules! sometimes {
    ($name:literal) => {
        $crate::mark::hit($name)
    };
    ($condition:expr, $name:literal) => {
        if $crate::mark::is_observed() && $condition {
            $crate::mark::hit($name);
        }
    };
}

/// The value of a limit on the size of a batch or a page. Some seeds make it very small, so that their loads reach it.
/// Use it only where any positive value must give the same results.
#[macro_export]
macro_rules! limit {
    ($limit:expr) => {
        $crate::mark::limit(stringify!($limit), $limit)
    };
}

/// The simulator's callbacks.
pub struct Hooks {
    /// Counts a mark.
    pub hit: fn(&'static str),
    /// Whether a planted bug is switched on.
    pub is_bug_on: fn(&str) -> bool,
    /// The value that the run has drawn for a limit, if it has.
    pub small_limit: fn(&'static str) -> Option<u8>,
}

static HOOKS: OnceLock<Hooks> = OnceLock::new();

/// Connects the simulator for the rest of the process. Later calls have no effect.
pub fn observe(hooks: Hooks) {
    HOOKS.get_or_init(|| hooks);
}

/// Whether the simulator is connected.
#[inline]
pub fn is_observed() -> bool {
    HOOKS.get().is_some()
}

/// Reports a mark to the simulator.
#[inline]
pub fn hit(name: &'static str) {
    if let Some(hooks) = HOOKS.get() {
        (hooks.hit)(name);
    }
}

/// See [`limit!`](crate::limit).
#[inline]
pub fn limit<T: From<u8>>(name: &'static str, usual: T) -> T {
    HOOKS.get().and_then(|hooks| (hooks.small_limit)(name)).map_or(usual, T::from)
}

/// Whether a planted bug is switched on. Only the simulator's copy of the sources calls it.
pub fn is_bug_on(name: &str) -> bool {
    HOOKS.get().is_some_and(|hooks| (hooks.is_bug_on)(name))
}
