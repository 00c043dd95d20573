//! The handler's API: [`Run`] and its durable calls.

use std::fmt::Display;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use cairn_model::executor::CommandExecutor;
use cairn_model::ids::{Revision, TaskId};
use cairn_model::io::Clock;
use cairn_model::limits::{RUN_ERROR_BYTES_MAX, RUN_VALUE_BYTES_MAX, WORKFLOW_NAME_BYTES_MAX};
use cairn_model::proto::etcdserverpb::ResponseHeader;
use cairn_model::proto::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest};
use cairn_model::proto::v1::Rejection;
use cairn_model::proto::v1::change_run::Change;
use cairn_model::proto::v1::command::Kind as Command;
use cairn_model::proto::v1::run_entry::Kind;
use cairn_model::proto::v1::run_record::Kind as Said;
use cairn_model::proto::v1::{
    self, ChangeRun, Reply, RunName, SignalRun, Sleep, StartChild, StartRun, SubmitWith, rejection, reply,
};
use cairn_model::rules::workflow::signals;
use cairn_model::rules::workflow::{Bounds, child_call_name, object, operation_text};
use cairn_model::rules::{command, task};
use cairn_model::time::WallTime;
use cairn_model::wire::Wire as _;
use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::calls::{Answer, Calls};
use super::gate::{Gate, Permit, RunSlot};
use super::mocks::World;
use super::records::{self, named, word};
use super::signals::Accepts;
use super::step::{Step, StepCall};
use crate::client::ClientError;
use crate::client::executors::{self, ExecutorError};

/// How long `close_signals` waits before it asks again, in a cluster whose format is too old.
const CLOSE_PAUSE_MS: u64 = 30_000;

/// Why a handler ends without a result. `?` converts any error that implements [`Display`] to [`Stop::Failed`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stop {
    /// The run was cancelled. The calls that the handler awaits then return this; later calls work normally, so that the
    /// handler can compensate for its earlier steps.
    Cancelled,
    /// The run fails with this message.
    Failed(String),
    /// The run restarts with an empty journal and this input; see [`Run::restart`].
    Restart(Restart),
}

/// The input of a restarted run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restart {
    pub(super) input: Bytes,
    pub(super) upgrade: bool,
}

// `Stop` must not implement `Display`: this impl would then overlap with `From<Stop> for Stop`.
impl<E: Display> From<E> for Stop {
    fn from(error: E) -> Self {
        Self::Failed(error.to_string())
    }
}

/// How a task has ended; see [`Run::task`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TaskResult {
    /// The task's id, as `cairn task logs` takes it.
    pub id: u64,
    /// Whether its program exited with status 0.
    pub succeeded: bool,
    /// The exit status of its last attempt; `None` if that was killed, lost, or never started.
    pub exit_code: Option<i32>,
    /// What its worker has said of the end.
    pub message: String,
}

/// A durable call. It is numbered for the journal when it is created, and makes progress only while it is awaited.
pub type Call<T> = BoxFuture<'static, Result<T, Stop>>;

/// A handler's handle to its run. Clones refer to the same run.
#[derive(Clone)]
pub struct Run(pub(super) Arc<Shared>);

/// Where a handler runs.
pub enum Place {
    Host(Arc<Gate>, RunSlot),
    Test(Arc<World>),
    /// In [`Host::replay`](super::Host::replay), where no step executes.
    Replay,
}

/// A run's identity and its calls.
pub struct Shared {
    workflow: String,
    id: String,
    key: Bytes,
    generation: u32,
    /// The default unless the run is a call of a handler.
    pub(super) invocation: v1::Invocation,
    pub(super) fence: u64,
    /// The largest value, in bytes.
    value_max: usize,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) place: Place,
    calls: Mutex<Calls>,
}

