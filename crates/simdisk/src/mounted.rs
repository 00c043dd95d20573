//! The disk as one boot of its host sees it. Operations fail on an injected error, or once that boot has ended.

use std::{fmt, io};

use cairn_model::io::{Backend, Disk};
use redb::StorageBackend;

use crate::directory::Naming;
use crate::image::Image;
use crate::{Change, DiskOp, File, Number, SimDisk, State};

/// The disk in one boot.
pub(crate) struct Mounted {
    pub(crate) disk: SimDisk,
    pub(crate) boot: u64,
}

impl Mounted {
    fn with<T>(&self, body: impl FnOnce(&mut State) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.disk.state.lock().unwrap();
        state.admit(self.boot)?;
        body(&mut state)
    }
}

impl Disk for Mounted {
    fn open(&self, name: &str) -> io::Result<Backend> {
        let (number, open) = self.with(|state| {
            let number = state.make(name);
            Ok((number, state.files[&number].open.clone()))
        })?;
        let mounted = Mounted { disk: self.disk.clone(), boot: self.boot };
        Ok(Backend(Box::new(Handle { mounted, name: name.to_owned(), number }), open))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.with(|state| Ok(state.directory.live().keys().cloned().collect()))
    }

    fn size(&self, name: &str) -> io::Result<u64> {
        self.with(|state| Ok(state.find(name)?.live.len()))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.with(|state| {
            state.find(name)?;
            state.fail(DiskOp::Write, name, |_| {})?;
            state.directory.change(Naming::Removed(name.to_owned()));
            state.forget_orphans();
            Ok(())
        })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.with(|state| {
            state.find(from)?;
            state.fail(DiskOp::Write, from, |_| {})?;
            state.directory.change(Naming::Renamed(from.to_owned(), to.to_owned()));
            Ok(())
        })
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.with(|state| {
            state.fail(DiskOp::Sync, "the directory", |_| {})?;
            state.directory.sync();
            Ok(())
        })
    }

    fn reserve(&self, name: &str, bytes: u64) -> io::Result<()> {
        self.with(|state| {
            let now = state.find(name).map_or(0, |file| file.live.len());
            state.admit_growth(now, bytes)?;
            let number = state.make(name);
            let mut image = Image::default();
            image.set_len(bytes);
            state.files.insert(number, File::of(image));
            state.directory.sync();
            Ok(())
        })
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.with(|state| Ok(state.capacity - state.used().min(state.capacity)))
    }

    fn cache_bytes(&self) -> usize {
        self.disk.state.lock().unwrap().cache_bytes.unwrap_or(cairn_model::limits::STATE_CACHE_BYTES)
    }

    fn describe(&self) -> String {
        self.disk.name.clone()
    }
}

struct Handle {
    mounted: Mounted,
    name: String,
    number: Number,
}

impl fmt::Debug for Handle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.mounted.disk.name, self.name)
    }
}

impl Handle {
    /// Runs an operation, unless an injected error is pending for it.
    fn operate<T>(&self, op: DiskOp, body: impl FnOnce(&mut State) -> io::Result<T>) -> io::Result<T> {
        self.mounted.with(|state| {
            state.fail(op, &self.name, |state| {
                if op == DiskOp::Sync {
                    state.file(self.number).lose();
                }
            })?;
            body(state)
        })
    }
}

impl StorageBackend for Handle {
    fn len(&self) -> io::Result<u64> {
        self.mounted.with(|state| Ok(state.file(self.number).live.len()))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.operate(DiskOp::Read, |state| state.file(self.number).read(offset, out))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.operate(DiskOp::Write, |state| {
            state.admit_growth(state.files[&self.number].live.len(), len)?;
            let file = state.file(self.number);
            file.live.set_len(len);
            file.unreadable.retain(|page| *page < file.live.pages());
            file.unsynced.push(Change::SetLen(len));
            Ok(())
        })
    }

    fn sync_data(&self) -> io::Result<()> {
        sometimes!("something written was about to be synced");
        self.operate(DiskOp::Sync, |state| {
            state.counts.syncs += 1;
            state.file(self.number).sync();
            Ok(())
        })
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.operate(DiskOp::Write, |state| {
            state.counts.writes += 1;
            state.bytes_written += data.len() as u64;
            state.admit_growth(state.files[&self.number].live.len(), offset + data.len() as u64)?;
            let file = state.file(self.number);
            file.touch(offset, data.len());
            file.live.write(offset, data);
            file.unsynced.push(Change::Write { offset, data: data.to_vec() });
            Ok(())
        })
    }
}
