//! A worker's volumes:
//!
//! ```text
//!   volumes/<name>/disk.qcow2      the disk of a VM, with its snapshots
//!   volumes/<name>/disk.raw        instead, a raw disk; see `raw.rs`
//!   volumes/<name>/data/           instead, the directories of a service's instance
//!   volumes/<name>/arrived         no attempt has used those since they came from another machine
//!   volumes/<name>/manifest.json   missing if only a released version has used the volume
//!   volumes/<name>/suspended       the tag of suspended memory; released versions read and write it, too
//!   volumes/<name>/<sha-256>       its kernel or initial ramdisk, linked so that it restarts without a server
//!   volumes/<name>.new             being created from an image or a backup; or a capture
//!   volumes/<name>.partial         being received from another worker
//!   volumes/<name>.removed         being deleted
//! ```
//!
//! A volume's directory is locked while an attempt runs on it, and while the node changes it.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_model::io::{BoxError, Position, Volumes};
use cairn_model::limits::TREE_BYTES_MAX;
use cairn_model::proto::v1::{CopyRole, Manifest, VolumeContents, VolumeCopy, VolumeFile};
use cairn_model::rules::volume::tree;
use nix::unistd::{Whence, lseek};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::activity::{Activity, Pass};
use super::atomic::replace;
use super::blobs::{plain, room};
use super::listings::Listings;
use super::prepared::PreparedDir;
use super::raw::{RAW_DISK, RawVolume, is_snapshot_file};
use super::sizes::Sizes;
use super::space::make_room;
use super::tree::{Layout, source, target};
use crate::storage::image;
use crate::storage::removal::remove_all;

/// The worker's id of root in an untrusted container. It is a stored format: volumes have it.
pub const SHIFT: u32 = 0x7FFD_0000;
/// The disk of a virtual machine, in its volume.
pub const DISK: &str = "disk.qcow2";
/// The directories of a service's instance, in its volume.
pub(crate) const DATA: &str = "data";
/// In a service's volume that has come from another machine, whose ids of users may differ.
pub(crate) const ARRIVED: &str = "arrived";
const MANIFEST: &str = "manifest.json";
const MARKER: &str = "suspended";
/// Reserves space for the next manifest, so that a snapshot can be forgotten on a full disk.
const SPARE: &str = "spare";
const SPARE_BYTES: usize = 128 * 1024;
/// In a partial copy: its [`Checkpoint`].
const CHECKPOINT: &str = "checkpoint.json";
/// Beside the volumes: a random id, which a volume that is copied elsewhere does not take along.
const DIRECTORY_ID: &str = ".directory";
pub(crate) const NEW: &str = "new";
const PARTIAL: &str = "partial";
const REMOVED: &str = "removed";
/// The free space is reported in multiples of this.
const ROOM_STEP_BYTES: u64 = 4 << 20;
/// How long the creator of a volume may take to lock its new directory.
const LOCK_DELAY: Duration = Duration::from_secs(2);

#[derive(Default, Serialize, Deserialize)]
struct Checkpoint {
    generation: u64,
    position: Position,
    /// Of a service's volume: the name of its index.
    #[serde(default)]
    index: Option<String>,
}

/// The directory of volumes, which is created on first use.
pub(crate) struct VolumeDir {
    pub(crate) path: PathBuf,
    listings: Listings,
    activity: Activity,
    sizes: Sizes,
    caches: Option<Arc<PreparedDir>>,
}

/// Whether a file of a volume is a kernel or an initial ramdisk.
pub(crate) fn is_blob(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Checks that a name from outside is one of a volume's data files.
fn data_file(name: &str) -> io::Result<&str> {
    let invalid = || io::Error::new(io::ErrorKind::InvalidInput, format!("a volume has no file {name:?}"));
    Some(name)
        .filter(|name| {
            [DISK, RAW_DISK].contains(name) || is_blob(name) || is_snapshot_file(name) || tree::is_index(name)
        })
        .ok_or_else(invalid)
}

pub(crate) fn optional<T>(read: io::Result<T>) -> io::Result<Option<T>> {
    match read {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some),
    }
}

pub(crate) fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