impl Shared {
    pub fn new(run: &v1::Run, clock: Arc<dyn Clock>, place: Place) -> Self {
        let (workflow, id, key) = (run.workflow.clone(), run.id.clone(), run.key.clone());
        let calls = Mutex::new(Calls::new(run));
        let invocation = run.invocation.clone().unwrap_or_default();
        Self {
            workflow,
            id,
            key,
            generation: run.generation,
            invocation,
            fence: run.fence,
            value_max: Bounds::of_hosted(run).value,
            clock,
            place,
            calls,
        }
    }

    pub(super) fn calls(&self) -> MutexGuard<'_, Calls> {
        self.calls.lock().expect("no code panics while it holds the calls")
    }

    pub(super) fn encode(&self, value: &impl Serialize) -> Result<Bytes, String> {
        encode_within(value, self.value_max)
    }

    /// The largest request of a call: a value, with its names and headers.
    fn request_max(&self) -> usize {
        self.value_max + 512 * 1024
    }

    /// Makes the run stuck at the end of this poll.
    pub(super) fn be_stuck(&self, why: String) {
        self.calls().stuck.get_or_insert(why);
    }

    /// Waits until an attempt of a step may start.
    pub(super) fn enter(self: &Arc<Self>) -> BoxFuture<'static, Permit> {
        let run = self.clone();
        Box::pin(async move {
            match &run.place {
                Place::Host(gate, slot) => gate.enter(&run.workflow, slot).await,
                Place::Test(_) | Place::Replay => Permit::default(),
            }
        })
    }

    /// Bytes that differ between runs and generations, followed by `rest`.
    fn seed(&self, rest: [&[u8]; 2]) -> Vec<u8> {
        [&self.key[..], &self.generation.to_be_bytes(), rest[0], rest[1]].concat()
    }
}

pub fn encode(value: &impl Serialize) -> Result<Bytes, String> {
    encode_within(value, RUN_VALUE_BYTES_MAX)
}

fn encode_within(value: &impl Serialize, most: usize) -> Result<Bytes, String> {
    let encoded = serde_json::to_vec(value).map_err(|error| format!("the value cannot be written as JSON: {error}"))?;
    match encoded.len() {
        bytes if bytes <= most => Ok(encoded.into()),
        bytes => Err(format!("the value has {bytes} bytes as JSON; at most {most}")),
    }
}

pub fn decode<T: DeserializeOwned>(value: &[u8]) -> Result<T, String> {
    serde_json::from_slice(value).map_err(|error| records::error(&error.to_string()))
}

fn accepts<T: DeserializeOwned>(value: &[u8]) -> Result<(), String> {
    let decoded = std::panic::catch_unwind(|| decode::<T>(value).map(drop));
    decoded.unwrap_or_else(|_| Err("its type panicked".into()))
}

impl Run {
    /// The workflow's name.
    pub fn workflow(&self) -> &str {
        &self.0.workflow
    }

    /// The id with which the run was started.
    pub fn id(&self) -> &str {
        &self.0.id
    }

    /// The time of the latest journal entry that the handler has seen. Unlike a clock, it is deterministic on replay.
    pub fn now(&self) -> WallTime {
        WallTime(self.0.calls().now_ms)
    }

    /// Returns a pseudorandom number that is deterministic on replay. It is not cryptographically secure.
    pub fn random(&self) -> u64 {
        let mut calls = self.0.calls();
        // A replay skips the steps, so they must not advance the handler's sequence.
        if calls.is_turn {
            calls.drawn += 1;
            xxh3_64(&self.0.seed([b"random", &calls.drawn.to_be_bytes()]))
        } else {
            calls.drawn_in_steps += 1;
            xxh3_64(&self.0.seed([&self.0.fence.to_be_bytes(), &calls.drawn_in_steps.to_be_bytes()]))
        }
    }

