//! Silent corruption of durable data: pages with wrong contents, and wrong rows of the state under valid checksums, as
//! if a row had been corrupted before its page was rewritten.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use cairn_model::consensus::LOG_FILE;
use cairn_model::io::{Disk, RngStream, open_for_database};
use cairn_model::table::TABLES;
use redb::{Builder, ReadableTable};

use crate::image::{PAGE, Page};
use crate::{Damage, File, Files, SimDisk, State};

/// Computes a corrupted page from its current contents, its previous contents, and another page.
type Now = fn(&mut RngStream, [Page; 3]) -> Page;

impl SimDisk {
    /// Corrupts each page of the selected files, or each row of the selected state files, with probability `permille`.
    /// Recently written pages are spared. For rows the disk must be off, and it stays off.
    pub fn rot(&self, damage: Damage, which: Files, permille: u64, rng: &mut RngStream) {
        let now: Now = match damage {
            Damage::Row => return self.rot_rows(which, permille, rng),
            Damage::Flipped => |rng, [there, ..]| flipped(there, rng),
            Damage::Lost => |_, [_, before, _]| before,
            Damage::Misdirected => |_, [_, _, other]| other,
        };
        self.rot_pages(now, which, permille, rng);
    }

    /// Cuts the log down to `permille` of the bytes up to its last one that is not zero, as a file system does that loses
    /// the end of a file.
    pub fn truncate_log(&self, permille: u64) {
        let state = &mut *self.state.lock().unwrap();
        let Some(number) = state.directory.live().get(LOG_FILE).copied() else { return };
        let file = state.file(number);
        let mut bytes = vec![0; file.durable.len() as usize];
        file.durable.read(0, &mut bytes).expect("the range is the whole file");
        let used = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) as u64;
        file.durable.set_len(used * permille / 1000);
        file.unreadable.clear();
        file.lose();
        state.counts.rotten += 1;
        state.rotten_log = true;
    }

    /// Sets the cache size of the databases that are opened from now on. With the default, no simulated state is large
    /// enough for a read to reach the disk.
    pub fn set_cache_bytes(&self, bytes: usize) {
        self.state.lock().unwrap().cache_bytes = Some(bytes);
    }

    /// Makes the pages that are damaged from now on unreadable, as Btrfs and ZFS do.
    pub fn add_checksums(&self) {
        self.state.lock().unwrap().has_checksums = true;
    }

    fn rot_pages(&self, now: Now, which: Files, permille: u64, rng: &mut RngStream) {
        let mut state = self.state.lock().unwrap();
        let State { files, directory, counts, rotten_log, has_checksums, .. } = &mut *state;
        for (name, number) in directory.live().iter().filter(|(name, _)| which.has(name)) {
            let file = files.get_mut(number).expect("a file with a name is there");
            let File { live, durable, fresh, before, unreadable, .. } = file;
            let is_old = |number: &usize| fresh.iter().all(|pages| !pages.contains(number));
            let old: Vec<usize> = (0..durable.pages()).filter(is_old).collect();
            for number in &old {
                if durable.page(*number).is_none() || !rng.chance(permille) {
                    continue;
                }
                let there = durable.page(*number).clone();
                let before = before.get(number).cloned().unwrap_or_else(|| there.clone());
                let other = durable.page(*rng.pick(&old)).clone();
                let now = now(rng, [there.clone(), before, other]);
                counts.rotten += u64::from(now != there);
                *rotten_log |= now != there && name == LOG_FILE;
                if *has_checksums && now != there {
                    unreadable.insert(*number);
                }
                if *number < live.pages() {
                    live.page_mut(*number).clone_from(&now);
                }
                *durable.page_mut(*number) = now;
            }
        }
    }

    fn rot_rows(&self, which: Files, permille: u64, rng: &mut RngStream) {
        let disk = self.boot();
        let names = self.state.lock().unwrap().directory.live().keys().cloned().collect::<Vec<_>>();
        for name in names.iter().filter(|name| Files::State.has(name) && which.has(name)) {
            // Skips files that are not complete databases, or that cannot be written for lack of space.
            // redb may also panic while it opens a file whose pages an earlier fault has damaged.
            let damage = AssertUnwindSafe(|| damaged(&*disk, name, permille, rng).unwrap_or_default());
            let rotten = catch_unwind(damage).unwrap_or_default();
            self.state.lock().unwrap().counts.rotten += rotten;
        }
        self.cut_after(0);
    }
}

/// A page with one bit changed.
fn flipped(mut page: Page, rng: &mut RngStream) -> Page {
    let bit = rng.range(0, 8 * PAGE as u64) as usize;
    page.iter_mut().for_each(|bytes| Arc::make_mut(bytes)[bit / 8] ^= 1 << (bit % 8));
    page
}

/// Corrupts rows of a state file, and returns how many.
fn damaged(disk: &dyn Disk, name: &str, permille: u64, rng: &mut RngStream) -> Result<u64, redb::Error> {
    let db = Builder::new().create_with_backend(open_for_database(disk, name, false)?)?;
    let txn = db.begin_write()?;
    let mut damaged = 0;
    for table in TABLES {
        let mut rows = txn.open_table(table.definition())?;
        let mut drawn = Vec::new();
        for row in rows.iter()? {
            let (key, value) = row?;
            if !value.value().is_empty() && rng.chance(permille) {
                drawn.push((key.value().to_vec(), value.value().to_vec()));
            }
        }
        damaged += drawn.len() as u64;
        for (key, mut value) in drawn {
            let bit = rng.range(0, 8 * value.len() as u64) as usize;
            value[bit / 8] ^= 1 << (bit % 8);
            rows.insert(&*key, &*value)?;
        }
    }
    txn.commit()?;
    Ok(damaged)
}
