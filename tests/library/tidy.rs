//! The rules of the code that neither Cargo nor clippy checks.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// What a crate must not depend on, directly or through other crates of the workspace. ARCHITECTURE.md says why.
const FORBIDDEN: &[(&str, &[&str])] = &[
    ("sdk", &["cairn-state", "cairn-raft", "cairn-worker", "cairn-metrics", "raft", "redb", "clap"]),
    ("state", &["cairn-raft", "cairn-sys"]),
    ("raft", &["cairn-state", "cairn-sys"]),
    ("control", &["cairn-raft", "cairn-worker", "cairn-sys"]),
    ("worker", &["cairn-state", "cairn-raft", "cairn-sys"]),
    ("server", &["cairn-sys"]),
    ("jobs", &["cairn-state", "cairn-sys", "cairn-sdk"]),
    ("drivers", &["cairn-state", "cairn-raft", "cairn-sdk"]),
    ("compose", &["cairn-state", "cairn-sys", "cairn-sdk", "clap"]),
    ("operate", &["cairn-state", "cairn-raft", "cairn-drivers", "clap"]),
    ("node", &["cairn-drivers"]),
    ("embed", &["cairn-drivers", "cairn-cli", "clap", "mimalloc"]),
];
/// The lower layers of the modules of a crate, or of one of its modules, lowest first. The other modules are above them.
const LAYERS: &[(&str, &[&[&str]])] = &[
    ("sdk/actor", ACTOR_LAYERS),
    ("model", &[&["ids", "time", "limits", "error", "entry", "mark", "natural"], &["io", "proto", "spans"]]),
    ("state", &[&["storage"], &["schema"], &["command"], &["wording"], &["error"], &["rows"], &["check"], &["apply"]]),
    ("worker", &[&["supervisor"]]),
    ("sdk", &[&["client"]]),
    ("node", &[&["storage"], &["worker"], &["api"]]),
];
/// docs/internals/actors.md says what each owns.
#[rustfmt::skip]
const ACTOR_LAYERS: &[&[&str]] = &[
    &["burst", "error", "frames", "lease", "pace", "saved", "scope"],
    &["cell", "context", "dead_letter", "deferred", "ending", "facet", "failed_starts", "inlet", "life", "mailbox", "options",
      "reply", "stuck", "system", "tracker"],
    &["cluster", "reference", "remote", "watch"],
    &["drain", "spawn", "supervisor", "tie"],
    &["application"],
    &["report", "shutdown"],
];
/// A longer file has more than one job.
const LINES_MAX: usize = 1_000;

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn manifest(folder: &str) -> toml::Table {
    std::fs::read_to_string(root().join(folder).join("Cargo.toml")).unwrap().parse().unwrap()
}

/// The required dependencies of a crate in `crates/`, and those of the workspace's crates among them.
fn dependencies(name: &str) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    for (dependency, entry) in manifest(&format!("crates/{name}"))["dependencies"].as_table().unwrap() {
        if entry.get("optional").is_none() {
            all.insert(dependency.clone());
            all.extend(dependency.strip_prefix("cairn-").into_iter().flat_map(dependencies));
        }
        // The feature `node` of cairn-model.
        all.extend((dependency == "cairn-model" && entry.get("features").is_some()).then(|| "redb".into()));
    }
    all
}

fn rust_files(dir: &Path, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            rust_files(&path, found);
        } else if path.extension().is_some_and(|ext| ext == "rs") {
            found.push(path);
        }
    }
}

/// The lines of a file that are code.
fn code(text: &str) -> impl Iterator<Item = (usize, &str)> {
    text.lines().enumerate().map(|(i, line)| (i + 1, line.trim())).filter(|(_, line)| !line.starts_with("//"))
}

