//! Prints what a task writes, attempt by attempt, until it has ended.

use std::collections::{BTreeSet, VecDeque};
use std::io::Write;
use std::time::Duration;

use super::name;
use crate::cli::{Failure, output};
use crate::client::{Client, ClientError};
use crate::ids::TaskId;
use crate::limits::OUTPUT_BYTES_KEPT;
use crate::proto::v1::{OutputRequest, Task, get_task::By};
use crate::state::task::{current, is_ended};

/// Shortest and longest interval between two polls of a task; it doubles while nothing happens.
const LOOK_MIN: Duration = Duration::from_millis(10);
const LOOK_MAX: Duration = Duration::from_millis(200);
/// Polls after which the reason why a task waits is reported.
const WAITS_TOLD: u32 = 9;

/// Gets what a task writes to its standard output.
pub(in crate::cli) trait Follower {
    /// An attempt begins.
    fn begin(&mut self, attempt: u64);
    /// It has written something.
    fn write(&mut self, bytes: &[u8]);
    /// It has written something to standard error.
    fn write_error(&mut self, bytes: &[u8]) {
        // Its reader may have gone, and that must stop nothing.
        let _ = std::io::stderr().lock().write_all(bytes);
    }
    /// Some of what it wrote cannot be had.
    fn miss(&mut self, what: String);
    /// Whether nobody reads any more.
    fn has_gone(&self) -> bool;
    /// Whether the task waits for this reader, rather than have output dropped.
    fn holds(&self) -> bool;
}

/// Only shows what there is.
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

/// Keeps the last lines: of each, whether it went to standard error, and its bytes.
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

/// Prints what an attempt (the latest, without its number) has written so far, or its last lines alone; then, if it `follows`, what the
/// task writes until it has ended.
pub(in crate::cli) async fn show(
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

/// Gives what the latest attempt at a task has written so far to a follower.
pub(in crate::cli) async fn print_once(
    client: &Client,
    task: &Task,
    to: &mut (dyn Follower + Send),
) -> Result<(), Failure> {
    let Some(token) = task.attempts.last().map(|attempt| attempt.token) else { return Ok(()) };
    let request = OutputRequest { task: task.id, token, ..OutputRequest::default() };
    copy(client, request, &mut 0, to).await?;
    Ok(())
}

/// Gives a task's output to its follower until the task has ended, or nobody reads any more.
pub(in crate::cli) async fn follow(
    client: &Client,
    id: TaskId,
    to: &mut (dyn Follower + Send),
) -> Result<Task, Failure> {
    follow_from(client, id, (0, 0), to).await
}

/// The same, from where the output of an attempt is printed up to an offset.
async fn follow_from(
    client: &Client,
    id: TaskId,
    (mut begun, mut offset): (u64, u64),
    to: &mut (dyn Follower + Send),
) -> Result<Task, Failure> {
    let mut printed = BTreeSet::new();
    let (mut told, mut waited) = (String::new(), 0);
    let (mut pause, mut alone) = (LOOK_MIN, false);
    loop {
        let reply = match client.get_task(By::Id(id.0)).await {
            // Nothing that happens here changes what becomes of the task.
            Err(ClientError::Unavailable(why)) => {
                if !std::mem::replace(&mut alone, true) {
                    tell!("no member answers; task {id} continues without, and this waits for one: {why}");
                }
                client.pause(LOOK_MAX).await;
                continue;
            }
            reply => reply?,
        };
        if std::mem::take(&mut alone) {
            tell!("a member answers again");
        }
        let task = reply.found.ok_or_else(|| Failure::Refused(format!("task {id} is not remembered any more")))?;
        // A short wait is not worth a line.
        waited = if reply.waiting_for.is_empty() { 0 } else { waited + 1 };
        if waited >= WAITS_TOLD && reply.waiting_for != told {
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
                // It is over, or what there was cannot be had any more.
                Ok(true) | Err(ClientError::Invalid(_)) => {
                    printed.insert(token);
                    pause = LOOK_MIN;
                    continue;
                }
                // The stream broke: go on from where it was, or with the attempt that follows.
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
        client.pause(pause).await;
        pause = (pause * 2).min(LOOK_MAX);
    }
}

/// Copies the output of an attempt, and says what of it was gone before it could be read. True if it was all there will be; `offset` says
/// how far it came.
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
