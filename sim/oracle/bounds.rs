//! Oracle 13: growing structures stay within their bounds (`limits`), and the counters in the state's head match
//! its tables. The state's invariants are checked while the loads run too, because those clean up after themselves.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use cairn_model::error::Fault;
use cairn_model::limits::{
    ATTEMPTS_KEPT, AUDIT_KEPT, EXECUTOR_ACCESS_BYTES, EXECUTOR_EVENTS_BYTES_MAX, SESSION_WINDOW_MAX,
};
use cairn_model::proto::mvccpb::KeyValue;
use cairn_model::proto::v1::{self, Head, Resources, Task, Worker, WorkerStatus};
use cairn_model::table::{Read, Table};
use cairn_node::storage::state_machine::open_state;
use cairn_raft::log::Log;
use cairn_raft::tail::Retention;
use cairn_state::machine::StateReader;
use cairn_state::table::ALL;
use cairn_state::workflow::object;
use cairn_state::{format, table, task, worker, workflow};
use prost::Message;

use super::{Evidence, Oracle, Violations, quota};
use crate::host::world::Host;

const HOLD: &str = "bounds hold and counters count";

/// The log's maximum length in multiples of the retention: four during a snapshot transfer, and one awaiting
/// compaction.
const RETENTIONS_MAX: u64 = 5;
/// Extra entries allowed, for those appended since the log's length was last checked.
const ENTRIES_SLACK: u64 = 1_000;

/// Checks the disks at the end of a run.
pub struct Bounds;

impl Oracle for Bounds {
    fn on_disk(&self, host: &Host, evidence: &Evidence<'_>, violations: &Violations) {
        let checked = look(host, evidence.plan.retention, quota::most(evidence));
        if let Some(what) = checked.unwrap_or_else(|fault| Some(fault.to_string())) {
            violations.add(HOLD, format!("host {}: {what}", host.id));
        }
    }
}

/// Checks the state of a running member. A read that fails is the member's own matter.
pub(crate) fn check_running(host: &Host, state: &StateReader, violations: &Violations) {
    if let Ok(Some(what)) = look_at_state(state, None) {
        violations.add(HOLD, format!("host {}, while it runs: {what}", host.id));
    }
}

fn look(host: &Host, retention: Retention, keys_bytes_max: Option<u64>) -> Result<Option<String>, Fault> {
    let disk = host.disk.boot();
    let mut log = Log::open(&*disk)?;
    let state = open_state(&disk, &log, format::NEWEST)?;
    let entries = log.recover()?.entries.len() as u64;
    let most = RETENTIONS_MAX * retention.entries + ENTRIES_SLACK;
    if entries > most {
        return Ok(Some(format!("the log holds {entries} entries, at most {most} are kept")));
    }
    look_at_state(&state.reader(), keys_bytes_max)
}

fn look_at_state(state: &StateReader, keys_bytes_max: Option<u64>) -> Result<Option<String>, Fault> {
    let (head, rows) = state.view()?;
    if let Some(finding) = cairn_state::check::run(&head, &rows)?.findings.into_iter().next() {
        return Ok(Some(finding));
    }
    let count = |table| {
        let mut keys: Vec<Vec<u8>> = Vec::new();
        rows.scan(table, ALL, &mut |key, _| {
            keys.push(key.to_vec());
            Ok(ControlFlow::Continue(()))
        })?;
        Ok::<_, Fault>(keys)
    };
    let (mut keys_bytes, mut published) = (0, 0);
    rows.scan(Table::Versions, ALL, &mut |key, value| {
        let bytes = (key.len() + value.len()) as u64;
        keys_bytes += bytes;
        // The cluster publishes addresses whatever the quota says.
        let is_address =
            |row: KeyValue| [&b"/services/"[..], b"/skydns/internal/cairn/"].iter().any(|it| row.key.starts_with(it));
        published += if KeyValue::decode(value).is_ok_and(is_address) { bytes } else { 0 };
        Ok(ControlFlow::Continue(()))
    })?;
    if let Some(most) = keys_bytes_max.filter(|most| keys_bytes - published > *most) {
        return Ok(Some(format!(
            "keys and their history take {keys_bytes} bytes, {published} of them addresses; at most {most}"
        )));
    }
    let mut replies: BTreeMap<Vec<u8>, u64> = BTreeMap::new();
    for key in count(Table::Replies)? {
        *replies.entry(key[..8].to_vec()).or_default() += 1;
    }
    if let Some(most) = replies.values().max().filter(|most| **most > SESSION_WINDOW_MAX) {
        return Ok(Some(format!("a session keeps {most} replies, at most {SESSION_WINDOW_MAX} are kept")));
    }
    let mut tasks: Vec<Task> = Vec::new();
    rows.scan(Table::Tasks, ALL, &mut |_, row| {
        tasks.extend(Task::decode(row).ok());
        Ok(ControlFlow::Continue(()))
    })?;
    if let Some(task) = tasks.iter().find(|task| task.attempts.len() > ATTEMPTS_KEPT) {
        return Ok(Some(format!("task {} keeps {} attempts, at most {ATTEMPTS_KEPT}", task.id, task.attempts.len())));
    }
    let workers = worker::all(&rows)?;
    let counters = counters(&head, &rows, &tasks, &workers)?;
    let mut counters = counters.into_iter().chain([("keys_bytes", state.keys_bytes(), keys_bytes)]);
    if let Some((name, counted, there)) = counters.find(|(_, counted, there)| counted != there) {
        return Ok(Some(format!("{name} is {counted}, and the rows say {there}")));
    }
    Ok(workers.iter().find_map(|worker| over_reserved(worker, &tasks)))
}