    fn make(&self, kind: Kind, name: &str, request: Option<Said>, accepts: Option<Accepts>) -> Waiting {
        let mut noted = name;
        if name.len() > WORKFLOW_NAME_BYTES_MAX || name.chars().any(char::is_control) {
            let rule = format!("at most {WORKFLOW_NAME_BYTES_MAX} bytes, and no control characters");
            let name = task::cut(name, WORKFLOW_NAME_BYTES_MAX);
            self.0.be_stuck(format!("it called {} {name:?}; a name has {rule}", word(kind)));
            noted = "";
        }
        let call = self.0.calls().make(kind, noted, request, accepts);
        Waiting { run: self.0.clone(), call, kind, name: noted.into() }
    }

    /// Makes a call that the cluster answers. A call without a valid request fails, and keeps its number.
    fn ask(&self, kind: Kind, name: &str, request: Result<Said, String>) -> Result<Waiting, (Waiting, Stop)> {
        match request {
            Ok(request) => Ok(self.make(kind, name, Some(request), None)),
            Err(why) => Err((self.make(kind, name, None, None), Stop::Failed(why))),
        }
    }

    /// Runs a side effect outside the cluster at least once, always with the same [idempotency key](Step::key).
    ///
    /// The result is journaled before the call completes, and a journaled step never runs again. A failed attempt is
    /// retried with exponential backoff from one second to one minute, indefinitely; [`StepCall`] has the options. A
    /// result over [`RUN_VALUE_BYTES_MAX`] bytes of JSON fails the step without a retry.
    pub fn step<'a, T, E, F, Fut>(&self, name: &str, attempt: F) -> StepCall<'a, T, E, F, Fut>
    where
        T: Serialize + DeserializeOwned + Send + 'a,
        E: Display + 'a,
        F: FnMut(Step) -> Fut + Send + 'a,
        Fut: Future<Output = Result<T, E>> + Send + 'a,
    {
        let waiting = self.make(Kind::Step, name, None, None);
        let key = format!("{:032x}", xxh3_128(&self.0.seed([&waiting.call.to_be_bytes(), name.as_bytes()])));
        StepCall::new(waiting, key, attempt)
    }

    /// Sleeps for `span`, in whole milliseconds. The cluster keeps the timer, so no workflow host has to stay up.
    pub fn sleep(&self, span: Duration) -> Call<()> {
        let sleep = Sleep { span_ms: u64::try_from(span.as_millis()).unwrap_or(u64::MAX), closes_signals: false };
        let waiting = self.make(Kind::Sleep, "", Some(Said::Sleep(sleep)), None);
        Box::pin(std::future::poll_fn(move |cx| waiting.poll(cx).map_ok(drop)))
    }