/// The top-level modules that a path names, which may begin with a group such as `{a::{b, c}, d}`.
fn first_segments(path: &str) -> Vec<&str> {
    fn word(text: &str) -> &str {
        text.trim_start().split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap()
    }
    if !path.starts_with('{') {
        return vec![word(path)];
    }
    let mut names = Vec::new();
    let mut depth = 0;
    for (at, sign) in path.match_indices(['{', ',', '}']) {
        depth += i32::from(sign == "{") - i32::from(sign == "}");
        if depth == 0 {
            break;
        }
        if depth == 1 && sign != "}" {
            names.push(word(&path[at + 1..]));
        }
    }
    names.retain(|name| !name.is_empty());
    names
}

/// The modules below one root, in layers.
struct Layered<'a> {
    layers: &'a [&'a [&'a str]],
    /// The root's path in its crate, such as `crate::`.
    root: &'a str,
    /// The source of the root module, if it defines or exports items that its modules use.
    index: &'a str,
}

impl Layered<'_> {
    /// The layer of a module, or of the one from which the root exports an item. The root's own items are below all.
    fn layer(&self, name: &str) -> usize {
        let mut exports = self.index.lines().filter_map(|line| line.strip_prefix("pub use self::"));
        let has_item = |path: &&str| path.split([':', '{', ',', ' ', '}', ';']).skip(1).any(|word| word == name);
        let module = exports.find(has_item).map_or(name, |path| first_segments(path)[0]);
        let is_own = !self.index.is_empty() && !self.index.contains(&format!("mod {module};"));
        let found = self.layers.iter().position(|layer| layer.contains(&module));
        if is_own { 0 } else { found.unwrap_or(self.layers.len()) }
    }

    /// The lines in which a file uses a higher layer. `file` is its path below the root.
    fn climbs(&self, file: &str, text: &str) -> Vec<usize> {
        let own: Vec<&str> = file.trim_end_matches(".rs").trim_end_matches("/mod").split('/').collect();
        // So many `super` lead to the root too, except in an inline module, whose lines are indented.
        let text = text.replace(&format!("\nuse {}", "super::".repeat(own.len())), &format!("\nuse {}", self.root));
        let mut lines = Vec::new();
        for (at, root) in text.match_indices(self.root) {
            let before = text[..at].rsplit('\n').next().unwrap();
            let is_path = !before.contains("//") && !before.ends_with(|c: char| c.is_alphanumeric() || c == '_');
            let others = first_segments(&text[at + root.len()..]);
            if is_path && others.iter().any(|other| self.layer(other) > self.layer(own[0])) {
                lines.push(text[..at].matches('\n').count() + 1);
            }
        }
        lines
    }
}

fn sources() -> Vec<(PathBuf, String)> {
    let root = root();
    let mut files = Vec::new();
    for folder in ["crates", "src", "sim", "tests"] {
        rust_files(&root.join(folder), &mut files);
    }
    files.sort();
    files
        .into_iter()
        .map(|path| (path.strip_prefix(root).unwrap().to_owned(), std::fs::read_to_string(&path).unwrap()))
        .collect()
}

#[test]
fn no_crate_depends_on_what_it_must_not() {
    assert!(dependencies("node").contains("redb"), "indirect dependencies count");
    for (name, forbidden) in FORBIDDEN {
        let found: Vec<_> = dependencies(name).into_iter().filter(|it| forbidden.contains(&&**it)).collect();
        assert!(found.is_empty(), "cairn-{name} depends on {found:?}");
    }
}

#[test]
fn every_crate_is_tested_from_the_root_on_the_shared_build() {
    let workspace = &manifest(".")["workspace"];
    let shared = dependencies("dev");

    for (name, entry) in workspace["dependencies"].as_table().unwrap().iter().filter(|(name, _)| *name != "cairn-dev") {
        let Some(path) = entry.get("path") else {
            assert!(shared.contains(name), "add {name} to crates/dev/Cargo.toml");
            continue;
        };
        assert!(workspace["default-members"].as_array().unwrap().contains(path), "add {path} to default-members");
        let own = manifest(path.as_str().unwrap());
        assert!(own["dev-dependencies"].get("cairn-dev").is_some(), "{name} needs the dev-dependency cairn-dev");
    }
}

