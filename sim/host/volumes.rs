//! The simulated volumes of one host. A disk holds a counter and its snapshots, and travels as JSON, a byte at a time.
//! A power cut loses what a partial copy has received since its last checkpoint.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use cairn_model::ids::Token;
use cairn_model::io::{Position, Rng, RngStream, Volumes};
use cairn_model::proto::v1::{
    CopyRole, FreeCachesReply, Manifest, VolumeContents, VolumeCopy, VolumeFile, VolumeSnapshot,
};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::blobs::SimBlobs;
use super::shim::AttemptDir;
use crate::oracle::attempts::Ledger;
use crate::oracle::guest::Contents;

/// How many of 1,000 writes of a manifest fail, half of them after they have taken effect.
const FAILS_PERMILLE: u64 = 50;
/// The hole at the start of a disk's file.
const HOLE_BYTES: usize = 100;
/// A move sends one byte at a time, and makes a checkpoint after 128 pieces.
const DATA_BYTES_MIN: usize = 200;

/// A disk image, or the directories of a service.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Image {
    /// It is a service's, and has no snapshots.
    pub(super) is_directory: bool,
    pub(super) disk: u64,
    /// What tellers have booked.
    pub(super) accounts: crate::oracle::volume_backups::Accounts,
    pub(super) snapshots: BTreeMap<String, Saved>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Saved {
    pub(super) contents: Contents,
    /// 0 for a snapshot of the disk alone.
    pub(super) memory_bytes: u64,
}

impl Image {
    pub(super) fn listed(&self) -> Vec<VolumeSnapshot> {
        let listed = |(tag, saved): (&String, &Saved)| VolumeSnapshot {
            tag: tag.clone(),
            bytes: saved.memory_bytes,
            ..VolumeSnapshot::default()
        };
        self.snapshots.iter().map(listed).collect()
    }

    fn to_file(&self) -> Vec<u8> {
        let json = serde_json::to_string(self).expect("an image becomes JSON");
        [vec![0; HOLE_BYTES], format!("{json:DATA_BYTES_MIN$}").into_bytes()].concat()
    }

    /// `None` if the file is not whole.
    pub(crate) fn from_file(file: &[u8]) -> Option<Self> {
        serde_json::from_slice(file.get(HOLE_BYTES..)?).ok()
    }
}

/// A complete copy.
#[derive(Default)]
pub(super) struct Volume {
    pub(super) image: Image,
    pub(super) manifest: Manifest,
}

struct Partial {
    generation: u64,
    file: Vec<u8>,
    checkpoint: Position,
}

pub(super) struct SimVolumes {
    attempts: Arc<Mutex<BTreeMap<Token, AttemptDir>>>,
    complete: Mutex<BTreeMap<String, Volume>>,
    partial: Mutex<BTreeMap<String, Partial>>,
    /// It shares their disk.
    pub(super) cache: Arc<SimBlobs>,
    rng: Mutex<RngStream>,
    ledger: Arc<Ledger>,
}

fn not_found() -> io::Error {
    io::ErrorKind::NotFound.into()
}

impl SimVolumes {
    pub(super) fn new(label: &str, attempts: Arc<Mutex<BTreeMap<Token, AttemptDir>>>, ledger: Arc<Ledger>) -> Self {
        let rng = Mutex::new(Rng::from_seed([0; 32]).stream(label));
        let cache = Arc::new(SimBlobs::new(Rng::from_seed([0; 32]).stream(&format!("cache beside {label}"))));
        Self { attempts, complete: Mutex::default(), partial: Mutex::default(), cache, rng, ledger }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Volume>> {
        self.complete.lock().unwrap()
    }

    pub(super) fn is_in_use(&self, name: &str) -> bool {
        self.attempts
            .lock()
            .unwrap()
            .values()
            .any(|attempt| attempt.exit.is_none() && !attempt.has_capture && attempt.launch.volume == name)
    }

    fn is_borrowed(&self, name: &str) -> bool {
        let attempts = self.attempts.lock().unwrap();
        attempts.values().any(|attempt| attempt.exit.is_none() && attempt.borrowed.iter().any(|other| other == name))
    }

    fn check_free(&self, name: &str) -> io::Result<()> {
        if self.is_in_use(name) { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(()) }
    }

    pub(super) fn power_cut(&self) {
        for partial in self.partial.lock().unwrap().values_mut().filter(|partial| partial.checkpoint.0 == 0) {
            partial.file[partial.checkpoint.1 as usize..].fill(0);
        }
    }

    /// The node's data is gone. In half of the cases it was reset, which keeps the volumes.
    pub(super) fn wipe(&self) {
        if self.rng.lock().unwrap().chance(500) {
            self.lock().clear();
            self.partial.lock().unwrap().clear();
        }
    }
}

impl Volumes for SimVolumes {
    fn copies(&self) -> io::Result<Vec<(VolumeCopy, u64)>> {
        let copy =
            |name: &String, generation, role| VolumeCopy { name: name.clone(), generation, role, is_directory: false };
        let complete = |(name, Volume { manifest, image }): (&String, &Volume)| {
            (
                VolumeCopy { is_directory: image.is_directory, ..copy(name, manifest.generation, manifest.role) },
                manifest.revision,
            )
        };
        let partial =
            |(name, partial): (&String, &Partial)| (copy(name, partial.generation, CopyRole::Partial.into()), 0);
        Ok(self.lock().iter().map(complete).chain(self.partial.lock().unwrap().iter().map(partial)).collect())
    }