    /// Waits for a signal called `name` and consumes it. Earlier signals are buffered and delivered in order. A signal
    /// that is not a `T` is set aside, and the call goes on waiting.
    pub fn signal<T: DeserializeOwned + 'static>(&self, name: &str) -> Call<T> {
        decoded(Ok(self.make(Kind::Signal, name, None, Some(accepts::<T>))))
    }

    /// Refuses all further signals, and takes those called `name` that wait, in order. A handler that calls this before it
    /// ends loses no signal: each sender gets an error, or its signal is delivered. Call it for each name.
    ///
    /// A signal that is not a `T` stays unread. After a [restart](Self::restart) the run takes signals again. The call waits
    /// until the cluster has format 10.
    pub fn close_signals<T: DeserializeOwned + 'static>(&self, name: &str) -> Call<Vec<T>> {
        let (run, name) = (Self(self.0.clone()), name.to_owned());
        let ask = |run: &Self| {
            let sleep = Sleep { span_ms: CLOSE_PAUSE_MS, closes_signals: true };
            run.make(Kind::Sleep, "close signals", Some(Said::Sleep(sleep)), None)
        };
        let mut waiting = ask(self);
        Box::pin(async move {
            while std::future::poll_fn(|cx| waiting.poll(cx)).await? != signals::CLOSED {
                waiting = ask(&run);
            }
            let values = run.0.calls().take_signals(&name, accepts::<T>);
            values.iter().map(|value| decode(value).map_err(Stop::Failed)).collect()
        })
    }

    /// Starts a child run and waits for its result. Cancelling this run also cancels the child, and this call returns
    /// when the child has ended, after its compensation.
    pub fn run<T: DeserializeOwned + 'static>(&self, workflow: &str, id: &str, input: &impl Serialize) -> Call<T> {
        // The cluster judges the names. Cutting them keeps the record within its bound.
        let bounded = |text: &str| task::cut(text, RUN_ERROR_BYTES_MAX).to_owned();
        let run = Some(RunName { workflow: bounded(workflow), id: bounded(id) });
        let request = self.0.encode(input).map(|input| Said::Child(StartChild { run, input }));
        decoded(self.ask(Kind::Child, &child_call_name(workflow, id), request))
    }

    /// Submits a task, exactly once, and waits until it has ended. A task that fails is a result, not an error.
    /// Cancelling this run stops the task.
    pub fn task(&self, task: SubmitWith) -> Call<TaskResult> {
        decoded(self.ask(
            Kind::Task,
            "",
            records::command(Command::SubmitWith(task), self.0.request_max()).map(Said::Task),
        ))
    }

    /// Makes a call that `state::workflow::object` answers.
    pub(super) fn operate<T: DeserializeOwned + 'static>(&self, kind: Result<v1::operation::Kind, String>) -> Call<T> {
        let operation = kind.map(|kind| v1::Operation { kind: Some(kind), ..v1::Operation::default() });
        let name = operation.as_ref().map(operation_text).unwrap_or_default();
        let checked = operation.and_then(|operation| {
            let call =
                if let Some(v1::operation::Kind::Call(call)) = &operation.kind { call.invoke.as_ref() } else { None };
            let checked =
                object::check_operation(&operation, self.0.value_max).and(call.map_or(Ok(()), object::check_invoke));
            match operation.encoded_len() {
                bytes if checked.is_ok() && bytes > self.0.request_max() => {
                    Err(format!("the call has {bytes} bytes; at most {}", self.0.request_max()))
                }
                _ => checked.map(|()| Said::Operation(operation)).map_err(|reject| reject.to_string()),
            }
        });
        decoded(self.ask(Kind::Answer, &name, checked))
    }

    /// Applies a command atomically with its journal entry, and therefore exactly once.
    fn change(&self, name: String, kind: Result<Command, String>) -> Call<reply::Kind> {
        let asked = self.ask(
            Kind::Change,
            &name,
            kind.and_then(|kind| records::command(kind, self.0.request_max())).map(Said::Change),
        );
        Box::pin(async move {
            let waiting = asked.map_err(|(_, stop)| stop)?;
            match Reply::decode(std::future::poll_fn(|cx| waiting.poll(cx)).await?)?.kind {
                Some(reply::Kind::Rejection(rejection)) => Err(refused(&rejection)),
                Some(kind) => Ok(kind),
                None => Err(Stop::Failed("an answer from a newer version".into())),
            }
        })
    }

    /// Sets a key, exactly once. Returns the revision of the write.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Call<Revision> {
        let put = PutRequest {
            key: Bytes::copy_from_slice(key.as_ref()),
            value: Bytes::copy_from_slice(value.as_ref()),
            ..PutRequest::default()
        };
        let change = self.change(label("put", key.as_ref()), Ok(Command::Put(put)));
        Box::pin(async move {
            match change.await? {
                reply::Kind::Put(reply) => Ok(revision(reply.header.as_ref())),
                other => Err(unexpected(&other)),
            }
        })
    }

    /// Deletes a key, exactly once. Returns whether it existed.
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Call<bool> {
        let delete = DeleteRangeRequest { key: Bytes::copy_from_slice(key.as_ref()), ..DeleteRangeRequest::default() };
        let change = self.change(label("delete", key.as_ref()), Ok(Command::DeleteRange(delete)));
        Box::pin(async move {
            match change.await? {
                reply::Kind::DeleteRange(reply) => Ok(reply.deleted > 0),
                other => Err(unexpected(&other)),
            }
        })
    }

    /// Executes a transaction, exactly once. Returns only whether the comparisons held; read values in a step.
    pub fn txn(&self, txn: TxnRequest) -> Call<bool> {
        let change = self.change("txn".into(), Ok(Command::Txn(txn)));
        Box::pin(async move {
            match change.await? {
                reply::Kind::Txn(reply) => Ok(reply.succeeded),
                other => Err(unexpected(&other)),
            }
        })
    }

    /// Applies a command of an executor, exactly once. The inner error is the executor's own.
    ///
    /// If the cluster refuses the command for any other reason, such as a missing permission, a version that is not
    /// enabled, or a panic of the executor, the run is blocked and shows the reason. The call tries again until it
    /// succeeds. A cancellation ends that, unless the handler has made the call to compensate for it.
    pub fn propose<E: CommandExecutor>(&self, command: E::Command) -> Call<Result<E::Reply, E::Error>> {
        let request = executors::encode::<E, _>(command).map_err(|error| error.to_string());
        let change = self.change(label("propose", E::NAME.as_bytes()), request.map(Command::RunExecutor));
        let run = self.0.clone();
        Box::pin(async move {
            let reply = match change.await? {
                reply::Kind::RunExecutor(reply) => reply,
                other => return Err(unexpected(&other)),
            };
            match executors::decode::<E, _>(&reply, ClientError::Invalid) {
                Ok(reply) => return Ok(Ok(reply)),
                Err(ExecutorError::Rejected(error)) => return Ok(Err(error)),
                // The code has changed since the reply was recorded. The run is stuck until that is undone.
                Err(ExecutorError::Client(error)) => run.be_stuck(error.to_string()),
            }
            std::future::pending().await
        })
    }

    /// Submits a task, exactly once. Returns its id without waiting for it to run; [`Run::task`] waits.
    pub fn submit(&self, task: SubmitWith) -> Call<TaskId> {
        let change = self.change("task".into(), Ok(Command::SubmitWith(task)));
        Box::pin(async move {
            match change.await? {
                reply::Kind::SubmitTask(reply) => Ok(TaskId(reply.id)),
                other => Err(unexpected(&other)),
            }
        })
    }

    /// Starts another run, exactly once, without waiting for its result.
    pub fn start(&self, workflow: &str, id: &str, input: &impl Serialize) -> Call<()> {
        let change = self.0.encode(input).map(|input| Change::Start(StartRun { input }));
        self.change_run("start", workflow, id, change)
    }

    /// Sends a signal to another run, exactly once.
    pub fn send(&self, workflow: &str, id: &str, signal: &str, value: &impl Serialize) -> Call<()> {
        let change = self
            .0
            .encode(value)
            .map(|value| Change::Signal(SignalRun { name: signal.into(), value, ..SignalRun::default() }));
        self.change_run("signal", workflow, id, change)
    }

    fn change_run(&self, verb: &str, workflow: &str, id: &str, change: Result<Change, String>) -> Call<()> {
        let name = label(verb, format!("{workflow}/{id}").as_bytes());
        let named = ChangeRun { workflow: workflow.into(), id: id.into(), ..ChangeRun::default() };
        let change =
            self.change(name, change.map(|change| Command::ChangeRun(ChangeRun { change: Some(change), ..named })));
        Box::pin(async move { change.await.map(drop) })
    }

    /// Builds the [`Stop`] that a handler returns to restart under the same id and version, with an empty journal and
    /// `input` (continue-as-new). Use it for runs that never end. Unconsumed signals carry over; pending sleeps and waits
    /// for child runs do not.
    pub fn restart(&self, input: &impl Serialize) -> Stop {
        restart(self.0.encode(input), false)
    }

    /// Like [`Run::restart`], on the version that a new run would get. `input` must suit that version.
    pub fn restart_on_newest(&self, input: &impl Serialize) -> Stop {
        restart(self.0.encode(input), true)
    }
}

