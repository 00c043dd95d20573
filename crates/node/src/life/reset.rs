//! Takes a node out of its cluster without losing its volumes, so that it can join a cluster again or be restored.

use std::time::Duration;

use cairn_model::consensus::LOG_FILE;
use cairn_model::error::{Context, Fault};
use cairn_model::ids::{Address, ClusterId, NodeId};
use cairn_model::io::Topology;
use cairn_model::io::{Disk, Io, Launcher};
use cairn_model::limits::{POWER_OFF_GRACE, REQUEST_TIMEOUT, WORKER_PERIOD};
use cairn_model::proto::v1::DeclareDead;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::wire::Wire as _;
use cairn_raft::log::{END_FILE, Log, NEW_FILE, RETIRED, VOTE_FILE};
use cairn_worker::{Desired, Refusal};

use super::after_restore;
use super::join;

/// How long attempts may take to end after their deadline.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// For how long the removal of network devices is tried, and the pause between two tries.
const NETWORKS_TIMEOUT: Duration = Duration::from_secs(5);
const NETWORKS_PAUSE: Duration = Duration::from_millis(200);

/// The file with the command that reports the attempts of this node's former identity as ended, until it is sent.
const REPORT_FILE: &str = "retired-attempts";
const REPORT_BYTES_MAX: u64 = 64;
/// The pause before that report is sent again. A cluster before format 9 refuses it until it is upgraded.
const REPORT_PAUSE: Duration = Duration::from_secs(10);

/// How often a starting worker asks silent servers for their cluster. It decides only at its start, so one lost call or a
/// short pause must not decide for it.
const CLUSTER_QUERIES: u32 = 8;

/// The bits of a cluster's id that its restores inherit, and those that count them.
const LINEAGE: u64 = 0xffff_ffff_0000_0000;
const RESTORES_SHIFT: u32 = 24;

/// The id of a cluster that is restored from a backup of `old`. The relation is in the id, because the state of an
/// older format has no field for it.
pub(crate) fn restored_id(old: ClusterId, random: u64) -> ClusterId {
    let restores = ((old.0 >> RESTORES_SHIFT) as u8).wrapping_add(1);
    ClusterId(old.0 & LINEAGE | u64::from(restores) << RESTORES_SHIFT | random & ((1 << RESTORES_SHIFT) - 1) | 1)
}

/// Whether `new` was restored from a backup of `old`, or from a backup of the same cluster as `old`.
pub(crate) fn replaces(new: ClusterId, old: ClusterId) -> bool {
    let later = ((new.0 >> RESTORES_SHIFT) as u8).wrapping_sub((old.0 >> RESTORES_SHIFT) as u8).cast_signed();
    new != old && new.0 & LINEAGE == old.0 & LINEAGE && later >= 0
}

/// Whether a worker's cluster has given way to a restored one: a seed belongs to that, and no known server to the old.
/// If so, it returns whether the restored one is held.
pub(crate) async fn replacement(io: &Io, own: ClusterId, seeds: &[Address], servers: &[Address]) -> Option<bool> {
    let ask = async |addresses: &[Address]| {
        let addresses = addresses.iter().cloned().collect();
        for _ in 0..CLUSTER_QUERIES {
            // Unlike `Status`, this call needs no user.
            let answers = join::heard(io, NodeId(0), &addresses).await;
            if !answers.is_empty() {
                return answers;
            }
        }
        Default::default()
    };
    let at_seeds = ask(seeds).await;
    let is_held = at_seeds.values().filter(|it| replaces(ClusterId(it.cluster_id), own)).map(|it| it.is_held).max()?;
    let is_alive = at_seeds.values().any(|it| it.cluster_id == own.0)
        || ask(servers).await.values().any(|it| it.cluster_id == own.0);
    (!is_alive).then_some(is_held)
}

/// Stops the node's attempts, and retires its identity, log and state. Volumes and blobs stay. After a crash it can be
/// repeated.
pub async fn reset(io: &Io) -> Result<(), Fault> {
    leave(io, false).await
}

/// Like [`reset`]. With `keeps_attempts`, [`former`] stops them later.
pub(crate) async fn leave(io: &Io, keeps_attempts: bool) -> Result<(), Fault> {
    if let Some(launcher) = &io.launcher {
        let identity = Log::open(&*io.disk).and_then(|log| log.identity()).ok().flatten();
        if let Some(Err(error)) = identity.map(|identity| after_restore::record(io, &**launcher, identity)) {
            tracing::warn!(%error, "cannot save this node's report for a restored cluster");
        }
        // The report of a worker that is still held names the identity under which its attempts run.
        let has_report =
            after_restore::has_attempts(io).unwrap_or(false) && io.disk.size(REPORT_FILE).is_ok_and(|it| it > 0);
        if keeps_attempts {
            after_restore::set_has_attempts(io, true)?;
        } else {
            end_work(io).await?;
        }
        if !has_report && let Err(fault) = write_report(&*io.disk) {
            tracing::warn!(%fault, "cannot report the end of this node's tasks to the cluster");
        }
    }
    let what = || format!("reset {}", io.disk.describe());
    let names = io.disk.list().context(what)?;
    // The log goes last: a directory with a state must never have an empty log.
    let states = names.iter().filter(|name| name.starts_with("state-") && name.ends_with(".redb"));
    let companions = [crate::storage::divergence::MARK, VOTE_FILE, END_FILE, NEW_FILE];
    let states = states.chain(names.iter().filter(|name| companions.contains(&name.as_str())));
    io.disk.set_note([0; 16]);
    crate::worker::certificate::forget(&*io.disk)?;
    for name in states.map(String::as_str).chain([LOG_FILE]) {
        io.disk.rename(name, &format!("{RETIRED}{name}")).and_then(|()| io.disk.sync_dir()).context(what)?;
    }
    Ok(())
}

