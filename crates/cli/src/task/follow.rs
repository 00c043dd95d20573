//! Prints a task's output, attempt by attempt, until the task has ended.

use std::collections::{BTreeSet, VecDeque};
use std::io::Write;
use std::time::Duration;

use cairn_model::backoff::Backoff;
use cairn_model::ids::TaskId;
use cairn_model::limits::OUTPUT_BYTES_KEPT;
use cairn_model::proto::v1::get_task::By;
use cairn_model::proto::v1::{OutputRequest, Task};
use cairn_model::rules::task::{current, is_ended};
use cairn_sdk::client::{Client, ClientError};

use super::name;
use crate::{Failure, output};

/// Shortest and longest interval between two polls of a task; it doubles while nothing happens.
const POLL_MIN: Duration = Duration::from_millis(10);
const POLL_MAX: Duration = Duration::from_millis(200);
/// Polls after which the reason why a task waits is reported.
const POLLS_BEFORE_REPORT: u32 = 9;

/// Receives a task's output.
pub(crate) trait Follower {
    /// Called when an attempt starts.
    fn begin(&mut self, attempt: u64);
    /// Receives bytes of standard output.
    fn write(&mut self, bytes: &[u8]);
    /// Receives bytes of standard error.
    fn write_error(&mut self, bytes: &[u8]) {
        // A closed standard error must not stop the command.
        let _ = std::io::stderr().lock().write_all(bytes);
    }
    /// Reports that part of the output is unavailable.
    fn miss(&mut self, what: String);
    /// Whether the reader has closed the output.
    fn has_gone(&self) -> bool;
    /// Whether this reader applies backpressure: the task then blocks instead of losing output.
    fn holds(&self) -> bool;
}

/// Prints the available output, without backpressure.
struct Shown;

impl Follower for Shown {
    fn begin(&mut self, _: u64) {}

    fn write(&mut self, bytes: &[u8]) {
        output::print(bytes);
    }

    fn miss(&mut self, what: String) {
        tell!("{what}");
    }

    fn has_gone(&self) -> bool {
        output::unprinted().is_some()
    }

    fn holds(&self) -> bool {
        false
    }
}

/// Keeps the last lines, each with whether it went to standard error.
struct Tail {
    lines: VecDeque<(bool, Vec<u8>)>,
    most: usize,
}

impl Tail {
    fn add(&mut self, is_error: bool, bytes: &[u8]) {
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            let last = self.lines.iter_mut().rev().find(|(of_error, _)| *of_error == is_error);
            match last.filter(|(_, line)| !line.ends_with(b"\n")) {
                Some((_, line)) => line.extend_from_slice(piece),
                None => self.lines.push_back((is_error, piece.to_vec())),
            }
            let excess = self.lines.len().saturating_sub(self.most);
            self.lines.drain(..excess);
        }
    }
}

impl Follower for Tail {
    fn begin(&mut self, _: u64) {}

    fn write(&mut self, bytes: &[u8]) {
        self.add(false, bytes);
    }

    fn write_error(&mut self, bytes: &[u8]) {
        self.add(true, bytes);
    }

    fn miss(&mut self, _: String) {}

    fn has_gone(&self) -> bool {
        false
    }

    fn holds(&self) -> bool {
        false
    }
}

/// Prints the output so far of an attempt (by default the latest), or only its last lines. With `follows`, continues
/// until the task has ended.
pub(crate) async fn show(
    client: &Client,
    id: TaskId,
    attempt: Option<u64>,
    (follows, tail): (bool, Option<usize>),
) -> Result<(), Failure> {
    let mut from = (0, 0);
    if !follows || tail.is_some() {
        let found = client.get_task(By::Id(id.0)).await?.found;
        let latest = || found.and_then(|task| Some(task.attempts.last()?.token));
        if let Some(token) = attempt.or_else(latest) {
            let request = OutputRequest { task: id.0, token, ..OutputRequest::default() };
            from.0 = token;
            match tail {
                Some(most) => {
                    let mut tail = Tail { lines: VecDeque::new(), most };
                    copy(client, request, &mut from.1, &mut tail).await?;
                    for (is_error, line) in tail.lines {
                        if is_error { Shown.write_error(&line) } else { Shown.write(&line) }
                    }
                }
                None => drop(copy(client, request, &mut from.1, &mut Shown).await?),
            }
        }
    }
    if follows {
        follow_from(client, id, from, &mut Shown).await?;
    }
    Ok(())
}

/// Passes the output so far of a task's latest attempt to a follower.
pub(crate) async fn print_once(client: &Client, task: &Task, to: &mut (dyn Follower + Send)) -> Result<(), Failure> {
    let Some(token) = task.attempts.last().map(|attempt| attempt.token) else { return Ok(()) };
    let request = OutputRequest { task: task.id, token, ..OutputRequest::default() };
    copy(client, request, &mut 0, to).await?;
    Ok(())
}

/// Passes a task's output to a follower until the task has ended or the reader has closed the output.
pub(crate) async fn follow(client: &Client, id: TaskId, to: &mut (dyn Follower + Send)) -> Result<Task, Failure> {
    follow_from(client, id, (0, 0), to).await
}

/// Like [`follow`], but resumes at an offset in the output of an attempt.
async fn follow_from(
    client: &Client,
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
                    tell!("no member answers; task {id} continues; retrying: {why}");
                }
                client.pause(POLL_MAX).await;
                continue;
            }
            reply => reply?,
        };
        if std::mem::take(&mut alone) {
            tell!("a member answers again");
        }
        let task =
            reply.found.ok_or_else(|| Failure::Refused(format!("task {id} is no longer in the task history")))?;
        // Report only long waits.
        waited = if reply.waiting_for.is_empty() { 0 } else { waited + 1 };
        if waited >= POLLS_BEFORE_REPORT && reply.waiting_for != told {
            tell!("task {} waits: {}", name(&task), reply.waiting_for);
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
async fn copy(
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
                for record in piece.records {
                    match record.stderr {
                        true => to.write_error(&record.data),
                        false => to.write(&record.data),
                    }
                }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_lines_are_whole_however_they_were_written() {
        let mut tail = Tail { lines: VecDeque::new(), most: 2 };
        for (is_error, piece) in [(false, "a\nb"), (true, "x\n"), (false, "c\nd\ne"), (false, "f")] {
            tail.add(is_error, piece.as_bytes());
        }
        let lines: Vec<String> = tail.lines.iter().map(|(_, line)| String::from_utf8_lossy(line).into()).collect();
        assert_eq!(lines, ["d\n", "ef"]);
    }
}
