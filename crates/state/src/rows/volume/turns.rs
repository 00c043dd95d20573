//! Which backups may run at the same time. The leader asks before it creates a task, and `apply` before it assigns one.
//!
//! A backup waits for another in three cases:
//!
//! 1. The other may be creating their repository. Two clients that did so at once would corrupt it.
//! 2. The other is capturing a volume of the same job. The replicas of a database must not all be frozen together.
//! 3. Others go from its worker to its repository, and they are many, or the disk has no space for one more copy.
//!
//! In format 9 a backup also prunes, so all backups to one repository take turns.

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::limits::BACKUPS_AT_ONCE_MAX;
use cairn_model::proto::v1::{BackupReport, BackupWork, Volume};
use cairn_model::rules::backup::{repository_hash, work};
use cairn_model::rules::repository::address;
use cairn_model::table::Read;

use super::backups::{is_running, live_task};
use crate::rows::worker;

/// A backup that runs, or is about to.
pub struct Turn {
    owner: String,
    job: String,
    home: u64,
    /// The space that its capture may take.
    bytes: u64,
    address: String,
    /// It has the rules of format 9.
    is_exclusive: bool,
    may_create: bool,
    is_capturing: bool,
}

/// The backups that have a worker.
pub fn running(rows: &impl Read, volumes: &[Volume]) -> Result<Vec<Turn>, Fault> {
    let mut turns = Vec::new();
    for volume in volumes.iter().filter(|volume| is_running(volume)) {
        if let Some(task) = live_task(rows, volume)?
            && let Some(work) = work(&task)
        {
            turns.push(Turn::new(volume, work, task.backup_report.as_ref()));
        }
    }
    Ok(turns)
}

impl Turn {
    /// A worker before 0.6 sends no `report`, so its backup counts as capturing until it ends.
    pub fn new(volume: &Volume, work: &BackupWork, report: Option<&BackupReport>) -> Self {
        let is_known = work.expected.as_ref().is_some_and(|expected| expected.is_known);
        let is_open = report.is_some_and(|report| !report.repository_id.is_empty());
        Self {
            owner: volume.owner(),
            job: volume.job.clone(),
            home: volume.home,
            bytes: volume.manifest.as_ref().map_or(0, |manifest| manifest.used_bytes),
            address: work.repository.clone(),
            is_exclusive: work.expected.is_none(),
            may_create: (!is_known || work.accepts_repository) && !is_open,
            is_capturing: !report.is_some_and(|report| report.is_captured),
        }
    }

    /// Why this backup cannot start beside `others`.
    pub fn obstacle(&self, rows: &impl Read, others: &[Self]) -> Result<Option<String>, Fault> {
        let hash = |turn: &Self| repository_hash(&turn.job, &turn.address);
        let excludes = |other: &&Self| (self.is_exclusive || other.is_exclusive) && hash(other) == hash(self);
        if let Some(other) = others.iter().find(excludes) {
            return Ok(Some(format!("the backup of {} uses the repository", other.owner)));
        }
        if self.is_exclusive {
            return Ok(None);
        }
        // The other backup may be in a namespace that the reader may not view.
        if others.iter().any(|other| other.may_create && self.has_place_of(other)) {
            return Ok(Some("another backup is opening the repository".into()));
        }
        if let Some(other) = others.iter().find(|other| other.is_capturing && other.job == self.job) {
            return Ok(Some(format!("the backup of {} is capturing its volume", other.owner)));
        }
        let neighbours = Vec::from_iter(others.iter().filter(|it| it.home == self.home && it.key() == self.key()));
        let Some(first) = neighbours.first() else { return Ok(None) };
        if neighbours.len() >= limit!(BACKUPS_AT_ONCE_MAX) {
            return Ok(Some(format!("{} backups from its worker use the repository", neighbours.len())));
        }
        // The reported space does not show a capture that is still growing.
        let growing = neighbours.iter().filter(|other| other.is_capturing);
        let needed = growing.fold(self.bytes, |sum, other| sum.saturating_add(other.bytes));
        let room = worker::find(rows, NodeId(self.home))?.and_then(|worker| worker.volume_room_bytes);
        if room.is_some_and(|room| room < needed) {
            return Ok(Some(format!("its worker has no space for a copy beside that of {}", first.owner)));
        }
        Ok(None)
    }

    fn key(&self) -> u64 {
        address::key(&self.job, &self.address)
    }

    /// Namespaces can share a repository. Their secrets differ, so an address with one says nothing about that.
    fn has_place_of(&self, other: &Self) -> bool {
        let place = address::place(&self.address);
        self.key() == other.key() || !address::has_placeholders(&place) && place == address::place(&other.address)
    }
}
