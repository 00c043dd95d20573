//! Copies one moment of a running VM's disk, over a monitor of its own, so that the guest's orders do not wait.
//!
//! It uses a mirror job, whose target equals the disk at the moment when the ready job is cancelled. A backup job would fail
//! the guest's writes when its target fails; a mirror job only fails itself.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};

use super::DISK_NODE;
use super::qmp::Qmp;
use crate::driver::DiskCopier;
use crate::storage::space::make_room;
use crate::storage::volumes::DISK;

/// The name of the job, and of its target's node.
const NAME: &str = "capture";
/// QEMU may run as another user, who reaches only the volume's directory. The target is there until QEMU has opened it.
const TARGET: &str = "capture.new";
const POLL: Duration = Duration::from_millis(50);

pub(super) struct Mirror {
    pub(super) qmp: Qmp,
    pub(super) is_connected: bool,
    pub(super) volume: PathBuf,
}

impl DiskCopier for Mirror {
    fn copy(&mut self, to: &Path, is_cancelled: &dyn Fn() -> bool) -> Result<(), String> {
        if !self.is_connected {
            self.qmp.handshake()?;
            self.is_connected = true;
        }
        let copied = self.open_target(to).and_then(|()| self.run_job(is_cancelled));
        let _ = fs::remove_file(self.volume.join(TARGET));
        let closed = self.qmp.call("blockdev-del", json!({ "node-name": NAME }));
        copied.and(closed.map(drop))
    }
}

impl Mirror {
    fn open_target(&mut self, to: &Path) -> Result<(), String> {
        let disk = self.find("query-named-block-nodes", "node-name", DISK_NODE)?;
        let bytes = disk["image"]["virtual-size"].as_u64().ok_or("QEMU gives no size of the disk")?;
        let seen_by_qemu = Path::new(disk["file"].as_str().unwrap_or_default()).with_file_name(TARGET);
        let path = self.volume.join(TARGET);
        let create = || {
            let owner = fs::metadata(self.volume.join(DISK))?;
            let file = File::create(&path)?;
            fchown(&file, Some(owner.uid()), None)?;
            file.set_len(bytes)
        };
        create().map_err(|error| format!("create the copy: {error}"))?;
        let node = json!({
            "driver": "file", "node-name": NAME, "filename": seen_by_qemu, "discard": "unmap", "detect-zeroes": "unmap",
            "cache": { "no-flush": true }
        });
        self.qmp.call("blockdev-add", node)?;
        fs::rename(&path, to).map_err(|error| format!("move the copy: {error}"))
    }

    fn run_job(&mut self, is_cancelled: &dyn Fn() -> bool) -> Result<(), String> {
        // The guest's writes go to both, so the job gets ready however much the guest writes.
        let job = json!({
            "job-id": NAME, "device": DISK_NODE, "target": NAME, "sync": "full", "copy-mode": "write-blocking",
            "auto-dismiss": false
        });
        self.qmp.call("blockdev-mirror", job)?;
        let mut verdict = None;
        loop {
            let job = self.find("query-jobs", "id", NAME)?;
            if job["status"] == "concluded" {
                self.qmp.call("job-dismiss", json!({ "id": NAME }))?;
                return match (verdict, job["error"].as_str()) {
                    (Some(Err(why)), _) => Err(why),
                    (Some(Ok(())), None) => Ok(()),
                    (_, error) => Err(format!("QEMU has ended the copy: {}", error.unwrap_or("no reason"))),
                };
            }
            if verdict.is_none() {
                verdict = match make_room(&self.volume, 0) {
                    Err(error) => Some(Err(error.to_string())),
                    Ok(()) if is_cancelled() => Some(Err("it was cancelled".into())),
                    Ok(()) => (job["status"] == "ready").then_some(Ok(())),
                };
            }
            if let Some(verdict) = &verdict {
                // This fails if the job has just ended, which the next query shows.
                let _ = self.qmp.call("block-job-cancel", json!({ "device": NAME, "force": verdict.is_err() }));
            }
            std::thread::sleep(POLL);
        }
    }

    /// The item of a list that has a value.
    fn find(&mut self, query: &str, key: &str, value: &str) -> Result<Value, String> {
        let all = self.qmp.call(query, json!({}))?;
        let found = all.as_array().into_iter().flatten().find(|item| item[key] == value);
        found.cloned().ok_or_else(|| format!("QEMU does not list {value}"))
    }
}
