//! The rows of workflows, their runs and their hosts. A field named `run` is a run's number, which is never reused.

use std::borrow::Cow;

use cairn_model::ids::TaskId;
use cairn_model::proto::v1::{PendingCall, Run, RunEntry, RunHost, RunTimer, ServedRow, WorkflowRow};
use cairn_model::rules::workflow::PROTOCOL;
use cairn_model::table::Table;

use crate::storage::{Codec, Compound, Decode, Encode, Key, KeyBytes, Malformed, Plain, Proto, TableOf, key};

/// The live runs, and the ended ones that are retained.
pub const RUNS: TableOf<&RunKey, Proto<Run>> = TableOf::new(Table::Runs);

kinds! {
    /// The settings and counters of each workflow or durable service.
    pub const WORKFLOWS: TableOf<&str, Proto<WorkflowRow>> = TableOf::new(Table::Workflows);
    /// The journals of runs.
    pub(crate) const RUN_ENTRIES: TableOf<EntryKey, Proto<RunEntry>> = TableOf::new(Table::RunEntries);

    /// Workflow hosts by id.
    pub(crate) const RUN_HOSTS: TableOf<u64, Proto<RunHost>> = TableOf::new(Table::RunHosts);
    /// The versions that were ever served. Each row is under host 0, in front of the version's [`SERVING_HOSTS`].
    pub(crate) const SERVED_VERSIONS: TableOf<ServedKey, Proto<ServedRow>> = TableOf::new(Table::Served);
    /// The hosts that serve a version, each with the newest protocol that it speaks.
    pub(crate) const SERVING_HOSTS: TableOf<ServedKey, HostProtocol> = TableOf::new(Table::Served);
    /// How many more runs of a workflow a host takes. Without a row it takes any number.
    pub(crate) const HOST_ROOMS: TableOf<RoomKey, Plain<u32>> = TableOf::tagged(Table::RunIndexes, 18);

    // These indexes follow from a run's row.

    /// The runs that are assigned to each host.
    pub(crate) const RUNS_HOSTED: TableOf<HostedKey, RunKey> = TableOf::new(Table::RunsHosted);
    /// The runs that have waited for a host since an earlier format than 10.
    pub(crate) const RUNS_WAITING: TableOf<WaitingKey, RunKey> = TableOf::new(Table::RunsWaiting);
    /// The runs that wait for a host with room, in the order in which they became due.
    pub(crate) const DUE_RUNS: TableOf<DueKey, RunKey> = TableOf::tagged(Table::RunIndexes, 17);
    /// The pending timers that runs' rows list.
    pub(crate) const RUN_TIMERS: TableOf<TimerKey, RunKey> = TableOf::new(Table::RunTimers);
    /// The ended runs that are not calls. Their time is a day before their deletion.
    pub(crate) const RUN_ENDS: RunsByTime = TableOf::new(Table::RunEnds);
    /// The ended runs that are calls. Their time is a day before their deletion.
    pub(crate) const CALL_ENDS: RunsByTime = TableOf::new(Table::CallEnds);
    /// The runs that cannot go on without an operator.
    pub(crate) const STUCK_RUNS: RunsByWorkflow = TableOf::tagged(Table::RunIndexes, 1);
    /// The runs whose last effect has to wait.
    pub(crate) const BLOCKED_RUNS: RunsByWorkflow = TableOf::tagged(Table::RunIndexes, 2);
    /// The runs beyond their workflow's limit of concurrent runs.
    pub(crate) const QUEUED_RUNS: RunsByWorkflow = TableOf::tagged(Table::RunIndexes, 3);
    /// The runs that may have caused the loss of a host.
    pub(crate) const SUSPECT_RUNS: TableOf<SuspectKey, RunKey> = TableOf::tagged(Table::RunIndexes, 4);
    /// The failed runs that operators are told of, by the time of their end.
    pub(crate) const FAILED_RUNS: RunsByTime = TableOf::tagged(Table::RunIndexes, 9);
    /// The runs whose step or deployment keeps failing.
    pub(crate) const RETRYING_RUNS: RunsByWorkflow = TableOf::tagged(Table::RunIndexes, 10);
    /// The ended runs that count against a namespace's quota.
    pub(crate) const CHARGED_RUNS: TableOf<ChargedKey, RunKey> = TableOf::tagged(Table::RunIndexes, 11);

    // These rows hold what a run's row does not.

    /// The runs that a later command has to cancel, and whether by force.
    pub(crate) const CANCELLING_RUNS: TableOf<RunKey, Plain<bool>> = TableOf::tagged(Table::RunIndexes, 5);
    /// The calls that wait for each task.
    pub(crate) const TASK_WAITERS: TableOf<TaskWaiterKey, RunKey> = TableOf::tagged(Table::RunIndexes, 6);
    /// The hash of the signal that came with each idempotency key.
    pub(crate) const SIGNAL_KEYS: TableOf<SignalKey, Plain<[u8; 16]>> = TableOf::tagged(Table::RunIndexes, 7);
    /// The hashes of a run's idempotency keys, as a ring buffer.
    pub(crate) const SIGNAL_ORDER: TableOf<EntryKey, Plain<[u8; 16]>> = TableOf::tagged(Table::RunIndexes, 8);
    /// The timers that do not fit into their run's row.
    pub(crate) const EXTRA_TIMERS: TableOf<ExtraTimerKey, Proto<RunTimer>> = TableOf::tagged(Table::RunIndexes, 12);
    /// The children that do not fit into their parent's row, or that it has stopped waiting for.
    pub(crate) const EXTRA_CHILDREN: TableOf<ChildKey, RunKey> = TableOf::tagged(Table::RunIndexes, 13);
    /// The awaited promises that do not fit into their run's row.
    pub(crate) const EXTRA_PROMISES: TableOf<ExtraPromiseKey, ()> = TableOf::tagged(Table::RunIndexes, 14);
    /// The calls of the tasks that a run has stopped waiting for.
    pub(crate) const DROPPED_TASKS: TableOf<DroppedTaskKey, Proto<PendingCall>> = TableOf::tagged(Table::RunIndexes, 15);
    /// The results of children whose calls a reset has removed from the journal.
    pub(crate) const CHILD_RESULTS: TableOf<ChildResultKey, Proto<RunEntry>> = TableOf::tagged(Table::RunIndexes, 16);
}

