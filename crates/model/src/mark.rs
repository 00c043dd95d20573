//! Marks of rare situations. A simulation that never reaches a mark has not tested what the mark names.
//! `sim/record/mark.rs` lists all marks.
//!
//! The simulator connects at run time, so the same compiled crates serve it and production. Without it, a mark costs
//! one load and one branch.

use std::sync::OnceLock;

/// Marks the situation of this name. A condition is evaluated only under the simulator.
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

/// The simulator's callbacks.
pub struct Hooks {
    /// Counts a mark.
    pub hit: fn(&'static str),
    /// Whether a planted bug is switched on.
    pub is_bug_on: fn(&str) -> bool,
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

/// Whether a planted bug is switched on. Only the simulator's copy of the sources calls it.
pub fn is_bug_on(name: &str) -> bool {
    HOOKS.get().is_some_and(|hooks| (hooks.is_bug_on)(name))
}
