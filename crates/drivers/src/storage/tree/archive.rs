//! A service's volume as a tar archive in GNU's format, which `tar` unpacks:
//!
//! | member | content |
//! |---|---|
//! | `volume.json` | [`Description`] |
//! | `data/`, and so on | the volume's directories, with numeric owners and sparse files |
//! | `CHECKSUM` | the SHA-256 of all bytes of the archive before this member, in hexadecimal |
//!
//! An archive of another program has only the directories.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::Bytes;
use cairn_model::limits::TREE_BYTES_MAX;
use cairn_model::proto::v1::tree_entry::{Attribute, Extent, Kind};
use cairn_model::proto::v1::{Tree, TreeEntry};
use cairn_model::rules::volume::tree::data_bytes;
use cairn_model::transfer::hex;
use cairn_model::wire::Wire as _;
use ring::digest::{Context as Sha256, SHA256};
use serde::{Deserialize, Serialize};
use tar::{EntryType, GnuExtSparseHeader, GnuSparseHeader, Header};

use super::{Layout, at, invalid, too_large};
use crate::storage::user_files::{NewFile, digest_part};

const DESCRIPTION: &[u8] = b"volume.json";
const CHECKSUM: &[u8] = b"CHECKSUM";
/// The version of the archive's layout.
const FORMAT: u32 = 1;
const BLOCK: usize = 512;
/// How the keys of extended attributes begin, as GNU tar writes them.
const ATTRIBUTE: &str = "SCHILY.xattr.";
/// The key of one that has a line end, which not every reader takes: NAME:VALUE, both in hexadecimal.
const HEX_ATTRIBUTE: &str = "CAIRN.xattr";

/// What an archive says about itself.
#[derive(Default, Serialize, Deserialize)]
pub struct Description {
    format: u32,
    /// The manifest's [`owner`](cairn_model::proto::v1::Manifest::owner).
    pub owner: String,
}

/// Writes an archive from a tree's stream.
pub struct Writer<'a, W> {
    sink: W,
    digest: Sha256,
    entries: std::slice::Iter<'a, TreeEntry>,
    /// What is left of the current entry's data, and the padding that follows it.
    left: u64,
    padding: usize,
    /// The offset in the stream.
    position: u64,
    stream_bytes: u64,
}

impl Writer<'_, NewFile> {
    /// Ends the archive, and gives it its name.
    pub fn finish(self) -> io::Result<()> {
        let mut file = self.end()?;
        drop(file.sync()?);
        file.finish()
    }
}

impl<'a, W: io::Write> Writer<'a, W> {
    /// Begins the archive of a volume whose last attempt had this owner.
    pub fn new(sink: W, layout: &'a Layout, owner: String) -> io::Result<Self> {
        let (digest, entries, stream_bytes) = (Sha256::new(&SHA256), layout.tree.entries.iter(), layout.files[1].bytes);
        let mut writer = Self { sink, digest, entries, left: 0, padding: 0, position: 0, stream_bytes };
        writer.member(EntryType::Regular, DESCRIPTION, &serde_json::to_vec(&Description { format: FORMAT, owner })?)?;
        Ok(writer)
    }

    /// Adds the next piece of the stream. What it skips is zero.
    pub fn write(&mut self, offset: u64, data: &[u8]) -> io::Result<()> {
        static ZEROS: [u8; 64 * 1024] = [0; _];
        if offset < self.position || offset.saturating_add(data.len() as u64) > self.stream_bytes {
            return Err(io::Error::other("pieces are out of order"));
        }
        while self.position < offset {
            self.data(&ZEROS[..(offset - self.position).min(ZEROS.len() as u64) as usize])?;
        }
        self.data(data)
    }

    /// Ends the archive.
    pub(crate) fn end(mut self) -> io::Result<W> {
        self.write(self.stream_bytes, &[])?;
        self.next_data()?;
        let checksum = hex(self.digest.clone().finish().as_ref());
        self.member(EntryType::Regular, CHECKSUM, checksum.as_bytes())?;
        self.bytes(&[0; 2 * BLOCK])?;
        Ok(self.sink)
    }

