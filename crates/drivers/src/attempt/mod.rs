//! The directory of an attempt, `tasks/<token>`: the only channel between a node and a shim, so either may be gone at
//! any time. `docs/internals/data-directory.md` lists the files.
//!
//! This is a stored format: the shims of a released version keep running under a newer node.
//!
//! Files that change while the program runs have a fixed length and are overwritten in place, which needs no free space.

pub(crate) mod capture;
pub(crate) mod crash;
pub(crate) mod exec;
pub(crate) mod files;
pub(crate) mod health;
pub(crate) mod output;
pub(crate) mod processes;
pub(crate) mod snapshots;
pub(crate) mod user;
pub(crate) mod vm;

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use cairn_model::io::{Launch, NamedPort};
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{Exit, Placement};
use cairn_model::time::Monotonic;
use serde::{Deserialize, Serialize};

use crate::shim::cgroup::Bounds;
use crate::storage::atomic::replace;

/// Locked while the shim lives. The node takes the lock, and the shim inherits it.
pub(crate) const ALIVE: &str = "alive";
/// The program's standard input, if it has any.
pub(crate) const INPUT: &str = "input";
/// A named pipe to the console of a VM.
pub(crate) const CONSOLE: &str = "keys";
/// Why the program could not be executed.
pub(crate) const NOT_STARTED: &str = "not-started";
/// The default working directory.
pub(crate) const WORK: &str = "work";
/// Private files that go when the attempt ends, such as a container's upper layer.
pub(crate) const SCRATCH: &str = "scratch";
/// The file in [`WORK`] with the cluster's authority, for a program that is told how to reach the cluster.
pub(crate) const AUTHORITY_FILE: &str = ".cairn-ca.pem";
/// Other users cannot enter the data directory. In an attempt's mount namespace, this directory has [`WORK`] and
/// [`MOUNTED_VOLUMES`].
pub(crate) const MOUNT_POINT: &str = "/run/cairn-task";
pub(crate) const MOUNTED_VOLUMES: &str = "volumes";
/// [`LaunchFile::program`] in that directory.
pub(crate) const MOUNTED_PROGRAM: &str = "program";
/// The variable that holds the attempt's directory, and so identifies its processes.
pub(crate) const MARK: &str = "CAIRN_TASK_DIR";
/// The variable that gives the shim the attempt's [`Masks`](cairn_worker::mask::Masks), as JSON.
pub(crate) const MASKS: &str = "CAIRN_MASKS";
/// This file exists while those masks have all secrets that the attempt has had.
pub(crate) const ALL_MASKED: &str = "all-masked";
const LAUNCH: &str = "launch.json";
const DEADLINE: &str = "deadline";
const STOP: &str = "stop";
const EXIT: &str = "exit.json";
const BACKUP_REPORT: &str = "backup.json";
/// From the node: the number of the last such report that the cluster has.
const BACKUP_RECORDED: &str = "backup.recorded";
/// Reserves space for [`EXIT`] on a disk that fills up.
const SPARE: &str = "spare";

/// The length of [`STOP`].
const STOP_CHARS: usize = 4;
/// More than most exit records take.
const SPARE_BYTES: usize = 4096;

/// What a shim runs. Fields with a default are missing in the files of some released versions.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct LaunchFile {
    pub(crate) command: Vec<String>,
    pub(crate) env: Vec<(String, String)>,
    pub(crate) timeout_ms: Option<u64>,
    pub(crate) kill_grace_ms: u64,
    #[serde(default)]
    pub(crate) dir: String,
    #[serde(default)]
    pub(crate) run_as: String,
    #[serde(default)]
    pub(crate) check: Option<health::Check>,
    #[serde(default)]
    pub(crate) ports: Vec<NamedPort>,
    #[serde(default)]
    pub(crate) lasts: bool,
    #[serde(default)]
    pub(crate) bounds: Option<Bounds>,
    #[serde(default)]
    pub(crate) driver: Option<String>,
    /// The driver's own settings. Released shims read QEMU's under this key, and so reject those of a newer driver.
    #[serde(default, rename = "guest")]
    pub(crate) settings: serde_json::Value,
    /// Names without SIG. The first is TERM if empty.
    #[serde(default)]
    pub(crate) kill_signal: String,
    #[serde(default)]
    pub(crate) reload_signal: String,
    /// The [`fixed_hash`](cairn_model::io::Rendered::fixed_hash) of its templates.
    #[serde(default)]
    pub(crate) fixed_hash: u64,
    #[serde(default)]
    pub(crate) volume: Option<DirectoryVolume>,
    /// It runs as another user, who finds its directories under [`MOUNT_POINT`].
    #[serde(default)]
    pub(crate) has_mounts: bool,
    /// The names of the variables that the shim inherits for the program.
    #[serde(default)]
    pub(crate) secrets: Vec<String>,
    #[serde(default)]
    pub(crate) confinement: Option<user::Confinement>,
    #[serde(default)]
    pub(crate) artifacts: Vec<ArtifactSource>,
    /// What the driver's recipe has made.
    #[serde(default)]
    pub(crate) program: Option<PathBuf>,
    /// The program runs inside a runtime, which its variables must not affect.
    #[serde(default)]
    pub(crate) is_sandboxed: bool,
    #[serde(default)]
    pub(crate) staging: Option<Staging>,
    /// Its shim answers [`capture`]'s requests.
    #[serde(default)]
    pub(crate) serves_captures: bool,
    #[serde(default)]
    pub(crate) proxy: Option<crate::shim::proxy::Sockets>,
    /// The number of a [`LocalRestart`](cairn_model::proto::v1::task::LocalRestart).
    #[serde(default)]
    pub(crate) local_restart: i32,
}

