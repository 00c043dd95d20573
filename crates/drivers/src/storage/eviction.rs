//! Which entries of a cache are evicted: blobs, and prepared packages.

use std::path::PathBuf;
use std::time::SystemTime;

use cairn_model::limits::{CACHE_GRACE, FILES_BYTES_KEPT};

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Cached {
    pub(super) used: SystemTime,
    pub(super) bytes: u64,
    pub(super) path: PathBuf,
}

impl Cached {
    /// Whether it was last used more than [`CACHE_GRACE`] ago.
    pub(super) fn is_idle(&self) -> bool {
        self.used.elapsed().is_ok_and(|idle| idle >= CACHE_GRACE)
    }
}

/// The least recently used entries beyond [`FILES_BYTES_KEPT`], or more if that frees the bytes that the disk lacks.
/// Those that were used within [`CACHE_GRACE`] stay, and do not count.
pub(super) fn victims(mut entries: Vec<Cached>, lacking_bytes: u64) -> Vec<PathBuf> {
    entries.retain(Cached::is_idle);
    entries.sort();
    let idle: u64 = entries.iter().map(|entry| entry.bytes).sum();
    let mut excess = idle.saturating_sub(FILES_BYTES_KEPT).max(if lacking_bytes <= idle { lacking_bytes } else { 0 });
    let is_needed = |entry: &Cached| {
        let before = excess;
        excess = excess.saturating_sub(entry.bytes);
        before > 0
    };
    entries.into_iter().take_while(is_needed).map(|entry| entry.path).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_idle_entries_go_and_only_if_that_helps() {
        let half = FILES_BYTES_KEPT / 2;
        let evicted = |lacking_bytes| {
            let entry = |(name, age): (&str, u32)| Cached {
                used: SystemTime::now() - CACHE_GRACE * age,
                bytes: half,
                path: name.into(),
            };
            let paths = victims([("b", 3), ("used", 0), ("a", 4), ("c", 2)].map(entry).into(), lacking_bytes);
            paths.iter().map(|path| path.display().to_string()).collect::<String>()
        };
        assert_eq!([0, half + 1, 3 * half, 3 * half + 1].map(evicted), ["a", "ab", "abc", "a"]);
    }
}
