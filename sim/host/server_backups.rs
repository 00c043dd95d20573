//! A server's access to the simulated repository of its scheduled backups. The schedule and the maintenance are the product's.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::io::restic::Result;
use cairn_model::io::{Io, RngStream, TaskHandle};
use cairn_node::Node;
use cairn_node::backups::Schedule;
use cairn_node::backups::repository::{InRepository, Listener, Storage};
use cairn_sdk::client::Client;

use super::restic::{Captured, SimRestic};
use super::world::Host;
use crate::oracle::attempts::Ledger;
use crate::oracle::repositories::KEPT;

/// All servers share it.
pub(crate) const ADDRESS: &str = "s3:backups/servers";

struct SimStorage {
    host: Arc<Host>,
    ledger: Arc<Ledger>,
    rng: Mutex<RngStream>,
}

/// Starts a node's scheduled backups, which run until the handles are dropped.
pub(crate) fn start(node: &Node, io: &Io, host: &Arc<Host>, ledger: &Arc<Ledger>) -> Vec<TaskHandle> {
    let every = Duration::from_secs(io.rng.stream("time between backups").range(1, 10));
    let Some(schedule) = Schedule::new(node, every, KEPT as usize) else { return Vec::new() };
    let storage =
        |name| SimStorage { host: host.clone(), ledger: ledger.clone(), rng: Mutex::new(io.rng.stream(name)) };
    let (archive, upkeep) = InRepository::new(&schedule, ["backups", "backup upkeep"].map(storage));
    vec![
        io.spawn.spawn("backups", Box::pin(schedule.run(archive))),
        io.spawn.spawn("backup upkeep", Box::pin(upkeep.run())),
    ]
}

impl Storage for SimStorage {
    type Restic = SimRestic;
    type Files = Captured;

    fn address(&self) -> &str {
        ADDRESS
    }

    fn restic(&self, Listener { say, publish }: Listener) -> Result<SimRestic> {
        let (host, ledger) = (self.host.clone(), self.ledger.clone());
        let publish = Box::new(move |report: &_| {
            publish(report);
            let suffered = host.disk.suffered();
            if suffered.failed || suffered.full || suffered.off {
                ledger.repositories().note_forgetful(host.id);
            } else if let Some(stored) = &report.stored {
                ledger.repositories().note_reported(&stored.id);
            }
        });
        let label = format!("restic {}", self.rng.lock().unwrap().bits());
        let rng = cairn_model::io::Rng::from_seed([0; 32]).stream(&label);
        let restic = SimRestic::new(self.ledger.clone(), ADDRESS.into(), self.host.id, "cairn".into(), rng);
        Ok(restic.with_listener(Listener { say, publish }))
    }

    /// A simulated node that stops drops its tasks.
    fn is_stopped(&self) -> bool {
        false
    }

    /// `load/backup` checks the content of a backup. Here each is only different, and some lack a blob.
    async fn collect(&self, _: &Client) -> std::result::Result<(Captured, u64), Fault> {
        let rng = &mut *self.rng.lock().unwrap();
        let at = self.ledger.repositories().storage(|storage| storage.now());
        Ok((Captured { accounts: [rng.bits(); 2], at }, rng.chance(100).into()))
    }

    async fn upload(&self, restic: &SimRestic, files: &Captured, host: &str, tags: &[String]) -> Result<String> {
        restic.backup(host, tags, *files).await
    }
}
