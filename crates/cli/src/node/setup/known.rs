//! The digests of all files that a directory has had for its machines, the oldest first.
//!
//! A machine's file that is not among them has come from somewhere else: from another cluster, or from a newer copy of the
//! directory. Replacing it would lock that machine out, or undo a rotation.

use std::path::PathBuf;

use cairn_drivers::storage::user_files::digest_of;
use cairn_model::error::Fault;
use cairn_sys::access::read;

use super::secrets::{Secrets, files_of, replace};

/// No host's name begins with a dot.
const FILE: &str = ".digests";
/// The oldest are forgotten beyond this.
const DIGESTS_MAX: usize = 10_000;

pub(super) struct Known {
    path: PathBuf,
    digests: Vec<String>,
}

impl Known {
    pub(super) fn read(secrets: &Secrets<'_>) -> Result<Self, Fault> {
        let path = secrets.at(FILE);
        let text = if path.exists() { read(&path)? } else { String::new() };
        Ok(Self { path, digests: text.lines().map(String::from).collect() })
    }

    /// Adds the copies of a machine's files, and then their originals, which may be newer.
    pub(super) fn add(&mut self, secrets: &Secrets<'_>, host: &str) -> Result<(), Fault> {
        for name in files_of(host) {
            for path in [secrets.at(host).join(&name), secrets.at(&name)] {
                if path.exists() {
                    let digest = digest_of(read(&path)?.as_bytes());
                    if !self.digests.contains(&digest) {
                        self.digests.push(digest);
                    }
                }
            }
        }
        Ok(())
    }

    pub(super) fn contains(&self, content: &[u8]) -> bool {
        self.digests.contains(&digest_of(content))
    }

    /// Whether the directory has had one file, and has got the other later or not yet.
    pub(super) fn is_older(&self, one: &[u8], other: &[u8]) -> bool {
        let (one, other) = (digest_of(one), digest_of(other));
        self.digests.iter().find(|digest| **digest == one || **digest == other) == Some(&one)
    }

    pub(super) fn store(&self) -> Result<(), Fault> {
        let newest = &self.digests[self.digests.len().saturating_sub(DIGESTS_MAX)..];
        replace(&self.path, &String::from_iter(newest.iter().map(|digest| format!("{digest}\n"))))
    }
}