/// A directory beside the volumes for a capture or a download. The shim locks it, and the node removes it afterwards.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Staging {
    pub(crate) dir: PathBuf,
    /// The directory of the volume that is captured.
    pub(crate) volume: PathBuf,
    /// The directories of the volumes that are captured at the same moment.
    #[serde(default)]
    pub(crate) companions: Vec<PathBuf>,
    pub(crate) freeze_limit: std::time::Duration,
}

impl Staging {
    pub(crate) fn volumes(&self) -> impl Iterator<Item = &PathBuf> {
        [&self.volume].into_iter().chain(&self.companions)
    }

    /// The directory for the capture of the volume at `index` of [`Self::volumes`].
    pub(crate) fn dir_of(&self, index: usize) -> PathBuf {
        if index == 0 { self.dir.clone() } else { self.dir.join(format!("companion-{index}")) }
    }
}

/// An artifact on the worker: a blob, or a prepared directory.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct ArtifactSource {
    pub(crate) name: String,
    pub(crate) from: PathBuf,
    pub(crate) is_directory: bool,
    pub(crate) is_executable: bool,
}

/// The volume of a service's instance.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct DirectoryVolume {
    pub(crate) dir: PathBuf,
    pub(crate) names: Vec<String>,
    pub(crate) placement: Option<Placement>,
    /// The attempt is a step of another job, beside the instance.
    #[serde(default)]
    pub(crate) is_borrowed: bool,
    /// The directories that it borrows beside `names`, each with its volume.
    #[serde(default)]
    pub(crate) more: Vec<(String, PathBuf)>,
}

#[derive(Serialize, Deserialize)]
struct ExitFile {
    reason: i32,
    code: Option<i32>,
    signal: Option<i32>,
    message: String,
}

/// Fills an empty directory with the files that a shim needs.
pub(crate) fn create(dir: &Path, launch: &Launch, file: &LaunchFile, deadline: Monotonic) -> io::Result<()> {
    fs::create_dir(dir.join(WORK))?;
    if file.program.is_some() || !file.artifacts.is_empty() {
        fs::create_dir(dir.join(SCRATCH))?;
    }
    if file.check.is_some() {
        health::create(dir)?;
    }
    if !launch.input.is_empty() {
        fs::write(dir.join(INPUT), &launch.input)?;
    }
    if launch.guest.is_some() {
        vm::create(dir)?;
    }
    if launch.is_read {
        output::expect_reader(dir)?;
    }
    fs::write(dir.join(DEADLINE), encode_number(deadline.as_nanos()))?;
    fs::write(dir.join(STOP), " ".repeat(STOP_CHARS))?;
    fs::write(dir.join(SPARE), [0; SPARE_BYTES])?;
    replace(dir, LAUNCH, &serde_json::to_vec(file)?, true)
}

pub(crate) fn read_launch(dir: &Path) -> io::Result<LaunchFile> {
    Ok(serde_json::from_slice(&fs::read(dir.join(LAUNCH))?)?)
}

pub(crate) fn write_deadline(dir: &Path, deadline: Monotonic) -> io::Result<()> {
    overwrite(&dir.join(DEADLINE), &encode_number(deadline.as_nanos()))
}

