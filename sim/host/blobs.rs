//! The blobs of a simulated host, and the packages that it has prepared.
//!
//! A blob's first word says how its preparation goes: [`SLOW`], [`DAMAGED`], or anything else for a quick success.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use cairn_model::io::{Blobs, NeededBlobs, Readiness};
use cairn_model::proto::v1::{File, Guest, Package};
use cairn_model::time::Monotonic;
use cairn_model::transfer::hex;
use ring::digest::{SHA256, digest};

pub(crate) const SLOW: &str = "slow";
pub(crate) const DAMAGED: &str = "damaged";
pub(crate) const SLOW_PREPARATION: Duration = Duration::from_secs(20);
const PREPARATION: Duration = Duration::from_millis(300);
/// Blobs are read in pieces this short, so that faults hit downloads in the middle.
const PIECE_BYTES: usize = 16;

#[derive(Default)]
pub(crate) struct SimBlobs(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    blobs: BTreeMap<String, Bytes>,
    parts: BTreeMap<u64, Vec<u8>>,
    next_part: u64,
    /// When the preparation of each blob ends.
    prepared: BTreeMap<String, Monotonic>,
    needed: Option<NeededBlobs>,
}

pub(crate) fn hash_of(bytes: &[u8]) -> String {
    hex(digest(&SHA256, bytes).as_ref())
}

impl SimBlobs {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap()
    }

    /// A node starts: what the one before has left unfinished is gone.
    pub(super) fn boot(&self, now: Monotonic) {
        let inner = &mut *self.lock();
        inner.parts.clear();
        inner.prepared.retain(|_, end| *end <= now);
    }

    pub(super) fn wipe(&self) {
        *self.lock() = Inner::default();
    }

    /// The disk runs short long after any blob was used, so all goes that the node does not protect.
    pub(crate) fn evict(&self) {
        let inner = &mut *self.lock();
        inner.prepared.clear();
        match inner.needed.as_ref().map(|list| list()) {
            Some(Some(needed)) => inner.blobs.retain(|hash, _| needed.contains(hash)),
            Some(None) => {}
            None => inner.blobs.clear(),
        }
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
        let Inner { blobs, prepared, .. } = &mut *self.lock();
        let lacking: Vec<File> = package.files().filter(|file| !blobs.contains_key(&file.hash)).cloned().collect();
        if !lacking.is_empty() {
            return Readiness::Lacks(lacking);
        }
        for file in package.files() {
            let is = |word: &str| blobs[&file.hash].starts_with(word.as_bytes());
            let takes = if is(SLOW) { SLOW_PREPARATION } else { PREPARATION };
            if *prepared.entry(file.hash.clone()).or_insert(now + takes) > now {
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
        let is_prepared = |file: &File| inner.prepared.get(&file.hash).is_some_and(|end| *end <= now);
        package.files().map(|file| inner.blobs.get(&file.hash).filter(|_| is_prepared(file)).cloned()).collect()
    }
}

impl Blobs for SimBlobs {
    fn has(&self, hash: &str) -> io::Result<bool> {
        Ok(self.lock().blobs.contains_key(hash))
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
        Ok(())
    }

    fn read(&self, hash: &str, offset: u64, bytes: usize) -> io::Result<Bytes> {
        let blob = self.lock().blobs.get(hash).cloned().ok_or(io::ErrorKind::NotFound)?;
        let start = blob.len().min(offset as usize);
        Ok(blob.slice(start..blob.len().min(start + bytes.min(PIECE_BYTES))))
    }
}
