//! Captures a volume, and stores that in the repository.

use std::io::{self, Write};

use cairn_model::io::restic::Result;
use cairn_model::limits::FILE_PIECE_BYTES;

use super::{ARCHIVE, Progress, Run, disk, mebibytes, report};
use crate::shim::capture::Source;
use crate::storage::removal::remove_all;
use crate::storage::tree::archive::Writer;
use crate::storage::tree::{Layout, source};
use crate::storage::volumes::{DATA, read_manifest};

/// A capture in the staging directory.
pub(super) struct Captured {
    layout: Layout,
    /// The user and the group that own its files.
    owner: String,
}

impl Captured {
    pub(super) fn bytes(&self) -> u64 {
        self.layout.files[1].bytes
    }
}

impl Run<'_> {
    pub(super) fn capture_volume(&self) -> io::Result<Captured> {
        let manifest = read_manifest(&self.staging.volume)?;
        let source = Source { attempt: self.attempt, staging: self.staging };
        let (layout, frozen) = match &self.work.machine {
            Some(machine) => disk::capture(&source, machine, &manifest)?,
            None => source.capture_directories()?,
        };
        let captured = Captured { layout, owner: manifest.owner };
        let size = mebibytes(captured.bytes());
        report(format!("captured {size}; {} was frozen for {} ms", self.work.source, frozen.as_millis()));
        Ok(captured)
    }

    /// Returns the snapshot's short id.
    pub(super) fn upload_capture(&self, captured: &Captured, tags: &[String]) -> Result<String> {
        let data = self.staging.dir.join(DATA);
        let mut write = |pipe: &mut dyn Write| {
            let mut archive = Writer::new(pipe, &captured.layout, captured.owner.clone())?;
            let mut progress = Progress::new("uploaded", captured.bytes());
            for offset in (0..captured.bytes()).step_by(FILE_PIECE_BYTES) {
                archive.write(offset, &source::read(&data, &captured.layout, offset, FILE_PIECE_BYTES)?)?;
                progress.note(offset);
            }
            archive.end().map(drop)
        };
        let tags = tags.join(",");
        let arguments = ["--stdin", "--stdin-filename", ARCHIVE, "--host", &self.work.source, "--tag", &tags];
        let stored = self.restic.backup(&arguments, None, &mut write)?;
        let _ = remove_all(&data);
        report(format!("uploaded, with {} of new data", mebibytes(stored.added_bytes)));
        Ok(stored.id)
    }
}
