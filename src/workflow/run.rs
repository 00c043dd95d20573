//! The handler's API: [`Run`] and its durable calls.

use std::fmt::Display;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use prost::Message;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::calls::{self, Answer, Shared};
use crate::ids::{Revision, TaskId};
use crate::limits::{RETRY_PAUSE_MAX, RETRY_PAUSE_MIN, RUN_VALUE_BYTES_MAX, WORKFLOW_NAME_BYTES_MAX};
use crate::proto::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest};
use crate::proto::v1::command::Kind as Command;
use crate::proto::v1::run_entry::Kind;
use crate::proto::v1::run_record::Kind as Said;
use crate::proto::v1::{
    ChangeRun, Reply, RunName, SignalRun, StartChild, StartRun, StepDone, SubmitWith, change_run::Change, rejection,
    reply,
};
use crate::state::{command, task};
use crate::time::WallTime;

/// Why a handler ends without a result. `?` converts any error that implements [`Display`] to [`Stop::Failed`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stop {
    /// The run was cancelled. Exactly one pending call returns this; later calls work normally, so that the handler can
    /// compensate for its earlier steps.
    Cancelled,
    /// The run fails with this message.
    Failed(String),
    /// The run restarts with an empty journal and this input; see [`Run::restart`].
    Restart(Restart),
}

/// The input of a restarted run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restart(pub(super) Bytes);

// `Stop` must not implement `Display`: this impl would then overlap with `From<Stop> for Stop`.
impl<E: Display> From<E> for Stop {
    fn from(error: E) -> Self {
        Self::Failed(error.to_string())
    }
}

/// One attempt of a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The idempotency key: identical in every attempt of this step, and unique across steps and runs. Pass it to
    /// services that deduplicate requests, such as payment services.
    pub key: String,
    /// The fencing token, which increases with each attempt. A service that stores the largest token can reject stale
    /// attempts.
    pub token: u64,
    /// The attempt number, counted from 1 on each workflow host.
    pub attempt: u32,
}

/// A durable call. It is numbered for the journal when it is created, and makes progress only while it is awaited.
pub type Call<T> = BoxFuture<'static, Result<T, Stop>>;

/// A handler's handle to its run. Clones refer to the same run.
#[derive(Clone)]
pub struct Run(pub(super) Arc<Shared>);

pub(super) fn encode(value: &impl Serialize) -> Result<Bytes, String> {
    let encoded = serde_json::to_vec(value).map_err(|error| format!("the value cannot be written as JSON: {error}"))?;
    match encoded.len() {
        0..=RUN_VALUE_BYTES_MAX => Ok(encoded.into()),
        bytes => Err(format!("the value has {bytes} bytes as JSON; at most {RUN_VALUE_BYTES_MAX}")),
    }
}

