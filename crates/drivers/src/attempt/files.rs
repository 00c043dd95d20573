//! The rendered templates of an attempt, in its working directory.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use cairn_model::io::Rendered;
use serde::{Deserialize, Serialize};

use super::{ALL_MASKED, WORK, decode_number, encode_number, overwrite};

/// The hash of the files that the program is signalled about.
const HASH: &str = "files";
/// A file that is being written. It lies outside the working directory, whose owner may have put links there.
const NEXT: &str = "file.new";

/// Who may use a file, where that is not the owner of the working directory alone.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Access {
    pub(crate) owner: Option<(u32, u32)>,
    pub(crate) mode: Option<u32>,
}

/// Says how a file is written from now on.
pub(crate) fn set_access(dir: &Path, name: &str, access: &Access) -> io::Result<()> {
    fs::write(dir.join(format!("access-{name}")), serde_json::to_vec(access)?)
}

pub(crate) fn create(dir: &Path, rendered: &Rendered) -> io::Result<()> {
    rendered
        .fixed
        .iter()
        .chain(&rendered.replaceable)
        .try_for_each(|file| write(dir, &file.0, rendered.contents(file)))?;
    fs::write(dir.join(HASH), encode_number(rendered.signalled_hash))
}

pub(crate) fn replace(dir: &Path, rendered: &Rendered) -> io::Result<()> {
    for file @ (name, _) in &rendered.replaceable {
        let text = rendered.contents(file);
        // A program that watches a file must not be woken for another's change.
        if fs::read_to_string(mark(dir, name)).ok() != Some(hash(text)) {
            // The new text may have a secret that the shim does not know.
            if let Err(error) = fs::remove_file(dir.join(ALL_MASKED))
                && error.kind() != io::ErrorKind::NotFound
            {
                return Err(error);
            }
            write(dir, name, text)?;
        }
    }
    overwrite(&dir.join(HASH), &encode_number(rendered.signalled_hash))
}

/// Replaces a file that the attempt has got with another text.
pub(crate) fn update(dir: &Path, name: &str, text: &str) -> io::Result<()> {
    let is_outdated = fs::read_to_string(mark(dir, name)).is_ok_and(|written| written != hash(text));
    if is_outdated { write(dir, name, text) } else { Ok(()) }
}

/// Holds the hash of the text that a file was written with.
fn mark(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("file-{name}"))
}

/// `None` without templates, and for a torn read.
pub(crate) fn read_hash(dir: &Path) -> Option<u64> {
    decode_number(&fs::read_to_string(dir.join(HASH)).ok()?)
}

fn hash(text: impl AsRef<[u8]>) -> String {
    xxhash_rust::xxh3::xxh3_64(text.as_ref()).to_string()
}

/// Writes a file. By default only the owner of the working directory can read it: it may hold secrets.
pub(crate) fn write(dir: &Path, name: &str, text: impl AsRef<[u8]>) -> io::Result<()> {
    let work = fs::metadata(dir.join(WORK))?;
    let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(dir.join(NEXT))?;
    file.write_all(text.as_ref())?;
    let access = fs::read(dir.join(format!("access-{name}"))).ok();
    let Access { owner, mode } = access.map(|json| serde_json::from_slice(&json)).transpose()?.unwrap_or_default();
    if owner.is_some() || work.uid() != file.metadata()?.uid() {
        let (user, group) = owner.unwrap_or((work.uid(), work.gid()));
        fchown(&file, Some(user), Some(group))?;
    }
    file.set_permissions(fs::Permissions::from_mode(mode.unwrap_or(0o600)))?;
    fs::rename(dir.join(NEXT), dir.join(WORK).join(name))?;
    fs::write(mark(dir, name), hash(text))
}
