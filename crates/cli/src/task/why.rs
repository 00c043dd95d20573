//! `cairn task why`, and how it and `cairn job plan` show the scheduler's choice.

use cairn_model::problems::exit_text;
use cairn_model::proto::v1::{Candidate, Choice, GetTaskReply, Task, TaskPhase, Victim, WorkerAnswer};
use cairn_model::rules::task::current;
use serde::Serialize;

use super::{name, phase_name, phase_text};
use crate::worker_names::Titles;
use crate::{Output, output};

/// The columns of [`scores`].
pub(crate) const SCORES: [&str; 5] = ["IN ZONE", "PREFERENCE", "ON WORKER", "ENDED THERE", "STRATEGY"];

pub(crate) fn scores(candidate: &Candidate) -> [String; 5] {
    let Candidate { in_zone, preference, on_worker, ended, strategy, .. } = candidate;
    [in_zone.to_string(), preference.to_string(), on_worker.to_string(), ended.to_string(), strategy.clone()]
}

/// The worker that a task gets, if any.
pub(crate) fn chosen(choice: &Choice) -> Option<u64> {
    choice.candidates.first().map(|best| best.worker).or((choice.claimed_on > 0).then_some(choice.claimed_on))
}

pub(crate) fn victims_text(victims: &[Victim]) -> String {
    let one = |Victim { name, priority, .. }: &Victim| {
        format!("{} (priority {priority})", if name.is_empty() { "a task of another namespace" } else { name })
    };
    victims.iter().map(one).collect::<Vec<_>>().join(", ")
}

#[derive(Serialize)]
pub(crate) struct ChoiceView<'a> {
    worker: Option<u64>,
    candidates: Vec<CandidateView<'a>>,
    victims: Vec<VictimView<'a>>,
    note: Option<&'a str>,
}

#[derive(Serialize)]
struct CandidateView<'a> {
    worker: u64,
    holds_room: bool,
    in_zone: u32,
    preference: i32,
    on_worker: u32,
    ended_there: u32,
    strategy: &'a str,
}

/// A task of another namespace has neither `task` nor `name`.
#[derive(Serialize)]
struct VictimView<'a> {
    task: Option<u64>,
    name: Option<&'a str>,
    priority: i32,
}

impl<'a> ChoiceView<'a> {
    pub(crate) fn new(choice: &'a Choice) -> Self {
        let candidate = |it: &'a Candidate| CandidateView {
            worker: it.worker,
            holds_room: it.is_reserved,
            in_zone: it.in_zone,
            preference: it.preference,
            on_worker: it.on_worker,
            ended_there: it.ended,
            strategy: &it.strategy,
        };
        let victim = |it: &'a Victim| {
            let is_visible = it.task > 0;
            VictimView {
                task: is_visible.then_some(it.task),
                name: is_visible.then_some(&it.name),
                priority: it.priority,
            }
        };
        Self {
            worker: chosen(choice),
            candidates: choice.candidates.iter().map(candidate).collect(),
            victims: choice.victims.iter().map(victim).collect(),
            note: output::non_empty(&choice.note),
        }
    }
}

#[derive(Serialize)]
struct WhyView<'a> {
    task: &'a str,
    phase: &'static str,
    waiting_for: &'a str,
    last_end: Option<String>,
    trouble: Option<&'a str>,
    preempted_by: Option<u64>,
    workers: Vec<AnswerView<'a>>,
    choice: Option<ChoiceView<'a>>,
}

#[derive(Serialize)]
struct AnswerView<'a> {
    worker: u64,
    lacks: &'a str,
    help: &'a str,
}

/// Prints why a task waits, or how its worker compares with the others.
pub(super) fn print(output: Output, task: &Task, reply: &GetTaskReply, title: Titles<'_>) {
    let GetTaskReply { waiting_for, workers, choice, .. } = reply;
    let trouble = task.instance.as_ref().map(|instance| &*instance.trouble).filter(|trouble| !trouble.is_empty());
    let last = task.attempts.iter().rev().find_map(|attempt| attempt.exit.as_ref()).map(exit_text);
    if output == Output::Json {
        let workers = workers.iter().map(|it| AnswerView { worker: it.worker, lacks: &it.lacks, help: &it.help });
        return output::json(&WhyView {
            task: name(task),
            phase: phase_name(task.phase()),
            waiting_for,
            last_end: last,
            trouble,
            preempted_by: (task.preempted_by > 0).then_some(task.preempted_by),
            workers: workers.collect(),
            choice: choice.as_ref().map(ChoiceView::new),
        });
    }
    if output == Output::Table {
        match (task.phase(), current(task)) {
            (TaskPhase::Pending, _) if waiting_for.is_empty() => say!("task {} is about to be placed", name(task)),
            (TaskPhase::Pending | TaskPhase::Assigned, _) if !waiting_for.is_empty() => {
                say!("task {} waits: {waiting_for}", name(task))
            }
            (_, Some(attempt)) if task.instance.as_ref().is_some_and(|instance| instance.silent) => {
                say!(
                    "task {} is on worker {}, which is unreachable; see: cairn worker list",
                    name(task),
                    title(attempt.worker)
                );
            }
            (_, Some(attempt)) => {
                say!("task {} is {} on worker {}", name(task), phase_text(task), title(attempt.worker))
            }
            (_, None) => say!("task {} has ended: {}", name(task), phase_text(task)),
        }
        if task.preempted_by > 0 {
            say!("it is preempted by task {}, and will be pending again", task.preempted_by);
        }
        if let Some(last) = last {
            say!("its last attempt: {last}");
        }
        if let Some(trouble) = trouble {
            say!("its last check that failed: {trouble}");
        }
        choice.iter().for_each(|choice| print_choice(task, choice, title));
    }
    let text = |text: &str, none: &str| if text.is_empty() { none.to_owned() } else { text.to_owned() };
    let row = |one: &WorkerAnswer| vec![title(one.worker), text(&one.lacks, "can take it"), text(&one.help, "-")];
    if !workers.is_empty() {
        if output == Output::Table && choice.as_ref().is_some_and(|choice| !choice.candidates.is_empty()) {
            say!("");
        }
        output::table(output, &["WORKER", "WHY NOT", "WHAT WOULD HELP"], &workers.iter().map(row).collect::<Vec<_>>());
    }
}

fn print_choice(task: &Task, choice: &Choice, title: Titles<'_>) {
    if !choice.victims.is_empty() {
        let verb = if task.claimed_on > 0 { "preempts" } else { "would preempt" };
        say!("on worker {} it {verb} {}", title(choice.claimed_on), victims_text(&choice.victims));
    }
    if !choice.note.is_empty() {
        say!("{}", choice.note);
    }
    let first = if current(task).is_some() { "its worker" } else { "best" };
    let row = |(at, candidate): (usize, &Candidate)| {
        let rank = if at == 0 { first } else { "runner-up" };
        let rank = if candidate.is_reserved { format!("{rank}, holds its room") } else { rank.into() };
        [title(candidate.worker), rank].into_iter().chain(scores(candidate)).collect::<Vec<_>>()
    };
    if !choice.candidates.is_empty() {
        let head: Vec<&str> = ["WORKER", "RANK NOW"].into_iter().chain(SCORES).collect();
        output::table(Output::Table, &head, &choice.candidates.iter().enumerate().map(row).collect::<Vec<_>>());
    }
}
