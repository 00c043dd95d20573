//! Stored sentences stay in `wording::frozen`, and stay as they are. This also covers those that no recorded log reaches.

#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

use std::path::{Path, PathBuf};

/// Text in these calls goes to a member's log or to the simulator, and is never stored.
const NOT_STORED: [&str; 8] =
    ["sometimes!", "assert", "panic!", "unreachable!", ".expect(", "Fault::", ".context(", "tracing::"];

/// The files below a folder of `src`, without their comments and unit tests.
fn sources(folder: &Path) -> Vec<(PathBuf, String)> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("src").join(folder)).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(sources(&path));
            continue;
        }
        let text = std::fs::read_to_string(&path).unwrap();
        let lines = text.lines().map(str::trim).take_while(|line| *line != "mod tests {");
        found.push((path, lines.filter(|line| !line.starts_with("//")).collect()));
    }
    found
}

/// Each string literal, after the code between it and the start of its statement.
fn literals(code: &str) -> Vec<(String, String)> {
    let code = code.replace("\\\"", "\\x22");
    let parts: Vec<&str> = code.split('"').collect();
    let statement = |before: &str| before.rsplit([';', '{']).next().unwrap().to_owned();
    parts.as_chunks().0.iter().map(|&[before, text]| (statement(before), text.to_owned())).collect()
}

/// The literals of three or more words that may be stored.
fn sentences(code: &str) -> Vec<String> {
    let mut found = Vec::new();
    for (before, literal) in literals(code) {
        let words = literal.split(' ').filter(|word| word.starts_with(char::is_alphabetic)).count();
        if words >= 3 && !NOT_STORED.iter().any(|call| before.contains(call)) {
            found.push(literal);
        }
    }
    found
}

#[test]
fn no_command_has_a_sentence_of_its_own() {
    let example = r#"panic!("a job was busy"); Reject::Conflict(format!("job {name} is busy"))"#;
    assert_eq!(sentences(example), ["job {name} is busy"]);

    for (path, code) in sources(Path::new("apply")) {
        let found = sentences(&code);
        assert!(found.is_empty(), "{}: give {found:?} a code in src/wording", path.display());
    }
}

#[test]
fn the_frozen_sentences_are_those_of_format_8() {
    let mut all = Vec::new();
    for (_, code) in sources(Path::new("wording/frozen")) {
        all.extend(literals(&code).into_iter().map(|(_, literal)| literal));
    }
    all.sort();
    let checksum = crc32c::crc32c(all.join("\n").as_bytes());
    assert_eq!(
        (all.len(), checksum),
        (430, 1_962_685_678),
        "released members store these sentences, so undo the change"
    );
}
