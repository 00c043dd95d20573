//! Archives that are artifacts. They hold files, directories, and links that stay inside; owners are not kept.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufWriter, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};

use cairn_model::limits::ARTIFACT_BYTES_MAX;

use super::tree::Tree;
use super::{Entry, Kind, clean, invalid, walk};

/// Checks that an archive can be unpacked, and writes nothing.
pub fn check(archive: &Path) -> io::Result<()> {
    let mut links = Links::default();
    walk(archive, |entry| links.check(&entry))
}

/// Unpacks an archive into a new directory.
pub(crate) fn unpack(archive: &Path, to: &Path) -> io::Result<()> {
    let (mut links, mut tree) = (Links::default(), Tree::create(to, None)?);
    walk(archive, |entry| {
        links.check(&entry)?;
        let mode = plain_mode(matches!(entry.kind, Kind::Directory), entry.mode);
        tree.add(Entry { mode, attributes: Vec::new(), ..entry }, None).map(drop)
    })
}

fn plain_mode(is_directory: bool, mode: u32) -> u32 {
    if is_directory || mode & 0o111 != 0 { 0o755 } else { 0o644 }
}

/// The symbolic links among the entries so far.
#[derive(Default)]
struct Links(BTreeSet<PathBuf>);

impl Links {
    fn check(&mut self, entry: &Entry<'_>) -> io::Result<()> {
        self.check_path(&entry.path)?;
        match &entry.kind {
            Kind::Directory | Kind::File => Ok(()),
            Kind::Hardlink(target) => self.check_path(&clean(target)?),
            Kind::Symlink(target) if leaves(&entry.path, target) => {
                Err(invalid(format!("it is a link to {target:?}, out of the artifact's directory")))
            }
            Kind::Symlink(_) => {
                self.0.insert(entry.path.clone());
                Ok(())
            }
            Kind::Fifo | Kind::Special => Err(invalid("it is a device, a pipe or a socket".into())),
        }
    }

    fn check_path(&self, path: &Path) -> io::Result<()> {
        match path.ancestors().find(|above| self.0.contains(*above)) {
            Some(link) => Err(invalid(format!("it goes through the link {link:?}"))),
            None if path.is_absolute() => Err(invalid("it leads out of the archive's directory".into())),
            None => Ok(()),
        }
    }
}

/// Whether a link may point out of the archive. `..` after a name may, because that name may be another link.
fn leaves(link: &Path, target: &Path) -> bool {
    let parts = || target.components().filter(|part| *part != Component::CurDir);
    let up = parts().take_while(|part| *part == Component::ParentDir).count();
    up >= link.components().count() || parts().skip(up).any(|part| !matches!(part, Component::Normal(_)))
}

/// Packs a directory as a tar archive that depends only on names, contents and execute bits.
pub(crate) fn pack(dir: &Path, to: &File) -> io::Result<()> {
    let mut archive = tar::Builder::new(BufWriter::new(to));
    let (mut rest, mut bytes) = (vec![PathBuf::new()], 0);
    while let Some(inner) = rest.pop() {
        let at = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", dir.join(&inner).display()));
        bytes += add(&mut archive, dir, &inner, &mut rest, ARTIFACT_BYTES_MAX - bytes).map_err(at)?;
    }
    archive.into_inner()?.into_inner().map(drop).map_err(io::IntoInnerError::into_error)
}

/// Returns the entry's size. The children of a directory go to `rest`.
fn add(
    archive: &mut tar::Builder<impl io::Write>,
    dir: &Path,
    inner: &Path,
    rest: &mut Vec<PathBuf>,
    bytes_left: u64,
) -> io::Result<u64> {
    let path = dir.join(inner);
    let found = fs::symlink_metadata(&path)?;
    let mut header = tar::Header::new_gnu();
    header.set_mode(plain_mode(found.is_dir(), found.permissions().mode()));
    header.set_size(if found.is_file() { found.len() } else { 0 });
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    if found.is_dir() {
        let children = fs::read_dir(&path)?.map(|child| Ok(inner.join(child?.file_name())));
        rest.extend(children.collect::<io::Result<BTreeSet<_>>>()?.into_iter().rev());
        header.set_entry_type(tar::EntryType::Directory);
        archive.append_data(&mut header, Path::new(".").join(inner), io::empty())?;
    } else if found.is_symlink() {
        header.set_entry_type(tar::EntryType::Symlink);
        archive.append_link(&mut header, inner, fs::read_link(&path)?)?;
    } else if !found.is_file() {
        return Err(invalid("it is a device, a pipe or a socket".into()));
    } else if found.len() > bytes_left {
        return Err(invalid(format!("an artifact may have {} MiB", ARTIFACT_BYTES_MAX >> 20)));
    } else {
        let mut data = File::open(&path)?.take(found.len());
        archive.append_data(&mut header, inner, &mut data)?;
        if data.limit() > 0 {
            return Err(invalid("it has changed while it was read".into()));
        }
    }
    header.size()
}

