//! The disk of a test cluster.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use redb::StorageBackend;

use crate::io::{Backend, Disk};

/// An in-memory disk.
#[derive(Default)]
pub struct MemoryDisk(Mutex<BTreeMap<String, Arc<Mutex<Vec<u8>>>>>);

impl MemoryDisk {
    /// Copies all files at one instant. The threads of a stopped node may go on writing to the original.
    pub fn copy(&self) -> Self {
        let files = self.files();
        let locked: Vec<_> =
            files.values().map(|file| file.lock().expect("no code panics while it holds the bytes")).collect();
        let copies = locked.iter().map(|bytes| Arc::new(Mutex::new(bytes.to_vec())));
        Self(Mutex::new(files.keys().cloned().zip(copies).collect()))
    }

    fn files(&self) -> MutexGuard<'_, BTreeMap<String, Arc<Mutex<Vec<u8>>>>> {
        self.0.lock().expect("no code panics while it holds the files")
    }
}

impl Disk for MemoryDisk {
    fn open(&self, name: &str) -> io::Result<Backend> {
        let file = self.files().entry(name.into()).or_default().clone();
        Ok(Backend(Box::new(File(file)), Arc::new(())))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.files().keys().cloned().collect())
    }

    fn size(&self, name: &str) -> io::Result<u64> {
        File(self.files().get(name).ok_or(io::ErrorKind::NotFound)?.clone()).len()
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.files().remove(name);
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut files = self.files();
        let file = files.remove(from).ok_or(io::ErrorKind::NotFound)?;
        files.insert(to.into(), file);
        Ok(())
    }

    fn sync_dir(&self) -> io::Result<()> {
        Ok(())
    }

    /// This disk never fills, so the file takes no memory.
    fn reserve(&self, name: &str, _: u64) -> io::Result<()> {
        self.open(name).map(drop)
    }

    fn free_bytes(&self) -> io::Result<u64> {
        Ok(u64::MAX)
    }

    fn describe(&self) -> String {
        "memory".into()
    }
}

#[derive(Debug)]
struct File(Arc<Mutex<Vec<u8>>>);

impl File {
    fn bytes(&self) -> MutexGuard<'_, Vec<u8>> {
        self.0.lock().expect("no code panics while it holds the bytes")
    }
}

impl StorageBackend for File {
    fn len(&self) -> io::Result<u64> {
        Ok(self.bytes().len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let (bytes, offset) = (self.bytes(), offset as usize);
        let found = bytes.get(offset..offset + out.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        out.copy_from_slice(found);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.bytes().resize(len as usize, 0);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let offset = offset as usize;
        let end = offset + data.len();
        let mut bytes = self.bytes();
        if bytes.len() < end {
            bytes.resize(end, 0);
        }
        bytes[offset..end].copy_from_slice(data);
        Ok(())
    }
}
