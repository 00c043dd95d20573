//! Chooses the machine type of a VM among those that its emulator has.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};

use cairn_model::rules::vm::EMULATOR;
use serde::{Deserialize, Serialize};

use crate::find_program;
use crate::storage::atomic::replace;

/// The alias of the newest version of the machine type.
const NEWEST: &str = "pc";
const CACHE: &str = ".machines";

/// The content of [`CACHE`]. Attempts write it at the same time, and a torn file does not parse.
#[derive(Serialize, Deserialize)]
struct Cached {
    /// See [`identity`].
    emulator: String,
    listed: String,
}

/// The versioned machine type for a volume: the one that it has, so that its saved memory still loads after an upgrade
/// of QEMU. A new volume, or one from a newer QEMU, gets the emulator's default.
pub(super) fn choose(volumes: &Path, emulator: &str, pinned: &str) -> String {
    let listed = list(volumes, emulator);
    let line_of = |name| listed.lines().find(|line| line.split(' ').next() == Some(name));
    let newest = line_of(NEWEST).and_then(|line| line.split_once("(alias of ")?.1.split_once(')'));
    match newest {
        Some((newest, _)) if line_of(pinned).is_none() => newest,
        _ if pinned.is_empty() => NEWEST,
        _ => pinned,
    }
    .into()
}

/// The output of `-machine help`. That takes as long as the rest of a VM's start, so it is cached in `volumes`.
fn list(volumes: &Path, emulator: &str) -> String {
    let identity = identity(emulator);
    let cached = fs::read(volumes.join(CACHE)).ok().and_then(|json| serde_json::from_slice::<Cached>(&json).ok());
    if let Some(cached) = cached.filter(|cached| cached.emulator == identity) {
        return cached.listed;
    }
    let ended = Command::new(emulator).args(["-machine", "help"]).stdin(Stdio::null()).output();
    let Some(ended) = ended.ok().filter(|ended| ended.status.success()) else { return String::new() };
    let cached = Cached { emulator: identity, listed: String::from_utf8_lossy(&ended.stdout).into_owned() };
    let _ = replace(volumes, CACHE, &serde_json::to_vec(&cached).unwrap_or_default(), false);
    cached.listed
}

/// A text that changes when the emulator is replaced. It may be a script, so the usual emulator and the boot count too.
fn identity(emulator: &str) -> String {
    let file = |program| {
        let file = fs::metadata(find_program(program)?).ok()?;
        Some((file.ino(), file.len(), file.ctime(), file.ctime_nsec()))
    };
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    format!("{emulator} {:?} {}", [emulator, EMULATOR].map(file), boot.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_emulator_is_asked_once_until_it_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("emulator");
        // A file that this process had open for writing may be busy while another test forks.
        let install = |lines: &str| {
            let script = format!("#!/bin/sh\necho >> \"$0.calls\"\necho '{lines}'");
            let write = r#"echo "$1" > "$0" && chmod +x "$0""#;
            assert!(Command::new("sh").args(["-c", write]).arg(&path).arg(script).status().unwrap().success());
        };
        let chosen = |pinned| choose(dir.path(), path.to_str().unwrap(), pinned);
        install("pc (alias of pc-7)\npc-7");
        assert_eq!(["", "pc-7", "pc-8"].map(chosen), ["pc-7", "pc-7", "pc-7"]);
        install("pc (alias of pc-8)\npc-8\npc-7");
        assert_eq!(["", "pc-7", "pc-8"].map(chosen), ["pc-8", "pc-7", "pc-8"]);
        assert_eq!(fs::read_to_string(dir.path().join("emulator.calls")).unwrap().lines().count(), 2);
    }
}