#[cfg(test)]
mod tests {
    use tar::EntryType::{Char, Link, Regular, Symlink};

    use super::*;

    /// An archive whose names the library has not checked.
    fn archive(entries: &[(&str, tar::EntryType, &str)]) -> tempfile::NamedTempFile {
        let mut builder = tar::Builder::new(tempfile::NamedTempFile::new().unwrap());
        for (name, kind, text) in entries {
            let mut header = tar::Header::new_gnu();
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            let (target, data) = if *kind == Regular { ("", *text) } else { (*text, "") };
            header.set_link_name_literal(target).unwrap();
            header.set_entry_type(*kind);
            header.set_size(data.len() as u64);
            header.set_mode(0o6777);
            header.set_cksum();
            builder.append(&header, data.as_bytes()).unwrap();
        }
        builder.into_inner().unwrap()
    }

    #[test]
    fn an_archive_that_escapes_its_directory_is_refused() {
        for (entries, why) in [
            (&[("../x", Regular, "x")][..], "leads out"),
            (&[("/x", Regular, "x")], "leads out"),
            (&[("a", Symlink, "/etc")], "a link to \"/etc\""),
            (&[("a/b", Symlink, "../..")], "a link to"),
            (&[("a", Symlink, "."), ("b", Symlink, "a/..")], "a link to"),
            (&[("a", Symlink, "."), ("a/b", Symlink, "..")], "through the link \"a\""),
            (&[("a/b", Symlink, ".."), ("c", Link, "a/b")], "through the link"),
            (&[("a", Link, "../x")], "leads out"),
            (&[("a", Link, "/etc/passwd")], "leads out"),
            (&[("a", Char, "")], "a device"),
        ] {
            let (file, to) = (archive(entries), tempfile::tempdir().unwrap());
            for result in [check(file.path()), unpack(file.path(), &to.path().join("in"))] {
                let error = result.unwrap_err().to_string();
                assert!(error.contains(why), "{entries:?}: {error}");
            }
            assert_eq!(fs::read_dir(to.path()).unwrap().count(), 1);
        }
    }

    #[test]
    fn a_truncated_archive_is_refused() {
        let file = archive(&[("a", Regular, "hello")]);
        for (len, why) in [(514, "truncated"), (100, "not a tar"), (0, "empty")] {
            file.as_file().set_len(len).unwrap();
            assert!(check(file.path()).unwrap_err().to_string().contains(why), "{len}");
        }
    }

    #[test]
    fn a_wrong_checksum_is_found() {
        use std::io::Write as _;
        let file = archive(&[("a", Regular, "hello")]);
        let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::none());
        packed.write_all(&fs::read(file.path()).unwrap()).unwrap();
        let mut bytes = packed.finish().unwrap();
        let at = bytes.windows(5).position(|it| it == b"hello").unwrap();
        bytes[at] ^= 1;
        fs::write(file.path(), bytes).unwrap();
        assert!(check(file.path()).unwrap_err().to_string().contains("damaged"));
    }

    #[test]
    fn a_directory_packs_to_the_same_bytes_wherever_it_was_unpacked() {
        let mut file =
            archive(&[("z/run", Regular, "x"), ("a/l", Symlink, "../z/run"), ("h", Link, "z/run"), ("h", Link, "./h")]);
        let mut packed = Vec::new();
        for _ in 0..2 {
            let to = tempfile::tempdir().unwrap();
            unpack(file.path(), to.path()).unwrap();
            assert_eq!(fs::read_to_string(to.path().join("a/l")).unwrap(), "x");
            assert_eq!(fs::metadata(to.path().join("h")).unwrap().permissions().mode() & 0o7777, 0o755);
            file = tempfile::NamedTempFile::new().unwrap();
            pack(to.path(), file.as_file()).unwrap();
            packed.push(fs::read(file.path()).unwrap());
        }
        assert_eq!(packed[0], packed[1]);
    }
}
