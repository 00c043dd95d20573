//! Chooses the host of a run, and reads the queues in which due runs wait for one.

use std::collections::BTreeSet;
use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::ids::TaskId;
use cairn_model::limits::{HOST_RENEWAL, SUSPICION_SILENCE};
use cairn_model::proto::v1::{Head, HostRoom, Run};
use cairn_model::rules::format;
use cairn_model::rules::task::is_ended;
use cairn_model::rules::workflow::PROTOCOL;
use cairn_model::table::Read;
use cairn_model::time::ClusterTime;

use super::{host, object, served_by};
use crate::rows::{calendar, task};
use crate::schema::{
    DUE_RUNS, DueKey, HOST_ROOMS, Queue, RUN_HOSTS, RUNS, RUNS_HOSTED, RoomKey, RunKey, SERVING_HOSTS, ServedKey,
    WorkflowVersion,
};
use crate::storage::Range;

/// The suspects that one assignment passes over. If more are late, the cluster itself is most likely slow.
const SUSPECTS_PASSED_MAX: usize = 8;

/// Whether a run waits, and has never had a host. No handler has seen it, so any version may take it.
pub(crate) fn is_unversioned(run: &Run) -> bool {
    run.due_since_ms > 0 && run.fence == 0 && run.generation == 0 && !object::is_deployed(run)
}

pub(crate) fn queue_of(run: &Run) -> Queue<'_> {
    let is_deployed = object::is_deployed(run);
    let protocol = if is_deployed { PROTOCOL } else { run.protocol };
    let version = WorkflowVersion { workflow: &run.workflow, protocol, number: run.version };
    Queue { version, is_deployed, is_unversioned: is_unversioned(run), needs_room: needs_room(run) }
}

/// The room that a run takes on a host.
pub(crate) fn room_key(run: &Run, host: u64) -> RoomKey<'_> {
    RoomKey { host, deployment: if object::is_deployed(run) { run.version } else { 0 }, workflow: &run.workflow }
}

/// Whether a run is known to need room for its next move.
pub(crate) fn needs_room(run: &Run) -> bool {
    if object::is_deployed(run) {
        // A suspended call takes none until its next attempt is due.
        return !run.idle;
    }
    // A run that was given back is idle until its journal grows. The new entry may be a timeout that ends its wait.
    run.idle || run.fence == 0 && !run.cancelled
}

/// The version of the hosts that could take a run now.
pub(crate) fn wanted_version<'a>(rows: &impl Read, run: &'a Run) -> Result<WorkflowVersion<'a>, Fault> {
    let mut version = served_by(run);
    if is_unversioned(run) {
        version.number = host::newest(rows, &run.workflow)?.live.unwrap_or(version.number);
    }
    Ok(version)
}

/// Which of the hosts with room a run should get.
#[derive(Clone, Copy, Default)]
pub(crate) enum Preference {
    /// The next in turn.
    #[default]
    Next,
    /// The next in turn, with this host last.
    Avoiding(u64),
    /// The host with the lowest id.
    First,
}

/// The host that a run gets.
#[derive(Clone, Copy)]
pub(crate) struct Choice {
    pub(crate) host: u64,
    pub(crate) protocol: u32,
    /// The room that the host has for such runs, if that is limited.
    pub(crate) room: Option<u32>,
}

/// Chooses among the `count` hosts of a version, round-robin from the host after `last`. Suspects come last.
pub(crate) fn choose(
    (head, rows): (&Head, &impl Read),
    run: &Run,
    version: WorkflowVersion<'_>,
    (count, last): (u32, u64),
    preference: Preference,
) -> Result<Option<Choice>, Fault> {
    let after = |host| SERVING_HOSTS.under(version).after(ServedKey { version, host }).first(rows);
    let mut id = if matches!(preference, Preference::First) { 0 } else { last };
    let mut suspects = Vec::new();
    let mut last_resort = None;
    let mut is_any_full = false;
    for _ in 0..count {
        let next = match after(id)? {
            // The round starts again.
            None => after(0)?,
            next => next,
        };
        let Some(next) = next else { break };
        id = next.key()?.host;
        let is_limited = head.format >= format::RUN_QUEUES && needs_room(run);
        let room = if is_limited { HOST_ROOMS.get(rows, room_key(run, id))? } else { None };
        let choice = Choice { host: id, protocol: next.value, room };
        if room == Some(0) {
            is_any_full = true;
            continue;
        }
        // A released host gets a run with large values only if there is no other, and then reports it as stuck.
        if run.has_large_values && !host::find(rows, id)?.is_some_and(|host| host.has_large_limits) {
            last_resort = Some(choice);
            continue;
        }
        let has_choice = count > 1 && head.format >= format::SUSPICION && suspects.len() < SUSPECTS_PASSED_MAX;
        let is_avoided = matches!(preference, Preference::Avoiding(avoided) if avoided == id);
        if !has_choice || !is_avoided && !is_suspect(head, rows, id)? {
            return Ok(Some(choice));
        }
        suspects.push(choice);
    }
    Ok(suspects.first().copied().or(last_resort.filter(|_| !is_any_full)))
}

/// Whether a host may be gone: its server is a suspect, its stream has closed, or its renewal is late.
fn is_suspect(head: &Head, rows: &impl Read, id: u64) -> Result<bool, Fault> {
    let Some(host) = host::find(rows, id)? else { return Ok(false) };
    let is_late = ClusterTime(head.cluster_time_ms) > ClusterTime(host.renewed_ms) + HOST_RENEWAL + SUSPICION_SILENCE;
    Ok(is_late || host.is_suspect || head.suspect_servers.contains(&host.member))
}