/// Each counter of the head, with the value computed from the rows. The pattern has no `..`, so a new field must be
/// handled here.
fn counters(
    head: &Head,
    rows: &impl Read,
    tasks: &[Task],
    workers: &[Worker],
) -> Result<Vec<(&'static str, u64, u64)>, Fault> {
    #[rustfmt::skip]
    let Head {
        revision, sessions_opened, sessions_live, members_added, tasks_submitted, tasks_live, tasks_pending, tasks_ended, tasks_forgotten,
        attempts_assigned, workers_live, leases_live, alarms_no_space, alarms_corrupt, auth_revision, jobs, events, inputs_bytes,
        runs_started, runs_live, runs_ended, runs_bytes, run_changes, run_fences, workflows, tokens_created, audit_records, damaged,
        replies_bytes, compacts_own_history: _, calendar_shift_ms: _, calendar_debt_ms: _, secret_changes, ref sealing_keys,
        hold: _, route_changes: _, suspect_servers: _, audit_kept,
        applied_index: _, applied_term: _, cluster_time_ms: _, rows_digest: _, conf_state: _, compacted: _, sweep_from: _, format: _,
        term_began_ms: _, noted_term: _, auth_enabled: _, auth_key: _, calendar_ms: _, calendar_at_ms: _, calendar_ahead_ms: _, calendar_back_ms: _,
        patient_until_ms: _, grace_floor_ms: _, credential_key: _, needs_credential_key: _, tuples, objects, ref executors,
    } = *head;
    let sum = |table, of: fn(&[u8], &[u8]) -> usize| {
        let mut sum = 0;
        rows.scan(table, ALL, &mut |key, value| {
            sum += of(key, value) as u64;
            Ok(ControlFlow::Continue(()))
        })?;
        Ok::<_, Fault>(sum)
    };
    let (count, bytes) = (|table| sum(table, |_, _| 1), |table| sum(table, |_, value| value.len()));
    // A counter that allocates ids is at least the greatest id in any row.
    let gives = |name, counter: u64, given: Vec<u64>| (name, counter, given.into_iter().fold(counter, u64::max));
    let tokens = tasks.iter().flat_map(|task| &task.attempts).map(|attempt| attempt.token);
    let ended: u64 = column(rows, Table::Runs, |row: v1::Run| workflow::is_ended(&row).into())?.iter().sum();
    let v1::ObjectCounters { deployments_added, deployments, state_bytes, results_bytes, calls_ended, names } =
        objects.unwrap_or_default();
    let of_runs = |of: fn(v1::Run) -> u64| Ok::<_, Fault>(column(rows, Table::Runs, of)?.iter().sum::<u64>());
    let live_admitted = runs_live - of_runs(|run| (!workflow::is_ended(&run) && !object::is_admitted(&run)).into())?;
    let of_state = |key: &[u8], value: &[u8]| match key.splitn(3, |byte| *byte == 0).last().map(|rest| rest[0]) {
        Some(b's' | b'p') => key.len() + value.len(),
        _ => 0,
    };
    let of_result = |key: &[u8], value: &[u8]| {
        let is_kept = key[0] == b'i' && v1::InvocationRow::decode(value).is_ok_and(|row| row.outcome.is_some());
        if is_kept { value.len() + 100 } else { 0 }
    };
    let by_workflow = column(rows, Table::Workflows, |row: v1::WorkflowRow| row.admitted + row.queued)?.iter().sum();
    let tuples = tuples.unwrap_or_default();
    let of_tuples = |of: fn(v1::Tuple) -> u64| Ok::<_, Fault>(column(rows, Table::Tuples, of)?.iter().sum());
    let mut namespaces = std::collections::BTreeSet::from(["default".to_owned()]);
    rows.scan(Table::Namespaces, ALL, &mut |name, _| {
        namespaces.insert(String::from_utf8_lossy(name).into());
        Ok(ControlFlow::Continue(()))
    })?;
    let mut secrets = Vec::new();
    for namespace in namespaces {
        secrets.extend(cairn_state::secret::list(rows, &namespace)?);
    }
    let used_keys = std::collections::BTreeSet::from_iter(secrets.iter().map(|row| &row.sealing_key));
    Ok(vec![
        gives("secret_changes", secret_changes, secrets.iter().map(|row| row.revision).collect()),
        ("sealing_keys", sealing_keys.len() as u64, used_keys.len() as u64),
        ("rows of executors", executors.iter().map(|it| it.rows).sum(), count(Table::ExecutorRows)?),
        (
            "bytes of executors",
            executors.iter().map(|it| it.bytes + it.rows * (it.name.len() as u64 + 1)).sum(),
            sum(Table::ExecutorRows, |key, value| key.len() + value.len())?,
        ),
        (
            "events of executors",
            executors.iter().map(|it| it.events - it.events_dropped).sum(),
            count(Table::ExecutorEvents)?,
        ),
        (
            "bytes of executors' events, within their bound",
            executors.iter().map(|it| it.events_bytes.min(cairn_model::limit!(EXECUTOR_EVENTS_BYTES_MAX))).sum(),
            sum(Table::ExecutorEvents, |_, value| value.len() + EXECUTOR_ACCESS_BYTES as usize)?,
        ),
        ("removed tuples", tuples.removed - tuples.deleted, of_tuples(|tuple| tuple.is_removed.into())?),
        ("tuples", tuples.written - tuples.removed, of_tuples(|tuple| (!tuple.is_removed).into())?),
        ("deadlines of tuples", tuples.deadlines, sum(Table::TupleIndexes, |key, _| (key[0] == b'd').into())?),
        ("audit_records", audit_kept.unwrap_or(audit_records.min(AUDIT_KEPT)), count(Table::Audit)?),
        gives("tokens_created", tokens_created, column(rows, Table::Tokens, |row: v1::TokenRow| row.id)?),
        ("sessions_live", sessions_live, count(Table::Sessions)?),
        ("tasks_pending", tasks_pending, count(Table::Pending)?),
        ("tasks_live", tasks_live, tasks.iter().filter(|task| !task::is_ended(task)).count() as u64),
        ("tasks_ended less tasks_forgotten", tasks_ended - tasks_forgotten, count(Table::Ended)?),
        (
            "workers_live",
            workers_live,
            workers.iter().filter(|worker| worker.status() != WorkerStatus::Offline).count() as u64,
        ),
        ("leases_live", leases_live, count(Table::Leases)?),
        ("leases_live, by their ends", leases_live, count(Table::LeaseEnds)?),
        ("alarms", alarms_no_space + alarms_corrupt, count(Table::Alarms)?),
        ("damaged", damaged, 0),
        ("replies_bytes", replies_bytes, if head.format >= 8 { bytes(Table::Replies)? } else { 0 }),
        ("jobs", jobs, count(Table::Jobs)?),
        ("inputs_bytes", inputs_bytes, bytes(Table::Inputs)?),
        ("runs_live", runs_live, count(Table::Runs)? - ended),
        ("runs_ended", runs_ended, ended),
        (
            "runs_bytes",
            runs_bytes,
            // The rows with this tag are the results of children that runs keep over a reset.
            bytes(Table::RunEntries)?
                + sum(Table::RunIndexes, |key, value| if key[0] == 16 { value.len() } else { 0 })?,
        ),
        (
            "workflows",
            workflows,
            sum(Table::Served, |key, _| (key.ends_with(&[0; 8]) && key[key.len() - 13] == 0).into())?,
        ),
        ("runs_live, by workflow", if head.format >= format::DURABLE_RUNS { live_admitted } else { 0 }, by_workflow),
        ("deployments", deployments.into(), count(Table::Deployments)?),
        gives(
            "deployments_added",
            deployments_added.into(),
            column(rows, Table::Deployments, |row: v1::Deployment| row.id.into())?,
        ),
        ("state_bytes", state_bytes, sum(Table::Objects, of_state)?),
        ("results_bytes", results_bytes, sum(Table::Invocations, of_result)?),
        (
            "calls_bytes",
            column(rows, Table::Workflows, |row: v1::WorkflowRow| row.calls_bytes)?.iter().sum(),
            of_runs(|run| run.invocation.map_or(0, |it| it.counted_bytes))?,
        ),
        (
            "calls",
            column(rows, Table::Workflows, |row: v1::WorkflowRow| row.calls)?.iter().sum(),
            of_runs(|run| (!workflow::is_ended(&run) && object::is_deployed(&run)).into())?,
        ),
        ("calls_ended", calls_ended, count(Table::CallEnds)?),
        (
            "names",
            names,
            column(rows, Table::Workflows, |row: v1::WorkflowRow| (!row.namespace.is_empty()).into())?.iter().sum(),
        ),
        (
            "the runs that are pinned to deployments",
            of_runs(|run| (!workflow::is_ended(&run) && object::is_deployed(&run) && run.version > 0).into())?,
            sum(Table::Invocations, |key, _| (key[0] == b'd').into())?,
        ),
        gives("revision", revision, column(rows, Table::Versions, |row: KeyValue| row.mod_revision.cast_unsigned())?),
        gives("sessions_opened", sessions_opened, vec![sessions_live]),
        gives("members_added", members_added, column(rows, Table::Members, |row: v1::Member| row.id)?),
        gives("tasks_submitted", tasks_submitted, tasks.iter().map(|task| task.id).collect()),
        gives("attempts_assigned", attempts_assigned, tokens.collect()),
        gives("auth_revision", auth_revision, column(rows, Table::Users, |row: v1::UserRow| row.since)?),
        gives("events", events, column(rows, Table::Events, |row: v1::Event| row.number)?),
        gives("runs_started", runs_started, column(rows, Table::Runs, |row: v1::Run| row.number)?),
        gives("run_changes", run_changes, column(rows, Table::Runs, |row: v1::Run| row.change)?),
        gives("run_fences", run_fences, column(rows, Table::Runs, |row: v1::Run| row.fence)?),
    ])
}

