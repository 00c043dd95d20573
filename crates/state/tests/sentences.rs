//! Stored sentences stay in `wording::frozen`, and stay as they are. This also covers those that no recorded log reaches.

#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

use std::collections::BTreeSet;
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

/// The literals with a word that may be stored.
fn texts(code: &str) -> Vec<String> {
    let mut found = Vec::new();
    for (before, literal) in literals(code) {
        let has_word = literal.split('{').enumerate().any(|(at, part)| {
            let outside_braces = if at == 0 { part } else { part.split_once('}').map_or("", |(_, rest)| rest) };
            outside_braces.contains(char::is_alphabetic)
        });
        if has_word && !NOT_STORED.iter().any(|call| before.contains(call)) {
            found.push(literal);
        }
    }
    found
}

/// Commands spell out only names, such as those of fields and of the audit log's actions. `stored-names.txt` lists them.
#[test]
fn no_command_has_a_sentence_of_its_own() {
    let example = r#"panic!("a job was busy"); conflict("busy"); format!("{a}/{b}"); format!("{name} is busy")"#;
    assert_eq!(texts(example), ["busy", "{name} is busy"]);

    let listed = BTreeSet::from_iter(include_str!("stored-names.txt").lines().map(|line| line.trim_matches('"')));
    let mut unused = listed.clone();
    for (path, code) in sources(Path::new("apply")) {
        for text in texts(&code) {
            let advice = "give it a code in src/wording, or list it in tests/stored-names.txt if it is a name";
            // A new command brings its action in the audit log, which no user reads as a sentence.
            let is_action = path.ends_with("audit.rs") && text.split(' ').count() <= 2;
            assert!(is_action || listed.contains(&*text), "{}: {text:?} may be stored; {advice}", path.display());
            unused.remove(&*text);
        }
    }
    assert!(unused.is_empty(), "released members store {unused:?}, so undo the change");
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
