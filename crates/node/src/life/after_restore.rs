//! Tells a restored cluster what this worker had in the old one, and keeps the old instances running while that is held.
//!
//! No old attempt is adopted: it may have an address, a port or an id that the backup lacks.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cairn_model::error::{Context, Fault, Reject};
use cairn_model::ids::ClusterId;
use cairn_model::io::{Io, Launcher, lookup};
use cairn_model::limits::{FORMER_WORK_BYTES_MAX, REQUEST_TIMEOUT, VOLUMES_MAX};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{FormerAttempt, FormerVolume, FormerWork, ReportReturn, RestoreHold, reply};
use cairn_model::rules::restore::RELEASE_VARIABLE;
use cairn_model::wire::Wire as _;
use cairn_worker::{Desired, Refusal};

use super::reset;
use crate::worker::remote::Remote;
use crate::{Identity, Role};

/// The file with this node's [`FormerWork`], until that is reported.
const WORK_FILE: &str = "retired-work";
/// This file exists while the attempts in the data directory are those of the old cluster.
const RUNNING_FILE: &str = "retired-running";
/// How often a held cluster is asked for its hold.
const POLL: Duration = Duration::from_secs(2);

/// Writes down the attempts and the volumes of a node that leaves its cluster.
pub(crate) fn record(io: &Io, launcher: &dyn Launcher, identity: Identity) -> std::io::Result<()> {
    let mut work = FormerWork { cluster: identity.cluster.0, worker: identity.id.0, ..FormerWork::default() };
    // A reset that is repeated has removed attempts already, and a held worker has started none.
    if read(io).is_some_and(|known| (known.cluster, known.worker) == (work.cluster, work.worker)) || has_attempts(io)? {
        return Ok(());
    }
    for name in launcher.volumes().into_iter().take(VOLUMES_MAX) {
        if let Some(Ok(Some(manifest))) = launcher.volume_store().map(|volumes| volumes.manifest(&name)) {
            work.volumes.push(FormerVolume { name, generation: manifest.generation, release: manifest.release });
        }
    }
    let mut all = launcher.list()?;
    all.sort_by_key(|found| (found.exit.is_some(), std::cmp::Reverse(found.token)));
    for found in all {
        let env = launcher.first_rendering(found.token).unwrap_or_default().env;
        let variable = |name| lookup(&env, name).unwrap_or_default();
        work.attempts.push(FormerAttempt {
            token: found.token.0,
            task: variable("CAIRN_TASK_ID").parse().unwrap_or(0),
            name: variable("CAIRN_TASK_NAME"),
            release: u64::from_str_radix(&variable(RELEASE_VARIABLE), 16).unwrap_or(0),
            is_running: found.exit.is_none(),
            has_succeeded: found.exit.is_some_and(|exit| exit.reason() == Reason::Exited && exit.code == Some(0)),
        });
    }
    while work.encoded_len() > FORMER_WORK_BYTES_MAX && work.attempts.pop().is_some() {}
    reset::write_file(&*io.disk, WORK_FILE, &work.encode_to_vec())
}

fn read(io: &Io) -> Option<FormerWork> {
    FormerWork::decode(&*reset::read_file(&*io.disk, WORK_FILE, FORMER_WORK_BYTES_MAX as u64).ok()?).ok()
}

pub(crate) fn has_attempts(io: &Io) -> std::io::Result<bool> {
    Ok(io.disk.list()?.iter().any(|name| name == RUNNING_FILE))
}

/// Records durably whether the old cluster's attempts are still there.
pub(crate) fn set_has_attempts(io: &Io, are_there: bool) -> Result<(), Fault> {
    let change = || {
        match (has_attempts(io)?, are_there) {
            (false, true) => reset::write_file(&*io.disk, RUNNING_FILE, b"1")?,
            (true, false) => io.disk.remove(RUNNING_FILE)?,
            _ => return Ok(()),
        }
        io.disk.sync_dir()
    };
    change().context(|| format!("update {RUNNING_FILE} in {}", io.disk.describe()))
}

/// Reports the former work of a node whose attempts have ended.
pub(crate) async fn report(io: Io, cluster: Arc<dyn Desired>, identity: Identity, role: Role) {
    reset::report_ended(&io, &*cluster).await;
    let Some(work) = read(&io) else { return };
    // The release waits for each node that has reported to register as a worker.
    if role != Role::Server && reset::replaces(identity.cluster, ClusterId(work.cluster)) {
        send(&io, &*cluster, identity, Some(work)).await;
    }
    let _ = io.disk.remove(WORK_FILE);
}

/// Like [`report`], for a worker whose old attempts may still run. It stops them when the cluster is released.
pub(crate) async fn report_and_await_release(io: Io, remote: Arc<Remote>) {
    if remote.has_former_attempts() {
        let mut work = Some(read(&io).unwrap_or_default());
        while send(&io, &*remote, remote.identity, work.take()).await == RestoreHold::Held {
            io.clock.sleep(POLL).await;
        }
        tracing::info!("the cluster is released; stopping the tasks from before its restore");
        if let Err(fault) = reset::end_work(&io).await {
            return io.spawn.fail_stop(fault);
        }
        remote.has_former_attempts.store(false, Ordering::Relaxed);
    }
    report(io, remote.clone(), remote.identity, Role::Worker).await;
}

/// Repeats a report until it is answered, and returns the hold. A cluster before format 9 answers once it is upgraded.
async fn send(io: &Io, cluster: &dyn Desired, identity: Identity, work: Option<FormerWork>) -> RestoreHold {
    let mut report = ReportReturn { worker: identity.id.0, work };
    loop {
        match cluster.execute(Kind::ReportReturn(report.clone()), REQUEST_TIMEOUT).await {
            Ok(reply::Kind::Restore(reply)) => return reply.hold(),
            // This worker was removed.
            Err(Refusal::Rejected(Reject::NotFound(_))) => return RestoreHold::None,
            Err(Refusal::Rejected(Reject::Invalid { .. })) if report.work.is_some() => report.work = None,
            Ok(_) | Err(_) => io.clock.sleep(POLL).await,
        }
    }
}
