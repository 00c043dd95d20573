//! A state whose file is damaged: finding that out, and starting a member on it.
//!
//! A corrupt state answers no read and applies no entry. Its file keeps its name until a snapshot has replaced it, so a
//! restart finds the same damage again, and a salvage finds the data if no peer ever helps.

use std::sync::Arc;

use cairn_model::consensus::Corruption;
use cairn_model::error::{Context as _, Fault};
use cairn_model::ids::{Index, Term};
use cairn_model::io::Disk;
use cairn_model::proto::v1;
use cairn_model::rules::format;
use cairn_model::table::Table;
use cairn_model::wire::Wire as _;

use super::rescue::head_of;
use super::{State, StateReader};
use crate::rows::kv::KeyIndex;
use crate::schema;
use crate::storage::database::{StateFile, check_written, file_name, set_aside, verified_head, with_remedy};
use crate::storage::remains::{Found, Remains};
use crate::storage::{Layers, Rows, make_tables};

impl State {
    /// Opens the state of a member that starts, like [`Self::open_from`].
    ///
    /// If the file is damaged and the log still has all entries, the state starts empty. Otherwise it starts corrupt,
    /// with no more than Raft needs to ask for a snapshot.
    ///
    /// # Errors
    /// See `open_from`. Damage is an error only if it has also hit Raft's configuration.
    pub fn open_or_heal(disk: Arc<dyn Disk>, installed: Index, compacted: Index, newest: u32) -> Result<Self, Fault> {
        let fault = match Self::open_from(disk.clone(), installed, compacted, newest) {
            Err(fault) if fault.is_corruption() => fault,
            opened => return opened,
        };
        if compacted == Index(0) {
            sometimes!("a damaged state was rebuilt from the log");
            tracing::error!(%fault, "rebuilding the state from the log");
            set_aside(&*disk, &file_name(installed))?;
            return Self::open_upto(disk, installed, newest);
        }
        match Self::stand_in(disk, installed, compacted, newest) {
            Ok(state) => {
                tracing::error!(%fault, "the state file has failed its check");
                state.file().integrity.condemn("it has failed the check at the start".into());
                Ok(state)
            }
            Err(why) => {
                tracing::error!(%why, "this member cannot ask for a new state");
                Err(with_remedy(fault))
            }
        }
    }

    /// Index and term of the entry at which [`Self::open_or_heal`] will find the state. It does not write to the file.
    ///
    /// # Errors
    /// The file is missing, or damage has hit its head.
    pub fn find_checkpoint(disk: &dyn Disk, installed: Index) -> Result<(Index, Term), Fault> {
        let name = file_name(installed);
        let what = || format!("read the checkpoint from {name}");
        check_written(disk, installed)?;
        let head = match verified_head(disk, &name) {
            Err(fault) if fault.is_corruption() => {
                let file = disk.open(&name).context(what)?;
                let heads = Remains::all(&file).context(what)?.iter().map(head_of).collect::<Result<Vec<_>, _>>();
                let intact = heads.context(what)?.into_iter().flatten().find(|(_, is_suspect)| !is_suspect);
                intact.ok_or(fault)?.0
            }
            head => head?,
        };
        Ok((Index(head.applied_index), Term(head.applied_term)))
    }

    /// A state in memory with the head of a damaged file, and with those of its members that are intact.
    fn stand_in(disk: Arc<dyn Disk>, installed: Index, compacted: Index, newest: u32) -> Result<Self, Fault> {
        let name = file_name(installed);
        let what = || format!("read the configuration from {name}");
        check_written(&*disk, installed)?;
        let file = disk.open(&name).context(what)?;
        for remains in Remains::all(&file).context(what)? {
            let Some((head, false)) = head_of(&remains).context(what)? else { continue };
            // The log must have all later changes of the configuration.
            if head.applied_index < compacted.0 {
                continue;
            }
            format::check(head.format, newest).context(what)?;
            let db = StateFile::stand_in(&*disk, &name)?;
            let txn = db.begin_write().context(what)?;
            make_tables(&txn)?;
            let mut rows = Rows::new(&txn, 0);
            let copied = remains.walk(Table::Members.name(), &mut |found| match found {
                Found::Row { key, value, is_suspect: false } if is_usable_member(key, value) => {
                    rows.put(Table::Members, key, value).map_err(std::io::Error::other)
                }
                Found::Row { .. } | Found::Gap(_) => Ok(()),
            });
            copied.context(what)?;
            drop(rows);
            txn.commit().context(what)?;
            return Self::over(disk, Layers::of(&Arc::new(db))?, head, KeyIndex::compacted_upto(0), newest);
        }
        Err(Fault::because(what(), "its page is damaged"))
    }
}

/// A row may be wrong under a right checksum. A member that is left out introduces itself when it connects.
fn is_usable_member(key: &[u8], value: &[u8]) -> bool {
    let member = v1::Member::decode(value).unwrap_or_default();
    schema::MEMBERS.decode_key(key).is_ok_and(|id| id.0 == member.id)
        && member.address.parse::<cairn_model::ids::Address>().is_ok()
}

impl StateReader {
    /// Fails while the state is corrupt.
    ///
    /// # Errors
    /// What is wrong with its file.
    pub fn check(&self) -> Result<(), Fault> {
        self.shared_view().map(drop)
    }

    pub(super) fn corruption(&self) -> Option<Corruption> {
        let (head, view) = &*self.latest();
        let fault = view.layers.db().check().err()?;
        Some(Corruption { fault: with_remedy(fault), can_heal: head.format >= format::HEALING })
    }

    /// Compares about `bytes` of the state's file with their checksums, from `offset` on. Returns where to go on, or
    /// `None` at the end. It blocks on the disk.
    ///
    /// # Errors
    /// The disk failed. A wrong page is no error: see [`Self::scrub_finding`].
    pub fn scrub(&self, disk: &dyn Disk, offset: u64, bytes: usize) -> Result<Option<u64>, Fault> {
        let file = self.latest().1.layers.db().clone();
        let scrubbed = file.integrity.scrub(disk, &file.name, offset, bytes);
        scrubbed.context(|| format!("scrub {} in {}", file.name, disk.describe()))
    }

    /// Describes a wrong page that a scrub has found. The state stays usable until it needs that page.
    pub fn scrub_finding(&self) -> Option<String> {
        self.latest().1.layers.db().integrity.scrub_finding()
    }

    /// Marks the state as corrupt if a scrub has found a wrong page in it, so that it is replaced.
    pub fn condemn_scrubbed(&self) {
        let integrity = self.latest().1.layers.db().integrity.clone();
        if let Some(why) = integrity.scrub_finding() {
            integrity.condemn(why);
        }
    }
}
