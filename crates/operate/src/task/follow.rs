//! Reads a task's output, attempt by attempt, until the task has ended.

use std::collections::BTreeSet;
use std::time::Duration;

use cairn_jobs::note;
use cairn_jobs::progress::Progress;
use cairn_model::backoff::Backoff;
use cairn_model::ids::TaskId;
use cairn_model::limits::OUTPUT_BYTES_KEPT;
use cairn_model::proto::v1::get_task::By;
use cairn_model::proto::v1::{OutputRecord, OutputRequest, Task};
use cairn_model::rules::task::{current, is_ended, name};
use cairn_sdk::client::{Client, ClientError};

use crate::Failure;

/// Shortest and longest interval between two polls of a task; it doubles while nothing happens.
const POLL_MIN: Duration = Duration::from_millis(10);
const POLL_MAX: Duration = Duration::from_millis(200);
/// Polls after which the reason why a task waits is reported.
const POLLS_BEFORE_REPORT: u32 = 9;

/// Receives a task's output.
pub trait Follower {
    /// Called when an attempt starts.
    fn begin(&mut self, attempt: u64);
    /// Receives bytes of standard output or standard error.
    fn write(&mut self, record: &OutputRecord);
    /// Reports that part of the output is unavailable.
    fn miss(&mut self, what: String);
    /// Whether the reader has closed the output.
    fn has_gone(&self) -> bool;
    /// Whether this reader applies backpressure: the task then blocks instead of losing output.
    fn holds(&self) -> bool;
}

/// Passes a task's output to a follower until the task has ended or the reader has closed the output.
pub async fn follow(
    client: &Client,
    progress: &dyn Progress,
    id: TaskId,
    to: &mut (dyn Follower + Send),
) -> Result<Task, Failure> {
    follow_from(client, progress, id, (0, 0), to).await
}

/// Like [`follow`], but resumes at an offset in the output of an attempt.
pub async fn follow_from(
    client: &Client,
    progress: &dyn Progress,
    id: TaskId,
    (mut begun, mut offset): (u64, u64),
    to: &mut (dyn Follower + Send),
) -> Result<Task, Failure> {
    let mut printed = BTreeSet::new();
    let (mut told, mut waited) = (String::new(), 0);
    let mut backoff = Backoff::new(POLL_MIN, POLL_MAX);
    let mut alone = false;
    loop {
        let reply = match client.get_task(By::Id(id.0)).await {
            // The task does not depend on this connection, so keep retrying.
            Err(ClientError::Unavailable(why)) => {
                if !std::mem::replace(&mut alone, true) {
                    note!(progress, "no member answers; task {id} continues; retrying: {why}");
                }
                client.pause(POLL_MAX).await;
                continue;
            }
            reply => reply?,
        };
        if std::mem::take(&mut alone) {
            note!(progress, "a member answers again");
        }
        let task =
            reply.found.ok_or_else(|| Failure::Refused(format!("task {id} is no longer in the task history")))?;
        // Report only long waits.
        waited = if reply.waiting_for.is_empty() { 0 } else { waited + 1 };
        if waited >= POLLS_BEFORE_REPORT && reply.waiting_for != told {
            note!(progress, "task {} waits: {}", name(&task), reply.waiting_for);
            told = reply.waiting_for;
        }
        if let Some(token) = task.attempts.last().map(|attempt| attempt.token).filter(|token| !printed.contains(token))
        {
            if token != begun {
                if begun != 0 && !printed.contains(&begun) {
                    to.miss(format!(
                        "the rest of the output of attempt {begun} of task {} cannot be reached",
                        name(&task)
                    ));
                }
                (begun, offset) = (token, 0);
                to.begin(token);
            }
            let request = OutputRequest { task: id.0, token, offset, follow: true, holds: to.holds() };
            match copy(client, request, &mut offset, to).await {
                // The output is complete, or no longer available.
                Ok(true) | Err(ClientError::Invalid(_)) => {
                    printed.insert(token);
                    backoff.reset();
                    continue;
                }
                // The stream broke: resume at the offset, or with the next attempt.
                Ok(false) | Err(ClientError::Unavailable(_) | ClientError::Unknown(_)) => {
                    let superseded = current(&task).is_none_or(|attempt| attempt.token != token);
                    if superseded && !to.has_gone() {
                        to.miss(format!("the output of attempt {token} of task {} cannot be reached", name(&task)));
                        printed.insert(token);
                    }
                }
                Err(error) => return Err(error.into()),
            }
        }
        if to.has_gone() {
            return Ok(task);
        }
        if is_ended(&task) && task.attempts.last().is_none_or(|attempt| printed.contains(&attempt.token)) {
            return Ok(task);
        }
        client.pause(backoff.fail()).await;
    }
}

/// Copies the output of an attempt, advances `offset`, and reports bytes that were dropped before they could be read.
/// Returns true at the final end of the output.
pub async fn copy(
    client: &Client,
    request: OutputRequest,
    offset: &mut u64,
    to: &mut (dyn Follower + Send),
) -> Result<bool, ClientError> {
    let (token, mut gone) = (request.token, 0);
    let copied = copy_pieces(client, request, (offset, &mut gone), to).await;
    if gone > 0 {
        let kept = OUTPUT_BYTES_KEPT >> 20;
        to.miss(format!(
            "about {gone} bytes of the output of attempt {token} are gone: its newest {kept} MiB are kept"
        ));
    }
    copied
}

async fn copy_pieces(
    client: &Client,
    request: OutputRequest,
    (offset, gone): (&mut u64, &mut u64),
    to: &mut (dyn Follower + Send),
) -> Result<bool, ClientError> {
    let mut pieces = client.output(request).await?;
    loop {
        match pieces.message().await {
            Ok(Some(piece)) => {
                *gone += piece.begin.saturating_sub(*offset);
                piece.records.iter().for_each(|record| to.write(record));
                *offset = piece.next;
                if piece.ended {
                    return Ok(true);
                }
                if to.has_gone() {
                    return Ok(false);
                }
            }
            Ok(None) => return Ok(false),
            Err(status) if status.code() == tonic::Code::NotFound => {
                return Err(ClientError::Invalid(status.message().into()));
            }
            Err(status) => return Err(ClientError::Unavailable(status.message().into())),
        }
    }
}