fn try_lock(dir: &Path) -> io::Result<File> {
    let lock = File::open(dir)?;
    lock.try_lock()?;
    Ok(lock)
}

fn read_stored(dir: &Path) -> io::Result<Option<Manifest>> {
    let path = dir.join(MANIFEST);
    let damaged = |error| {
        let text = format!("{} is damaged ({error}); remove it, and see: cairn volume list", path.display());
        io::Error::new(io::ErrorKind::InvalidData, text)
    };
    optional(fs::read(&path))?.map(|bytes| serde_json::from_slice(&bytes).map_err(damaged)).transpose()
}

/// Whether the volume in `dir` is a service's.
fn is_directory(dir: &Path) -> bool {
    dir.join(DATA).is_dir()
}

fn read_marker(dir: &Path) -> io::Result<String> {
    Ok(optional(fs::read_to_string(dir.join(MARKER)))?.unwrap_or_default())
}

/// Reads the manifest of the volume in `dir`, or derives one from its disk.
pub(crate) fn read_manifest(dir: &Path) -> io::Result<Manifest> {
    let stored = read_stored(dir)?;
    let marker = read_marker(dir)?;
    // The last writer may have died before its sync. A power cut must not undo what was read.
    sync_dir(dir)?;
    let mut manifest = stored.clone().unwrap_or_default();
    if is_directory(dir) {
        return Ok(manifest);
    }
    let raw = RawVolume::find(dir);
    if stored.is_none() {
        manifest.sync(&match &raw {
            Some(raw) => raw.snapshots()?,
            None => image::snapshots(&dir.join(DISK)).map_err(io::Error::other)?,
        });
    }
    if manifest.suspended != marker {
        manifest.drop_suspended();
        manifest.suspended = marker;
    }
    let no_disk = |why| io::Error::new(io::ErrorKind::InvalidData, format!("{}: {why}", dir.join(DISK).display()));
    manifest.disk_bytes = match &raw {
        Some(raw) => fs::metadata(raw.disk())?.len(),
        None => image::inspect(&dir.join(DISK)).map_err(no_disk)?.bytes,
    };
    let files = fs::read_dir(dir)?.flatten().filter_map(|entry| entry.metadata().ok());
    manifest.used_bytes = files.map(|file| file.blocks() * 512).sum();
    Ok(manifest)
}

/// Stores a manifest durably. A crash between its two files leaves either the old meaning or the new, because
/// [`Manifest::revert`] takes precedence over the marker.
pub(crate) fn store_manifest(dir: &Path, manifest: &Manifest) -> io::Result<()> {
    let directory = directory_id(dir.parent().unwrap_or(dir))?;
    let json = serde_json::to_vec_pretty(&Manifest { directory, ..manifest.clone() })?;
    let store_marker = || match &*manifest.suspended {
        tag if tag == read_marker(dir)? => sync_dir(dir),
        "" => fs::remove_file(dir.join(MARKER)).and_then(|()| sync_dir(dir)),
        tag => replace(dir, MARKER, tag.as_bytes(), true),
    };
    let store = || match manifest.revert {
        Some(_) => replace(dir, MANIFEST, &json, true).and_then(|()| store_marker()),
        None => store_marker().and_then(|()| replace(dir, MANIFEST, &json, true)),
    };
    store().or_else(|error| fs::remove_file(dir.join(SPARE)).map_err(|_| error).and_then(|()| store()))?;
    if !dir.join(SPARE).exists() && fs::write(dir.join(SPARE), vec![0; SPARE_BYTES]).is_err() {
        let _ = fs::remove_file(dir.join(SPARE));
    }
    Ok(())
}

fn directory_id(volumes: &Path) -> io::Result<String> {
    let read = || optional(fs::read_to_string(volumes.join(DIRECTORY_ID)));
    if let Some(id) = read()? {
        return Ok(id);
    }
    // Several shims may get here at once.
    let lock = File::open(volumes)?;
    lock.lock()?;
    if let Some(id) = read()? {
        return Ok(id);
    }
    let id = format!("{:016x}", getrandom::u64()?);
    replace(volumes, DIRECTORY_ID, id.as_bytes(), true).map(|()| id)
}

