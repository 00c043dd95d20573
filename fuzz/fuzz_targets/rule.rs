//! An arbitrary routing rule is parsed or refused, without a panic or a stack overflow.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|text: &str| {
    if let Err(why) = cairn_model::rules::route::rule::parse(text) {
        assert!(!why.is_empty());
    }
});