/// An index that orders runs by a calendar time.
pub(crate) type RunsByTime = TableOf<TimedRunKey, RunKey>;
/// An index that orders runs by their workflow, and then by their start.
pub(crate) type RunsByWorkflow = TableOf<WorkflowRunKey<'static>, RunKey>;

key! {
    /// A position in a run's journal, or in another list of the run.
    struct EntryKey { run: u64, position: u64 }
}

key! {
    /// A host of a version, or with host 0 the version itself.
    struct ServedKey<'a> { version: WorkflowVersion<'a>, host: u64 }
}

key! {
    /// A run on its host, by the number of the run's last change.
    struct HostedKey { host: u64, change: u64 }
}

key! {
    /// A run under the version that its host must serve.
    struct WaitingKey<'a> { version: WorkflowVersion<'a>, run: u64 }
}

key! {
    /// Runs that the same hosts can take.
    struct Queue<'a> {
        /// Its number is the deployment of a call.
        version: WorkflowVersion<'a>,
        is_deployed: bool,
        /// No host has had these runs, so they get the newest version that is served.
        is_unversioned: bool,
        needs_room: bool,
    }
}

key! {
    /// A run in its queue, after the steady calendar time at which it became due.
    struct DueKey<'a> { queue: Queue<'a>, since_ms: u64, run: u64 }
}

key! {
    /// A workflow on a host, or a deployment's service on an invoker.
    struct RoomKey<'a> { host: u64, deployment: u32, workflow: &'a str }
}

key! {
    /// A call's timer, after the steady calendar time at which it fires.
    struct TimerKey { due_ms: u64, run: u64, call: u64 }
}

key! {
    /// The key of [`RunsByTime`].
    struct TimedRunKey { at_ms: u64, run: u64 }
}

key! {
    /// The key of [`RunsByWorkflow`].
    struct WorkflowRunKey<'a> { workflow: &'a str, run: u64 }
}

key! {
    /// A suspect on the host where it executes. `marked` is the number of the change at which it began to.
    struct SuspectKey { host: u64, is_on_trial: bool, marked: u64, run: u64 }
}

key! {
    /// An ended run under the namespace that it counts against.
    struct ChargedKey<'a> { namespace: &'a str, is_call: bool, ended_at_ms: u64, run: u64 }
}

key! {
    /// A call that waits for a task.
    struct TaskWaiterKey { task: TaskId, run: u64, call: u64 }
}

key! {
    /// The hash of a signal's idempotency key.
    struct SignalKey { run: u64, hash: [u8; 16] }
}

key! {
    /// A run's number, and the hash of its child's name.
    struct ChildResultKey { run: u64, child: [u8; 16] }
}

