//! Stores a capture in the repository, and deletes the backups that its retention does not keep.

use std::io::{self, Write};

use cairn_model::limits::{FILE_PIECE_BYTES, UNSCHEDULED_BACKUPS_KEPT};
use cairn_model::proto::v1::{BackupCause, BackupRetention};
use cairn_model::rules::backup::NOT_PRUNED;
use serde_json::Value;

use super::{ARCHIVE, Listed, Progress, Run, TAG, disk, mebibytes, report};
use crate::shim::capture::Source;
use crate::storage::removal::remove_all;
use crate::storage::tree::archive::Writer;
use crate::storage::tree::{Layout, source};
use crate::storage::volumes::{DATA, read_manifest};

impl Run<'_> {
    /// Returns the exit status.
    pub(super) fn store(&self) -> io::Result<i32> {
        // A wrong password must not cost the application a freeze.
        if self.restic.open_or_create()? {
            report("created the repository; keep its password outside the cluster, too");
        }
        let failed = |error| io::Error::other(format!("capture the volume: {error}"));
        let manifest = read_manifest(&self.staging.volume).map_err(failed)?;
        let source = Source { attempt: self.attempt, staging: self.staging };
        let (layout, frozen) = match &self.work.machine {
            Some(machine) => disk::capture(&source, machine, &manifest).map_err(failed)?,
            None => source.capture_directories().map_err(failed)?,
        };
        let bytes = layout.files[1].bytes;
        report(format!("captured {}; {} was frozen for {} ms", mebibytes(bytes), self.work.source, frozen.as_millis()));

        let volume = self.work.source_volume.clone();
        let cause = self.work.cause().as_str_name().trim_start_matches("BACKUP_CAUSE_").to_lowercase();
        // Retention counts within these tags. An empty volume in a new cluster must not displace the backups of the lost
        // one, nor the next scheduled backup that from before an update.
        let series = format!("{TAG},volume={volume},cause={cause}");
        let at_ms = cairn_sys::wall_ms();
        let id = self.upload(&layout, &manifest.owner, &format!("{series},bytes={bytes}"))?;
        Listed { id, at_ms, volume, cause, bytes }.print()?;

        let _ = remove_all(&self.staging.dir.join(DATA));
        if let Err(error) = self.work.keep.map_or(Ok(()), |keep| self.forget(&series, keep)) {
            report(format!("the backup is stored, but old ones were not deleted: {error}"));
            return Ok(NOT_PRUNED);
        }
        Ok(0)
    }

    /// Returns the snapshot's short id.
    fn upload(&self, layout: &Layout, owner: &str, tags: &str) -> io::Result<String> {
        let data = self.staging.dir.join(DATA);
        let bytes = layout.files[1].bytes;
        let mut write = |pipe: &mut dyn Write| {
            let mut archive = Writer::new(pipe, layout, owner.into())?;
            let mut progress = Progress::new("uploaded", bytes);
            for offset in (0..bytes).step_by(FILE_PIECE_BYTES) {
                archive.write(offset, &source::read(&data, layout, offset, FILE_PIECE_BYTES)?)?;
                progress.note(offset);
            }
            archive.end().map(drop)
        };
        let host = &self.work.source;
        let arguments =
            ["backup", "--json", "--quiet", "--stdin", "--stdin-filename", ARCHIVE, "--host", host, "--tag", tags];
        let output = self.restic.run(&arguments, &mut write)?;
        let mut lines =
            output.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice::<Value>(line).ok());
        let summary = lines.rfind(|line| line["message_type"] == "summary").unwrap_or_default();
        let id = summary["snapshot_id"].as_str().ok_or_else(|| io::Error::other("restic has named no snapshot"))?;
        report(format!("uploaded, with {} of new data", mebibytes(summary["data_added"].as_u64().unwrap_or(0))));
        Ok(format!("{id:.8}"))
    }

    fn forget(&self, series: &str, keep: BackupRetention) -> io::Result<()> {
        let BackupRetention { last, hourly, daily, weekly, monthly, yearly } = match self.work.cause() {
            BackupCause::Schedule => keep,
            _ if keep.last > 0 => BackupRetention { last: keep.last, ..BackupRetention::default() },
            _ => BackupRetention { last: UNSCHEDULED_BACKUPS_KEPT, ..BackupRetention::default() },
        };
        let options = format!(
            "--keep-last={last} --keep-hourly={hourly} --keep-daily={daily} --keep-weekly={weekly} \
             --keep-monthly={monthly} --keep-yearly={yearly}"
        );
        let mut arguments = vec!["forget", "--quiet", "--prune", "--host", &self.work.source, "--tag", series];
        arguments.extend(options.split(' '));
        self.restic.run(&arguments, &mut |_| Ok(())).map(drop)
    }
}