    fn bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.digest.update(bytes);
        self.sink.write_all(bytes)
    }

    fn data(&mut self, mut data: &[u8]) -> io::Result<()> {
        while !data.is_empty() {
            self.next_data()?;
            let (own, rest) = data.split_at(self.left.min(data.len() as u64) as usize);
            self.bytes(own)?;
            (self.left, self.position, data) = (self.left - own.len() as u64, self.position + own.len() as u64, rest);
        }
        Ok(())
    }

    /// Writes headers until an entry has data left, or there is no other entry.
    fn next_data(&mut self) -> io::Result<()> {
        while self.left == 0 {
            let padding = std::mem::take(&mut self.padding);
            self.bytes(&[0; BLOCK][..padding])?;
            let Some(entry) = self.entries.next() else { break };
            self.headers(entry)?;
            self.left = data_bytes(entry);
            self.padding = (self.left.next_multiple_of(BLOCK as u64) - self.left) as usize;
        }
        Ok(())
    }

    fn member(&mut self, kind: EntryType, name: &[u8], content: &[u8]) -> io::Result<()> {
        let mut header = header(kind, name, &TreeEntry { mode: 0o600, ..TreeEntry::default() });
        header.set_size(content.len() as u64);
        header.set_cksum();
        self.bytes(header.as_bytes())?;
        self.bytes(content)?;
        self.bytes(&[0; BLOCK][..content.len().next_multiple_of(BLOCK) - content.len()])
    }

    fn headers(&mut self, entry: &TreeEntry) -> io::Result<()> {
        if !entry.attributes.is_empty() {
            self.member(
                EntryType::XHeader,
                b"attributes",
                &entry.attributes.iter().flat_map(record).collect::<Vec<_>>(),
            )?;
        }
        for (kind, text) in [(EntryType::GNULongName, &entry.path), (EntryType::GNULongLink, &entry.target)] {
            if text.len() >= 100 {
                self.member(kind, b"././@LongLink", &[text, &[0][..]].concat())?;
            }
        }
        let is_sparse = data_bytes(entry) < entry.bytes;
        let kind = match entry.kind() {
            Kind::File if is_sparse => EntryType::GNUSparse,
            Kind::File => EntryType::Regular,
            Kind::Directory => EntryType::Directory,
            Kind::Symlink => EntryType::Symlink,
            Kind::HardLink => EntryType::Link,
            Kind::Fifo => EntryType::Fifo,
        };
        let mut header = header(kind, &entry.path, entry);
        header.set_size(data_bytes(entry));
        // An empty extent marks the end of a file that ends with a hole.
        let is_short = entry.extents.last().is_none_or(|last| last.offset + last.bytes < entry.bytes);
        let end = is_short.then_some(Extent { offset: entry.bytes, bytes: 0 });
        let mut extents = entry.extents.iter().copied().chain(end).filter(|_| is_sparse).peekable();
        if let Some(gnu) = header.as_gnu_mut().filter(|_| is_sparse) {
            gnu.set_real_size(entry.bytes);
            fill(&mut gnu.sparse, &mut extents);
            gnu.set_is_extended(extents.peek().is_some());
        }
        header.set_cksum();
        self.bytes(header.as_bytes())?;
        while extents.peek().is_some() {
            let mut more = GnuExtSparseHeader::new();
            fill(more.sparse_mut(), &mut extents);
            more.set_is_extended(extents.peek().is_some());
            self.bytes(more.as_bytes())?;
        }
        Ok(())
    }
}

/// A header without its size and checksum. The texts are not normalised, as the crate's setters would.
fn header(kind: EntryType, name: &[u8], entry: &TreeEntry) -> Header {
    let mut header = Header::new_gnu();
    let old = header.as_old_mut();
    old.name.iter_mut().zip(name).for_each(|(to, byte)| *to = *byte);
    old.linkname.iter_mut().zip(&entry.target).for_each(|(to, byte)| *to = *byte);
    header.set_entry_type(kind);
    header.set_mode(entry.mode);
    header.set_uid(entry.user.into());
    header.set_gid(entry.group.into());
    header.set_mtime(entry.modified_s.max(0).cast_unsigned());
    header
}

fn fill(slots: &mut [GnuSparseHeader], extents: &mut impl Iterator<Item = Extent>) {
    for (slot, extent) in slots.iter_mut().zip(extents) {
        slot.set_offset(extent.offset);
        slot.set_length(extent.bytes);
    }
}

/// A pax record. It begins with its own length, these digits included.
fn record(Attribute { name, value }: &Attribute) -> Vec<u8> {
    let text = match name.iter().all(|byte| byte.is_ascii_graphic() && !b"=%".contains(byte)) && !value.contains(&b'\n')
    {
        true => [b" ", ATTRIBUTE.as_bytes(), name, b"=", value, b"\n"].concat(),
        false => format!(" {HEX_ATTRIBUTE}={}:{}\n", hex(name), hex(value)).into_bytes(),
    };
    let length = (text.len()..).find(|length| length.to_string().len() + text.len() == *length).unwrap_or_default();
    [length.to_string().into_bytes(), text].concat()
}

