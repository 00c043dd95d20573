//! Adapts the replicated state to Raft's state machine and snapshot traits.

use std::sync::Arc;

use cairn_model::entry::Step;
use cairn_model::error::{Fault, ImportError};
use cairn_model::ids::Index;
use cairn_model::io::Disk;
use cairn_model::proto::v1::{RaftSnapshot, SnapshotBody};
use cairn_raft::log::{self, Log};
use cairn_raft::snapshot::Snapshots;
use cairn_state::defragment::Defragmenter;
use cairn_state::machine::{State, StateReader, head_digest, with_remedy};
use cairn_state::snapshot::{self, Import};

/// Exports the state as snapshots, and builds a new state from a received one.
pub struct StateSnapshots {
    /// Reads the live state.
    pub reader: StateReader,
    /// The disk on which imported states are built.
    pub disk: Arc<dyn Disk>,
    /// The approximate size of a chunk, in bytes.
    pub chunk_bytes: usize,
    /// The disk space to keep free, in bytes.
    pub free_space_floor: u64,
    /// The state under construction.
    pub import: Option<(Index, Import)>,
    /// Rewrites the live state's database file.
    pub defragmenter: Defragmenter,
}

impl Snapshots for StateSnapshots {
    fn room(&self) -> Result<Result<(), String>, Fault> {
        snapshot::room_for_copy(&*self.disk, self.free_space_floor)
    }

    fn export(&self, each: &mut dyn FnMut(&[u8]) -> Result<(), Fault>) -> Result<RaftSnapshot, Fault> {
        let head = snapshot::export(&self.reader, self.chunk_bytes, each)?;
        Ok(RaftSnapshot {
            index: head.applied_index,
            term: head.applied_term,
            conf_state: head.conf_state.clone(),
            body: Some(SnapshotBody { digest: head_digest(&head), ..SnapshotBody::default() }),
        })
    }

    fn room_to_build(&self, bytes: u64) -> Result<Result<(), String>, Fault> {
        snapshot::room_for_import(&*self.disk, bytes, self.free_space_floor)
    }

    fn begin(&mut self, index: Index) -> Result<(), Fault> {
        if let Some((before, import)) = self.import.take() {
            drop(import);
            snapshot::remove(&*self.disk, before)?;
        }
        self.import = Some((index, Import::begin(self.disk.clone(), index)?));
        Ok(())
    }

    fn add(&mut self, chunk: &[u8]) -> Result<(), ImportError> {
        match &mut self.import {
            Some((_, import)) => import.add(chunk),
            None => Err(ImportError::Invalid("chunk received with no snapshot in progress".into())),
        }
    }

    fn finish(&mut self, digest: u64) -> Result<(), ImportError> {
        match self.import.take() {
            Some((_, import)) => import.finish(digest),
            None => Err(ImportError::Invalid("end received with no snapshot in progress".into())),
        }
    }

    fn defragment(&mut self) -> Result<Step, Fault> {
        self.defragmenter.step(self.chunk_bytes)
    }

    fn discard(&mut self, index: Index) -> Result<(), Fault> {
        self.import.take_if(|(building, _)| *building == index);
        snapshot::remove(&*self.disk, index)
    }
}

/// Opens a member's log, and repairs it first if it is damaged.
pub(crate) fn open_log(disk: &dyn Disk) -> Result<Log, Fault> {
    let damage = match Log::open(disk) {
        Err(fault) if fault.is_corruption() => fault,
        opened => return opened,
    };
    match log::repair(disk, &|installed| State::find_checkpoint(disk, installed)) {
        Ok(()) => Log::open(disk),
        // The repair writes a new file beside the damaged one.
        Err(why)
            if disk
                .free_bytes()
                .is_ok_and(|free| disk.size(cairn_model::consensus::LOG_FILE).is_ok_and(|size| free < size)) =>
        {
            Err(Fault::new(format!(
                "the log is damaged, and the disk has no room to repair it: {why}. Free as much space as the file `log` takes, \
                 and start the node again"
            )))
        }
        Err(why) => Err(Fault::new(format!("{damage}. The member cannot repair it: {why}"))),
    }
}

/// Opens the local state from the file that the log names. Formats after `newest` are not supported.
///
/// # Errors
/// See [`State::open_upto`].
pub fn open_state(disk: &Arc<dyn Disk>, log: &Log, newest: u32) -> Result<State, Fault> {
    State::open_from(disk.clone(), log.installed()?, log.compacted()?, newest).map_err(with_remedy)
}
