//! Writes the files that commands produce.

use std::path::Path;
use std::{fs, io};

/// Writes a value as JSON.
///
/// # Errors
/// The file could not be written.
pub fn write_json(path: &Path, value: &impl serde::Serialize) -> Result<(), String> {
    write(path, serde_json::to_string_pretty(value).expect("numbers and names become JSON") + "\n")
}

/// Writes text to a file. If that fails, as on a full disk, the file stays as it was.
///
/// # Errors
/// The file could not be written.
pub fn write(path: &Path, text: String) -> Result<(), String> {
    replace(path, &text).map_err(|error| format!("write {}: {error}", path.display()))
}

fn replace(path: &Path, text: &str) -> io::Result<()> {
    let target = path.canonicalize().unwrap_or_else(|_| path.into());
    // A pipe or a device cannot be replaced.
    if target.symlink_metadata().is_ok_and(|found| !found.is_file()) {
        return fs::write(path, text);
    }
    let temporary = target.with_file_name(format!(".sim-{}.tmp", std::process::id()));
    match fs::write(&temporary, text).and_then(|()| fs::rename(&temporary, &target)) {
        Ok(()) => Ok(()),
        Err(error) => {
            let _ = fs::remove_file(&temporary);
            // The user may own the file, and not its directory.
            if error.kind() == io::ErrorKind::PermissionDenied { fs::write(path, text) } else { Err(error) }
        }
    }
}

/// Fails before a long run if its result could not be written. Changes no file.
///
/// # Errors
/// The file could not be opened for writing.
pub fn check_writable(path: &Path) -> Result<(), String> {
    let exists = path.symlink_metadata().is_ok();
    // Opening a pipe would wait for its reader, and closing it would end the reader's input.
    if exists && !path.is_file() && !path.is_dir() {
        return Ok(());
    }
    let opened = fs::OpenOptions::new().append(true).create(true).open(path);
    let checked = opened.and_then(|_| if exists { Ok(()) } else { fs::remove_file(path) });
    checked.map_err(|error| format!("write {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_replaced_whole_and_a_link_to_it_stays() {
        let folder = tempfile::tempdir().unwrap();
        let [file, link, other] = ["file", "link", "other"].map(|name| folder.path().join(name));
        write(&file, "old".into()).unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        fs::hard_link(&file, &other).unwrap();

        write(&link, "new".into()).unwrap();
        // The old bytes were never touched, so a write that fails cannot spoil them.
        assert_eq!([&file, &other].map(|path| fs::read_to_string(path).unwrap()), ["new", "old"]);
        assert!(link.is_symlink() && fs::read_dir(&folder).unwrap().count() == 3);
    }
}
