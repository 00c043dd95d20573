//! Captures a volume, and stores that in the repository.

use std::io::{self, Write};
use std::path::PathBuf;

use cairn_model::io::restic::Result;
use cairn_model::limits::FILE_PIECE_BYTES;
use cairn_model::rules::backup::sources;

use super::{ARCHIVE, Progress, Run, disk, mebibytes, report};
use crate::shim::capture::Source;
use crate::storage::removal::remove_all;
use crate::storage::tree::archive::Writer;
use crate::storage::tree::{Layout, source};
use crate::storage::volumes::{DATA, read_manifest};

/// A capture in the staging directory.
pub(super) struct Captured {
    data: PathBuf,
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
    pub(super) fn capture_volumes(&self) -> io::Result<Vec<Captured>> {
        let manifests = self.staging.volumes().map(|volume| read_manifest(volume)).collect::<io::Result<Vec<_>>>()?;
        let source = Source { attempt: self.attempt, staging: self.staging };
        let (layouts, frozen) = match &self.work.machine {
            Some(machine) => {
                let (layout, frozen) = disk::capture(&source, machine, &manifests[0])?;
                (vec![layout], frozen)
            }
            None => source.capture_directories()?,
        };
        let mut captured = Vec::new();
        for (index, (layout, manifest)) in layouts.into_iter().zip(manifests).enumerate() {
            captured.push(Captured { data: self.staging.dir_of(index).join(DATA), layout, owner: manifest.owner });
        }
        let size = mebibytes(captured.iter().map(Captured::bytes).sum());
        let names = Vec::from_iter(sources(&self.work).into_iter().map(|it| it.source)).join(", ");
        let verb = if captured.len() == 1 { "was" } else { "were" };
        report(format!("captured {size}; {names} {verb} frozen for {} ms", frozen.as_millis()));
        Ok(captured)
    }

    /// Returns the snapshot's short id.
    pub(super) fn upload_capture(&self, captured: &Captured, host: &str, tags: &[String]) -> Result<String> {
        let data = &captured.data;
        let mut write = |pipe: &mut dyn Write| {
            let mut archive = Writer::new(pipe, &captured.layout, captured.owner.clone())?;
            let mut progress = Progress::new("uploaded", captured.bytes());
            for offset in (0..captured.bytes()).step_by(FILE_PIECE_BYTES) {
                archive.write(offset, &source::read(data, &captured.layout, offset, FILE_PIECE_BYTES)?)?;
                progress.note(offset);
            }
            archive.end().map(drop)
        };
        let tags = tags.join(",");
        let arguments = ["--stdin", "--stdin-filename", ARCHIVE, "--host", host, "--tag", &tags];
        let stored = self.restic.backup(&arguments, None, &mut write)?;
        let _ = remove_all(data);
        report(format!("uploaded, with {} of new data", mebibytes(stored.added_bytes)));
        Ok(stored.id)
    }
}
