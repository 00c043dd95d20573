//! Downloads a backup, and makes it a new volume on this worker. The job's user controls the repository, so the archive
//! is not trusted.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;

use cairn_model::limits::{FILE_PIECE_BYTES, VOLUMES_MAX};
use cairn_model::proto::v1::{BackupWork, Manifest};
use rustix::fs::{FallocateFlags, fallocate};

use super::{ARCHIVE, Listed, Progress, Run, disk, mebibytes, report};
use crate::storage::blobs::check_space;
use crate::storage::restic::Snapshot;
use crate::storage::tree::archive::Reader;
use crate::storage::tree::target;
use crate::storage::volumes::{ARRIVED, DATA, publish, sync_tree};

/// The free space is checked, and the space of what was unpacked is returned, after so many bytes.
const STEP_BYTES: u64 = 16 * FILE_PIECE_BYTES as u64;

/// How many volumes a message names.
const CHOICES_MAX: usize = 5;

impl Run<'_> {
    pub(super) fn restore(&self) -> io::Result<()> {
        let dir = &self.staging.dir;
        if fs::read_dir(dir.join(".."))?.flatten().filter(|other| other.path().is_dir()).count() > VOLUMES_MAX {
            return Err(io::Error::other(format!("this worker has {VOLUMES_MAX} volumes, which is the limit")));
        }
        let snapshot = self.choose()?;
        let listed = Listed::of(&snapshot);
        report(format!("downloading backup {}, with {}", listed.id, mebibytes(listed.bytes)));
        let path = dir.join(ARCHIVE);
        let file = self.download(&snapshot, listed.bytes, &path)?;
        let unusable = |why: String| io::Error::other(format!("backup {} cannot be used: {why}", listed.id));
        let mut archive = Reader::open(&path).map_err(|error| unusable(error.to_string()))?;
        fs::remove_file(&path)?;
        let (wanted, found) = (&self.work.directories, archive.layout.names());
        if !wanted.is_empty() && !wanted.iter().any(|name| found.contains(name)) {
            return Err(unusable(format!("it has the directories {found:?}, and the job uses {wanted:?}")));
        }
        if !self.attempt.launch.run_as.is_empty() {
            archive.layout.drop_privileges();
        }
        unpack(&archive, &file, &dir.join(DATA))?;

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
        publish(dir, &manifest)?;
        listed.print()
    }

    /// The newest backup that matches.
    fn choose(&self) -> io::Result<Snapshot> {
        let BackupWork { source, id, until_ms, .. } = &self.work;
        let mut all = self.backups()?;
        if all.len() > 1 && !id.is_empty() {
            return Err(io::Error::other(format!("{} backups have an id that begins with {id}", all.len())));
        }
        if id.is_empty() {
            self.check_newest(&all)?;
        }
        all.pop().ok_or_else(|| {
            let which = match (&**id, until_ms) {
                ("", 0) => String::new(),
                ("", _) => " that is old enough".into(),
                (id, _) => format!(" with the id {id}"),
            };
            io::Error::other(format!("{source} has no backup{which}; see: cairn volume backups {source}"))
        })
    }

    /// An instance may have had several volumes, in this cluster or in another. Only its operator knows which has the right
    /// data: a restored cluster names an old volume, and a new one may be empty.
    fn check_newest(&self, all: &[Snapshot]) -> io::Result<()> {
        let BackupWork { source, source_volume, until_ms, .. } = &self.work;
        let mut volumes = BTreeSet::new();
        let last_of_each = Vec::from_iter(all.iter().rev().filter(|it| volumes.insert(it.tag("volume"))));
        let [newest, _, ..] = last_of_each[..] else { return Ok(()) };
        let describe = |it: &&Snapshot| format!("{:.8} ({})", it.id, mebibytes(Listed::of(it).bytes));
        let choices = Vec::from_iter(last_of_each.iter().take(CHOICES_MAX).map(describe)).join(", ");
        let text = format!("{source} has had several volumes, whose last backups are {choices}");
        if *until_ms == 0 && newest.tag("volume") != source_volume {
            return Err(io::Error::other(format!(
                "{text}; choose one with --backup, and see: cairn volume backups {source}"
            )));
        }
        report(format!("note: {text}; this restores the first, and --backup chooses another"));
        Ok(())
    }

    fn download(&self, snapshot: &Snapshot, bytes: u64, path: &Path) -> io::Result<File> {
        check_space(&self.staging.dir, bytes)?;
        let mut file = File::create_new(path)?;
        let mut progress = Progress::new("downloaded", bytes);
        self.restic.dump(&snapshot.id, ARCHIVE, &mut |pipe| {
            while io::copy(&mut pipe.take(STEP_BYTES), &mut file)? > 0 {
                check_space(path, 0)?;
                progress.note(file.metadata()?.len());
            }
            Ok(())
        })?;
        Ok(file)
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
            check_space(to, 0)?;
        }
        target::write(to, layout, offset, &archive.read(offset, FILE_PIECE_BYTES)?)?;
        progress.note(offset);
    }
    target::finish(to, layout, &mut || {})
}
