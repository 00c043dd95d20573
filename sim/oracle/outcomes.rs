//! Oracle 9: after healing, every admitted task ends exactly once with its program's outcome, and its output is
//! available (promised in docs/reference/tasks.md; exactly once per submission as in oracle 6).

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_model::ids::{NodeId, TaskId, Token};
use cairn_model::limits::{
    ATTEMPTS_KEPT, OUTPUTS_KEPT, RETRY_PAUSE_MAX, RETRY_PAUSE_MIN, TASK_LOSSES_MAX, WORKER_LEASE,
};
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::get_task::By;
use cairn_model::proto::v1::{Attempt, OutputRequest, Task, TaskPhase};
use cairn_model::time::ClusterTime;
use cairn_sdk::client::{Client, ClientError};
use cairn_state::task;
use madsim::time::TimeHandle;
use tonic::{Code, Status};

use super::Violations;
use super::attempts::Ledger;
use super::workflows::SUBMITTED_BY;
use crate::host::launcher::program;
use crate::host::timer::{sleep, timeout};
use crate::load::tasks::{Heard, MARK, Submission, Submissions};

pub(super) const HISTORY: &str = "a task's attempts are those that ran";

/// How long a stop request may take to reach the worker, in a run without faults.
const STOP_MAX: Duration = Duration::from_secs(2);

/// The total run time of all submitted programs with all retries, as on a worker that runs one at a time.
pub fn work(submissions: &Submissions) -> Duration {
    let submissions = submissions.all();
    let of_one = |Submission { spec, .. }: &Submission| program(&spec.command).map(|it| it.runs * (spec.retries + 1));
    submissions.values().filter_map(of_one).sum()
}

/// Waits until all tasks have ended, and returns them. After `patience`, the error describes a task that is still live.
pub(crate) async fn all_ended(client: &Client, patience: Duration) -> Result<Vec<Task>, String> {
    let mut last = String::from("nobody answered");
    let time = TimeHandle::current();
    let deadline = time.now_instant() + patience;
    while time.now_instant() < deadline {
        match all(client).await {
            Ok(mut tasks) => {
                // Service instances are exempt: one may linger while its worker is unreachable, and is removed with its
                // job.
                tasks.retain(|task| task.instance.is_none());
                match tasks.iter().find(|task| !task::is_ended(task)) {
                    None => return Ok(tasks),
                    Some(live) => last = format!("{live:?}"),
                }
            }
            Err(error) => last = error.to_string(),
        }
        sleep(Duration::from_millis(500)).await;
    }
    Err(last)
}

/// Lists all tasks.
///
/// # Errors
/// See [`ClientError`].
pub async fn all(client: &Client) -> Result<Vec<Task>, ClientError> {
    let mut tasks = Vec::new();
    loop {
        let page = client.list_tasks(tasks.last().map_or(TaskId(0), |task: &Task| TaskId(task.id))).await?;
        tasks.extend(page.tasks);
        if !page.more {
            return Ok(tasks);
        }
    }
}

fn mark(task: &Task) -> Option<u64> {
    task.spec.as_ref()?.env.iter().find(|var| var.name == MARK)?.value.parse().ok()
}

