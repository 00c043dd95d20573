//! No plan of the control plane stops a member or breaks an invariant or a model, and a second member reaches the same
//! state. libFuzzer's `-rss_limit_mb` bounds the memory.

#![no_main]

use std::rc::Rc;

use cairn_fuzz::{rng, write_corpus};
use cairn_harness::{Panics, Plan, World};
use libfuzzer_sys::fuzz_target;

fuzz_target!(init: write_corpus(corpus), |bytes: &[u8]| {
    World::run(&Plan::from_bytes(bytes), Rc::new(Panics));
});

/// Any bytes are a plan, but it takes dozens of steps until commands depend on each other.
fn corpus() -> Vec<Vec<u8>> {
    let random = |seed| {
        let mut rng = rng(seed);
        (0..3_000).map(|_| rng.bits() as u8).collect()
    };
    (0..32).map(random).collect()
}