/// Returns `None` for a torn or damaged file.
pub(crate) fn read_deadline(dir: &Path) -> io::Result<Option<Monotonic>> {
    Ok(decode_number(&fs::read_to_string(dir.join(DEADLINE))?).map(Monotonic::from_nanos))
}

/// Asks the shim to stop the program. The first reason stays.
pub(crate) fn write_stop(dir: &Path, reason: Reason) -> io::Result<()> {
    let file = File::options().write(true).create(true).truncate(false).open(dir.join(STOP))?;
    if read_stop(dir).is_none() {
        file.write_all_at(format!("{:<STOP_CHARS$}", i32::from(reason)).as_bytes(), 0)?;
    }
    Ok(())
}

pub(crate) fn read_stop(dir: &Path) -> Option<Reason> {
    let file = File::open(dir.join(STOP)).ok()?;
    let mut digits = [0; STOP_CHARS];
    let len = file.read_at(&mut digits, 0).ok()?;
    let text = std::str::from_utf8(&digits[..len]).ok()?;
    Reason::try_from(text.trim().parse::<i32>().ok()?).ok()
}

pub(crate) fn write_exit(dir: &Path, exit: &Exit) -> io::Result<()> {
    let Exit { reason, code, signal, message } = exit.clone();
    let bytes = serde_json::to_vec(&ExitFile { reason, code, signal, message })?;
    replace(dir, EXIT, &bytes, true).or_else(|_| {
        fs::remove_file(dir.join(SPARE))?;
        replace(dir, EXIT, &bytes, true)
    })
}

/// Returns `None` until the attempt has ended.
pub(crate) fn read_exit(dir: &Path) -> io::Result<Option<Exit>> {
    match fs::read(dir.join(EXIT)) {
        Ok(bytes) => {
            let parsed = serde_json::from_slice(&bytes);
            Ok(Some(match parsed {
                Ok(ExitFile { reason, code, signal, message }) => Exit { reason, code, signal, message },
                // The file appears only after every process has ended, whatever it contains.
                Err(error) => {
                    let message = format!("the exit record is damaged: {error}");
                    Exit { reason: Reason::Lost.into(), message, ..Exit::default() }
                }
            }))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn overwrite(path: &Path, text: &str) -> io::Result<()> {
    File::options().write(true).open(path)?.write_all_at(text.as_bytes(), 0)
}

/// Encodes a number at a fixed length, and twice, so that a reader detects a torn write.
fn encode_number(number: u64) -> String {
    format!("{number:020}\n{number:020}\n")
}

fn decode_number(text: &str) -> Option<u64> {
    // The oldest nodes replaced the whole file, and wrote the number once.
    let (first, second) = text.trim_end().split_once('\n').unwrap_or((text, text));
    (first == second).then(|| first.parse().ok())?
}

/// The report is as durable as the exit that follows it.
pub(crate) fn write_backup_report(dir: &Path, report: &cairn_model::proto::v1::BackupReport) -> io::Result<()> {
    crate::storage::atomic::replace(dir, BACKUP_REPORT, &serde_json::to_vec(report)?, true)
}

/// `None` until the attempt has written one.
pub(crate) fn read_backup_report(dir: &Path) -> Option<cairn_model::proto::v1::BackupReport> {
    serde_json::from_slice(&fs::read(dir.join(BACKUP_REPORT)).ok()?).ok()
}

pub(crate) fn confirm_backup_report(dir: &Path, number: u64) -> io::Result<()> {
    if recorded_backup_report(dir) == number {
        return Ok(());
    }
    crate::storage::atomic::replace(dir, BACKUP_RECORDED, number.to_string().as_bytes(), false)
}

/// 0 until the node has confirmed one.
pub(crate) fn recorded_backup_report(dir: &Path) -> u64 {
    fs::read_to_string(dir.join(BACKUP_RECORDED)).ok().and_then(|text| text.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_torn_number_is_not_read() {
        let [old, new] = [199_999, 200_000].map(|secs| secs * 1_000_000_000);
        let (before, after) = (encode_number(old), encode_number(new));
        assert_eq!(before.len(), after.len());
        for written in 0..=after.len() {
            let text = format!("{}{}", &after[..written], &before[written..]);
            let read = decode_number(&text);
            assert!(read.is_none_or(|read| read == old || read == new), "{text}");
        }
        assert_eq!([&before, &after].map(|text| decode_number(text)), [Some(old), Some(new)]);
        assert_eq!(["", "x", "1\n2\n", "x\nx\n"].map(decode_number), [None; 4]);
        assert_eq!(decode_number("200000000000000"), Some(new), "the oldest format");
    }
}
