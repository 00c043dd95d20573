//! Reads runs, their journals and their counts.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::limits::{RUN_PAGE_BYTES, RUNS_PAGE_MAX};
use cairn_model::proto::v1::{self, Run, RunEntry, RunName, RunState};
use cairn_model::rules::workflow::{self, matches, object};
use cairn_model::table::Read;
use cairn_model::time::ClusterTime;
use cairn_model::wire::Wire as _;

use super::{dispatch, find, host};
use crate::schema::{
    BLOCKED_RUNS, EntryKey, FAILED_RUNS, HostedKey, RETRYING_RUNS, RUN_ENTRIES, RUN_HOSTS, RUNS, RUNS_HOSTED,
    RUNS_WAITING, RunKey, STUCK_RUNS, TimedRunKey, WORKFLOWS,
};
use crate::storage::{Key, Proto, Range};

/// The entries of a run's journal from position `from`: as many as fit into a page, and at least one if there is one.
///
/// # Errors
/// The database failed.
pub fn entries(rows: &impl Read, run: &Run, from: u64) -> Result<Vec<RunEntry>, Fault> {
    let mut found = Vec::new();
    let mut bytes = 0;
    super::journal_from(run, from).each(rows, |entry| {
        bytes += entry.encoded_len();
        if !found.is_empty() && bytes > limit!(RUN_PAGE_BYTES) {
            return Ok(ControlFlow::Break(()));
        }
        found.push(entry);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// The entry at a position of a run's journal.
pub fn entry(rows: &impl Read, run: &Run, place: u64) -> Result<Option<RunEntry>, Fault> {
    RUN_ENTRIES.get(rows, EntryKey { run: run.number, position: place })
}

/// A run, a page of its journal, and the label of its workflow host.
///
/// # Errors
/// The database failed.
pub fn get(head: &v1::Head, rows: &impl Read, asked: &v1::GetRun) -> Result<v1::GetRunReply, Fault> {
    let Some(run) = find(rows, &asked.workflow, &asked.id)? else { return Ok(v1::GetRunReply::default()) };
    let host = RUN_HOSTS.get(rows, run.host)?;
    let host = match host {
        Some(host) => host.label,
        None if run.state() != RunState::Running => String::new(),
        None if !super::object::is_admitted(&run) => String::new(),
        None if run.is_queued => format!("none yet: {} is at its limit of concurrent runs", run.workflow),
        None if object::is_deployed(&run) && run.due_since_ms > 0 && dispatch::has_hosts(rows, &run)? => {
            format!("none yet: deployment {} has no room for more calls of {}", run.version, run.workflow)
        }
        None if object::is_deployed(&run) => "none yet: no member has taken it".into(),
        None if run.due_since_ms > 0 && dispatch::has_hosts(rows, &run)? => "none yet: no host has room".into(),
        None if let Some(job) = standby_job(rows, &run)? => {
            format!("none yet: its hosts belong to a version of job {job} that is not proven")
        }
        None if run.protocol > 0 && host::is_served(rows, &run.workflow, run.version)? => {
            format!("the hosts of version {} of {} are built with a library older than 0.3", run.version, run.workflow)
        }
        None => format!("no host serves version {} of {}", run.version, run.workflow),
    };
    let mut entries = entries(rows, &run, asked.from)?;
    // A deployment's command is stored without words.
    for entry in entries.iter_mut().filter(|entry| entry.kind() == v1::run_entry::Kind::Command) {
        let operation = v1::Operation::decode(entry.value.clone()).unwrap_or_default();
        entry.name = workflow::operation_text(&operation);
        entry.answer = operation.answer;
    }
    for place in run.unread_signals.iter().flat_map(|unread| &unread.places) {
        if let Some(entry) = place.checked_sub(asked.from).and_then(|at| entries.get_mut(at as usize)) {
            entry.is_unread = true;
        }
    }
    for entry in entries.iter_mut().filter(|entry| entry.same_as > 0) {
        entry.name = format!("the same as entry {}", entry.same_as);
    }
    Ok(v1::GetRunReply { entries, host, run: Some(as_shown(head, run)), may_change: false })
}

/// The job of a standby that could take a run.
fn standby_job(rows: &impl Read, run: &Run) -> Result<Option<String>, Fault> {
    let fits =
        |it: &v1::Served| it.workflow == run.workflow && (it.version == run.version || dispatch::is_unversioned(run));
    let hosts = RUN_HOSTS.all().values(rows)?;
    Ok(hosts.into_iter().find(|host| host.is_standby && host.serves.iter().any(fits)).map(|host| host.job))
}

/// A workflow's runs, or for an empty name all runs.
pub fn runs_of(workflow: &str) -> Range<&'static RunKey, Proto<Run>> {
    if workflow.is_empty() { RUNS.all() } else { RUNS.under(workflow) }
}

/// Limit on the runs scanned for one page.
const SCANNED_MAX: usize = 10_000;

/// A page of runs, ordered by workflow and id. An empty page need not be the last.
///
/// # Errors
/// The database failed.
pub fn list(head: &v1::Head, rows: &impl Read, asked: &v1::ListRuns) -> Result<v1::ListRunsReply, Fault> {
    let mut range = runs_of(&asked.workflow);
    if let Some(after) = &asked.after {
        range = range.after(&RunKey::new(&after.workflow, &after.id));
    }
    let mut runs = Vec::new();
    let mut scanned = 0;
    let mut next = None;
    let mut bytes = 0;
    range.each(rows, |run| {
        scanned += 1;
        let name = RunName { workflow: run.workflow.clone(), id: run.id.clone() };
        if matches(asked, &run) {
            bytes += run.encoded_len();
            runs.push(as_shown(head, run));
        }
        if runs.len() >= limit!(RUNS_PAGE_MAX) || scanned >= SCANNED_MAX || bytes >= RUN_PAGE_BYTES {
            next = Some(name);
            return Ok(ControlFlow::Break(()));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(v1::ListRunsReply { runs, next })
}

/// Up to `most` runs of a workflow host that changed after change number `after`, ordered by their last change, and the
/// number of the last change returned.
///
/// # Errors
/// The database failed.
pub fn changed(rows: &impl Read, host: u64, after: u64, most: usize) -> Result<(Vec<Run>, u64), Fault> {
    let mut runs = Vec::new();
    let mut last = after;
    for row in RUNS_HOSTED.under(host).after(HostedKey { host, change: after }).take(rows, most.max(1))? {
        last = row.key()?.change;
        runs.extend(RUNS.get(rows, &row.value)?);
    }
    Ok((runs, last))
}

/// Whether a workflow host is registered, belongs to this user, and has not lost its lease.
///
/// # Errors
/// The database failed.
pub fn has_host(rows: &impl Read, host: u64, user: &str) -> Result<bool, Fault> {
    let row = RUN_HOSTS.get(rows, host)?;
    Ok(row.is_some_and(|row| !row.gone && row.user == user))
}

/// Converts a run's timers from steady time to calendar time, for display.
fn as_shown(head: &v1::Head, mut run: Run) -> Run {
    for timer in &mut run.timers {
        timer.due_ms = timer.due_ms.saturating_sub_signed(crate::rows::calendar::steady_shift_ms(head));
    }
    run
}

/// The runs of one workflow, for metrics.
#[derive(Default)]
pub struct Counts {
    /// Runs whose code cannot continue until they are retried.
    pub stuck: u64,
    /// Runs that wait for a host.
    pub hostless: u64,
    /// Runs that wait until a host has room.
    pub waiting: u64,
    /// How long the oldest of these two kinds has waited.
    pub queue_age: Duration,
    /// Running runs whose last requested effect has to wait.
    pub blocked: u64,
    /// Runs that wait for admission under the workflow's limit of concurrent runs.
    pub queued: u64,
    /// The cumulative number of runs that have failed.
    pub failed: u64,
}

/// Counts the runs of each workflow. It scans index keys, and no runs.
pub fn counts(head: &v1::Head, rows: &impl Read, now: ClusterTime) -> Result<BTreeMap<String, Counts>, Fault> {
    let mut all = BTreeMap::new();
    WORKFLOWS.all().each(rows, |row| {
        all.insert(row.name, Counts { queued: row.queued, failed: row.failed, ..Counts::default() });
        Ok(ControlFlow::Continue(()))
    })?;
    let mut count = |workflow: &str, counter: fn(&mut Counts) -> &mut u64| {
        *counter(all.entry(workflow.into()).or_default()) += 1;
        Ok(())
    };
    RUNS_WAITING.all().for_each(rows, |row| count(row.key()?.version.workflow, |counts| &mut counts.hostless))?;
    STUCK_RUNS.all().for_each(rows, |row| count(row.key()?.workflow, |counts| &mut counts.stuck))?;
    BLOCKED_RUNS.all().for_each(rows, |row| count(row.key()?.workflow, |counts| &mut counts.blocked))?;
    for backlog in dispatch::backlogs(head, rows, now)? {
        let counts = all.entry(backlog.first.workflow).or_default();
        *(if backlog.has_hosts { &mut counts.waiting } else { &mut counts.hostless }) += backlog.count;
        counts.queue_age = counts.queue_age.max(backlog.age);
    }
    Ok(all)
}

/// Runs that an index lists.
#[derive(Clone, Copy)]
pub enum Indexed {
    /// Runs whose code cannot continue until they are retried.
    Stuck,
    /// Runs that have waited for a host since an earlier format than 10. [`dispatch::backlogs`] has the others.
    Hostless,
    /// Running runs whose last requested effect has to wait.
    Blocked,
    /// Running runs whose step or deployment has failed three times in a row, or that found no instance.
    Retrying,
    /// From this calendar time on.
    FailedSince(u64),
}

/// For each workflow with such runs: their number, and the last of them.
pub fn indexed(rows: &impl Read, which: Indexed) -> Result<Vec<(u64, Run)>, Fault> {
    match which {
        Indexed::Stuck => by_workflow(rows, STUCK_RUNS.all()),
        Indexed::Hostless => by_workflow(rows, RUNS_WAITING.all()),
        Indexed::Blocked => by_workflow(rows, BLOCKED_RUNS.all()),
        Indexed::Retrying => by_workflow(rows, RETRYING_RUNS.all()),
        Indexed::FailedSince(at_ms) => by_workflow(rows, FAILED_RUNS.all().from(TimedRunKey { at_ms, run: 0 })),
    }
}

fn by_workflow<K: Key>(rows: &impl Read, index: Range<K, RunKey>) -> Result<Vec<(u64, Run)>, Fault> {
    let mut found = BTreeMap::<String, (u64, RunKey)>::new();
    index.for_each(rows, |row| {
        let key = row.value()?;
        let (count, last) = found.entry(key.workflow().into()).or_default();
        *count += 1;
        *last = key;
        Ok(())
    })?;
    found.into_values().map(|(count, last)| Ok((count, RUNS.get(rows, &last)?.unwrap_or_default()))).collect()
}
