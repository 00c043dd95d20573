//! `cairn` exports the items of internal crates one by one, so that its promise cannot grow by accident.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// These modules are written for users, and are exported whole. Their internal items are `#[doc(hidden)]`.
const PUBLIC_MODULES: &[&str] = &[
    "cairn_model::error",
    "cairn_model::ids",
    "cairn_model::io",
    "cairn_model::limits",
    "cairn_model::proto",
    "cairn_model::time",
    "cairn_sdk::actor::*",
    "cairn_sdk::client::*",
    "cairn_sdk::executor::*",
    "cairn_sdk::machine",
    "cairn_sdk::sometimes",
    "cairn_sdk::workflow::*",
    "cairn_sim::kit",
];

#[test]
fn no_glob_or_internal_module_is_exported() {
    let functions = free_functions();
    let mut count = 0;
    for (file, text) in sources(&root().join("src")) {
        let is_list = file.starts_with(root().join("src/compat"));
        for path in exported_paths(&text) {
            count += 1;
            let is_own = !path.starts_with("cairn_") && !path.ends_with('*');
            if !is_list && (is_own || PUBLIC_MODULES.contains(&path.as_str())) {
                continue;
            }
            // A list may have a second name.
            if is_own && matches!(path.rsplit_once("::"), Some(("self" | "super", _))) {
                continue;
            }
            assert!(is_one_item(&path, &functions), "{}: list the items of {path} one by one", file.display());
        }
    }
    assert!(count > 500, "only {count} exports were found");
}

#[test]
fn globs_and_modules_are_told_from_items() {
    let text = "
        // pub use commented::*;
        pub use cairn_raft as raft;
        pub mod inner {
            pub use cairn_raft::{
                codec::{self, conf_state as decode, *},
                core::Core, log,
            };
        }";
    let functions = free_functions();
    let (items, others): (Vec<_>, Vec<_>) =
        exported_paths(text).into_iter().partition(|it| is_one_item(it, &functions));
    assert_eq!(items, ["cairn_raft::codec::conf_state", "cairn_raft::core::Core"]);
    assert_eq!(others, ["cairn_raft", "cairn_raft::codec::self", "cairn_raft::codec::*", "cairn_raft::log"]);
    assert!(!is_one_item("cairn_raft::log", &BTreeSet::from(["log".into()])), "a function elsewhere has its name");
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn sources(folder: &Path) -> Vec<(PathBuf, String)> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(sources(&path));
        } else if path.extension().is_some_and(|it| it == "rs") {
            let text = std::fs::read_to_string(&path).unwrap();
            found.push((path, text));
        }
    }
    found
}

/// The names of the workspace's public functions that are not methods.
fn free_functions() -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for (_, text) in ["crates", "sim", "src"].iter().flat_map(|folder| sources(&root().join(folder))) {
        for line in text.lines() {
            if let Some(("pub" | "pub const" | "pub async", rest)) = line.split_once(" fn ") {
                names.insert(rest[..rest.find(['(', '<']).unwrap()].to_owned());
            }
        }
    }
    names
}

/// The full path of everything that a `pub use` in this source names.
fn exported_paths(text: &str) -> Vec<String> {
    let code: String = text.lines().map(|line| line.split("//").next().unwrap()).collect();
    let mut paths = Vec::new();
    for rest in code.split("pub use ").skip(1) {
        let tree = &rest[..rest.find(';').unwrap()];
        let mut prefixes = Vec::new();
        for piece in tree.split_inclusive(['{', '}', ',']) {
            if let Some(prefix) = piece.strip_suffix('{') {
                prefixes.push(prefix.trim());
                continue;
            }
            // The first word is the path, and an `as` may follow it.
            if let Some(leaf) = piece.trim_end_matches(['}', ',']).split_whitespace().next() {
                paths.push(prefixes.concat() + leaf);
            }
            if piece.ends_with('}') {
                prefixes.pop();
            }
        }
    }
    paths
}

/// Whether a path names a type, a constant or a function.
fn is_one_item(path: &str, functions: &BTreeSet<String>) -> bool {
    let Some((parent, name)) = path.rsplit_once("::") else { return false };
    if name.starts_with(char::is_uppercase) {
        return true;
    }
    // Modules are spelled like functions, and `use` exports both if they share a name.
    functions.contains(name) && !declares_public_module(parent, name)
}

fn declares_public_module(parent: &str, name: &str) -> bool {
    let mut segments = parent.split("::");
    let mut folder = match segments.next().unwrap().trim_start_matches("cairn_") {
        "crate" => root().join("src"),
        "sim" => root().join("sim"),
        other => root().join("crates").join(other).join("src"),
    };
    folder.extend(segments);
    for file in [folder.join("lib.rs"), folder.join("mod.rs"), folder.with_extension("rs")] {
        if let Ok(text) = std::fs::read_to_string(file) {
            return text.contains(&format!("pub mod {name};")) || text.contains(&format!("pub mod {name} {{"));
        }
    }
    false
}