fn write_report(disk: &dyn Disk) -> Result<(), Fault> {
    let mut log = Log::open(disk)?;
    let Some(identity) = log.identity()? else { return Ok(()) };
    // A node has drawn its uuid before it got its identity.
    let uuid = log.uuid(Default::default)?;
    let report = DeclareDead { worker: identity.id.0, uuid: uuid.to_vec().into() }.encode_to_vec();
    write_file(disk, REPORT_FILE, &report).context(|| format!("write {REPORT_FILE}"))
}

pub(crate) fn write_file(disk: &dyn Disk, name: &str, bytes: &[u8]) -> std::io::Result<()> {
    let file = disk.open(name)?.0;
    file.set_len(bytes.len() as u64)?;
    file.write(0, bytes)?;
    file.sync_data()
}

pub(crate) fn read_file(disk: &dyn Disk, name: &str, bytes_max: u64) -> std::io::Result<Vec<u8>> {
    let mut bytes = vec![0; disk.size(name)?.min(bytes_max) as usize];
    disk.open(name)?.0.read(0, &mut bytes)?;
    Ok(bytes)
}

/// After a reset, tells the cluster that the attempts of this node's former identity have ended. Those with `disconnect`
/// would otherwise be held for up to a day. An unrelated cluster does not know the uuid, and refuses.
pub(crate) async fn report_ended(io: &Io, cluster: &dyn Desired) {
    let read =
        || -> std::io::Result<_> { Ok(DeclareDead::decode(&*read_file(&*io.disk, REPORT_FILE, REPORT_BYTES_MAX)?)?) };
    // Without its uuid, the command would pass for root's.
    let Some(report) = read().ok().filter(|report| !report.uuid.is_empty()) else { return };
    while let Err(Refusal::Failed(_)) = cluster.execute(Kind::DeclareDead(report.clone()), REQUEST_TIMEOUT).await {
        io.clock.sleep(REPORT_PAUSE).await;
    }
    let _ = io.disk.remove(REPORT_FILE);
}

/// Ends the node's attempts, and its part in private networks.
pub(crate) async fn end_work(io: &Io) -> Result<(), Fault> {
    if let Some(launcher) = &io.launcher {
        end_attempts(io, &**launcher).await?;
        remove_networks(io, &**launcher).await?;
    }
    after_restore::set_has_attempts(io, false)
}

/// Removes the devices of private networks. The kernel may refuse that for a moment, which must not stop a running node.
async fn remove_networks(io: &Io, launcher: &dyn Launcher) -> Result<(), Fault> {
    let Some(overlay) = launcher.overlay() else { return Ok(()) };
    let deadline = io.clock.now() + NETWORKS_TIMEOUT;
    loop {
        match overlay.reconcile(&Topology::default()) {
            Err(_) if io.clock.now() < deadline => io.clock.sleep(NETWORKS_PAUSE).await,
            result => return result.map(drop).context(|| "remove the devices of private networks".into()),
        }
    }
}

/// Stops all attempts and removes their directories, whose tokens the next cluster may give again.
async fn end_attempts(io: &Io, launcher: &dyn Launcher) -> Result<(), Fault> {
    let what = || "stop the tasks of this node".to_owned();
    let deadline = io.clock.now() + POWER_OFF_GRACE;
    loop {
        let (ended, running): (Vec<_>, Vec<_>) =
            launcher.list().context(what)?.into_iter().partition(|it| it.exit.is_some());
        ended.iter().try_for_each(|found| launcher.remove(found.token)).context(what)?;
        let Some(first) = running.first() else { return Ok(()) };
        if io.clock.now() > deadline + KILL_TIMEOUT {
            return Err(Fault::new(format!("attempt {} of this node does not end", first.token)));
        }
        for found in &running {
            launcher
                .stop(found.token, Reason::Drained)
                .and_then(|()| launcher.extend(found.token, deadline))
                .context(what)?;
        }
        io.clock.sleep(WORKER_PERIOD).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_cluster_of_the_same_lineage_replaces_one() {
        let old = ClusterId(0x1234_5678_ff00_0001);
        let [first, second] = [2, 4].map(|random| restored_id(old, random));
        assert!(replaces(first, old) && replaces(restored_id(first, 6), old) && replaces(second, first));
        assert!(!replaces(old, first) && !replaces(old, old));
        assert!(!replaces(restored_id(ClusterId(0x9234_5678_ff00_0001), 2), old));
    }
}