/// Whether some host would get a run now.
pub(crate) fn has_taker(head: &Head, rows: &impl Read, run: &Run) -> Result<bool, Fault> {
    let version = wanted_version(rows, run)?;
    let count = host::served_row(rows, version)?.map_or(0, |row| row.hosts);
    Ok(choose((head, rows), run, version, (count, 0), Preference::First)?.is_some())
}

/// The rows of each queue that has runs.
pub(crate) fn queues(rows: &impl Read) -> Result<Vec<Range<DueKey<'static>, RunKey>>, Fault> {
    let mut found = Vec::new();
    let mut rest = DUE_RUNS.all();
    while let Some(first) = rest.first(rows)? {
        let queue = first.key()?.queue;
        found.push(DUE_RUNS.under(queue));
        rest = DUE_RUNS.all().after(DueKey { queue, since_ms: u64::MAX, run: u64::MAX });
    }
    Ok(found)
}

/// The run that has waited longest in a queue.
fn first_of(rows: &impl Read, queue: &Range<DueKey<'static>, RunKey>) -> Result<Option<Run>, Fault> {
    let Some(first) = queue.clone().first(rows)? else { return Ok(None) };
    RUNS.get(rows, &first.value)
}

/// Whether a run waits that a host would take.
pub(crate) fn is_due(head: &Head, rows: &impl Read) -> Result<bool, Fault> {
    for queue in queues(rows)? {
        // A row without its run is dropped by the same command.
        if first_of(rows, &queue)?.map_or(Ok(true), |run| has_taker(head, rows, &run))? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The runs of one queue.
pub struct Backlog {
    /// The one that has waited longest.
    pub first: Run,
    /// How many there are.
    pub count: u64,
    /// How long the first has waited.
    pub age: Duration,
    /// They wait for room. Otherwise no live host serves their version.
    pub has_hosts: bool,
}

/// The runs that wait for a host, as of `now`.
///
/// # Errors
/// The database failed.
pub fn backlogs(head: &Head, rows: &impl Read, now: ClusterTime) -> Result<Vec<Backlog>, Fault> {
    let now_ms = calendar::steady_at(head, now).unwrap_or_default().0;
    let mut found = Vec::new();
    for queue in queues(rows)? {
        let Some(first) = first_of(rows, &queue)? else { continue };
        let age = Duration::from_millis(now_ms.saturating_sub(first.due_since_ms));
        let has_hosts = has_hosts(rows, &first)?;
        found.push(Backlog { first, count: queue.count(rows, usize::MAX)? as u64, age, has_hosts });
    }
    Ok(found)
}

/// The runs that a job's deploy has left without a host.
#[derive(Default)]
pub struct Stranded {
    /// One run for each version that no host serves, of the workflows that the job's hosts serve.
    pub examples: Vec<Run>,
    /// A host that is about to stop may leave more.
    pub may_grow: bool,
}

/// Looks for the runs that a job's deploy has left without a host.
///
/// # Errors
/// The database failed.
pub fn stranded(rows: &impl Read, job: &str) -> Result<Stranded, Fault> {
    let mut found = Stranded::default();
    let (mut staying, mut leaving) = (Vec::new(), Vec::new());
    for host in RUN_HOSTS.all().values(rows)?.into_iter().filter(|host| host.job == job) {
        let task = task::find(rows, TaskId(host.task))?.filter(|task| !task.stop_wanted && !is_ended(task));
        if task.and_then(|task| task.instance).is_some_and(|instance| instance.retired_ms == 0) {
            staying.extend(host.serves);
        } else {
            leaving.push(host);
        }
    }
    if staying.is_empty() {
        return Ok(found);
    }
    for host in leaving {
        // A host that is stopping lists no versions.
        let is_covered = !host.serves.is_empty() && host.serves.iter().all(|it| staying.contains(it));
        found.may_grow |= !is_covered && RUNS_HOSTED.under(host.id).first(rows)?.is_some();
    }
    for queue in queues(rows)? {
        let Some(first) = first_of(rows, &queue)? else { continue };
        let is_replaced = staying.iter().any(|it| it.workflow == first.workflow)
            && !staying.iter().any(|it| it.workflow == first.workflow && it.version == first.version);
        if is_replaced && !object::is_deployed(&first) && !is_unversioned(&first) && !has_hosts(rows, &first)? {
            found.examples.push(first);
        }
    }
    Ok(found)
}

/// Whether a live host could take a run if it had room.
pub(crate) fn has_hosts(rows: &impl Read, run: &Run) -> Result<bool, Fault> {
    Ok(host::served_row(rows, wanted_version(rows, run)?)?.is_some_and(|row| row.hosts > 0))
}

/// The workflows for which a host's room is limited.
///
/// # Errors
/// The database failed.
pub fn rooms(rows: &impl Read, host: u64) -> Result<Vec<HostRoom>, Fault> {
    HOST_ROOMS.under(host).map(rows, |row| {
        let RoomKey { deployment, workflow, .. } = row.key()?;
        Ok(HostRoom { workflow: workflow.into(), deployment, runs: Some(row.value()?) })
    })
}

/// The deployments of jobs at which invokers have made attempts in the last seconds.
///
/// # Errors
/// The database failed.
pub fn called_deployments(rows: &impl Read) -> Result<BTreeSet<u32>, Fault> {
    Ok(RUN_HOSTS.all().values(rows)?.into_iter().flat_map(|host| host.called).collect())
}
