//! An arbitrary routing rule is parsed or refused, without a panic or a stack overflow.

#![no_main]

use cairn_fuzz::write_corpus;
use libfuzzer_sys::fuzz_target;

fuzz_target!(init: write_corpus(corpus), |text: &str| {
    if let Err(why) = cairn_model::rules::route::rule::parse(text) {
        assert!(!why.is_empty());
    }
});

fn corpus() -> Vec<Vec<u8>> {
    let rules = [
        "Host(`a.test`)",
        "(Host(`a.test`) || host(\"b.test\")) && !PathPrefix(`/x`,)",
        "Host(`a`, `b`) && Headers(`a`, `b`)",
        "HeaderRegexp(`a`, \"b\\t\") || Query(`a`, `b`) || ClientIP(`10.0.0.0/8`)",
        "Method(`GET`) &&\n PathRegexp(`^/a`) && Path(`/a`) && HostRegexp(`.+`)",
    ];
    rules.map(Vec::from).into()
}
