//! Downloads a backup, and makes it a new volume on this worker. The job's user controls the repository, so the archive
//! is not trusted.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;

use cairn_model::io::restic::{Result, Snapshot};
use cairn_model::limits::{FILE_PIECE_BYTES, VOLUMES_MAX};
use cairn_model::proto::v1::Manifest;
use rustix::fs::{FallocateFlags, fallocate};

use super::{ARCHIVE, Listed, Progress, Run, disk};
use crate::storage::restic::failure;
use crate::storage::space::make_room;
use crate::storage::tree::archive::Reader;
use crate::storage::tree::target;
use crate::storage::volumes::{ARRIVED, DATA, publish, sync_tree};

/// The free space is checked, and the space of what was unpacked is returned, after so many bytes.
const STEP_BYTES: u64 = 16 * FILE_PIECE_BYTES as u64;

impl Run<'_> {
    pub(super) fn restore(&self, snapshot: &Snapshot, locks: bool) -> Result<()> {
        let listed = Listed::of(snapshot);
        let path = self.staging.dir.join(ARCHIVE);
        let mut file = self.create_archive(&path, listed.bytes).map_err(failure)?;
        let mut progress = Progress::new("downloaded", listed.bytes);
        self.restic.dump(&snapshot.id, ARCHIVE, locks, &mut |pipe| {
            while io::copy(&mut pipe.take(STEP_BYTES), &mut file)? > 0 {
                make_room(&path, 0)?;
                progress.note(file.metadata()?.len());
            }
            Ok(())
        })?;
        self.publish_archive(&listed, &path, &file).map_err(failure)
    }

    /// It replaces what an earlier try has downloaded.
    fn create_archive(&self, path: &Path, bytes: u64) -> io::Result<File> {
        let dir = &self.staging.dir;
        if fs::read_dir(dir.join(".."))?.flatten().filter(|other| other.path().is_dir()).count() > VOLUMES_MAX {
            return Err(io::Error::other(format!("this worker has {VOLUMES_MAX} volumes, which is the limit")));
        }
        let file = File::create(path)?;
        make_room(dir, bytes)?;
        Ok(file)
    }

    fn publish_archive(&self, listed: &Listed, path: &Path, file: &File) -> io::Result<()> {
        let dir = &self.staging.dir;
        let unusable = |why: String| io::Error::other(format!("backup {} cannot be used: {why}", listed.id));
        let mut archive = Reader::open(path).map_err(|error| unusable(error.to_string()))?;
        fs::remove_file(path)?;
        let (wanted, found) = (&self.work.directories, archive.layout.names());
        if !wanted.is_empty() && !wanted.iter().any(|name| found.contains(name)) {
            return Err(unusable(format!("it has the directories {found:?}, and the job uses {wanted:?}")));
        }
        if !self.attempt.launch.run_as.is_empty() {
            archive.layout.drop_privileges();
        }
        unpack(&archive, file, &dir.join(DATA))?;

        let generation = self.attempt.token().parse().map_err(io::Error::other)?;
        let mut manifest = Manifest { generation, ..Manifest::first(None) };
        if self.work.owner.contains('/') {
            manifest.owner = archive.description.owner.clone();
            manifest.imported = archive.layout.volume_names();
            fs::write(dir.join(ARRIVED), "")?;
        } else {
            manifest.first_name = disk::restore(dir, self.work.machine.as_ref())?;
        }
        sync_tree(dir)?;
        publish(dir, &manifest)
    }
}

/// Creates an archive's directories. It frees the archive as it goes, so that a restore needs the volume's space only once.
fn unpack(archive: &Reader, file: &File, to: &Path) -> io::Result<()> {
    let layout = &archive.layout;
    let mut progress = Progress::new("unpacked", layout.files[1].bytes);
    target::prepare(to, layout, &mut || {})?;
    for offset in (0..layout.files[1].bytes).step_by(FILE_PIECE_BYTES) {
        if offset.is_multiple_of(STEP_BYTES)
            && let Some(unneeded) = archive.position_of(offset)
        {
            let _ = fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, unneeded);
            make_room(to, 0)?;
        }
        target::write(to, layout, offset, &archive.read(offset, FILE_PIECE_BYTES)?)?;
        progress.note(offset);
    }
    target::finish(to, layout, &mut || {})
}
