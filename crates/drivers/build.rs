//! Computes `SOURCE_HASH`, by which a node recognises a `cairn-shim` that was built from its own sources.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // a build script uses the real disk

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::Path;
use std::{fs, io};

use syn_2 as _;

/// The code that decides how a shim reads its attempt and what it does. An edit in any of these rebuilds this crate
/// anyway. A shim that differs only in the versions of its dependencies is accepted.
const SOURCES: [&str; 5] = ["src", "../worker/src", "../sys/src", "../model/src", "../../proto"];

fn main() -> io::Result<()> {
    let mut hasher = DefaultHasher::new();
    for dir in SOURCES {
        println!("cargo:rerun-if-changed={dir}");
        hash_tree(Path::new(dir), &mut hasher)?;
    }
    println!("cargo:rustc-env=SOURCE_HASH={:016x}", hasher.finish());
    Ok(())
}

fn hash_tree(dir: &Path, hasher: &mut DefaultHasher) -> io::Result<()> {
    let mut paths = fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    paths.sort();
    for path in paths {
        if path.is_dir() {
            hash_tree(&path, hasher)?;
        } else if path.extension().is_some_and(|extension| extension == "rs" || extension == "proto") {
            (&path, fs::read(&path)?).hash(hasher);
        }
    }
    Ok(())
}
