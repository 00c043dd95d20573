//! `cairn run`: a task as part of a pipeline.
//!
//! | status | meaning |
//! |--:|---|
//! | 2 | invalid command line |
//! | 124 | the time limit was reached |
//! | 125 | the command may have run: it was lost, or the cluster was |
//! | 126 | the command was certainly not started |
//! | 127 | the worker could not execute the program |
//! | 128 | the command succeeded, but not all of its output is there, or some of it twice |
//! | 130 | the task was stopped |
//! | 141 | the reader of the output has gone; the task was stopped |
//!
//! Other statuses are those of the command, or 128 plus the number of the signal that ended it. Invoked as `node run`,
//! it exits like other commands if the cluster is unreachable or refuses, and leaves the task running when the reader
//! closes the output.

use std::io;
use std::time::Duration;

use cairn_model::error::Context;
use cairn_model::ids::TaskId;
use cairn_model::proto::v1::OutputRecord;
use cairn_model::proto::v1::{SubmitTaskReply, SubmitWith, Task, TaskPhase};
use cairn_sdk::client::{Client, ClientError};
use cairn_sys::terminal::stdout::{Before, TaskOutput, Unread, unread};

use super::{Spec, status_of};
use crate::parse::called_as;
use crate::progress::Stderr;
use crate::{Connection, Failure};
use cairn_operate::task::follow::{Follower, follow};

const MAY_HAVE_RUN: i32 = 125;
const NOT_BEGUN: i32 = 126;
const INCOMPLETE: i32 = 128;
const STOPPED: i32 = 130;
const READER_GONE: i32 = 141;
/// Timeout of the request that stops the task.
const STOP_PATIENCE: Duration = Duration::from_secs(5);

/// Runs a task and returns its exit status. `needs` is for [`Failure::report`].
pub(crate) async fn run(connection: &Connection, spec: &Spec, needs: &str) -> Result<i32, Failure> {
    let mut submitted = None;
    let result = run_task(connection, spec, &mut submitted).await;
    match result {
        // Scripts may rely on the exit statuses that the binary has under the name `node`.
        Err(failure) if called_as() != "node" => {
            let status = match (&failure, submitted) {
                (Failure::Usage(_) | Failure::Fault(_), None) => 2,
                (Failure::Client(ClientError::Unknown(_)), _) | (_, Some(_)) => MAY_HAVE_RUN,
                (_, None) => NOT_BEGUN,
            };
            crate::failure::report(&failure, needs);
            Ok(status)
        }
        result => result,
    }
}

/// Submits the task with backpressure from its reader, if all members support that.
async fn submit(client: &Client, mut submission: SubmitWith) -> Result<SubmitTaskReply, Failure> {
    let is_plain = submission.options.is_none() && submission.input.is_empty() && submission.once.is_empty();
    submission.options.get_or_insert_default().is_read = true;
    match client.submit_with(submission.clone()).await {
        Err(ClientError::Invalid(_)) if is_plain => {
            let spec = submission.spec.unwrap_or_default();
            Ok(client.submit_task(spec).await?)
        }
        submitted => Ok(submitted?),
    }
}

async fn run_task(connection: &Connection, spec: &Spec, submitted: &mut Option<TaskId>) -> Result<i32, Failure> {
    let client = connection.client()?;
    if !spec.reads_input() && matches!(unread(), Unread::Something) {
        tell!("standard input is not read; --stdin passes it to the task");
    }
    let submission = spec.submission(&client).await?;
    cairn_operate::task::warn(&client, &Stderr, None, submission.spec.as_ref(), submission.options.as_ref()).await;
    let mut output = Output::open(submission.spec.as_ref().is_some_and(|spec| spec.retries > 0))?;
    let wanted = submission.spec.clone();
    let SubmitTaskReply { id, created, .. } = submit(&client, submission).await?;
    let id = TaskId(id);
    *submitted = Some(id);
    if !created {
        super::warn_of_other_command(&client, id, wanted).await;
        tell!("task {id} was submitted before; following it");
    }
    // Only an interrupt stops the task; closing the terminal leaves it running.
    let signal = || async { cairn_sys::interrupted().await.context(|| "wait for signals".into()) };
    let ended = {
        let mut following = std::pin::pin!(follow(&client, &Stderr, id, &mut output));
        let ended = tokio::select! {
            biased;
            result = signal() => result.map(|()| None)?,
            task = &mut following => Some(task?),
        };
        match ended {
            Some(task) => task,
            None => {
                tell!("stopping task {id}; a second Ctrl-C exits without waiting");
                let stop = async {
                    client.stop_task(id).await?;
                    following.await
                };
                tokio::select! {
                    biased;
                    result = signal() => return result.map(|()| STOPPED).map_err(Failure::from),
                    task = stop => task?,
                }
            }
        }
    };
    if output.has_gone() {
        let _ = client.within(STOP_PATIENCE, client.stop_task(id)).await;
        return Ok(READER_GONE);
    }
    Ok(output.end(&ended, status_of(&ended)))
}

/// The destination of the task's output, and any defect in it.
pub(crate) struct Output {
    out: TaskOutput,
    reader_has_gone: bool,
    /// Whether the task keeps running without a reader.
    goes_on: bool,
    /// Why the output is not exactly one copy of what the command wrote.
    flaw: Option<String>,
}

impl Output {
    pub(crate) fn open(holds: bool) -> Result<Self, Failure> {
        let out = TaskOutput::open(holds).context(|| "use standard output".into())?;
        Ok(Self { out, reader_has_gone: false, goes_on: called_as() == "node", flaw: None })
    }

    fn note(&mut self, result: io::Result<()>) {
        match result {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                if self.goes_on && !self.reader_has_gone {
                    tell!("standard output was closed; the task keeps running, and Ctrl-C stops it");
                }
                self.reader_has_gone = true;
            }
            Err(error) => drop(self.flaw.get_or_insert(format!("the output could not be written: {error}"))),
        }
    }

    /// Writes the buffered output and returns the exit status.
    pub(crate) fn end(&mut self, task: &Task, status: i32) -> i32 {
        let ended = self.out.end();
        self.note(ended);
        match &self.flaw {
            _ if self.has_gone() => READER_GONE,
            Some(flaw) if task.phase() == TaskPhase::Succeeded => {
                tell!("error: {flaw}");
                INCOMPLETE
            }
            _ => status,
        }
    }
}

impl Follower for Output {
    fn begin(&mut self, attempt: u64) {
        match self.out.begin() {
            Ok(Before::Nothing | Before::TakenBack) => {}
            Ok(Before::Stays) => {
                tell!("attempt {attempt} begins; the output of the previous attempt stays");
                self.flaw.get_or_insert("the output has more than one attempt".into());
            }
            Err(error) => self.note(Err(error)),
        }
    }

    fn write(&mut self, record: &OutputRecord) {
        if record.stderr {
            // A closed standard error must not stop the command.
            let _ = std::io::Write::write_all(&mut std::io::stderr().lock(), &record.data);
        } else if !self.reader_has_gone {
            let written = self.out.write(&record.data);
            self.note(written);
        }
    }

    fn miss(&mut self, what: String) {
        tell!("{what}");
        self.flaw.get_or_insert(what);
    }

    fn has_gone(&self) -> bool {
        self.reader_has_gone && !self.goes_on
    }

    fn holds(&self) -> bool {
        true
    }
}