fn restart(input: Result<Bytes, String>, upgrade: bool) -> Stop {
    input.map_or_else(Stop::Failed, |input| Stop::Restart(Restart { input, upgrade }))
}

/// The future of a call whose answer is JSON.
fn decoded<T: DeserializeOwned + 'static>(asked: Result<Waiting, (Waiting, Stop)>) -> Call<T> {
    Box::pin(async move {
        let waiting = asked.map_err(|(_, stop)| stop)?;
        std::future::poll_fn(|cx| waiting.poll_decoded(cx)).await
    })
}

/// The name of a change in the journal.
fn label(verb: &str, of: &[u8]) -> String {
    let of: String = String::from_utf8_lossy(of).chars().map(|c| if c.is_control() { '?' } else { c }).collect();
    let text = format!("{verb} {of}");
    task::cut(&text, WORKFLOW_NAME_BYTES_MAX).into()
}

fn revision(header: Option<&ResponseHeader>) -> Revision {
    Revision(header.map_or(0, |header| header.revision.cast_unsigned()))
}

fn refused(rejection: &Rejection) -> Stop {
    match (command::reject(rejection), &rejection.kind) {
        (Some(reject), _) => Stop::Failed(reject.to_string()),
        (None, Some(rejection::Kind::Invalid(invalid))) => Stop::Failed(invalid.why.clone()),
        (None, _) => Stop::Failed("refused for a reason that only a newer version knows".into()),
    }
}

