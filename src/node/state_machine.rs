//! Adapts the replicated state to Raft's state machine and snapshot traits.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::entry::{Entry, Outcome, Step};
use crate::error::{Context, Fault, ImportError};
use crate::ids::{Address, Index, NodeId, Term};
use crate::io::Disk;
use crate::proto::v1::{RaftSnapshot, SnapshotBody};
use crate::raft::log::Log;
use crate::raft::owner::StateMachine;
use crate::raft::snapshot::Snapshots;
use crate::state::defragment::Defragmenter;
use crate::state::machine::{State, StateReader, head_digest};
use crate::state::member;
use crate::state::snapshot::{self, Import};
use crate::time::ClusterTime;

impl StateMachine for State {
    fn apply(&mut self, entries: &[Entry]) -> Result<Vec<Outcome>, Fault> {
        self.apply(entries)
    }

    fn checkpoint(&mut self) -> Result<(), Fault> {
        self.checkpoint()
    }

    fn install(&mut self, index: Index) -> Result<(), Fault> {
        self.install(index)
    }

    fn go_over(&mut self) -> Result<Step, Fault> {
        self.go_over()
    }

    fn durable(&self) -> Index {
        self.durable()
    }

    fn digest(&self) -> u64 {
        self.digest()
    }

    fn applied(&self) -> (Index, Term) {
        self.applied()
    }

    fn conf_state(&self) -> &[u8] {
        self.conf_state()
    }

    fn cluster_time(&self) -> ClusterTime {
        self.cluster_time()
    }

    fn replay_floor(&self) -> Index {
        self.last_upgrade()
    }

    fn peers(&self) -> Result<BTreeMap<NodeId, Address>, Fault> {
        let (_, rows) = self.reader().view()?;
        let servers = member::servers(&rows)?.into_iter();
        servers
            .map(|member| {
                let address = member.address.parse().context(|| format!("read the address of member {}", member.id))?;
                Ok((NodeId(member.id), address))
            })
            .collect()
    }
}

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
        // An import may use half of the reserve, because it replaces the current state.
        snapshot::room_for(&*self.disk, bytes, self.free_space_floor / 2)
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

/// Opens the local state from the file that the log names. Formats after `newest` are not supported.
///
/// # Errors
/// See [`State::open_upto`].
pub fn open_state(disk: &Arc<dyn Disk>, log: &Log, newest: u32) -> Result<State, Fault> {
    State::open_upto(disk.clone(), log.installed()?, newest)
}