/// The copy in which `sim` plants bugs has only the sources, and Cargo would look for a target without a path.
#[test]
fn every_listed_example_and_test_has_its_path() {
    let manifest = manifest(".");
    for target in ["example", "test"].iter().flat_map(|kind| manifest[*kind].as_array().unwrap()) {
        assert!(target.get("path").is_some(), "{target} needs a path");
    }
}

#[test]
fn the_simulator_depends_on_no_unoptimised_crate() {
    let config: toml::Table = std::fs::read_to_string(root().join(".cargo/config.toml")).unwrap().parse().unwrap();
    let mut packages = config["profile"]["test"]["package"].as_table().unwrap().iter();
    let below = &dependencies("node") | &dependencies("operate");
    assert_eq!(packages.find(|(name, it)| it["opt-level"].as_integer() == Some(0) && below.contains(*name)), None);
}

#[test]
fn no_module_uses_a_higher_layer() {
    let sources = sources();
    for (name, layers) in LAYERS {
        let (name, module) = name.split_once('/').unwrap_or((name, ""));
        let folder = PathBuf::from(format!("crates/{name}/src/{module}"));
        let index = sources.iter().find(|(path, _)| *path == folder.join("mod.rs")).map_or("", |(_, text)| text);
        let root = if module.is_empty() { "crate::".into() } else { format!("crate::{module}::") };
        for (path, text) in &sources {
            let Ok(inner) = path.strip_prefix(&folder) else { continue };
            let lines = Layered { layers, root: &root, index }.climbs(inner.to_str().unwrap(), text);
            assert!(lines.is_empty(), "{}: lines {lines:?} use a higher layer", path.display());
        }
    }
}

#[test]
fn commands_that_call_a_cluster_do_not_know_the_node() {
    for (path, text) in sources() {
        let Ok(inner) = path.strip_prefix("crates/cli/src") else { continue };
        // `log.rs` names the crates as targets of the log.
        if ["node", "snapshot", "log.rs"].iter().any(|module| inner.starts_with(module)) {
            continue;
        }
        for name in ["cairn_node", "cairn_raft", "cairn_state"] {
            let found = code(&text).find(|(_, line)| line.contains(&format!("{name}::")));
            assert!(found.is_none(), "{}: {found:?} uses {name}", path.display());
        }
    }
}

#[test]
fn a_climb_is_seen() {
    let plain = Layered { layers: &[&["ids"], &["io"]], root: "crate::", index: "" };
    let inner = Layered { root: "crate::m::", index: "mod ids;\nmod io;\npub use self::io::{Disk, Net};", ..plain };
    assert_eq!(inner.climbs("ids.rs", "\nuse super::lock;\nuse super::{Net};\nuse crate::m::io;"), [3, 4], "an export");
    assert_eq!(plain.climbs("io", "use crate::ids::Term;\nuse crate::rules::task;"), [2]);
    assert_eq!(plain.climbs("ids", "fn f() { crate::io::own() }"), [1], "a path without `use`");
    assert!(plain.climbs("ids", "// use crate::io;").is_empty());
    assert_eq!(plain.climbs("io", "use crate::{\n    ids::{A, B},\n    rules,\n};"), [1], "a group");
    assert!(plain.climbs("io", "use crate::{ids::{A, B}, io};").is_empty());
    assert_eq!(plain.climbs("ids/node.rs", "\nuse super::Term;\nuse super::super::io;"), [3]);
}

#[test]
fn every_select_is_biased() {
    for (path, text) in sources() {
        for (at, _) in text.match_indices(concat!("tokio::", "select! {")) {
            // In an example of the documentation, too.
            let first = text[at..].lines().nth(1).map(|line| line.trim().trim_start_matches("//!").trim());
            assert_eq!(first, Some("biased;"), "{}: a select without `biased;` is random", path.display());
        }
    }
}

#[test]
fn files_are_of_a_size_one_can_read() {
    for (path, text) in sources() {
        let lines = text.lines().count();
        assert!(lines <= LINES_MAX, "{} has {lines} lines, at most {LINES_MAX}", path.display());
    }
    let main = sources().into_iter().find(|(path, _)| path == Path::new("src/main.rs")).unwrap().1;
    assert!(main.lines().count() < 40, "main.rs starts the command line and nothing else");
}

