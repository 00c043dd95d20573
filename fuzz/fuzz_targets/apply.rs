//! No generated command stops a member or breaks an invariant, and a second member reaches the same state.
//! libFuzzer's `-rss_limit_mb` bounds the memory.

#![no_main]

use cairn_generator::World;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|choices: &[u8]| {
    let mut world = World::new(choices, cairn_state::format::NEWEST);
    while !world.is_done() {
        world.step();
    }
    assert_eq!(world.findings(), [""; 0]);
    world.assert_replays();
});
