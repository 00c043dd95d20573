use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::Command;

use rustix::fs::{CWD, FileType, Mode, XattrFlags, mknodat, setxattr};

use super::archive::{Reader, Writer};
use super::{Layout, path_of, source, target};
use crate::storage::user_files::NewFile;

/// A volume with one of everything.
fn sample(root: &Path) {
    let data = root.join("data");
    let deep = data.join("d".repeat(120)).join(path_of(b"not \xff text\n"));
    fs::create_dir_all(&deep).unwrap();
    fs::write(deep.join("small"), "hello").unwrap();
    fs::write(data.join("empty"), "").unwrap();
    fs::write(data.join("large"), (0..300_000_u32).flat_map(u32::to_le_bytes).collect::<Vec<_>>()).unwrap();
    let sparse = File::create(data.join("sparse")).unwrap();
    (1..40).for_each(|at| sparse.write_all_at(&[at as u8; 4_096], at << 20).unwrap());
    sparse.set_len(1 << 30).unwrap();
    fs::hard_link(deep.join("small"), data.join("z-hard")).unwrap();
    symlink(format!("./{}//x/", "../".repeat(50)), data.join("link")).unwrap();
    mknodat(CWD, data.join("fifo"), FileType::Fifo, Mode::RUSR, 0).unwrap();
    UnixListener::bind(data.join("socket")).unwrap();
    // Neither works everywhere.
    let _ = setxattr(data.join("large"), "user.plain", b"a=b", XattrFlags::empty());
    let _ = setxattr(&deep, "user.lines", b"a\nb\0", XattrFlags::empty());
    let _ = lchown(data.join("large"), Some(1_234), Some(70_000_000));
    fs::set_permissions(data.join("large"), Permissions::from_mode(0o4_541)).unwrap();
    fs::set_permissions(&deep, Permissions::from_mode(0o500)).unwrap();
}

/// Gives a stream to `write` in pieces that begin and end within files.
fn copy(layout: &Layout, read: impl Fn(u64, usize) -> bytes::Bytes, mut write: impl FnMut(u64, &[u8])) {
    (0..layout.files[1].bytes).step_by(70_001).for_each(|offset| write(offset, &read(offset, 70_001)));
}

fn receive(root: &Path, layout: &Layout, read: impl Fn(u64, usize) -> bytes::Bytes) {
    let layout = Layout::decode(layout.index.clone()).unwrap();
    target::prepare(root, &layout, &mut || ()).unwrap();
    copy(&layout, read, |offset, data| target::write(root, &layout, offset, data).unwrap());
    // As after a crash.
    (0..2).for_each(|_| target::finish(root, &layout, &mut || ()).unwrap());
}

#[track_caller]
fn assert_same(one: &Path, other: &Path, has_fractions: bool) {
    let [one, other] = [one, other].map(|root| {
        let mut layout = source::list(root, &mut || ()).unwrap();
        layout.tree.entries.iter_mut().for_each(|entry| entry.modified_ns *= u32::from(has_fractions));
        (source::read(root, &layout, 0, 1 << 30).unwrap(), layout.tree)
    });
    assert_eq!(one.1, other.1);
    assert!(one.0 == other.0 && one.0.len() > 1_200_000);
}

fn export(root: &Path, path: &Path) {
    let layout = source::list(root, &mut || ()).unwrap();
    let mut writer = Writer::new(NewFile::create(path).unwrap(), &layout, "1:2".into()).unwrap();
    let read = |offset, bytes| source::read(root, &layout, offset, bytes).unwrap();
    copy(&layout, read, |offset, data| writer.write(offset, data).unwrap());
    writer.finish().unwrap();
}

fn import(path: &Path, root: &Path) -> Reader {
    let reader = Reader::open(path).unwrap();
    receive(root, &reader.layout, |offset, bytes| reader.read(offset, bytes).unwrap());
    reader
}

#[test]
fn a_copy_has_the_owners_modes_links_and_holes_of_its_source() {
    let dir = tempfile::tempdir().unwrap();
    let (from, to) = (dir.path().join("from"), dir.path().join("to"));
    sample(&from);
    let layout = source::list(&from, &mut || ()).unwrap();
    receive(&to, &layout, |offset, bytes| source::read(&from, &layout, offset, bytes).unwrap());
    assert_same(&from, &to, true);
    assert_eq!(fs::metadata(to.join("data/z-hard")).unwrap().nlink(), 2);
    assert!(fs::metadata(to.join("data/sparse")).unwrap().blocks() < 4_096 && !to.join("data/socket").exists());
}

