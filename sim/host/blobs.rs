//! The blobs of a simulated host, and the packages that it has prepared.
//!
//! A blob's first word says how its preparation goes: [`SLOW`], [`DAMAGED`], or anything else for a quick success.
//!
//! Now and then a volume finds the disk filled with the images of former jobs. The product's [`cache`] decides what goes, and
//! this file checks that against the promise in docs/reference/limits.md.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use cairn_model::io::{Blobs, NeededBlobs, Readiness, RngStream};
use cairn_model::proto::v1::{File, FreeCachesReply, Guest, Package};
use cairn_model::time::Monotonic;
use cairn_model::transfer::hex;
use cairn_worker::cache::{self, Entry, VolumeDisk};
use madsim::time::Instant;
use ring::digest::{SHA256, digest};

use super::storage::instant;
use crate::oracle::Violations;

pub(crate) const SLOW: &str = "slow";
pub(crate) const DAMAGED: &str = "damaged";
pub(crate) const SLOW_PREPARATION: Duration = Duration::from_secs(20);
const PREPARATION: Duration = Duration::from_millis(300);
/// Blobs are read in pieces this short, so that faults hit downloads in the middle.
const PIECE_BYTES: usize = 16;
/// The size of every volume and of every former job's image.
const UNIT_BYTES: u64 = 1 << 20;
/// The manual promises an image so long after its last use.
const GRACE: Duration = Duration::from_secs(5 * 60);

const YIELDS: &str = "caches yield to data";
const SPARES: &str = "an image that was just used is not evicted";

pub(crate) struct SimBlobs {
    inner: Mutex<Inner>,
    rng: Mutex<RngStream>,
}

#[derive(Default)]
struct Inner {
    blobs: BTreeMap<String, Bytes>,
    parts: BTreeMap<u64, Vec<u8>>,
    next_part: u64,
    /// When the preparation of each blob ends, and what it has unpacked.
    prepared: BTreeMap<String, (Monotonic, Bytes)>,
    needed: Option<NeededBlobs>,
    /// When each blob was last used.
    used: BTreeMap<String, Instant>,
    /// The images of former jobs, with the time since their last use.
    former: BTreeMap<String, Duration>,
    /// While the disk is short.
    free_bytes: u64,
}

impl Inner {
    fn touch(&mut self, hash: &str) {
        if self.blobs.contains_key(hash) {
            self.used.insert(hash.into(), instant());
        }
    }

    fn entries(&self) -> Vec<Entry<String>> {
        let entry = |hash: &String, bytes, idle| Entry { key: hash.clone(), blob: Some(hash.clone()), bytes, idle };
        let blobs = self.blobs.iter().map(|(hash, blob)| entry(hash, blob.len() as u64, instant() - self.used[hash]));
        // Those are unpacked, so they go even while a server cannot tell which blobs it needs.
        let former = self.former.iter().map(|(name, idle)| Entry { blob: None, ..entry(name, UNIT_BYTES, *idle) });
        blobs.chain(former).collect()
    }

    fn remove(&mut self, keys: &[String], violations: &Violations) {
        for entry in self.entries().into_iter().filter(|entry| keys.contains(&entry.key)) {
            if entry.idle < GRACE {
                violations.add(SPARES, format!("{entry:?}"));
            }
            self.blobs.remove(&entry.key);
            self.prepared.remove(&entry.key);
            self.former.remove(&entry.key);
            self.free_bytes += entry.bytes;
        }
    }
}

/// A disk with less free space than a volume needs.
struct ShortDisk<'a> {
    blobs: &'a SimBlobs,
    violations: &'a Violations,
}