/// Creates the directory of volumes durably, for its owner alone.
pub(crate) fn create_parent(volumes: &Path) -> io::Result<()> {
    fs::create_dir_all(volumes)?;
    fs::set_permissions(volumes, fs::Permissions::from_mode(0o700))?;
    sync_dir(volumes.parent().unwrap_or(volumes))
}

/// Gives a finished directory the name of its volume. It is whole and durable before it appears.
pub(crate) fn publish(finished: &Path, manifest: &Manifest) -> io::Result<()> {
    for entry in fs::read_dir(finished)? {
        File::open(entry?.path())?.sync_all()?;
    }
    store_manifest(finished, manifest)?;
    fs::rename(finished, finished.with_extension(""))?;
    sync_dir(finished.parent().unwrap_or(finished))
}

/// Renames a directory, and removes it on another thread because that can take long.
fn remove_in_background(dir: &Path) -> io::Result<()> {
    let removed = dir.with_extension(format!("{:x}.{REMOVED}", getrandom::u32()?));
    fs::rename(dir, &removed)?;
    // If no thread starts, the next start of the node removes it.
    let _ = std::thread::Builder::new().spawn(move || remove_all(&removed));
    Ok(())
}

impl VolumeDir {
    /// Opens the volumes under a data directory.
    pub(crate) fn new(data_dir: &Path) -> Self {
        let volumes = Self {
            path: data_dir.join("volumes"),
            listings: Listings::default(),
            activity: Activity::default(),
            sizes: Sizes::default(),
            caches: None,
        };
        for interrupted in volumes.with_extension(REMOVED) {
            let _ = std::thread::Builder::new().spawn(move || remove_all(&interrupted));
        }
        volumes
    }

    /// Counts what these caches can give up as room for volumes.
    pub(crate) fn with_caches(self, caches: Arc<PreparedDir>) -> Self {
        Self { caches: Some(caches), ..self }
    }

    fn with_extension(&self, extension: &str) -> Vec<PathBuf> {
        let paths = fs::read_dir(&self.path).into_iter().flatten().flatten().map(|entry| entry.path());
        paths.filter(|path| path.extension().is_some_and(|end| end == extension)).collect()
    }

    fn dir(&self, name: &str) -> io::Result<PathBuf> {
        Ok(self.path.join(plain(name)?))
    }

    fn partial(&self, name: &str) -> io::Result<PathBuf> {
        Ok(self.dir(name)?.with_extension(PARTIAL))
    }

    /// The names of all complete volumes.
    pub(crate) fn names(&self) -> Vec<String> {
        let names = fs::read_dir(&self.path).into_iter().flatten().flatten();
        let names = names.filter_map(|entry| entry.file_name().into_string().ok());
        names.filter(|name| plain(name).is_ok()).collect()
    }

    /// Removes the unfinished volumes of attempts that were killed while creating them.
    pub(crate) fn remove_unfinished(&self) {
        for dir in self.with_extension(NEW) {
            let age = fs::metadata(&dir).and_then(|dir| dir.modified()).ok().and_then(|at| at.elapsed().ok());
            if age.is_some_and(|age| age >= LOCK_DELAY)
                && let Ok(_lock) = try_lock(&dir)
            {
                let _ = remove_in_background(&dir);
            }
        }
    }

    /// Removes a volume whatever its generation, as clusters before format 7 order it.
    pub(crate) fn discard(&self, name: &str) {
        let _ = self.dir(name).and_then(|dir| remove_in_background(&dir));
    }

    fn forget_transfer(&self, dir: &Path) {
        self.listings.forget(dir);
        self.activity.forget(dir);
    }

    fn list(&self, dir: &Path) -> io::Result<Layout> {
        source::list(&dir.join(DATA), &mut self.activity.counter(dir, Pass::List))
    }

    /// The layout of a service's volume that has this file.
    fn listing(&self, dir: &Path, file: &str) -> io::Result<Arc<Layout>> {
        let has_it = |layout: &Layout| layout.files.iter().any(|it| it.name == file);
        let layout = self.listings.get(dir, has_it, || self.list(dir))?;
        if has_it(&layout) {
            Ok(layout)
        } else {
            Err(io::Error::other("its files have changed since they were listed"))
        }
    }

