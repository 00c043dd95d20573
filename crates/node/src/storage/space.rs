//! Monitors free disk space. While it is low, commands that grow the state are refused, and those that free space are
//! accepted.
//!
//! ```text
//!   free ≥ floor ──────────► all commands are accepted, if that also holds on a quorum
//!   free < floor ──────────► as leader: refuse puts and new tasks, transfer leadership to a voter with free space
//!   free < floor / 2 ──────► delete the ballast file, also at startup, to free space for writes in progress
//!   free ≥ floor + 1/16 ───► all commands are accepted again
//!   free ≥ floor + ballast ► recreate the ballast file
//! ```

use std::sync::Arc;
use std::sync::atomic::Ordering;

use cairn_model::error::NOTICE;
use cairn_model::io::FORWARDED;
use cairn_model::io::{Disk, Worker, own};
use cairn_model::limits::{BALLAST_BYTES, SPACE_PERIOD};
use cairn_model::proto::v1::StatusRequest;
use cairn_model::proto::v1::cluster_client::ClusterClient;
use cairn_raft::log::DAMAGED_LOG;
use cairn_server::Server;
use cairn_state::machine::SET_ASIDE;
use cairn_state::member;
use tonic::Request;

use super::ballast;

/// The reaction to a measurement of free space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// Nothing changes.
    Stay,
    /// Refuse commands that grow the state. Below half of the floor, also delete the ballast file.
    Refuse,
    /// Accept all commands again.
    Accept,
}

fn step(free: u64, floor: u64, refusing: bool) -> Step {
    match free {
        free if free < floor => Step::Refuse,
        free if refusing && free >= floor.saturating_add(floor / 16) => Step::Accept,
        _ => Step::Stay,
    }
}

/// Deletes the ballast file if free space is below half of the floor.
pub(crate) fn make_room(disk: &dyn Disk, floor: u64) {
    if disk.free_bytes().is_ok_and(|free| free < floor / 2) {
        ballast::release(disk);
    }
}

/// Owns the ballast file, and checks on request how much space is free, and whether a damaged file takes some.
struct Keeper {
    server: Arc<Server>,
    floor: u64,
    refusing: bool,
}

impl Keeper {
    fn look(&mut self) {
        let disk = self.server.io.disk.clone();
        let Ok(free) = disk.free_bytes() else { return self.server.note_free_space(u64::MAX) };
        self.server.metrics.free_bytes.set(i64::try_from(free).unwrap_or(i64::MAX));
        match step(free, self.floor, self.refusing) {
            Step::Stay if self.refusing => self.server.set_short_of_space(Some((free, self.floor))),
            Step::Stay if free >= self.floor.saturating_add(BALLAST_BYTES) => ballast::reserve(&*disk),
            Step::Stay => {}
            Step::Accept => {
                self.refusing = false;
                self.server.set_short_of_space(None);
                tracing::info!(target: NOTICE, free, "free disk space has recovered");
            }
            Step::Refuse => {
                if !self.refusing {
                    let place = disk.describe();
                    tracing::error!(free, floor = self.floor, place, "low disk space: refusing writes that add data");
                }
                self.refusing = true;
                self.server.set_short_of_space(Some((free, self.floor)));
                make_room(&*disk, self.floor);
            }
        }
        self.server.note_free_space(free);
    }
}

impl Worker for Keeper {
    type Job = ();

    fn run(&mut self, jobs: &mut Vec<()>) {
        jobs.clear();
        self.look();
        let has_set_aside = self.server.io.disk.size(SET_ASIDE).is_ok();
        self.server.has_set_aside.store(has_set_aside, Ordering::Relaxed);
        let has_damaged_log = self.server.io.disk.size(DAMAGED_LOG).is_ok();
        self.server.has_damaged_log.store(has_damaged_log, Ordering::Relaxed);
    }
}

/// Watches free space for as long as the node lives.
pub(crate) async fn watch(server: Arc<Server>) {
    let (io, floor, watched) = (server.io.clone(), server.bounds.free_space_floor, server.clone());
    let keeper = own(&*io.spawn, "space", Keeper { server, floor, refusing: false }, 1);
    loop {
        // A full queue means that a check is already pending.
        let _ = keeper.try_send(());
        io.clock.sleep(SPACE_PERIOD).await;
        if watched.is_short_of_space() && watched.leads() {
            hand_over(&watched).await;
        }
    }
}

/// Transfers leadership to a voter with enough free space, if there is one.
async fn hand_over(server: &Server) {
    let (status, clock) = (server.raft.status(), &server.io.clock);
    for id in status.voters.iter().filter(|id| **id != status.id && status.active.contains(id)) {
        let found = server.reader.view().and_then(|(_, rows)| member::find(&rows, *id));
        let Some(address) = found.ok().flatten().and_then(|member| member.address.parse().ok()) else { continue };
        let mut request = Request::new(StatusRequest { servers_only: true });
        request.metadata_mut().insert(FORWARDED, "1".parse().expect("plain text"));
        let mut client = ClusterClient::new(server.connect(&address));
        let answer = clock.timeout(SPACE_PERIOD, client.status(request)).await;
        let has_room =
            matches!(answer, Ok(Ok(own)) if own.get_ref().id == id.0 && own.get_ref().short_of_space.is_none());
        if has_room && server.raft.hand_over_because(Some(*id), "it is short of disk space").await.is_ok() {
            sometimes!("a leader that was short of space asked another to lead");
            tracing::warn!(to = %id, "the leader is short of disk space: transferring leadership");
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_comes_and_goes() {
        const FLOOR: u64 = 4 * BALLAST_BYTES;
        assert_eq!(step(FLOOR, FLOOR, false), Step::Stay);
        assert_eq!(step(FLOOR - 1, FLOOR, false), Step::Refuse);
        assert_eq!(step(FLOOR - 1, FLOOR, true), Step::Refuse);
        assert_eq!(step(FLOOR, FLOOR, true), Step::Stay, "a little more is not enough");
        assert_eq!(step(FLOOR + FLOOR / 16, FLOOR, true), Step::Accept);
        assert_eq!(step(0, 0, false), Step::Stay, "no floor, no care");
    }
}
