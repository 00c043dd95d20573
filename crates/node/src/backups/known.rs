//! What a server remembers of the repository that has its backups: its id, its catalog, and the state of its maintenance.
//!
//! All of that is in the file `backup.repository` and not in the log, so it works in every format.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use cairn_model::io::Disk;
use cairn_model::io::restic::{Error, Process, Restic, Result};
use cairn_model::proto::v1::{BackupReport, ExpectedRepository, Maintenance, Repository};
use cairn_model::rules::repository::address;
use cairn_server::Server;
use cairn_worker::repository::{Opening, Session};
use redb::StorageBackend as _;

use super::with_status;
use crate::api::grpc::backups::MAINTAIN_COMMAND;

const FILE: &str = "backup.repository";
/// A file with a full catalog has a fifth of this.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// The threads of the schedule and of the maintenance share it.
pub(super) struct Known {
    pub(super) server: Arc<Server>,
    /// The address without its password.
    place: String,
    /// Or why its file cannot be read. Without an id, no repository has been opened at this address.
    row: Mutex<std::result::Result<Repository, String>>,
}

impl Known {
    pub(super) fn load(server: Arc<Server>, address: &str) -> Self {
        let place = address::place(address);
        // What is known of an earlier address says nothing about this one.
        let row = read(&*server.io.disk).map(|row| row.filter(|row| row.address == place).unwrap_or_default());
        let state = row.as_ref().ok().and_then(|row| row.maintenance.clone());
        with_status(&server, |it| it.maintenance = Some(state.unwrap_or_default()));
        Self { server, place, row: Mutex::new(row.map_err(|error| error.to_string())) }
    }

    fn lock(&self) -> MutexGuard<'_, std::result::Result<Repository, String>> {
        self.row.lock().expect("no code panics while it holds what is known")
    }

    /// Reads what is known, unless no repository is.
    pub(super) fn view<T>(&self, body: impl FnOnce(&Repository) -> T) -> Option<T> {
        self.lock().as_ref().ok().filter(|row| !row.id.is_empty()).map(body)
    }

    /// Changes what is known of the repository with this id. The operator may have accepted another meanwhile.
    pub(super) fn change(&self, id: &str, change: impl FnOnce(&mut Repository)) {
        let mut guard = self.lock();
        let Some(row) = guard.as_mut().ok().filter(|row| !id.is_empty() && row.id == id) else { return };
        let before = row.clone();
        change(row);
        if *row != before {
            self.store(row);
        }
    }

    /// A change holds even if its file cannot be written, or a full disk would start one maintenance after the other.
    fn store(&self, row: &Repository) {
        if let Err(error) = write(&*self.server.io.disk, row) {
            tracing::warn!(file = FILE, %error, "cannot save the status of the backups' repository");
        }
        with_status(&self.server, |it| it.maintenance.clone_from(&row.maintenance));
    }

    /// Records what a procedure has done so far.
    pub(super) fn record(&self, report: &BackupReport) {
        self.change(&report.repository_id, |row| {
            let (catalog, state) = (row.catalog.get_or_insert_default(), row.maintenance.get_or_insert_default());
            catalog.record(report);
            if report.is_compared {
                state.missing = catalog.missing(report);
            }
            if let Some(damage) = &report.damage {
                state.note_damage(damage);
            }
        });
    }

    /// Checks that the known repository is at the address, and remembers the first one. A server never creates one: three
    /// would do so at once.
    pub(super) async fn open<R: Restic + Process>(
        &self,
        session: &mut Session<'_, R>,
        accepts_any: bool,
    ) -> Result<()> {
        let accept_command = &format!("{MAINTAIN_COMMAND} --new-repository");
        let known_id = self.lock().as_ref().map(|row| row.id.clone()).map_err(Clone::clone);
        let ids = match known_id {
            Ok(id) if !id.is_empty() => vec![id],
            Err(why) if !accepts_any => {
                let dir = self.server.io.disk.describe();
                return Err(Error::Failed(format!("read {FILE} in {dir}: {why}; to write it anew: {accept_command}")));
            }
            Ok(_) | Err(_) => Vec::new(),
        };
        let expected = &ExpectedRepository { is_known: !ids.is_empty(), ids, has_backups: false };
        let accept_command = &format!("restic init, if there is none, and then {accept_command}");
        match session.open(Opening { expected, accepts_any, may_create: false, accept_command }).await {
            Err(Error::Absent(words)) => {
                return Err(Error::Failed(format!("{words}; if it does not exist yet: restic init")));
            }
            opened => opened?,
        };

        // The other thread may have opened it meanwhile.
        let id = session.report().repository_id.clone();
        let mut guard = self.lock();
        let is_replaced = |row: &Repository| row.id != id && (row.id.is_empty() || accepts_any);
        if guard.as_ref().ok().is_none_or(is_replaced) {
            let maintenance = Some(Maintenance::first(self.server.io.clock.wall()));
            let row = Repository { address: self.place.clone(), id, maintenance, ..Repository::default() };
            self.store(&row);
            *guard = Ok(row);
        }
        Ok(())
    }
}

fn read(disk: &dyn Disk) -> io::Result<Option<Repository>> {
    if !disk.list()?.iter().any(|name| name == FILE) {
        return Ok(None);
    }
    let length = disk.size(FILE)?;
    if length > FILE_BYTES_MAX {
        return Err(io::Error::other(format!("it has {length} bytes; at most {FILE_BYTES_MAX}")));
    }
    let mut json = vec![0; length as usize];
    disk.open(FILE)?.read(0, &mut json)?;
    Ok(Some(serde_json::from_slice(&json)?))
}

fn write(disk: &dyn Disk, row: &Repository) -> io::Result<()> {
    crate::storage::small_file::replace(disk, FILE, &serde_json::to_vec_pretty(row)?)
}
