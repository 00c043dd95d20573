//! Oracle: no address is published for long after the instance there has ended, while there is a leader; once all is healed the services get
//! healthy in all places, what is published is what runs, and then nothing more is decided (promised in docs/jobs.md).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use madsim::time::TimeHandle;

use super::Violations;
use super::attempts::Ledger;
use super::jobs::Patience;
use crate::client::Client;
use crate::limits::{KEPT_LEASE, OUTAGE_MIN, OUTAGE_PATIENCE};
use crate::proto::mvccpb::KeyValue;
use crate::proto::v1::{JobSpec, Task, TaskPhase, WorkerStatus};
use crate::sim::host::launcher::port_of;
use crate::sim::host::timer::{sleep, sleep_until};
use crate::state::task;

const STALE: &str = "no published address is stale for long";

/// An instance that has ended is no longer published after this.
const STALE_MAX: Duration = Duration::from_secs(15);
/// The successor of an exclusive instance is published after this. It starts only after the lost worker's lease (11 s),
/// and then needs two passed checks (4 s).
const EXCLUSIVE_REPLACED_MAX: Duration = Duration::from_secs(18);
/// Old instances end, new ones begin one by one, and a worker may be silent first.
const HEALTHY_MAX: Duration = Duration::from_secs(240);
/// Nothing is decided for so long when all is quiet.
const QUIET: Duration = Duration::from_secs(20);

/// What was published when somebody looked.
#[derive(Default)]
pub struct Addresses {
    /// Since when nothing has run at an address, by its key and revision.
    dead: BTreeMap<(Vec<u8>, i64), Duration>,
    /// When the last look was answered.
    answered: Duration,
    /// Until then workers that were away with the leader are waited for.
    patient_until: Duration,
}

/// The port that a published value names.
fn port(row: &KeyValue) -> Option<u16> {
    let value: serde_json::Value = serde_json::from_slice(&row.value).ok()?;
    u16::try_from(value["port"].as_u64()?).ok()
}

fn live_ports(ledger: &Ledger) -> BTreeSet<u16> {
    ledger.live().into_iter().map(|(_, token, _)| port_of(token, 0)).collect()
}

impl Addresses {
    /// Compares what is published, if anybody could say that, with what runs.
    pub fn look(&mut self, found: Option<Vec<KeyValue>>, ledger: &Ledger, violations: &Violations) {
        let now = TimeHandle::current().elapsed();
        let Some(found) = found else { return };
        // Whoever asks is not always answered by a leader that others have, too.
        if now - self.answered >= OUTAGE_MIN / 2 {
            self.patient_until = now + OUTAGE_PATIENCE + STALE_MAX;
        }
        self.answered = now;
        let live = live_ports(ledger);
        let is_dead = |row: &&KeyValue| port(row).is_none_or(|port| !live.contains(&port));
        let dead = found.iter().filter(is_dead).map(|row| (row.key.to_vec(), row.mod_revision));
        self.dead = dead.map(|key| (key.clone(), self.dead.get(&key).copied().unwrap_or(now))).collect();
        for ((key, revision), since) in &self.dead {
            if now - *since > STALE_MAX && now > self.patient_until {
                let key = String::from_utf8_lossy(key);
                violations.add(STALE, format!("{key}, of revision {revision}: nothing runs there since {since:?}"));
            }
        }
    }
}