    /// The layout of a partial copy whose index has arrived. Its directories exist.
    fn received(&self, partial: &Path) -> io::Result<Arc<Layout>> {
        self.listings.get(
            partial,
            |_| true,
            || {
                let name = read_checkpoint(partial).index.unwrap_or_default();
                let layout = Layout::decode(fs::read(partial.join(data_file(&name)?))?.into())?;
                if layout.files[0].name != name {
                    return Err(io::Error::new(io::ErrorKind::InvalidData, "the list of its files is incomplete"));
                }
                target::prepare(&partial.join(DATA), &layout, &mut self.activity.counter(partial, Pass::Prepare))
                    .map(|()| layout)
            },
        )
    }

    /// A complete copy with its stamp. One whose manifest cannot be read is foreign, so that nothing trusts it.
    fn describe(&self, name: String, own_id: &str) -> (VolumeCopy, u64) {
        let dir = self.path.join(&name);
        let (generation, revision, role) = match read_stored(&dir) {
            Ok(None) => (0, 0, CopyRole::Active),
            Ok(Some(it)) if it.directory != own_id && it.role() == CopyRole::Active => {
                (it.generation, it.revision, CopyRole::Foreign)
            }
            Ok(Some(it)) => (it.generation, it.revision, it.role()),
            Err(_) => (0, 0, CopyRole::Foreign),
        };
        let size = self.sizes.of(&dir.join(DATA));
        let stamp =
            xxh3_64(format!("{generation} {revision} {size} {}", read_marker(&dir).unwrap_or_default()).as_bytes());
        (VolumeCopy { name, generation, role: role.into(), is_directory: is_directory(&dir) }, stamp)
    }
}

/// Frees the snapshots that a manifest does not name.
fn prune(dir: &Path, manifest: &Manifest, lock: &File) -> Result<(), BoxError> {
    if let Some(raw) = RawVolume::find(dir) {
        manifest.garbage(&raw.snapshots()?).iter().try_for_each(|tag| raw.delete(tag))?;
        return Ok(raw.remove_unfinished()?);
    }
    let disk = image::Disk { path: dir.join(DISK), lock };
    manifest.garbage(&image::snapshots(&disk.path)?).iter().try_for_each(|tag| disk.delete(tag))?;
    Ok(disk.reclaim()?)
}

fn read_checkpoint(partial: &Path) -> Checkpoint {
    fs::read(partial.join(CHECKPOINT)).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
}

/// A service's volume may have millions of files, so this syncs its whole file system.
pub(crate) fn sync_tree(dir: &Path) -> io::Result<()> {
    super::platform::sync_file_system(&File::open(dir)?)
}

/// Syncs a partial copy, and then records how far it is.
fn write_checkpoint(partial: &Path, checkpoint: &Checkpoint) -> io::Result<()> {
    let synced = match checkpoint.index {
        Some(_) => sync_tree(partial),
        None => fs::read_dir(partial)?.try_for_each(|entry| File::open(entry?.path())?.sync_all()),
    };
    // After a failed sync the page cache may show data that the disk lacks, and the next sync would not say so.
    synced.inspect_err(|_| drop(remove_all(partial)))?;
    replace(partial, CHECKPOINT, &serde_json::to_vec(checkpoint)?, true)
}

impl Volumes for VolumeDir {
    fn copies(&self) -> io::Result<Vec<(VolumeCopy, u64)>> {
        optional(fs::read_dir(&self.path))?;
        let own_id = fs::read_to_string(self.path.join(DIRECTORY_ID)).unwrap_or_default();
        let complete = self
            .names()
            .into_iter()
            .filter(|name| [DISK, RAW_DISK, DATA].iter().any(|it| self.path.join(name).join(it).exists()));
        let mut copies: Vec<_> = complete.map(|name| self.describe(name, &own_id)).collect();
        let of_services = copies.iter().filter(|(copy, _)| copy.is_directory);
        self.sizes.refresh(of_services.map(|(copy, _)| self.path.join(&copy.name).join(DATA)).collect());
        for dir in self.with_extension(PARTIAL) {
            let name = dir.file_stem().and_then(|name| name.to_str()).filter(|name| plain(name).is_ok());
            let (generation, role) = (read_checkpoint(&dir).generation, CopyRole::Partial.into());
            copies
                .extend(name.map(|name| (VolumeCopy { name: name.into(), generation, role, is_directory: false }, 0)));
        }
        Ok(copies)
    }

