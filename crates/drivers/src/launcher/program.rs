//! Chooses the program that runs as a shim: the small `cairn-shim` beside `cairn` if it can be trusted, or else `cairn`.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;

use cairn_model::time::Monotonic;
use cairn_sys::process::child::output_within;

use crate::shim::command::SOURCE_HASH;

const SMALL_SHIM: &str = "cairn-shim";
/// How long that program may take to print its hash. Launches wait meanwhile.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// A check that has failed is repeated after this time, because the machine may only have been busy.
const RECHECK_PAUSE: Duration = Duration::from_secs(60);

/// Checks each version of `cairn-shim`. An upgrade may replace the file while the node runs.
#[derive(Default)]
pub(super) struct ShimProgram {
    checked: Mutex<Option<Checked>>,
}

struct Checked {
    version: FileVersion,
    is_usable: bool,
    at: Monotonic,
}

/// Changes when a file is replaced or written, or gets another owner or mode.
#[derive(PartialEq)]
struct FileVersion {
    inode: u64,
    mode: u32,
    changed: (i64, i64),
}

impl ShimProgram {
    /// The program for the next shim, given the path of `cairn`.
    pub(super) fn choose(&self, binary: PathBuf, now: Monotonic) -> PathBuf {
        let small = binary.with_file_name(SMALL_SHIM);
        let Ok(file) = fs::symlink_metadata(&small) else { return binary };
        let version = FileVersion { inode: file.ino(), mode: file.mode(), changed: (file.ctime(), file.ctime_nsec()) };
        let mut checked = self.checked.lock().expect("no code panics while it holds the last check");
        let is_new = match checked.as_ref().filter(|checked| checked.version == version) {
            Some(checked) if checked.is_usable => return small,
            Some(checked) if now < checked.at + RECHECK_PAUSE => return binary,
            Some(_) => false,
            None => true,
        };
        let result = check(&small, &file, &binary);
        if is_new && let Err(error) = &result {
            tracing::warn!(path = %small.display(), %error, "this program is not used; tasks start a little slower");
        }
        *checked = Some(Checked { version, is_usable: result.is_ok(), at: now });
        if result.is_ok() { small } else { binary }
    }
}

fn check(small: &Path, file: &Metadata, binary: &Path) -> io::Result<()> {
    // In a shared directory such as /tmp, any user could have put it there.
    let own = fs::metadata(binary)?;
    if !file.is_file() || file.uid() != own.uid() {
        return Err(io::Error::other(format!("it is not a regular file of the owner of {}", binary.display())));
    }
    let group_may_write = |it: &Metadata| (it.mode() & 0o020 != 0).then(|| it.gid());
    if file.mode() & 0o002 != 0 || group_may_write(file).is_some_and(|group| Some(group) != group_may_write(&own)) {
        return Err(io::Error::other("other users may write it; run chmod go-w on it"));
    }
    // An older shim would silently ignore the settings that it does not know, such as a task's confinement.
    let hash = output_within(Command::new(small).arg("shim-source-hash").stdin(Stdio::null()), CHECK_TIMEOUT)?;
    if hash != SOURCE_HASH.as_bytes() {
        return Err(io::Error::other("it is of another version than this node; install both programs from one build"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Another process writes the file: a descriptor that a concurrent fork inherits would make it busy.
    fn install(path: &Path, hash: &str) {
        let script = format!("#!/bin/sh\nprintf {hash}\n");
        let write = r#"printf %s "$1" > "$0.new" && chmod +x "$0.new" && mv "$0.new" "$0""#;
        assert!(Command::new("sh").args(["-c", write]).arg(path).arg(script).status().unwrap().success());
    }

    #[test]
    fn the_small_shim_is_used_only_while_it_has_the_nodes_sources() {
        let dir = tempfile::tempdir().unwrap();
        let [binary, small, other] = ["cairn", SMALL_SHIM, "other"].map(|name| dir.path().join(name));
        fs::write(&binary, "").unwrap();
        let program = ShimProgram::default();
        let choose = |seconds| program.choose(binary.clone(), Monotonic::default() + Duration::from_secs(seconds));
        assert_eq!(choose(0), binary, "it is not installed");
        install(&small, SOURCE_HASH);
        assert_eq!(choose(0), small);
        assert!(Command::new("chmod").arg("o+w").arg(&small).status().unwrap().success());
        assert_eq!(choose(0), binary, "any user could change it");
        install(&small, "0123456789abcdef");
        assert_eq!(choose(0), binary, "an upgrade has replaced it");
        install(&other, SOURCE_HASH);
        fs::remove_file(&small).unwrap();
        std::os::unix::fs::symlink(&other, &small).unwrap();
        assert_eq!(choose(0), binary, "the link's target could change unnoticed");
        let answer = dir.path().join("answer");
        install(&small, &format!("$(cat {})", answer.display()));
        assert_eq!(choose(0), binary, "its first check fails");
        fs::write(&answer, SOURCE_HASH).unwrap();
        assert_eq!([59, 60].map(choose), [binary.clone(), small]);
    }
}