fn unexpected(reply: &reply::Kind) -> Stop {
    Stop::Failed(format!("an answer of another kind: {reply:?}"))
}

/// An open call. Dropping it abandons the call.
pub(super) struct Waiting {
    pub(super) run: Arc<Shared>,
    pub(super) call: u64,
    kind: Kind,
    pub(super) name: String,
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.run.calls().drop_call(self.call);
    }
}

impl Waiting {
    fn poll(&self, cx: &Context<'_>) -> Poll<Result<Bytes, Stop>> {
        self.run.calls().poll(self.call, cx).map(|answer| match answer {
            Answer::Value(value) => Ok(value),
            Answer::Error(why) => Err(Stop::Failed(why)),
            Answer::Cancelled => Err(Stop::Cancelled),
        })
    }

    /// Decodes the answer. If it is of another type, the code has changed: the run is stuck until that is undone.
    pub(super) fn poll_decoded<T: DeserializeOwned>(&self, cx: &Context<'_>) -> Poll<Result<T, Stop>> {
        match decode(&ready!(self.poll(cx))?) {
            Ok(value) => Poll::Ready(Ok(value)),
            Err(why) => {
                let stuck = format!("the result of {} does not decode: {why}", named(self.kind, &self.name));
                if !self.run.calls().is_protocol_0() {
                    self.run.be_stuck(stuck);
                    return Poll::Pending;
                }
                // Under protocol 0 handlers got this error, and may have gone on. The run is stuck only if it fails by it.
                let error = format!("the value is not of the type asked for: {why}");
                self.run.calls().undecoded = Some((error.clone(), stuck));
                Poll::Ready(Err(Stop::Failed(error)))
            }
        }
    }

    pub(super) fn may_execute(&self) -> bool {
        self.run.calls().may_execute(self.call)
    }

    /// Whether a test has this step run again after a success.
    pub(super) fn loses_result(&self) -> bool {
        let Place::Host(gate, _) = &self.run.place else { return false };
        gate.loses_result.as_ref().is_some_and(|loses| loses(&self.name))
    }

    /// Whether a test keeps this step from starting.
    pub(super) fn is_held(&self) -> bool {
        let is_held =
            matches!(&self.run.place, Place::Test(world) if world.holds(&self.run.workflow, &self.run.id, &self.name));
        if is_held {
            self.run.calls().postpone(self.call);
        }
        is_held
    }
}