/// An archive that was read and verified.
pub struct Reader {
    /// Its directories.
    pub layout: Layout,
    /// For an archive of another program, the owner is that of its first directory.
    pub description: Description,
    /// It is an unchanged export, and matches its checksum.
    pub is_verified: bool,
    file: File,
    /// Where each extent of the layout is in the archive.
    positions: Vec<u64>,
}

impl Reader {
    /// Reads an archive's headers, and verifies its checksum if it has one.
    ///
    /// # Errors
    /// `InvalidData` if it is no whole archive of directories.
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        if !file.metadata()?.is_file() {
            return Err(invalid("it is no regular file".into()));
        }
        let (mut tree, mut positions, mut seen) = (Tree::default(), Vec::new(), BTreeMap::new());
        let (mut description, mut is_verified, mut bytes, mut end) = (None, false, 0, 0);
        let mut archive = tar::Archive::new(&file);
        // The crate's message quotes the bytes that it has taken for a header.
        let damaged = |_| invalid("it is damaged, compressed, or no tar archive".into());
        for member in archive.entries_with_seek()? {
            let mut member = member.map_err(damaged)?;
            let (name, start) = (member.path_bytes(), member.raw_header_position());
            let name = name
                .split(|byte| *byte == b'/')
                .filter(|part| !matches!(*part, b"" | b"."))
                .collect::<Vec<_>>()
                .join(&b'/');
            let (entry, position) = entry(&file, &mut member, name.clone().into()).map_err(at(&name))?;
            end = (position + entry.as_ref().map_or(member.size(), data_bytes)).next_multiple_of(BLOCK as u64);
            let mut text = || {
                let mut text = String::new();
                (&mut member).take(4_096).read_to_string(&mut text).map(|_| text)
            };
            match (&*name, entry) {
                _ if is_verified => return Err(invalid("it has members after its checksum".into())),
                (b"", _) | (_, None) => {}
                (DESCRIPTION, _) if start == 0 => description = Some(describe(&text()?)?),
                (CHECKSUM, _) if description.is_some() => match digest_part(path, 0..start)?.0 == text()? {
                    true => is_verified = true,
                    false => return Err(invalid("it does not match its checksum".into())),
                },
                // An export that was unpacked and packed again.
                (DESCRIPTION | CHECKSUM, _) => {}
                (_, Some(entry)) => {
                    let starts =
                        entry.extents.iter().scan(position, |next, it| Some(std::mem::replace(next, *next + it.bytes)));
                    positions.extend(starts);
                    bytes += entry.encoded_len() as u64;
                    add(&mut tree, &mut seen, entry);
                }
            }
            if bytes > TREE_BYTES_MAX {
                return Err(too_large());
            }
        }
        if description.is_some() && !is_verified || file.read_exact_at(&mut [0; BLOCK], end).is_err() {
            return Err(invalid("it is cut short".into()));
        }
        let first = tree.entries.first().ok_or_else(|| invalid("it has no directory".into()))?;
        let description =
            description.unwrap_or(Description { format: FORMAT, owner: format!("{}:{}", first.user, first.group) });
        Ok(Self { layout: Layout::new(tree)?, description, is_verified, file, positions })
    }

    /// Where a byte of the stream is in the archive. Later bytes follow it.
    pub(crate) fn position_of(&self, offset: u64) -> Option<u64> {
        self.layout.parts(offset, 1).next().map(|part| self.positions[part.extent.0] + part.extent.1)
    }

    /// Reads up to `bytes` bytes of the stream; none at its end.
    pub fn read(&self, offset: u64, bytes: usize) -> io::Result<Bytes> {
        let mut data = vec![0; self.layout.available(offset, bytes)];
        for part in self.layout.parts(offset, data.len()) {
            self.file.read_exact_at(&mut data[part.within], self.positions[part.extent.0] + part.extent.1)?;
        }
        Ok(data.into())
    }
}

fn describe(text: &str) -> io::Result<Description> {
    let description: Description =
        serde_json::from_str(text).map_err(|error| invalid(format!("volume.json: {error}")))?;
    match description.format {
        FORMAT => Ok(description),
        other => Err(invalid(format!("it has format {other}, and this version reads {FORMAT}"))),
    }
}