/// Checks tasks against submissions. An accepted submission has one task, which ended with its program's outcome; a
/// rejected one has none; one of unknown outcome has at most one. In a run without faults, no attempt is lost and
/// stopped tasks end promptly. After `spaced_since`, repeated losses are retried with backoff.
pub fn check(
    submissions: &Submissions,
    tasks: &[Task],
    (undisturbed, spaced_since): (bool, Option<ClusterTime>),
    ledger: &Ledger,
    violations: &Violations,
) {
    let submissions = submissions.all();
    let mut by_mark: BTreeMap<u64, Vec<&Task>> = BTreeMap::new();
    let is_of_run = |task: &Task| task.spec.iter().flat_map(|spec| &spec.env).any(|it| it.name == SUBMITTED_BY);
    // The cluster itself creates the tasks of backups, and the oracle of backups checks what they store.
    let is_backup = |task: &Task| cairn_model::rules::backup::work(task).is_some();
    for task in tasks.iter().filter(|task| task.job.is_empty() && !is_of_run(task) && !is_backup(task)) {
        by_mark.entry(mark(task).unwrap_or(u64::MAX)).or_default().push(task);
    }
    let check_task = |submission: &Submission, task: &Task| {
        if undisturbed && task.losses > 0 {
            violations.add("nothing is lost without a fault", format!("{task:?}"));
        }
        let ran_on = ledger.ran_on(TaskId(task.id));
        if undisturbed && ran_on > Duration::from_millis(submission.spec.kill_grace_ms) + STOP_MAX {
            violations.add("what is stopped ends", format!("it ran on for {ran_on:?}: {task:?}"));
        }
        if let Some(attempt) = task.attempts.iter().find(|attempt| was_stopped_as_lost(attempt)) {
            let what = format!("attempt {} was ended as another's by the worker that had it: {task:?}", attempt.token);
            violations.add("what a worker has goes on", what);
        }
        if let Some(token) = too_early(task, has_failed, task.failures) {
            let what = format!("attempt {token} came before the pause after one that failed: {task:?}");
            violations.add("what has failed is tried again after a pause", what);
        }
        let is_spaced =
            |attempt: &Attempt| was_lost(attempt) && spaced_since.is_some_and(|since| attempt.ended_ms > since.0);
        // The first loss is retried without backoff.
        if let Some(token) = too_early(task, is_spaced, task.losses.saturating_sub(1)) {
            let what = format!("attempt {token} came before the pause after one that was lost again: {task:?}");
            violations.add("what was lost again is tried after a pause", what);
        }
        if let Some(why) = wrong_history(task, ledger) {
            violations.add(HISTORY, format!("{why}: {task:?}"));
        }
        if let Some(why) = wrong_end(submission, task, ledger) {
            violations.add("a task ends as its program does", format!("{why}: {task:?}"));
        }
    };
    for (mark, submission) in submissions.iter() {
        let found = by_mark.remove(mark).unwrap_or_default();
        let ids: Vec<u64> = found.iter().map(|task| task.id).collect();
        let fine = match submission.heard {
            Heard::Taken(id) => ids == [id.0],
            Heard::NotDone => ids.is_empty(),
            Heard::Unknown => ids.len() <= 1,
        };
        if !fine {
            let what = format!("submission {mark} was {:?} and is there as {ids:?}", submission.heard);
            violations.add("each submission is one task", what);
        }
        found.into_iter().for_each(|task| check_task(submission, task));
    }
    // The oracle of workflows counts these. A cancellation or a reset may have stopped any of them.
    for task in tasks.iter().filter(|task| is_of_run(task)) {
        let (spec, heard) = (task.spec.clone().unwrap_or_default(), Heard::Taken(TaskId(task.id)));
        check_task(&Submission { spec, heard, stopped: true }, task);
    }
    if let Some(task) = by_mark.values().flatten().next() {
        violations.add("each submission is one task", format!("nobody has submitted {task:?}"));
    }
}

/// Whether a worker reported killing an attempt that was no longer assigned to it; such an exit must not be recorded.
/// (A power cut ends an attempt without a signal.)
fn was_stopped_as_lost(attempt: &Attempt) -> bool {
    attempt.exit.as_ref().is_some_and(|exit| exit.reason() == Reason::Lost && exit.signal.is_some())
}

fn has_failed(attempt: &Attempt) -> bool {
    attempt.exit.as_ref().is_some_and(|exit| match exit.reason() {
        Reason::Exited => exit.code != Some(0),
        Reason::TimedOut | Reason::NotStarted | Reason::Unhealthy => true,
        Reason::Stopped
        | Reason::Suspended
        | Reason::LeaseEnded
        | Reason::Lost
        | Reason::Drained
        | Reason::Preempted
        | Reason::Unspecified => false,
    })
}

fn was_lost(attempt: &Attempt) -> bool {
    let of = |reason| {
        matches!(reason, Reason::Stopped | Reason::Suspended | Reason::LeaseEnded | Reason::Lost | Reason::Unspecified)
    };
    attempt.exit.as_ref().is_some_and(|exit| of(exit.reason()))
}

/// Finds an attempt that was assigned before the backoff was over that follows a predecessor which ended `badly`. The
/// backoff doubles with each of the `times` bad ends.
fn too_early(task: &Task, badly: impl Fn(&Attempt) -> bool, mut times: u32) -> Option<u64> {
    for (back, pair) in task.attempts.windows(2).rev().enumerate() {
        // An attempt that exited by itself while it was being stopped does not count, and has no successor.
        let is_counted = badly(&pair[1]) && (back > 0 || task.not_before_ms > pair[1].ended_ms);
        times = times.saturating_sub(u32::from(is_counted));
        let pause = RETRY_PAUSE_MIN.saturating_mul(1 << times.saturating_sub(1).min(16)).min(RETRY_PAUSE_MAX);
        if times > 0 && badly(&pair[0]) && pair[1].assigned_ms < pair[0].ended_ms + pause.as_millis() as u64 {
            return Some(pair[1].token);
        }
    }
    None
}