#[test]
fn no_file_is_read_through_a_link_that_has_replaced_its_directory() {
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in [("volume/data/d", "public"), ("outside", "secret")] {
        fs::create_dir_all(dir.path().join(name)).unwrap();
        fs::write(dir.path().join(name).join("file"), text).unwrap();
    }
    let root = dir.path().join("volume");
    let layout = source::list(&root, &mut || ()).unwrap();
    fs::remove_dir_all(root.join("data/d")).unwrap();
    symlink(dir.path().join("outside"), root.join("data/d")).unwrap();
    assert!(source::read(&root, &layout, 0, 100).is_err());
}

#[test]
fn an_archive_keeps_a_volume_and_is_one_for_tar() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    sample(&path("from"));
    export(&path("from"), &path("own.tar"));
    assert!(fs::metadata(path("own.tar")).unwrap().len() < 2 << 20);
    assert_eq!(import(&path("own.tar"), &path("imported")).description.owner, "1:2");
    assert_same(&path("from"), &path("imported"), false);

    let tar = |words: &str| {
        assert!(Command::new("tar").args(words.split(' ')).current_dir(dir.path()).output().unwrap().status.success())
    };
    fs::create_dir(path("unpacked")).unwrap();
    tar("-x --same-permissions --numeric-owner -f own.tar -C unpacked data");
    tar("-c --format=gnu --sparse --sort=name -f foreign.tar -C unpacked .");
    import(&path("foreign.tar"), &path("again"));
    assert_same(&path("unpacked"), &path("again"), false);
    assert_eq!(fs::read(path("from/data/large")).unwrap(), fs::read(path("again/data/large")).unwrap());
}

#[test]
fn a_damaged_archive_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    sample(&dir.path().join("from"));
    let path = dir.path().join("own.tar");
    export(&dir.path().join("from"), &path);
    let whole = fs::read(&path).unwrap();
    let mut flipped = whole.clone();
    flipped[whole.len() / 2] ^= 1;
    let cuts = [0, 1_024, 1_536, whole.len() / 2, whole.len() - 2_048, whole.len() - 1_024].map(|len| &whole[..len]);
    for bytes in cuts.into_iter().chain([&flipped[..], &[0x1f; 2_000]]) {
        fs::write(&path, bytes).unwrap();
        assert_eq!(
            Reader::open(&path).err().map(|error| error.kind()),
            Some(std::io::ErrorKind::InvalidData),
            "{}",
            bytes.len()
        );
    }
}

#[test]
fn a_mirror_has_what_has_changed_between_its_passes() {
    let dir = tempfile::tempdir().unwrap();
    let [root, store, copy] = ["root", "store", "copy"].map(|name| dir.path().join(name));
    sample(&root);
    let mut mirror = super::mirror::Mirror::new(&root, &store).unwrap();
    mirror.precopy_settled_by(|| i64::MAX).unwrap();

    // The file keeps its size and its time of modification.
    let sparse = File::options().write(true).open(root.join("data/sparse")).unwrap();
    let before = sparse.metadata().unwrap();
    while sparse.metadata().is_ok_and(|now| (now.ctime(), now.ctime_nsec()) == (before.ctime(), before.ctime_nsec())) {
        sparse.write_all_at(b"changed", 1 << 20).unwrap();
    }
    sparse.set_modified(before.modified().unwrap()).unwrap();
    fs::remove_file(root.join("data/empty")).unwrap();
    fs::write(root.join("data/new"), "new").unwrap();
    fs::rename(root.join("data"), root.join("renamed")).unwrap();

    mirror.complete(std::time::Instant::now() + std::time::Duration::from_secs(3_600)).unwrap();
    let mut layout = mirror.assemble(&copy).unwrap();
    assert_same(&root, &copy, true);
    layout.drop_privileges();
    assert!(layout.tree.entries.iter().any(|entry| entry.mode == 0o541));
}