/// Puts good versions of the services, and looks at what comes of them, also when a worker loses its power.
///
/// # Errors
/// That takes too long.
pub async fn check(
    client: &Client,
    good: &[JobSpec],
    keeps_tasks: bool,
    lose_worker: Option<impl Future<Output = ()> + Send + 'static>,
    ledger: &Ledger,
    violations: &Violations,
) -> Result<(), String> {
    // The instances of a worker that stopped with `--keep-tasks` and never returns stay listed until that lease ends.
    let patience = Patience::begin(HEALTHY_MAX + if keeps_tasks { KEPT_LEASE } else { Duration::ZERO });
    for spec in good {
        while client.put_job(spec.clone(), None).await.is_err() {
            patience.pause("a service cannot be put").await?;
        }
    }
    // The faults may have ended with an outage, after which no worker counts as silent for a while.
    let outage_over = TimeHandle::current().now_instant() + OUTAGE_PATIENCE;
    // Whoever comes back has come back: it may bring an instance that was replaced.
    sleep(STALE_MAX).await;
    let mut settled = BTreeMap::new();
    let mut unsettled = String::new();
    while settled.len() < good.len() {
        let paused = patience.pause("a service does not get healthy, or old instances of it stay").await;
        paused.map_err(|what| format!("{what}: {unsettled}"))?;
        for spec in good {
            let Ok(reply) = client.get_job(&spec.name).await else { continue };
            let Some(job) = reply.job else { continue };
            // What is on a machine that is gone for good nobody can end.
            let Ok(workers) = client.list_workers().await else { continue };
            let is_away = |id: u64| workers.iter().any(|one| one.id == id && one.status() == WorkerStatus::Offline);
            let is_settled = |task: &&Task| {
                let is_wanted = !task.stop_wanted && task.instance.as_ref().is_some_and(|one| one.retired_ms == 0);
                task.phase() == TaskPhase::Running && is_wanted
            };
            let is_lost = |task: &Task| task::current(task).is_some_and(|attempt| is_away(attempt.worker));
            let live: Vec<_> = reply.instances.iter().filter(|task| !task::is_ended(task) && !is_lost(task)).collect();
            // Of a place whose worker was silent and is back there are two for a moment.
            let wanted = spec.service.as_ref().map_or(0, |service| service.count as usize);
            let is_over = live.len() == wanted && live.iter().all(is_settled);
            if job.good_version == job.version && is_over {
                settled.insert(spec.name.clone(), job.changes);
            } else {
                unsettled = format!("{job:?} has {live:?} on {workers:?}");
            }
        }
    }
    patience.pause("the services are healthy").await?;
    look(client, good, ledger, violations).await?;
    sleep(QUIET).await;
    for (name, changes) in settled {
        let job = client.get_job(&name).await.ok().and_then(|reply| reply.job);
        if let Some(job) = job.filter(|job| job.changes != changes) {
            let what = format!("job {name} had {changes} changes and has {}", job.changes);
            violations.add("nothing is decided when all is quiet", what);
        }
    }
    // One may have been removed.
    let workers = client.list_workers().await.map_err(|error| format!("nobody tells of the workers: {error}"))?;
    let online = workers.iter().filter(|worker| worker.status() == WorkerStatus::Online).count();
    if let Some(lose_worker) = lose_worker.filter(|_| online > 1) {
        sleep_until(outage_over).await;
        let lost = madsim::task::spawn(lose_worker);
        sleep(STALE_MAX).await;
        let shared: Vec<_> =
            good.iter().filter(|spec| !spec.service.as_ref().is_some_and(|it| it.exclusive)).cloned().collect();
        look(client, &shared, ledger, violations).await?;
        sleep(EXCLUSIVE_REPLACED_MAX - STALE_MAX).await;
        look(client, good, ledger, violations).await?;
        let _ = lost.await;
    }
    for spec in good {
        while client.stop_job(&spec.name, true).await.is_err() {
            patience.pause("a service cannot be stopped").await?;
        }
    }
    Ok(())
}

/// Everything that is published runs, and the `complete` services have all their instances published.
async fn look(client: &Client, complete: &[JobSpec], ledger: &Ledger, violations: &Violations) -> Result<(), String> {
    let found = client.list("/services/").await;
    let found = found.map_err(|error| format!("nobody tells what is published: {error}"))?;
    let live = live_ports(ledger);
    let is_live = |row: &&KeyValue| port(row).is_some_and(|port| live.contains(&port));
    let wanted: u32 = complete.iter().filter_map(|spec| spec.service.as_ref()).map(|service| service.count).sum();
    let prefixes: Vec<_> = complete.iter().map(|spec| format!("/services/{}/", spec.name)).collect();
    let there = found.iter().filter(|row| prefixes.iter().any(|prefix| row.key.starts_with(prefix.as_bytes()))).count();
    if there != wanted as usize || !found.iter().all(|row| is_live(&row)) {
        let dead = found.iter().filter(|row| !is_live(row)).map(|row| String::from_utf8_lossy(&row.key));
        let dead: Vec<_> = dead.collect();
        violations
            .add("what is published runs", format!("{there} are published, and {wanted} wanted; dead are {dead:?}"));
    }
    Ok(())
}