/// Compares a task's attempts with what ran, and its counts with its attempts. The other checks rely on both.
pub(super) fn wrong_history(task: &Task, ledger: &Ledger) -> Option<String> {
    let ends = ledger.ends_of(TaskId(task.id));
    for Attempt { token, exit, started_ms, .. } in &task.attempts {
        if *started_ms > 0 && !ledger.has_begun(Token(*token)) {
            return Some(format!("attempt {token} never began"));
        }
        if let Some(exit) = exit.as_ref().filter(|exit| exit.reason() == Reason::Exited)
            && !ends.contains(&(Token(*token), exit.code))
        {
            return Some(format!("attempt {token} did not exit with {:?}, but these ended: {ends:?}", exit.code));
        }
    }
    // A task forgets its oldest attempts.
    let is_whole = task.attempts.len() < ATTEMPTS_KEPT;
    let oldest = if is_whole { 0 } else { task.attempts[0].token };
    let is_listed = |token: Token| token.0 < oldest || task.attempts.iter().any(|attempt| attempt.token == token.0);
    if let Some((token, _)) = ends.iter().find(|(token, _)| !is_listed(*token)) {
        return Some(format!("attempt {token} ran, and is not listed"));
    }
    // An instance's failures count only while they are close together.
    if task.instance.is_some() {
        return None;
    }
    // The attempt that a stop has ended counts as neither.
    let counted = &task.attempts[..task.attempts.len().saturating_sub(usize::from(task.stop_wanted))];
    let failed = |attempts: &[Attempt]| attempts.iter().filter(|attempt| has_failed(attempt)).count() as u32;
    if task.failures < failed(counted) || is_whole && task.failures > failed(&task.attempts) {
        return Some(format!("{} failures are counted", task.failures));
    }
    // Losses that are far apart count less.
    if is_whole && task.losses as usize > task.attempts.iter().filter(|attempt| was_lost(attempt)).count() {
        return Some(format!("{} losses are counted", task.losses));
    }
    forbidden_repeat(task)
}

/// Finds an attempt that should have been the task's last, by what its submission allows.
fn forbidden_repeat(task: &Task) -> Option<String> {
    let (_, earlier) = task.attempts.split_last()?;
    let no_rerun = task.options.as_ref().is_some_and(|options| options.no_rerun);
    let mut retries_left = task.spec.as_ref().map_or(0, |spec| spec.retries);
    for attempt in earlier {
        let reason = attempt.exit.as_ref().map(|exit| exit.reason());
        if has_failed(attempt) && retries_left > 0 {
            retries_left -= 1;
        } else if has_failed(attempt) || reason == Some(Reason::Exited) || no_rerun {
            return Some(format!("attempt {} ended as {reason:?}, and another followed", attempt.token));
        }
    }
    None
}

fn wrong_end(submission: &Submission, task: &Task, ledger: &Ledger) -> Option<&'static str> {
    let Submission { spec, stopped, .. } = submission;
    let code: i32 = spec.command[2].parse().expect("written by the workload");
    let ran = ledger.ended_with(TaskId(task.id), 0) > 0;
    let no_rerun = task.options.as_ref().is_some_and(|options| options.no_rerun);
    let last = task.attempts.last().and_then(|attempt| attempt.exit.as_ref()).map(|exit| exit.reason());
    let is_only_run_lost = no_rerun && matches!(last, Some(Reason::Lost | Reason::LeaseEnded | Reason::Drained));
    match task.phase() {
        TaskPhase::Succeeded if code != 0 || !ran => Some("it succeeded and never did"),
        TaskPhase::Stopped if !stopped => Some("nobody wanted it stopped"),
        TaskPhase::Failed if task.failures != spec.retries + 1 => Some("it was given up too early or too late"),
        TaskPhase::Lost if is_only_run_lost => None,
        TaskPhase::Lost if task.losses <= TASK_LOSSES_MAX => Some("it was given up for lost too early"),
        TaskPhase::Succeeded | TaskPhase::Stopped | TaskPhase::Failed | TaskPhase::Lost => None,
        _ => Some("it has not ended"),
    }
}

