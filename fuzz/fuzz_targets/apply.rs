//! No plan of the control plane stops a member or breaks an invariant or a model, and a second member reaches the same
//! state. libFuzzer's `-rss_limit_mb` bounds the memory.

#![no_main]

use std::rc::Rc;

use cairn_harness::{Panics, Plan, World};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    World::run(&Plan::from_bytes(bytes), Rc::new(Panics));
});
