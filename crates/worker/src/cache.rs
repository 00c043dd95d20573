//! Which of a node's cached blobs and prepared packages are evicted, and when they give way to the data of volumes.
//!
//! An entry may go once no attempt uses it, it has been idle for [`CACHE_GRACE`], and this node is no server that must keep
//! it. The stores only list their entries and delete the chosen ones.

use std::io;
use std::time::Duration;

use cairn_model::io::NeededBlobs;
use cairn_model::limits::{CACHE_GRACE, FILES_BYTES_KEPT};
use cairn_model::proto::v1::FreeCachesReply;

/// A request that arrives while another is being served is lost with that one.
const REQUESTS_MAX: usize = 2;

/// A blob, or a prepared package that no attempt uses.
#[derive(Clone, Debug)]
pub struct Entry<K> {
    /// How its store finds it.
    pub key: K,
    /// The hash, if it is a blob.
    pub blob: Option<String>,
    /// Its size.
    pub bytes: u64,
    /// The time since its last use.
    pub idle: Duration,
}

impl<K> Entry<K> {
    fn is_idle(&self) -> bool {
        self.idle >= CACHE_GRACE
    }
}

fn bytes_of<K>(entries: &[Entry<K>]) -> u64 {
    entries.iter().map(|entry| entry.bytes).sum()
}

/// Leaves out the blobs that a server must keep. Listing those reads all jobs, so callers avoid it while nothing could go.
fn spare_needed<K>(entries: &mut Vec<Entry<K>>, needed: Option<&NeededBlobs>) {
    let Some(list) = needed else { return };
    if entries.is_empty() {
        return;
    }
    match list() {
        Some(hashes) => entries.retain(|entry| entry.blob.as_ref().is_none_or(|hash| !hashes.contains(hash))),
        None => entries.retain(|entry| entry.blob.is_none()),
    }
}

/// The least recently used entries beyond [`FILES_BYTES_KEPT`], or more if that frees the bytes that the disk lacks.
pub fn victims<K>(mut entries: Vec<Entry<K>>, needed: Option<&NeededBlobs>, lacking_bytes: u64) -> Vec<K> {
    entries.retain(Entry::is_idle);
    if lacking_bytes == 0 && bytes_of(&entries) <= FILES_BYTES_KEPT {
        return Vec::new();
    }
    spare_needed(&mut entries, needed);
    entries.sort_by_key(|entry| std::cmp::Reverse(entry.idle));
    let idle_bytes = bytes_of(&entries);
    let mut excess = idle_bytes.saturating_sub(FILES_BYTES_KEPT);
    if lacking_bytes <= idle_bytes {
        excess = excess.max(lacking_bytes);
    }
    let mut victims = Vec::new();
    for entry in entries {
        if excess == 0 {
            break;
        }
        excess = excess.saturating_sub(entry.bytes);
        victims.push(entry.key);
    }
    victims
}

/// All entries that may be evicted, for an operator's command, and the reply to that.
pub fn all_victims<K>(mut entries: Vec<Entry<K>>, needed: Option<&NeededBlobs>) -> (Vec<K>, FreeCachesReply) {
    spare_needed(&mut entries, needed);
    let (idle, recent): (Vec<_>, Vec<_>) = entries.into_iter().partition(Entry::is_idle);
    let reply = FreeCachesReply { freed_bytes: bytes_of(&idle), recent_bytes: bytes_of(&recent) };
    (idle.into_iter().map(|entry| entry.key).collect(), reply)
}

/// What an eviction could free, in bytes. A worker offers that as room for moves.
pub fn evictable_bytes<K>(mut entries: Vec<Entry<K>>, needed: Option<&NeededBlobs>) -> u64 {
    entries.retain(Entry::is_idle);
    spare_needed(&mut entries, needed);
    bytes_of(&entries)
}

/// The disk of a volume, as a capture, a move or a restore sees it.
pub trait VolumeDisk {
    /// Checks that it has room for `bytes` more.
    ///
    /// # Errors
    /// `StorageFull`, or another I/O error.
    fn check_space(&self, bytes: u64) -> io::Result<()>;

    /// Has the node evict the [`victims`] for `bytes` more. False if its caches are on another disk, or it does not answer.
    fn request_eviction(&self, bytes: u64) -> bool;
}

/// Checks that a disk has room for `bytes` more of a volume, after the caches have given way.
///
/// # Errors
/// See [`VolumeDisk::check_space`].
pub fn make_room(disk: &impl VolumeDisk, bytes: u64) -> io::Result<()> {
    let mut requests = 0;
    loop {
        let error = match disk.check_space(bytes) {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => error,
            outcome => return outcome,
        };
        if requests == REQUESTS_MAX {
            let minutes = CACHE_GRACE.as_secs() / 60;
            let text = format!("{error}, and images give way only {minutes} minutes after their last use");
            return Err(io::Error::new(error.kind(), text));
        }
        if !disk.request_eviction(bytes) {
            return disk.check_space(bytes);
        }
        sometimes!("the caches were asked to give way to a volume");
        requests += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_idle_entries_go_and_only_if_that_helps() {
        let half = FILES_BYTES_KEPT / 2;
        let entry = |(key, age): (&'static str, u32)| Entry { key, blob: None, bytes: half, idle: CACHE_GRACE * age };
        let entries = Vec::from([("b", 3), ("used", 0), ("a", 4), ("c", 2)].map(entry));
        let evicted = |lacking_bytes| victims(entries.clone(), None, lacking_bytes).concat();
        assert_eq!([0, half + 1, 3 * half, 3 * half + 1].map(evicted), ["a", "ab", "abc", "a"]);
    }

    #[test]
    fn a_disk_that_stays_full_names_the_grace_period_if_it_has_the_caches() {
        struct Full {
            has_caches: bool,
        }
        impl VolumeDisk for Full {
            fn check_space(&self, _: u64) -> io::Result<()> {
                Err(io::ErrorKind::StorageFull.into())
            }
            fn request_eviction(&self, _: u64) -> bool {
                self.has_caches
            }
        }
        let names_it = |has_caches| make_room(&Full { has_caches }, 1).unwrap_err().to_string().contains("5 minutes");
        assert_eq!([true, false].map(names_it), [true, false]);
    }
}