/// Checks that any member serves the output of each task's last attempt, unless the worker or its files are gone.
/// Retries for a while, because a member may have to catch up first.
pub(crate) async fn check_output(
    client: &Client,
    tasks: &[Task],
    gone: &[NodeId],
    ledger: &Ledger,
    violations: &Violations,
) {
    let time = TimeHandle::current();
    for task in tasks {
        let Some(attempt) = task.attempts.last() else { continue };
        let ran = ledger.has_begun(Token(attempt.token));
        // A worker keeps the output of its most recent attempts only.
        let later = ledger.began_after(Token(attempt.token));
        if gone.contains(&NodeId(attempt.worker)) || !ran || later >= OUTPUTS_KEPT {
            continue;
        }
        let request = OutputRequest { task: task.id, token: attempt.token, follow: true, ..OutputRequest::default() };
        let printed = ledger.bank().printed(Token(attempt.token));
        let expected = format!("attempt {} of task {}\n{printed}", attempt.token, task.id);
        let deadline = time.now_instant() + WORKER_LEASE * 2;
        let mut last = Err(ClientError::Unavailable("nobody answered".into()));
        while time.now_instant() < deadline {
            let left = deadline - time.now_instant();
            let Ok(read) = timeout(left, output(client, request)).await else { break };
            last = read;
            match last {
                Err(ClientError::Unavailable(_)) => sleep(Duration::from_millis(500)).await,
                _ => break,
            }
        }
        // A job forgets its hook when the next one begins, and its tasks when it is removed.
        let is_forgotten = async || client.get_task(By::Id(task.id)).await.is_ok_and(|reply| reply.found.is_none());
        if last.as_ref() != Ok(&expected) && (task.job.is_empty() || !is_forgotten().await) {
            violations.add("output can be had", format!("{last:?} instead of {expected:?}: {task:?}"));
        }
    }
}

/// All of an attempt's output.
async fn output(client: &Client, request: OutputRequest) -> Result<String, ClientError> {
    let mut pieces = client.output(request).await?;
    let mut text = Vec::new();
    let broken = |status: Status| match status.code() {
        Code::NotFound => ClientError::Invalid(status.to_string()),
        _ => ClientError::Unavailable(status.to_string()),
    };
    while let Some(piece) = pieces.message().await.map_err(broken)? {
        text.extend(piece.records.iter().flat_map(|record| record.data.to_vec()));
        if piece.ended {
            return Ok(String::from_utf8_lossy(&text).into_owned());
        }
    }
    Err(ClientError::Unavailable("it was cut short".into()))
}

#[cfg(test)]
mod tests {
    use cairn_model::proto::v1::Exit;

    use super::*;

    fn attempt(token: u64, assigned_ms: u64, ended_ms: u64, reason: Reason) -> Attempt {
        let exit = Some(Exit { reason: reason.into(), code: Some(1), ..Exit::default() });
        Attempt { token, assigned_ms, ended_ms, exit, ..Attempt::default() }
    }

    #[test]
    fn each_pause_after_a_failure_is_twice_as_long() {
        let (failed, drained) = (Reason::Exited, Reason::Drained);
        let of = |task: &Task| too_early(task, has_failed, task.failures);
        let task = |failures, not_before_ms, attempts| Task { failures, not_before_ms, attempts, ..Task::default() };
        let third = |assigned_ms| {
            let last = attempt(9, assigned_ms, assigned_ms + 5, failed);
            let all = vec![
                attempt(1, 0, 10, failed),
                attempt(2, 1_010, 1_020, drained),
                attempt(3, 1_020, 1_030, failed),
                last,
            ];
            task(3, assigned_ms + 4_005, all)
        };
        assert_eq!(of(&third(3_030)), None);
        assert_eq!(of(&third(3_029)), Some(9));
        let first = vec![attempt(1, 0, 10, failed), attempt(2, 1_009, 2_000, drained)];
        assert_eq!(of(&task(1, 1_010, first)), Some(2));
        // It ended by itself just before it was stopped, and does not count.
        let stopped = vec![attempt(1, 0, 10, drained), attempt(2, 20, 30, failed)];
        assert_eq!(of(&task(0, 0, stopped)), None);
        let later = vec![attempt(1, 0, 10, failed), attempt(2, 1_010, 1_020, failed)];
        assert_eq!(of(&task(1, 1_010, later)), None);
    }
    #[test]
    fn each_pause_after_a_loss_but_the_first_is_twice_as_long() {
        let (lost, drained) = (Reason::Lost, Reason::Drained);
        let of = |third: u64, fourth: u64| {
            let all = vec![
                attempt(1, 0, 10, lost),
                attempt(2, 10, 20, lost),
                attempt(3, third, third + 10, drained),
                attempt(4, third + 10, third + 20, lost),
                attempt(5, fourth, fourth + 10, drained),
            ];
            too_early(&Task { losses: 3, attempts: all, ..Task::default() }, was_lost, 2)
        };
        assert_eq!(of(1_020, 3_040), None);
        assert_eq!(of(1_019, 3_040), Some(3));
        assert_eq!(of(1_020, 3_039), Some(5));
    }
}
