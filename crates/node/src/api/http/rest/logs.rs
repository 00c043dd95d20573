//! The last lines of a job's or a task's output.

use std::collections::VecDeque;

use cairn_jobs::logs::Scope;
use cairn_jobs::status::newest;
use cairn_model::limits::{LOG_LINE_BYTES_MAX, LOGS_AT_ONCE_MAX, REQUEST_TIMEOUT};
use cairn_model::lines::{Line, assemble};
use cairn_model::proto::v1::get_task::By;
use cairn_model::proto::v1::tasks_server::Tasks as _;
use cairn_model::proto::v1::{Attempt, GetTask, OutputRequest, Task};
use cairn_model::rules::task;
use futures_util::TryStreamExt as _;
use futures_util::future::join_all;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tonic::Status;

use super::route::{Outcome, Request, ask};
use super::views::if_set;
use super::{jobs, tasks};
use crate::api::grpc::output::TasksService;

/// The lines of one answer. Its attempts share them equally.
const ANSWER_BYTES_MAX: usize = 4 << 20;
/// What a line weighs beside its text.
const LINE_BYTES: usize = 100;
const RECORD_BYTES: usize = size_of::<Line>();

/// JSON takes up to six bytes for a character that it escapes.
fn weight(text: &str) -> usize {
    LINE_BYTES + text.len() + 5 * text.bytes().filter(|it| matches!(it, ..b' ' | b'"' | b'\\')).count()
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Wanted {
    /// Only so many lines from the end of each attempt.
    tail: Option<u32>,
    /// What was written since this time, also by earlier attempts and runs.
    since_ms: Option<u64>,
    /// The attempt before the latest; of a service, each instance's latest that has ended.
    #[serde(default)]
    previous: bool,
}

impl Wanted {
    fn scope(&self) -> Scope {
        Scope {
            since_s: self.since_ms.map(|ms| u32::try_from(ms / 1_000).unwrap_or(u32::MAX)),
            is_previous: self.previous,
        }
    }
}

#[derive(JsonSchema, Serialize)]
pub(super) struct Logs {
    attempts: Vec<AttemptLog>,
    /// There are over 50 attempts, and these are the newest.
    truncated: bool,
}

#[derive(Default, JsonSchema, Serialize)]
struct AttemptLog {
    task: u64,
    name: String,
    attempt: u64,
    lines: VecDeque<LogLine>,
    /// Earlier lines are deleted, or do not fit into the answer.
    truncated: bool,
    /// Why the output cannot be read.
    error: Option<String>,
    #[serde(skip)]
    bytes: usize,
}

#[derive(JsonSchema, Serialize)]
struct LogLine {
    /// To the second, by the worker's clock.
    at_ms: Option<u64>,
    stderr: bool,
    text: String,
}

pub(super) async fn of_task(request: Request, wanted: Wanted) -> Outcome<Logs> {
    let tasks = [tasks::find(&request).await?.0];
    Ok(read_all(&request, attempts_of(&tasks, wanted.scope()), &wanted).await)
}

pub(super) async fn of_job(request: Request, wanted: Wanted) -> Outcome<Logs> {
    let (_, reply) = jobs::find(&request, false).await?;
    if newest(&reply).service.is_some() {
        return Ok(read_all(&request, wanted.scope().of_service(&reply), &wanted).await);
    }
    let ids: Vec<u64> = wanted
        .scope()
        .runs(&reply, None)
        .iter()
        .flat_map(|run| &run.steps)
        .filter_map(|step| if_set(step.task))
        .collect();
    let mut tasks = Vec::new();
    for id in ids.into_iter().rev().take(LOGS_AT_ONCE_MAX + 1) {
        tasks.extend(ask!(request, GetTask(GetTask { by: Some(By::Id(id)), explain: false })).found);
    }
    Ok(read_all(&request, attempts_of(&tasks, wanted.scope()), &wanted).await)
}

fn attempts_of(tasks: &[Task], scope: Scope) -> Vec<(&Task, &Attempt)> {
    tasks.iter().flat_map(|task| scope.of_task(task).into_iter().map(move |it| (task, it))).collect()
}

async fn read_all(request: &Request, mut attempts: Vec<(&Task, &Attempt)>, wanted: &Wanted) -> Logs {
    attempts.sort_by_key(|(_, attempt)| attempt.token);
    let newest = attempts.split_off(attempts.len().saturating_sub(LOGS_AT_ONCE_MAX));
    let bytes_max = ANSWER_BYTES_MAX / newest.len().max(1);
    let mut reads = Vec::new();
    for (task, attempt) in newest {
        let mut log = AttemptLog {
            task: task.id,
            name: task::name(task).into(),
            attempt: attempt.token,
            ..AttemptLog::default()
        };
        reads.push(async move {
            let read =
                request.call.server.io.clock.timeout(REQUEST_TIMEOUT, log.read(request, wanted, bytes_max)).await;
            let late = |_| Some(format!("the output has not arrived within {REQUEST_TIMEOUT:?}"));
            AttemptLog { error: read.map_or_else(late, |read| read.err().map(|status| status.message().into())), ..log }
        });
    }
    Logs { attempts: join_all(reads).await, truncated: !attempts.is_empty() }
}

impl AttemptLog {
    async fn read(&mut self, request: &Request, wanted: &Wanted, bytes_max: usize) -> Result<(), Status> {
        let asked = request.call.caller.request(OutputRequest {
            task: self.task,
            token: self.attempt,
            ..OutputRequest::default()
        });
        let mut pieces = TasksService(request.call.server.clone()).output(asked).await?.into_inner();
        let (mut last, mut bytes, mut offset) = (VecDeque::new(), 0, 0);
        while let Some(piece) = pieces.try_next().await? {
            self.truncated |= piece.begin > std::mem::replace(&mut offset, piece.next);
            for it in piece.records.into_iter().filter(|it| wanted.scope().covers(it.at_s.into())) {
                while bytes > bytes_max
                    && let Some(Line { bytes: first, .. }) = last.pop_front()
                {
                    bytes -= RECORD_BYTES + first.len();
                    self.truncated = true;
                }
                bytes += RECORD_BYTES + it.data.len();
                last.push_back(Line { is_error: it.stderr, at_s: it.at_s, bytes: it.data.into() });
            }
        }
        let mut unfinished = Vec::new();
        for record in last {
            self.add(&assemble(&mut unfinished, &record, LOG_LINE_BYTES_MAX), wanted, bytes_max);
        }
        self.add(&unfinished, wanted, bytes_max);
        Ok(())
    }

    fn add(&mut self, lines: &[Line], wanted: &Wanted, bytes_max: usize) {
        let most = wanted.tail.unwrap_or(u32::MAX) as usize;
        for line in &lines[lines.len().saturating_sub(most)..] {
            let text = line.text();
            self.bytes += weight(&text);
            self.lines.push_back(LogLine { at_ms: if_set(u64::from(line.at_s) * 1_000), stderr: line.is_error, text });
            while (self.lines.len() > most || self.bytes > bytes_max)
                && let Some(first) = self.lines.pop_front()
            {
                self.bytes -= weight(&first.text);
                self.truncated = self.lines.len() < most;
            }
        }
    }
}
