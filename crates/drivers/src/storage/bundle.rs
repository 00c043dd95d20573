//! The format of a backup with blobs. Lengths are little-endian, and an empty frame ends a list.
//!
//! ```text
//!   bundle = magic ‖ length of the backup (8 bytes) ‖ backup of the state ‖ blobs ‖ empty frame
//!   blob   = frame of its SHA-256 in hexadecimal ‖ frames of its data ‖ empty frame, or the frame `missing`
//!   frame  = length (4 bytes) ‖ payload
//! ```

use std::fs::DirBuilder;
use std::io::{self, Cursor, Read, Take};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use cairn_model::limits::MESSAGE_BYTES_MAX;
use cairn_model::rules::vm::check_hash;
use cairn_model::transfer::hex;
use ring::digest::{Context, SHA256};

use super::blobs::{FILES, plain};
use super::user_files::{NewFile, digest};
use super::volumes::sync_dir;

/// No plain backup starts with it: read as a length, it exceeds that of the first frame.
const MAGIC: &[u8] = b"cairn backup with blobs 1\n";
/// The empty frame.
pub const END: [u8; 4] = [0; 4];

/// Stands in place of a blob that the cluster has lost.
pub const MISSING: &[u8] = b"missing";

/// The blobs that follow a state.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Blobs {
    /// Those that are there.
    pub count: u64,
    /// Their size.
    pub bytes: u64,
    /// Those that are not.
    pub missing: u64,
}

/// What precedes a backup of this length.
pub fn head(backup_bytes: u64) -> Vec<u8> {
    [MAGIC, &backup_bytes.to_le_bytes()].concat()
}

/// Encodes one frame.
pub fn frame(payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_le_bytes(), payload].concat()
}

/// The path of a blob in a data directory, if it is there and matches its hash.
pub fn intact_blob(data_dir: &Path, hash: &str) -> Option<PathBuf> {
    let path = data_dir.join(FILES).join(plain(hash).ok()?);
    (digest(&path).ok()?.0 == hash).then_some(path)
}

/// A bundle or a plain backup. Reading it yields the backup of the state.
pub struct Bundle<R> {
    from: Take<R>,
    has_blobs: bool,
}

/// Reads the head, if there is one.
pub fn open<R: Read>(mut from: R) -> io::Result<Bundle<impl Read + use<R>>> {
    let mut start = Vec::new();
    from.by_ref().take(head(0).len() as u64).read_to_end(&mut start)?;
    let length = start.strip_prefix(MAGIC).and_then(|rest| rest.try_into().ok()).map(u64::from_le_bytes);
    let unread = Cursor::new(if length.is_some() { Vec::new() } else { start });
    Ok(Bundle { from: unread.chain(from).take(length.unwrap_or(u64::MAX)), has_blobs: length.is_some() })
}

impl<R: Read> Read for Bundle<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.from.read(buffer)
    }
}

fn damaged(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}

impl<R: Read> Bundle<R> {
    /// Verifies the blobs after the state, and stores them in a data directory.
    pub fn read_blobs(&mut self, data_dir: Option<&Path>) -> io::Result<Blobs> {
        let mut blobs = Blobs::default();
        if !self.has_blobs {
            return Ok(blobs);
        }
        io::copy(&mut self.from, &mut io::sink())?;
        if let Some(dir) = data_dir {
            DirBuilder::new().recursive(true).mode(0o700).create(dir.join(FILES))?;
            sync_dir(dir)?;
        }
        while let Some(name) = self.read_frame()? {
            if name == MISSING {
                blobs.missing += 1;
                continue;
            }
            let hash = String::from_utf8(name).ok().filter(|it| check_hash("", it).is_ok());
            let hash = hash.ok_or_else(|| damaged("the name of a blob is damaged"))?;
            let path = data_dir.map(|dir| dir.join(FILES).join(&hash)).filter(|path| !path.exists());
            let (mut file, mut digest) = (path.as_deref().map(NewFile::create).transpose()?, Context::new(&SHA256));
            while let Some(data) = self.read_frame()? {
                digest.update(&data);
                blobs.bytes += data.len() as u64;
                file.iter_mut().try_for_each(|file| file.write(&data))?;
            }
            if hex(digest.finish().as_ref()) != hash {
                return Err(damaged(format!("the blob {hash} is damaged")));
            }
            file.map_or(Ok(()), |mut file| file.sync().and_then(|_| file.finish()))?;
            blobs.count += 1;
        }
        match self.from.get_mut().read(&mut [0])? {
            0 => Ok(blobs),
            _ => Err(damaged("more bytes follow the last blob")),
        }
    }

    fn read_frame(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut read = |buffer: &mut [u8]| match self.from.get_mut().read_exact(buffer) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(damaged("the file is truncated")),
            other => other,
        };
        let mut length = END;
        read(&mut length)?;
        let mut payload = match u32::from_le_bytes(length) as usize {
            0 => return Ok(None),
            length @ ..=MESSAGE_BYTES_MAX => vec![0; length],
            length => return Err(damaged(format!("a frame has {length} bytes; at most {MESSAGE_BYTES_MAX}"))),
        };
        read(&mut payload).map(|()| Some(payload))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_cut_and_every_flipped_byte_among_the_blobs_is_noticed() {
        let hash = hex(ring::digest::digest(&SHA256, b"hello").as_ref());
        let state = [head(5), b"state".into()].concat();
        let whole =
            [&state[..], &frame(hash.as_bytes()), &frame(b"hel"), &frame(b"lo"), &END, &frame(MISSING), &END].concat();
        let read = |bytes: &[u8]| open(bytes).unwrap().read_blobs(None).ok();
        assert_eq!(io::read_to_string(open(&whole[..]).unwrap()).unwrap(), "state");
        assert_eq!(read(&whole), Some(Blobs { count: 1, bytes: 5, missing: 1 }));
        for at in state.len()..whole.len() {
            let mut flipped = whole.clone();
            flipped[at] ^= 64;
            assert_eq!((read(&whole[..at]), read(&flipped)), (None, None), "{at}");
        }
    }
}