key! {
    /// A timer among those of its run.
    struct ExtraTimerKey { run: u64, due_ms: u64, call: u64 }
}

key! {
    /// The numbers of a run and of its child.
    struct ChildKey { run: u64, child: u64 }
}

key! {
    /// The hash of the name of a promise that a run waits for.
    struct ExtraPromiseKey<'a> { run: u64, topic: &'a [u8] }
}

key! {
    /// A task that a run's call has submitted.
    struct DroppedTaskKey { run: u64, call: u64, task: TaskId }
}

impl TimerKey {
    pub(crate) fn of(run: u64, timer: &RunTimer) -> Self {
        Self { due_ms: timer.due_ms, run, call: timer.call }
    }
}

/// The name of a run: its workflow, a zero byte and its id. It is the key of the run's row, and the value of index rows.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RunKey(String);

impl RunKey {
    pub(crate) fn new(workflow: &str, id: &str) -> Self {
        Self([workflow, "\0", id].concat())
    }

    pub(crate) fn of(run: &Run) -> Self {
        Self::new(&run.workflow, &run.id)
    }

    pub(crate) fn workflow(&self) -> &str {
        self.0.split_once('\0').unwrap_or_default().0
    }

    pub(crate) fn id(&self) -> &str {
        self.0.split_once('\0').unwrap_or_default().1
    }
}

impl Key for RunKey {
    type Of<'a> = Self;
}

impl Key for &'static RunKey {
    type Of<'a> = &'a RunKey;
}

impl Compound for &'static RunKey {
    type First<'a> = &'a str;
}

impl Encode for RunKey {
    fn encode(&self, bytes: &mut KeyBytes, is_last: bool) {
        self.0.as_str().encode(bytes, is_last);
    }
}

impl Encode for &RunKey {
    fn encode(&self, bytes: &mut KeyBytes, is_last: bool) {
        Encode::encode(*self, bytes, is_last);
    }
}

impl Decode<'_> for RunKey {
    fn decode(bytes: &mut &[u8], is_last: bool) -> Option<Self> {
        Some(Self(<&str>::decode(bytes, is_last)?.into()))
    }
}

impl Codec for RunKey {
    type Value = Self;
    type Borrowed = Self;

    fn encode(key: &Self) -> Cow<'_, [u8]> {
        String::encode(&key.0)
    }

    fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        String::decode(bytes).map(Self)
    }
}

/// A version of a workflow, under a protocol of hosts. A host is listed under each protocol that it speaks, and a run
/// waits under the one that it needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WorkflowVersion<'a> {
    pub(crate) workflow: &'a str,
    pub(crate) protocol: u32,
    pub(crate) number: u32,
}

impl<'a> WorkflowVersion<'a> {
    /// The version under protocol 0, where all of its hosts are listed.
    pub(crate) fn of_any_host(workflow: &'a str, number: u32) -> Self {
        Self { workflow, protocol: 0, number }
    }

    /// Its key in [`SERVED_VERSIONS`].
    pub(crate) fn key(self) -> ServedKey<'a> {
        ServedKey { version: self, host: 0 }
    }
}

/// The protocol takes the place of the zero byte after the name, so that keys from before format 7 have protocol 0.
impl Encode for WorkflowVersion<'_> {
    fn encode(&self, bytes: &mut KeyBytes, is_last: bool) {
        bytes.extend_from_slice_copy(self.workflow.as_bytes());
        bytes.push(self.protocol.min(PROTOCOL) as u8);
        self.number.encode(bytes, is_last);
    }
}

impl<'a> Decode<'a> for WorkflowVersion<'a> {
    fn decode(bytes: &mut &'a [u8], is_last: bool) -> Option<Self> {
        let end = bytes.iter().position(|byte| u32::from(*byte) <= PROTOCOL)?;
        let workflow = str::from_utf8(bytes.split_off(..end)?).ok()?;
        let protocol = u8::decode(bytes, false)?.into();
        Some(Self { workflow, protocol, number: u32::decode(bytes, is_last)? })
    }
}

/// Stores a protocol as one byte, and protocol 0 as none.
pub(crate) struct HostProtocol;

impl Codec for HostProtocol {
    type Value = u32;
    type Borrowed = u32;

    fn encode(protocol: &u32) -> Cow<'_, [u8]> {
        if *protocol == 0 { Cow::Borrowed(&[]) } else { vec![*protocol as u8].into() }
    }

    fn decode(bytes: &[u8]) -> Result<u32, Malformed> {
        Ok(bytes.first().copied().unwrap_or(0).into())
    }
}