pub(super) fn decode<T: DeserializeOwned>(value: &[u8]) -> Result<T, Stop> {
    serde_json::from_slice(value)
        .map_err(|error| Stop::Failed(format!("the value is not of the type asked for: {error}")))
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
        calls.drawn += 1;
        let seed = [&self.0.key[..], &self.0.generation.to_be_bytes(), b"random", &calls.drawn.to_be_bytes()].concat();
        xxhash_rust::xxh3::xxh3_64(&seed)
    }

    fn make(&self, kind: Kind, name: &str) -> Waiting {
        let (mut calls, mut noted) = (self.0.calls(), name);
        if name.len() > WORKFLOW_NAME_BYTES_MAX || name.chars().any(char::is_control) {
            let rule = format!("at most {WORKFLOW_NAME_BYTES_MAX} bytes, and no control characters");
            let name = task::cut(name, WORKFLOW_NAME_BYTES_MAX);
            calls.stuck.get_or_insert(format!("it called {} {name:?}; a name has {rule}", calls::word(kind)));
            noted = "";
        }
        let call = calls.make(kind, noted);
        drop(calls);
        Waiting { run: self.0.clone(), call }
    }

    /// Runs a side effect outside the cluster at least once, always with the same [idempotency key](Step::key).
    ///
    /// The result is journaled before the call completes, and a journaled step never runs again. A failed attempt is
    /// retried with exponential backoff from one second to one minute, indefinitely unless [`StepCall::attempts`] sets
    /// a limit. A result over [`RUN_VALUE_BYTES_MAX`] bytes of JSON fails the step without a retry.
    pub fn step<'a, T, E, F, Fut>(&self, name: &str, attempt: F) -> StepCall<'a, T, E, F, Fut>
    where
        T: Serialize + DeserializeOwned + Send + 'a,
        E: Display + 'a,
        F: FnMut(Step) -> Fut + Send + 'a,
        Fut: Future<Output = Result<T, E>> + Send + 'a,
    {
        let waiting = self.make(Kind::Step, name);
        let key = self.0.key_of(waiting.call, name);
        StepCall { waiting, key, attempt, tries: 0, most: None, doing: Doing::Nothing, of: std::marker::PhantomData }
    }

    /// Sleeps for `span`, in whole milliseconds. The cluster keeps the timer, so no workflow host has to stay up.
    pub fn sleep(&self, span: Duration) -> Call<()> {
        let waiting = self.make(Kind::Sleep, "");
        let said = calls::sleep(u64::try_from(span.as_millis()).unwrap_or(u64::MAX));
        Box::pin(async move { waiting.value(Some(said)).await.map(|_| ()) })
    }

    /// Waits for a signal called `name` and consumes it. Earlier signals are buffered and delivered in order.
    pub fn signal<T: DeserializeOwned + 'static>(&self, name: &str) -> Call<T> {
        let waiting = self.make(Kind::Signal, name);
        Box::pin(async move { decode(&waiting.value(None).await?) })
    }

    /// Starts a child run and waits for its result. Cancelling this run also cancels the child.
    pub fn run<T: DeserializeOwned + 'static>(&self, workflow: &str, id: &str, input: &impl Serialize) -> Call<T> {
        let waiting = self.make(Kind::Child, task::cut(&format!("{workflow}/{id}"), WORKFLOW_NAME_BYTES_MAX));
        let run = Some(RunName { workflow: workflow.into(), id: id.into() });
        let input = encode(input);
        Box::pin(async move { decode(&waiting.value(Some(Said::Child(StartChild { run, input: input? }))).await?) })
    }

    /// Applies a command atomically with its journal entry, and therefore exactly once.
    fn change(&self, name: String, kind: Command) -> Call<reply::Kind> {
        let waiting = self.make(Kind::Change, &name);
        let said = calls::change(kind);
        Box::pin(async move {
            let said = said?;
            let reply = Reply::decode(waiting.value(Some(said)).await?)?;
            match reply.kind {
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
        let change = self.change(label("put", key.as_ref()), Command::Put(put));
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
        let change = self.change(label("delete", key.as_ref()), Command::DeleteRange(delete));
        Box::pin(async move {
            match change.await? {
                reply::Kind::DeleteRange(reply) => Ok(reply.deleted > 0),
                other => Err(unexpected(&other)),
            }
        })
    }

    /// Executes a transaction, exactly once. Returns only whether the comparisons held; read values in a step.
    pub fn txn(&self, txn: TxnRequest) -> Call<bool> {
        let change = self.change("txn".into(), Command::Txn(txn));
        Box::pin(async move {
            match change.await? {
                reply::Kind::Txn(reply) => Ok(reply.succeeded),
                other => Err(unexpected(&other)),
            }
        })
    }

    /// Submits a task, exactly once. Returns its id without waiting for it to run.
    pub fn submit(&self, task: SubmitWith) -> Call<TaskId> {
        let change = self.change("task".into(), Command::SubmitWith(task));
        Box::pin(async move {
            match change.await? {
                reply::Kind::SubmitTask(reply) => Ok(TaskId(reply.id)),
                other => Err(unexpected(&other)),
            }
        })
    }

    /// Starts another run, exactly once, without waiting for its result.
    pub fn start(&self, workflow: &str, id: &str, input: &impl Serialize) -> Call<()> {
        let change = encode(input).map(|input| Change::Start(StartRun { input }));
        self.change_run("start", workflow, id, change)
    }

    /// Sends a signal to another run, exactly once.
    pub fn send(&self, workflow: &str, id: &str, signal: &str, value: &impl Serialize) -> Call<()> {
        let change = encode(value).map(|value| Change::Signal(SignalRun { name: signal.into(), value, start: None }));
        self.change_run("signal", workflow, id, change)
    }

    fn change_run(&self, verb: &str, workflow: &str, id: &str, change: Result<Change, String>) -> Call<()> {
        let (workflow, id, why) = (workflow.into(), id.into(), change.as_ref().err().cloned());
        let name = label(verb, format!("{workflow}/{id}").as_bytes());
        let change = ChangeRun { workflow, id, change: change.ok(), key: Bytes::new() };
        let change = self.change(name, Command::ChangeRun(change));
        Box::pin(async move {
            match why {
                Some(why) => Err(Stop::Failed(why)),
                None => change.await.map(|_| ()),
            }
        })
    }

    /// Builds the [`Stop`] that a handler returns to restart under the same id, with an empty journal and `input`
    /// (continue-as-new). Use it for runs that never end. Unconsumed signals carry over; pending sleeps and waits for
    /// child runs do not.
    pub fn restart(&self, input: &impl Serialize) -> Stop {
        match encode(input) {
            Ok(input) => Stop::Restart(Restart(input)),
            Err(why) => Stop::Failed(why),
        }
    }
}

/// The name of a change in the journal.
fn label(verb: &str, of: &[u8]) -> String {
    let of: String = String::from_utf8_lossy(of).chars().map(|c| if c.is_control() { '?' } else { c }).collect();
    let text = format!("{verb} {of}");
    task::cut(&text, WORKFLOW_NAME_BYTES_MAX).into()
}

fn revision(header: Option<&crate::proto::etcdserverpb::ResponseHeader>) -> Revision {
    Revision(header.map_or(0, |header| header.revision.cast_unsigned()))
}

fn refused(rejection: &crate::proto::v1::Rejection) -> Stop {
    match (command::reject(rejection), &rejection.kind) {
        (Some(reject), _) => Stop::Failed(reject.to_string()),
        (None, Some(rejection::Kind::Invalid(invalid))) => Stop::Failed(invalid.why.clone()),
        (None, _) => Stop::Failed("refused for a reason that only a newer version knows".into()),
    }
}

fn unexpected(reply: &reply::Kind) -> Stop {
    Stop::Failed(format!("an answer of another kind: {reply:?}"))
}

/// A pending call. Dropping it abandons the call.
struct Waiting {
    run: Arc<Shared>,
    call: u64,
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.run.calls().drop_call(self.call);
    }
}

impl Waiting {
    /// Waits for the answer, and queues the record `said` once the call is due.
    async fn value(self, mut said: Option<Said>) -> Result<Bytes, Stop> {
        std::future::poll_fn(|cx| {
            let mut calls = self.run.calls();
            if calls.is_due(self.call)
                && let Some(said) = said.take()
            {
                calls.say(self.call, said);
            }
            calls.poll(self.call, cx).map(answered)
        })
        .await
    }
}

fn answered(answer: Answer) -> Result<Bytes, Stop> {
    match answer {
        Answer::Value(value) => Ok(value),
        Answer::Error(why) => Err(Stop::Failed(why)),
        Answer::Cancelled => Err(Stop::Cancelled),
    }
}

enum Doing<Fut> {
    Nothing,
    Trying(Pin<Box<Fut>>),
    Pausing(BoxFuture<'static, ()>),
}

/// The future returned by [`Run::step`].
#[must_use = "a step does nothing unless it is awaited"]
pub struct StepCall<'a, T, E, F, Fut> {
    waiting: Waiting,
    key: String,
    attempt: F,
    tries: u32,
    most: Option<u32>,
    doing: Doing<Fut>,
    of: std::marker::PhantomData<fn() -> (&'a T, &'a E)>,
}

// The inner futures are boxed, so no field is structurally pinned.
impl<T, E, F, Fut> Unpin for StepCall<'_, T, E, F, Fut> {}

impl<T, E, F, Fut> StepCall<'_, T, E, F, Fut> {
    /// Limits the step to `most` attempts on one workflow host, after which it fails with the last error. The default
    /// is no limit. At least one attempt is made.
    pub fn attempts(self, most: u32) -> Self {
        Self { most: Some(most), ..self }
    }
}