    fn manifest(&self, name: &str) -> io::Result<Option<Manifest>> {
        Ok(self.lock().get(name).map(|volume| volume.manifest.clone()))
    }

    fn update(&self, name: &str, change: &mut dyn FnMut(&mut Manifest) -> bool) -> io::Result<Manifest> {
        // A borrower holds no lock, so a real worker would begin the copy.
        if self.is_borrowed(name)
            && let Some(mut manifest) = self.lock().get(name).map(|volume| volume.manifest.clone())
            && change(&mut manifest)
            && manifest.role() == CopyRole::Outgoing
        {
            self.ledger.violations.add("no program writes a volume that is being moved", name.to_owned());
        }
        self.check_free(name)?;
        let (mut volumes, mut rng) = (self.lock(), self.rng.lock().unwrap());
        let volume = volumes.get_mut(name).ok_or_else(not_found)?;
        let mut manifest = volume.manifest.clone();
        if change(&mut manifest) {
            let fails = rng.chance(FAILS_PERMILLE);
            if !fails || rng.chance(500) {
                volume.manifest = manifest.clone();
            }
            if fails {
                return Err(self.ledger.volume_error(io::Error::other("input/output error")));
            }
            let garbage = manifest.garbage(&volume.image.listed());
            volume.image.snapshots.retain(|tag, _| !garbage.contains(tag));
        }
        Ok(manifest)
    }

    fn contents(&self, name: &str) -> io::Result<VolumeContents> {
        self.check_free(name)?;
        let volumes = self.lock();
        let volume = volumes.get(name).ok_or_else(not_found)?;
        let files = vec![VolumeFile { name: "disk".into(), bytes: volume.image.to_file().len() as u64 }];
        Ok(VolumeContents { manifest: Some(volume.manifest.clone()), files })
    }

    fn read(&self, name: &str, _file: &str, offset: u64, _bytes: usize) -> io::Result<Option<(u64, Bytes)>> {
        let volumes = self.lock();
        let Volume { image, manifest, .. } = volumes.get(name).ok_or_else(not_found)?;
        let (file, offset) = (image.to_file(), offset.max(HOLE_BYTES as u64));
        // Some moves meet a bad sector at every try, and must be abandoned. The hash keeps a loop of moves from meeting one each time.
        let has_bad_sector = xxh3_64(&manifest.generation.to_le_bytes()).is_multiple_of(17);
        if manifest.role() == CopyRole::Outgoing && has_bad_sector && offset == file.len() as u64 - 1 {
            return Err(self.ledger.volume_error(io::Error::other("input/output error")));
        }
        Ok(file.get(offset as usize).map(|byte| (offset, Bytes::copy_from_slice(&[*byte]))))
    }

    fn begin_receive(&self, name: &str, contents: &VolumeContents) -> io::Result<Position> {
        let generation = contents.manifest.as_ref().map_or(0, |manifest| manifest.generation);
        let mut partial = self.partial.lock().unwrap();
        if partial.get(name).is_none_or(|partial| partial.generation != generation) {
            if self.rng.lock().unwrap().chance(FAILS_PERMILLE) {
                return Err(self.ledger.volume_error(io::ErrorKind::StorageFull.into()));
            }
            self.cache.make_room(&self.ledger.violations)?;
            let file = vec![0; contents.files[0].bytes as usize];
            partial.insert(name.into(), Partial { generation, file, checkpoint: (0, 0) });
        }
        Ok(partial[name].checkpoint)
    }

    fn receive(&self, name: &str, _file: &VolumeFile, offset: u64, data: &[u8]) -> io::Result<()> {
        if self.rng.lock().unwrap().chance(if offset as usize > HOLE_BYTES + 128 { 5 } else { 1 }) {
            return Err(self.ledger.volume_error(io::Error::other("input/output error")));
        }
        let mut partial = self.partial.lock().unwrap();
        partial.get_mut(name).ok_or_else(not_found)?.file[offset as usize..][..data.len()].copy_from_slice(data);
        Ok(())
    }

    fn checkpoint(&self, name: &str, position: Position) -> io::Result<()> {
        self.partial.lock().unwrap().get_mut(name).ok_or_else(not_found)?.checkpoint = position;
        Ok(())
    }

    fn commit(&self, name: &str, manifest: &Manifest) -> io::Result<()> {
        let mut volumes = self.lock();
        if volumes.contains_key(name) {
            return Err(io::ErrorKind::DirectoryNotEmpty.into());
        }
        let partial = self.partial.lock().unwrap().remove(name).ok_or_else(not_found)?;
        // The guest notices a disk that is not whole.
        let image = Image::from_file(&partial.file).unwrap_or_default();
        volumes.insert(name.into(), Volume { image, manifest: manifest.clone() });
        Ok(())
    }

    fn free_caches(&self) -> io::Result<FreeCachesReply> {
        Ok(self.cache.free_all(&self.ledger.violations))
    }

    fn remove(&self, copy: &VolumeCopy) -> io::Result<()> {
        let VolumeCopy { name, generation, .. } = copy;
        if copy.role() == CopyRole::Partial {
            self.partial.lock().unwrap().retain(|other, partial| (other, partial.generation) != (name, *generation));
        } else if self.lock().get(name).is_some_and(|volume| volume.manifest.generation == *generation) {
            if self.is_in_use(name) {
                self.ledger.lose_disk(name);
            }
            self.lock().remove(name);
        }
        Ok(())
    }
}