/// The product keeps running when its standard error is closed.
#[test]
fn nothing_ends_for_want_of_a_reader() {
    let is_product = |path: &Path| !path.iter().any(|part| part == "tests" || part == "sim" || part == "harness");
    for (path, text) in sources().into_iter().filter(|(path, _)| is_product(path)) {
        let found = code(&text).find(|(_, line)| line.contains(concat!("epr", "int")));
        assert!(found.is_none(), "{}: {found:?} panics; see crates/sys/src/terminal/stderr.rs", path.display());
    }
}

#[test]
fn nothing_is_switched_off_or_asleep() {
    let banned =
        [concat!("#[ign", "ore"), concat!("thread::", "sleep"), concat!("to", "do!("), concat!("unimple", "mented!(")];
    for (path, text) in sources() {
        for (number, line) in code(&text) {
            for word in banned {
                // What the kernel does to processes can only be polled for.
                if (path.starts_with("crates/sys") || path.starts_with("crates/drivers")) && word.ends_with("sleep") {
                    continue;
                }
                assert!(!line.contains(word), "{}:{number}: {word}", path.display());
            }
        }
    }
}

/// A free `async fn` that is public and not generic is compiled into its crate's unit tests with all that it calls, even
/// if no test uses it.
#[test]
fn free_asynchronous_functions_are_public_only_for_other_crates() {
    let sources = sources();
    let library = |path: &Path| match path.iter().any(|part| part == "tests" || part == "bin") {
        true => None,
        false => Some(path.iter().take(if path.starts_with("crates") { 2 } else { 1 }).collect::<PathBuf>()),
    };
    for (path, text) in sources.iter().filter(|(path, _)| library(path).is_some()) {
        let free =
            text.lines().filter_map(|line| line.strip_prefix("pub async fn ")).filter(|line| !line.contains("impl "));
        for name in free.map(|line| &line[..line.find(['(', '<']).unwrap()]) {
            let generic = text.contains(&format!("pub async fn {name}<"));
            let call = format!("{name}(");
            let called = sources.iter().any(|(other, text)| library(other) != library(path) && text.contains(&call));
            assert!(generic || called, "{}: {name} is for the crate alone: `pub(crate)`", path.display());
        }
    }
}

#[cfg(feature = "sim")]
#[test]
fn the_simulator_lists_every_limit_that_it_may_make_small() {
    let mut found = std::collections::BTreeSet::new();
    let sources = sources();
    for (_, text) in sources.iter().filter(|(path, _)| path.starts_with("crates")) {
        for rest in text.split("limit!(").skip(1) {
            found.extend(rest[..rest.find([',', ')']).unwrap()].rsplit(':').next());
        }
    }
    assert_eq!(Vec::from_iter(found), cairn_sim::plan::limits::NAMES, "sim/plan/limits.rs lists them, sorted");
}

/// The names in the file's `sometimes!`.
fn marks(text: &str) -> Vec<String> {
    let uses = text.match_indices("sometimes!(").map(|(at, word)| &text[at + word.len()..]);
    let name = |rest: &str| {
        let inside = &rest[..rest.find(");").unwrap()];
        inside.split('"').nth_back(1).unwrap().to_owned()
    };
    uses.map(name).collect()
}

#[test]
fn every_mark_is_listed_and_stands_in_one_place() {
    let mut found: Vec<String> = sources()
        .iter()
        .filter(|(path, _)| !path.ends_with("mark.rs") && !path.starts_with("tests"))
        .flat_map(|(_, text)| marks(text))
        .collect();
    found.sort();
    let list = sources().into_iter().find(|(path, _)| path == Path::new("sim/record/mark.rs")).unwrap().1;
    let list = &list[list.find("= &[").unwrap()..list.find("];").unwrap()];
    let listed: Vec<String> = list.split('"').skip(1).step_by(2).map(str::to_owned).collect();
    assert_eq!(found, listed, "sim/record/mark.rs lists the marks of the sources, sorted, each once");
    assert!(listed.len() >= 40);
}