impl<'a, T, E, F, Fut> Future for StepCall<'a, T, E, F, Fut>
where
    T: Serialize + DeserializeOwned + Send + 'a,
    E: Display + 'a,
    F: FnMut(Step) -> Fut + Send + 'a,
    Fut: Future<Output = Result<T, E>> + Send + 'a,
{
    type Output = Result<T, Stop>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        let (run, call) = (this.waiting.run.clone(), this.waiting.call);
        loop {
            {
                let mut calls = run.calls();
                if let Poll::Ready(answer) = calls.poll(call, cx) {
                    this.doing = Doing::Nothing;
                    return Poll::Ready(answered(answer).and_then(|value| decode(&value)));
                }
                if !calls.is_due(call) {
                    return Poll::Pending;
                }
            }
            let tried = match &mut this.doing {
                Doing::Nothing => {
                    this.tries += 1;
                    let token = run.fence << 20 | u64::from(this.tries.min((1 << 20) - 1));
                    let step = Step { key: this.key.clone(), token, attempt: this.tries };
                    match run.attempt(call, &step) {
                        Some(tried) => tried,
                        None => {
                            this.doing = Doing::Trying(Box::pin((this.attempt)(step)));
                            continue;
                        }
                    }
                }
                Doing::Pausing(pause) => match pause.as_mut().poll(cx) {
                    Poll::Pending => return Poll::Pending,
                    Poll::Ready(()) => {
                        this.doing = Doing::Nothing;
                        continue;
                    }
                },
                Doing::Trying(trying) => match trying.as_mut().poll(cx) {
                    Poll::Pending => return Poll::Pending,
                    Poll::Ready(Err(error)) => Err(error.to_string()),
                    Poll::Ready(Ok(value)) => match encode(&value) {
                        Ok(value) => Ok(value),
                        // A retry would not make the result smaller.
                        Err(why) => {
                            this.most = Some(0);
                            Err(why)
                        }
                    },
                },
            };
            this.doing = Doing::Nothing;
            let value = tried.map_err(|why| (why, this.most.is_some_and(|most| this.tries >= most)));
            let done = StepDone { attempts: this.tries, ..StepDone::default() };
            let done = match value {
                Ok(value) => StepDone { value, ..done },
                Err((why, true)) => StepDone { error: calls::error(&why), ..done },
                Err((why, false)) => {
                    let pause = RETRY_PAUSE_MIN * 2u32.saturating_pow(this.tries - 1);
                    this.doing = Doing::Pausing(run.clock.sleep(pause.min(RETRY_PAUSE_MAX)));
                    run.calls().note_try(call, this.tries + 1, &why);
                    continue;
                }
            };
            run.calls().say(call, Said::Step(done));
        }
    }
}