impl VolumeDisk for ShortDisk<'_> {
    fn check_space(&self, bytes: u64) -> io::Result<()> {
        if self.blobs.lock().free_bytes < bytes { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    fn request_eviction(&self, bytes: u64) -> bool {
        let inner = &mut *self.blobs.lock();
        let victims = cache::victims(inner.entries(), inner.needed.as_ref(), bytes - inner.free_bytes);
        inner.remove(&victims, self.violations);
        true
    }
}

pub(crate) fn hash_of(bytes: &[u8]) -> String {
    hex(digest(&SHA256, bytes).as_ref())
}

impl SimBlobs {
    pub(super) fn new(rng: RngStream) -> Self {
        Self { inner: Mutex::default(), rng: Mutex::new(rng) }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap()
    }

    /// A node starts: what the one before has left unfinished is gone.
    pub(super) fn boot(&self, now: Monotonic) {
        let inner = &mut *self.lock();
        inner.parts.clear();
        inner.prepared.retain(|_, (end, _)| *end <= now);
    }

    pub(super) fn wipe(&self) {
        *self.lock() = Inner::default();
    }

    /// The disk runs short long after any blob was used, so all goes that the node does not protect.
    pub(crate) fn evict(&self) {
        let inner = &mut *self.lock();
        inner.prepared.clear();
        let entries = inner.entries().into_iter().map(|entry| Entry { idle: GRACE, ..entry }).collect();
        for hash in cache::all_victims(entries, inner.needed.as_ref()).0 {
            inner.blobs.remove(&hash);
        }
    }

    /// What a capture, a move or a restore does before it writes.
    pub(super) fn make_room(&self, violations: &Violations) -> io::Result<()> {
        let rng = &mut *self.rng.lock().unwrap();
        if !rng.chance(300) {
            return Ok(());
        }
        // The idle images are enough for the volume, and some others are in their grace period.
        let units = rng.range(1, 4);
        let mut ages = Vec::from_iter((0..units).map(|_| GRACE * rng.range(1, 4) as u32));
        ages.extend((0..rng.range(0, 3)).map(|_| Duration::from_secs(rng.range(0, GRACE.as_secs()))));
        {
            let inner = &mut *self.lock();
            inner.former = ages.into_iter().map(|age| (format!("former {}", rng.bits()), age)).collect();
            inner.free_bytes = rng.range(0, 2) * rng.range(0, UNIT_BYTES);
        }
        let outcome = cache::make_room(&ShortDisk { blobs: self, violations }, units * UNIT_BYTES);
        if outcome.is_err() || self.lock().free_bytes < units * UNIT_BYTES {
            violations.add(YIELDS, format!("{outcome:?} for {units} units, beside {:?}", self.lock().former));
        }
        outcome
    }

    /// `cairn worker prune`.
    pub(super) fn free_all(&self, violations: &Violations) -> FreeCachesReply {
        let inner = &mut *self.lock();
        let free_before = inner.free_bytes;
        let (victims, reply) = cache::all_victims(inner.entries(), inner.needed.as_ref());
        inner.remove(&victims, violations);
        if inner.former.values().any(|idle| *idle >= GRACE) || reply.freed_bytes != inner.free_bytes - free_before {
            violations.add(YIELDS, format!("a prune has answered {reply:?}, and left {:?}", inner.former));
        }
        reply
    }

    /// Flips a bit in each blob.
    pub(crate) fn rot(&self) {
        for blob in self.lock().blobs.values_mut().filter(|blob| !blob.is_empty()) {
            *blob = [&[blob[0] ^ 1], &blob[1..]].concat().into();
        }
    }

    pub(crate) fn has_intact(&self, hash: &str) -> bool {
        self.lock().blobs.get(hash).is_some_and(|blob| hash_of(blob) == hash)
    }

    pub(super) fn prepare(&self, package: &Package, now: Monotonic) -> Readiness {
        let inner = &mut *self.lock();
        package.files().for_each(|file| inner.touch(&file.hash));
        let Inner { blobs, prepared, .. } = inner;
        let lacking: Vec<File> = package.files().filter(|file| !blobs.contains_key(&file.hash)).cloned().collect();
        if !lacking.is_empty() {
            return Readiness::Lacks(lacking);
        }
        for file in package.files() {
            if !prepared.contains_key(&file.hash) && hash_of(&blobs[&file.hash]) != file.hash {
                blobs.remove(&file.hash);
                return Readiness::Failed(format!("this worker's copy of {} was damaged", file.name));
            }
            let is = |word: &str| blobs[&file.hash].starts_with(word.as_bytes());
            let takes = if is(SLOW) { SLOW_PREPARATION } else { PREPARATION };
            if prepared.entry(file.hash.clone()).or_insert((now + takes, blobs[&file.hash].clone())).0 > now {
                return Readiness::Preparing(format!("unpacking {}", file.name));
            }
            if is(DAMAGED) {
                return Readiness::Failed(format!("{} is {DAMAGED}", file.name));
            }
        }
        Readiness::Ready
    }

    /// What a program that starts now finds of its files.
    pub(super) fn contents(&self, package: &Package, now: Monotonic) -> Vec<Option<Bytes>> {
        let inner = self.lock();
        let unpacked =
            |file: &File| inner.prepared.get(&file.hash).filter(|(end, _)| *end <= now).map(|(_, it)| it.clone());
        package.files().map(unpacked).collect()
    }
}

impl Blobs for SimBlobs {
    fn has(&self, hash: &str) -> io::Result<bool> {
        let inner = &mut *self.lock();
        inner.touch(hash);
        Ok(inner.blobs.contains_key(hash))
    }

    fn discard(&self, hash: &str) {
        self.lock().blobs.remove(hash);
    }

    fn protect(&self, needed: NeededBlobs) {
        self.lock().needed = Some(needed);
    }

    /// A simulated VM is made from nothing.
    fn lacks(&self, _: &Guest, _: &str) -> io::Result<Option<File>> {
        Ok(None)
    }

    fn begin(&self, _: u64) -> io::Result<u64> {
        let inner = &mut *self.lock();
        inner.next_part += 1;
        inner.parts.insert(inner.next_part, Vec::new());
        Ok(inner.next_part)
    }

    fn write(&self, part: u64, offset: u64, data: &[u8]) -> io::Result<()> {
        let inner = &mut *self.lock();
        let part = inner.parts.get_mut(&part).ok_or(io::ErrorKind::NotFound)?;
        part.resize(offset as usize, 0);
        part.extend_from_slice(data);
        Ok(())
    }

    fn keep(&self, part: u64, hash: Option<&str>) -> io::Result<()> {
        let inner = &mut *self.lock();
        let data = inner.parts.remove(&part).ok_or(io::ErrorKind::NotFound)?;
        inner.blobs.extend(hash.map(|hash| (hash.to_owned(), data.into())));
        inner.touch(hash.unwrap_or_default());
        Ok(())
    }

    fn read(&self, hash: &str, offset: u64, bytes: usize) -> io::Result<Bytes> {
        let blob = self.lock().blobs.get(hash).cloned().ok_or(io::ErrorKind::NotFound)?;
        let start = blob.len().min(offset as usize);
        Ok(blob.slice(start..blob.len().min(start + bytes.min(PIECE_BYTES))))
    }
}