    fn manifest(&self, name: &str) -> io::Result<Option<Manifest>> {
        let dir = self.dir(name)?;
        // The volume itself may have been renamed by a process that died before its sync.
        let there = optional(fs::metadata(&dir))?.map(|_| sync_dir(&self.path)).transpose()?;
        let Some(mut manifest) = there.map(|()| read_manifest(&dir)).transpose()? else { return Ok(None) };
        if is_directory(&dir) {
            manifest.used_bytes = self.sizes.of(&dir.join(DATA));
        }
        Ok(Some(manifest))
    }

    fn update(&self, name: &str, change: &mut dyn FnMut(&mut Manifest) -> bool) -> io::Result<Manifest> {
        let dir = self.dir(name)?;
        let lock = try_lock(&dir)?;
        let mut manifest = read_manifest(&dir)?;
        if change(&mut manifest) {
            store_manifest(&dir, &manifest)?;
            if is_directory(&dir) {
                self.forget_transfer(&dir);
                return Ok(manifest);
            }
            // The next attempt prunes what is left.
            if let Err(error) = prune(&dir, &manifest, &lock) {
                tracing::warn!(volume = name, %error, "cannot free the space of a snapshot");
            }
        }
        Ok(manifest)
    }

    fn contents(&self, name: &str) -> io::Result<VolumeContents> {
        let dir = self.dir(name)?;
        let _lock = try_lock(&dir)?;
        if is_directory(&dir) {
            // Nothing changes the source of a move, and a listing may take longer than its target waits for one answer.
            let manifest = read_manifest(&dir)?;
            let is_fixed = manifest.role() == CopyRole::Outgoing;
            let layout = self.listings.get(&dir, |_| is_fixed, || self.list(&dir))?;
            let manifest = Some(Manifest { used_bytes: layout.used_bytes(), ..manifest });
            return Ok(VolumeContents { manifest, files: layout.files.to_vec() });
        }
        let mut files = Vec::new();
        for entry in fs::read_dir(&dir)? {
            let entry = entry?;
            if let Some(name) = entry.file_name().to_str().and_then(|name| data_file(name).ok()) {
                files.push(VolumeFile { name: name.into(), bytes: entry.metadata()?.len() });
            }
        }
        files.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(VolumeContents { manifest: Some(read_manifest(&dir)?), files })
    }

    fn read(&self, name: &str, file: &str, offset: u64, bytes: usize) -> io::Result<Option<(u64, Bytes)>> {
        let dir = self.dir(name)?;
        if tree::is_index(file) || tree::is_stream(file) {
            let layout = self.listing(&dir, file)?;
            let rest = || layout.index.slice(layout.index.len().min(offset as usize)..);
            let data = match tree::is_index(file) {
                true => rest().slice(..bytes.min(rest().len())),
                false => source::read(&dir.join(DATA), &layout, offset, bytes)?,
            };
            return Ok((!data.is_empty()).then_some((offset, data)));
        }
        let file = File::open(dir.join(data_file(file)?))?;
        let start = match lseek(&file, i64::try_from(offset).map_err(io::Error::other)?, Whence::SeekData) {
            Err(nix::Error::ENXIO) => return Ok(None),
            start => start?,
        };
        let len = lseek(&file, start, Whence::SeekHole)? - start;
        let mut data = vec![0; bytes.min(len as usize)];
        file.read_exact_at(&mut data, start.cast_unsigned())?;
        Ok(Some((start.cast_unsigned(), data.into())))
    }

