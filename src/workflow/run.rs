//! What a handler is given: its run, and the calls that outlive every host.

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

/// Why a handler ends without a result. Every error that can be shown becomes one by `?`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stop {
    /// The run was cancelled: one waiting call says so, once. Those after it work, so that the handler can undo what it has done.
    Cancelled,
    /// The run fails.
    Failed(String),
    /// The run goes on with an empty journal and this input; see [`Run::restart`].
    Restart(Restart),
}

/// The input of a run that begins anew.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restart(pub(super) Bytes);

// It is not `Display` itself, or this would stand beside `From<Stop> for Stop`.
impl<E: Display> From<E> for Stop {
    fn from(error: E) -> Self {
        Self::Failed(error.to_string())
    }
}

/// One try of a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The same in every try of this step, and in no other step of any run: give it to whoever can tell by it that something was done
    /// before, as payment services do.
    pub key: String,
    /// Larger in each try: whoever remembers the largest can refuse a try that comes late.
    pub token: u64,
    /// Counted from 1 on each host.
    pub attempt: u32,
}

/// A call that was made: it takes its place in the journal where it is made, and goes on while it is awaited.
pub type Call<T> = BoxFuture<'static, Result<T, Stop>>;

/// A run, as its handler sees it. Copies are the same run.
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
    /// The workflow.
    pub fn workflow(&self) -> &str {
        &self.0.workflow
    }

    /// What the run was called when it was started.
    pub fn id(&self) -> &str {
        &self.0.id
    }

    /// The time of the last entry of the journal: the same when the handler is run again, as a clock's would not be.
    pub fn now(&self) -> WallTime {
        WallTime(self.0.calls().now_ms)
    }

    /// A random number, the same when the handler is run again. Not for secrets.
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

    /// Does something outside of the cluster: at least once, and always with the same [key](Step::key). What it gives is in the journal
    /// before this returns, and then it is not done again. What fails is tried again, after a second at first and then after up to a minute,
    /// unless it is told to [give up](StepCall::attempts).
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

    /// Waits, for as long as it takes: no host need be there meanwhile.
    pub fn sleep(&self, span: Duration) -> Call<()> {
        let waiting = self.make(Kind::Sleep, "");
        let said = calls::sleep(u64::try_from(span.as_millis()).unwrap_or(u64::MAX));
        Box::pin(async move { waiting.value(Some(said)).await.map(|_| ()) })
    }

    /// Waits for a signal of this name, and takes it. Signals that came before are taken first, in their order.
    pub fn signal<T: DeserializeOwned + 'static>(&self, name: &str) -> Call<T> {
        let waiting = self.make(Kind::Signal, name);
        Box::pin(async move { decode(&waiting.value(None).await?) })
    }

    /// Starts another run, and waits for its result. If this run is cancelled, that one is, too.
    pub fn run<T: DeserializeOwned + 'static>(&self, workflow: &str, id: &str, input: &impl Serialize) -> Call<T> {
        let waiting = self.make(Kind::Child, task::cut(&format!("{workflow}/{id}"), WORKFLOW_NAME_BYTES_MAX));
        let run = Some(RunName { workflow: workflow.into(), id: id.into() });
        let input = encode(input);
        Box::pin(async move { decode(&waiting.value(Some(Said::Child(StartChild { run, input: input? }))).await?) })
    }

    /// Has the cluster change something, in the entry of the journal that says so: exactly once.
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

    /// Sets a key: exactly once.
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

    /// Removes a key: exactly once. Says whether it was there.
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

    /// Compares and changes keys: exactly once. Says whether the comparisons held. It gives no values: read them in a step.
    pub fn txn(&self, txn: TxnRequest) -> Call<bool> {
        let change = self.change("txn".into(), Command::Txn(txn));
        Box::pin(async move {
            match change.await? {
                reply::Kind::Txn(reply) => Ok(reply.succeeded),
                other => Err(unexpected(&other)),
            }
        })
    }

    /// Submits a task to the workers: exactly once. It does not wait for the task.
    pub fn submit(&self, task: SubmitWith) -> Call<TaskId> {
        let change = self.change("task".into(), Command::SubmitWith(task));
        Box::pin(async move {
            match change.await? {
                reply::Kind::SubmitTask(reply) => Ok(TaskId(reply.id)),
                other => Err(unexpected(&other)),
            }
        })
    }

    /// Starts another run without waiting for it: exactly once.
    pub fn start(&self, workflow: &str, id: &str, input: &impl Serialize) -> Call<()> {
        let change = encode(input).map(|input| Change::Start(StartRun { input }));
        self.change_run("start", workflow, id, change)
    }

    /// Sends another run a signal: exactly once.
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

    /// What to return to go on with an empty journal and this input, under the same id: for runs that have no end. Signals that were not
    /// taken are kept; sleeps, and runs that it waited for, are not.
    pub fn restart(&self, input: &impl Serialize) -> Stop {
        match encode(input) {
            Ok(input) => Stop::Restart(Restart(input)),
            Err(why) => Stop::Failed(why),
        }
    }
}

/// What a change is called in the journal.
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

/// A call that was made; dropping it gives it up.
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
    /// Waits for the answer; says once what the journal is to have of the call.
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

/// A step that was called; see [`Run::step`].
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

// What is pinned is in a box of its own.
impl<T, E, F, Fut> Unpin for StepCall<'_, T, E, F, Fut> {}

impl<T, E, F, Fut> StepCall<'_, T, E, F, Fut> {
    /// Gives up after so many tries on one host: the last error is the step's.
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
                        // To do it again would not make it shorter.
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