/// Extracts one number from each row of a table.
fn column<M: Message + Default>(rows: &impl Read, table: Table, of: fn(M) -> u64) -> Result<Vec<u64>, Fault> {
    let mut numbers = Vec::new();
    table::each(rows, table, ALL, |row| {
        numbers.push(of(row));
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(numbers)
}

fn numbered(units: &v1::Units) -> impl Iterator<Item = (&str, u32)> {
    units.numbers.iter().map(|number| (&*units.name, *number))
}

/// Checks that a worker's reserved resources match its tasks; returns the mismatch, if any.
fn over_reserved(worker: &Worker, tasks: &[Task]) -> Option<String> {
    let here = tasks.iter().filter(|task| task::current(task).is_some_and(|attempt| attempt.worker == worker.id));
    let has = here.map(task::wanted).fold(Resources::default(), |sum, wanted| Resources {
        cpu_milli: sum.cpu_milli + wanted.cpu_milli,
        memory_bytes: sum.memory_bytes + wanted.memory_bytes,
        disk_bytes: sum.disk_bytes + wanted.disk_bytes,
    });
    let is_held_for = |task: &&Task| {
        task.claimed_on == worker.id
            || !task::is_ended(task) && task.instance.as_ref().is_some_and(|it| it.reserved_on == worker.id)
    };
    let attempts = tasks.iter().filter_map(task::current).filter(|attempt| attempt.worker == worker.id);
    let mut units: Vec<_> = attempts.flat_map(|attempt| &attempt.units).flat_map(numbered).collect();
    units.sort_unstable();
    if !worker.taken.iter().flat_map(numbered).eq(units) {
        return Some(format!("of worker {} {:?} is taken, which is not what its tasks have", worker.id, worker.taken));
    }
    if !worker.holds.iter().map(|hold| hold.task).eq(tasks.iter().filter(is_held_for).map(|task| task.id)) {
        return Some(format!("worker {} holds {:?}, which is not what waits for it", worker.id, worker.holds));
    }
    let reserved = worker.used.unwrap_or_default();
    (reserved != has).then(|| format!("of worker {} {reserved:?} is reserved, its tasks have {has:?}", worker.id))
}