    fn begin_receive(&self, name: &str, contents: &VolumeContents) -> io::Result<Position> {
        let (partial, manifest) = (self.partial(name)?, contents.manifest.clone().unwrap_or_default());
        let checkpoint = read_checkpoint(&partial);
        let index = contents.files.first().filter(|file| tree::is_index(&file.name));
        if index.is_some_and(|file| file.bytes > TREE_BYTES_MAX) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the list of its files is too large"));
        }
        let index = index.map(|file| file.name.clone());
        if (checkpoint.generation, &checkpoint.index) == (manifest.generation, &index) {
            return Ok(checkpoint.position);
        }
        self.forget_transfer(&partial);
        optional(remove_all(&partial))?;
        create_parent(&self.path)?;
        make_room(&self.path, manifest.used_bytes)?;
        fs::create_dir(&partial)?;
        for file in contents.files.iter().filter(|file| !tree::is_stream(&file.name)) {
            File::create(partial.join(data_file(&file.name)?))?.set_len(file.bytes)?;
        }
        write_checkpoint(&partial, &Checkpoint { generation: manifest.generation, position: (0, 0), index })
            .map(|()| (0, 0))
    }

    fn receive(&self, name: &str, file: &VolumeFile, offset: u64, data: &[u8]) -> io::Result<()> {
        make_room(&self.path, data.len() as u64)?;
        let partial = self.partial(name)?;
        if tree::is_stream(&file.name) {
            return target::write(&partial.join(DATA), &*self.received(&partial)?, offset, data);
        }
        File::options().write(true).open(partial.join(data_file(&file.name)?))?.write_all_at(data, offset)
    }

    fn checkpoint(&self, name: &str, position: Position) -> io::Result<()> {
        let partial = self.partial(name)?;
        write_checkpoint(&partial, &Checkpoint { position, ..read_checkpoint(&partial) })
    }

    fn commit(&self, name: &str, manifest: &Manifest) -> io::Result<()> {
        let (partial, dir) = (self.partial(name)?, self.dir(name)?);
        let Some(index) = read_checkpoint(&partial).index else {
            publish(&partial, manifest)?;
            return fs::remove_file(dir.join(CHECKPOINT));
        };
        target::finish(
            &partial.join(DATA),
            &*self.received(&partial)?,
            &mut self.activity.counter(&partial, Pass::Finish),
        )?;
        fs::write(partial.join(ARRIVED), "")?;
        sync_tree(&partial).inspect_err(|_| drop(remove_all(&partial)))?;
        self.forget_transfer(&partial);
        // The space that it takes would be out of date from the next attempt on.
        publish(&partial, &Manifest { used_bytes: 0, ..manifest.clone() })?;
        [CHECKPOINT, &index].iter().try_for_each(|name| fs::remove_file(dir.join(name)))
    }

    fn room(&self) -> Option<u64> {
        let evictable = self.caches.as_ref().map_or(0, |caches| caches.evictable_bytes());
        let room =
            room(&self.path, evictable).or_else(|_| room(self.path.parent().unwrap_or(&self.path), evictable)).ok()?;
        // A value that changes with every write would keep this worker's renewals from sharing a command.
        Some(room - room % ROOM_STEP_BYTES)
    }

    fn free_caches(&self) -> io::Result<cairn_model::proto::v1::FreeCachesReply> {
        self.caches.as_ref().map_or(Ok(Default::default()), |caches| caches.evict_all())
    }

    fn files_handled(&self) -> u64 {
        self.activity.total()
    }

    fn remove(&self, copy: &VolumeCopy) -> io::Result<()> {
        let is_partial = copy.role() == CopyRole::Partial;
        let dir = if is_partial { self.partial(&copy.name)? } else { self.dir(&copy.name)? };
        let Some(_lock) = optional(try_lock(&dir))? else { return Ok(()) };
        self.forget_transfer(&dir);
        let generation = match read_stored(&dir) {
            _ if is_partial => read_checkpoint(&dir).generation,
            Err(error) if error.kind() != io::ErrorKind::InvalidData => return Err(error),
            stored => stored.ok().flatten().map_or(0, |manifest| manifest.generation),
        };
        if generation == copy.generation { remove_in_background(&dir) } else { Ok(()) }
    }
}