/// Adds an entry after the directories above it, which an archive may leave out or list later.
fn add(tree: &mut Tree, directories: &mut BTreeMap<Bytes, usize>, entry: TreeEntry) {
    let above = entry.path.iter().enumerate().filter(|(_, byte)| **byte == b'/').map(|(at, _)| entry.path.slice(..at));
    for path in above {
        directories.entry(path.clone()).or_insert_with(|| {
            let (user, group, modified_s) = (entry.user, entry.group, entry.modified_s);
            let kind = Kind::Directory.into();
            tree.entries.push(TreeEntry { path, kind, mode: 0o700, user, group, modified_s, ..TreeEntry::default() });
            tree.entries.len() - 1
        });
    }
    match directories.get(&entry.path) {
        Some(at) if entry.kind() == Kind::Directory => tree.entries[*at] = entry,
        _ => {
            directories.extend((entry.kind() == Kind::Directory).then(|| (entry.path.clone(), tree.entries.len())));
            tree.entries.push(entry);
        }
    }
}

/// A member as an entry, unless it only describes the archive; and where its data begins.
fn entry(file: &File, member: &mut tar::Entry<'_, &File>, path: Bytes) -> io::Result<(Option<TreeEntry>, u64)> {
    let (header, mut position) = (member.header().clone(), member.raw_header_position() + BLOCK as u64);
    let kind = match header.entry_type() {
        EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => Kind::File,
        EntryType::Directory => Kind::Directory,
        EntryType::Symlink => Kind::Symlink,
        EntryType::Link => Kind::HardLink,
        EntryType::Fifo => Kind::Fifo,
        EntryType::XGlobalHeader => return Ok((None, position)),
        _ => return Err(invalid("it is a device, or of an unknown type".into())),
    };
    let id = |id: io::Result<u64>| u32::try_from(id?).map_err(|_| invalid("its owner's id is too large".into()));
    let target = member.link_name_bytes().unwrap_or_default();
    let target = if kind == Kind::HardLink { target.strip_prefix(b"./").unwrap_or(&target) } else { &target };
    let mut entry = TreeEntry {
        path,
        kind: kind.into(),
        mode: header.mode()? & 0o7777,
        user: id(header.uid())?,
        group: id(header.gid())?,
        modified_s: header.mtime()?.cast_signed(),
        bytes: if kind == Kind::File { member.size() } else { 0 },
        target: target.to_vec().into(),
        ..TreeEntry::default()
    };
    let extents = |slots: &[GnuSparseHeader]| -> io::Result<Vec<Extent>> {
        slots
            .iter()
            .filter(|it| !it.is_empty())
            .map(|it| Ok(Extent { offset: it.offset()?, bytes: it.length()? }))
            .collect()
    };
    entry.extents = vec![Extent { offset: 0, bytes: entry.bytes }];
    if let Some(gnu) = header.as_gnu().filter(|_| header.entry_type().is_gnu_sparse()) {
        entry.extents = extents(&gnu.sparse)?;
        let (mut more, mut is_extended) = (GnuExtSparseHeader::new(), gnu.is_extended());
        while is_extended {
            file.read_exact_at(more.as_mut_bytes(), position)?;
            entry.extents.extend(extents(more.sparse())?);
            (position, is_extended) = (position + BLOCK as u64, more.is_extended());
        }
    }
    entry.extents.retain(|extent| extent.bytes > 0);
    for record in member.pax_extensions()?.into_iter().flatten() {
        entry.attributes.extend(attribute(&record?)?);
    }
    Ok((Some(entry), position))
}

fn attribute(record: &tar::PaxExtension<'_>) -> io::Result<Option<Attribute>> {
    let (key, value) = (record.key_bytes(), record.value_bytes());
    if key.starts_with(b"GNU.sparse.") {
        return Err(invalid("it is a sparse file in the format pax; make the archive with --format=gnu".into()));
    }
    if key != HEX_ATTRIBUTE.as_bytes() {
        let name = key.strip_prefix(ATTRIBUTE.as_bytes()).filter(|name| *name != b"security.selinux");
        return Ok(name.map(|name| Attribute { name: name.to_vec().into(), value: value.to_vec().into() }));
    }
    let byte = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok();
    let mut parts =
        value.splitn(2, |byte| *byte == b':').map(|text| text.chunks(2).map(byte).collect::<Option<Bytes>>());
    let (name, value) =
        parts.next().flatten().zip(parts.next().flatten()).ok_or_else(|| invalid("an attribute is damaged".into()))?;
    Ok(Some(Attribute { name, value }))
}
