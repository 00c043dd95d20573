//! Prints runs and their journals.

use cairn_model::proto::v1::invocation::Stage;
use cairn_model::proto::v1::run_entry::Kind;
use cairn_model::proto::v1::{GetRunReply, Run, RunEntry, RunState, WorkflowRow};
use cairn_model::rules::workflow::object::is_deployed;
use cairn_model::rules::workflow::{Bounds, is_ended, state_name};
use cairn_sdk::workflow::{describe, history};
use serde::Serialize;
use serde_json::Value;

use crate::units::{bytes_text, time_text};
use crate::{Output, output};

/// Programs read the other outputs, and know only the states themselves.
fn state(output: Output, run: &Run) -> String {
    if output == Output::Table && describe::is_failing(run) { "failing".into() } else { state_name(run.state()).into() }
}

fn time(at_ms: u64) -> String {
    if at_ms == 0 { String::new() } else { time_text(at_ms) }
}

/// What a run waits for, with the end of its next sleep.
fn waits(run: &Run) -> String {
    let what = describe::waits(run);
    match run.timers.iter().map(|timer| timer.due_ms).min() {
        Some(due) if run.invocation.as_ref().is_some_and(|it| it.stage() == Stage::Delayed) => {
            format!("{what}, {}", time_text(due))
        }
        Some(due) if run.idle && !what.is_empty() && what == run.waits_for => {
            format!("{what} until {}", time_text(due))
        }
        _ => what,
    }
}

#[derive(Serialize)]
struct RunView {
    /// The SDK's document of a run, which the REST API serves too.
    #[serde(flatten)]
    run: Value,
    /// Replaces the SDK's key of this name with a text that has the local time.
    waits_for: String,
}

impl RunView {
    fn new(run: &Run) -> Self {
        Self { run: describe::run_json(run), waits_for: waits(run) }
    }
}

#[derive(Serialize)]
struct StatusView<'a> {
    #[serde(flatten)]
    run: RunView,
    host: &'a str,
    error: &'a str,
}

fn fields(output: Output, rows: impl IntoIterator<Item = (&'static str, String)>) {
    for (name, value) in rows.into_iter().filter(|(_, value)| !value.is_empty()) {
        match output {
            Output::Simple => output::simple(&[name, &*value]),
            _ => say!("{name:<10}  {}", output::printable(value.as_bytes())),
        }
    }
}

/// `error` is that of the run's end.
pub(super) fn status(output: Output, found: &GetRunReply, error: &str) {
    let Some(run) = &found.run else { return };
    if output == Output::Json {
        return output::json(&StatusView { run: RunView::new(run), host: &found.host, error });
    }
    let failing = run.pending.iter().filter(|pending| pending.attempts > 0).take(10).map(|step| {
        let (name, attempts, next) = (&step.name, step.attempts, time(step.retry_at_ms));
        ("failing", format!("step {name:?}: attempt {attempts} has failed; the next is due at {next}"))
    });
    let failures = run.invocation.as_ref().map_or(0, |it| it.failures);
    let is_cancelling = run.cancelled && !is_ended(run);
    let fails = is_deployed(run) && !(run.trouble.is_empty() && run.blocked.is_empty());
    let force = if fails { ", and may never see it; to end the run at once: cancel --force" } else { "" };
    let set_aside = format!("{} of its signals did not decode; its history has them", run.signals_set_aside);
    let unread = run.unread_signals.iter().map(|signals| {
        let fate = if is_ended(run) { "never taken" } else { "not taken yet" };
        ("unread", format!("{} of the signal {:?}, {fate} by its handler", signals.count, signals.name))
    });
    let rows = [
        ("run", format!("{}/{}", run.workflow, run.id)),
        ("state", state(output, run)),
        (
            "cancel",
            if is_cancelling { format!("requested; its handler has not ended yet{force}") } else { String::new() },
        ),
        ("handler", run.invocation.as_ref().map(|it| it.handler.clone()).unwrap_or_default()),
        ("invocation", describe::invocation_id(run)),
        (if is_deployed(run) { "deployment" } else { "version" }, run.version.to_string()),
        ("host", found.host.clone()),
        ("started", time(run.started_at_ms)),
        ("ended", time(run.ended_at_ms)),
        ("waits for", waits(run)),
        (
            "since",
            if waits(run).is_empty() || run.waits_since_ms == 0 { String::new() } else { time(run.waits_since_ms) },
        ),
        ("last error", if run.state() == RunState::Failed { error.into() } else { run.trouble.clone() }),
        ("attempts", if failures > 0 { format!("{failures} in a row failed") } else { String::new() }),
        ("set aside", if run.signals_set_aside > 0 { set_aside } else { String::new() }),
        ("signals", if run.are_signals_closed && !is_ended(run) { "closed".into() } else { String::new() }),
        ("journal", format!("{} entries, {}B", run.entries, bytes_text(run.bytes))),
    ];
    fields(output, rows.into_iter().chain(failing).chain(unread));
    if let Some(it) = run.invocation.as_ref().filter(|it| output == Output::Table && !it.stack_trace.is_empty()) {
        say!("\nThe stack trace of its last failed attempt:");
        it.stack_trace.lines().for_each(|line| say!("  {}", output::printable(line.replace('\t', "    ").as_bytes())));
    }
    let most = Bounds::of_hosted(run);
    if !is_deployed(run) && (run.entries >= most.entries / 10 * 9 || run.bytes >= most.bytes / 10 * 9) {
        say!("\nIts journal is nearly full: have its code use run.restart(input) before it is stuck.");
    }
    if run.state() == RunState::Stuck {
        let name = format!("{}/{}", run.workflow, run.id);
        let name = shlex::try_quote(&name).unwrap_or_default();
        let when = if run.is_paused { "To resume it" } else { "After a fix or a rollback" };
        say!("\n{when}: cairn workflow retry {name}\nTo give it up: cairn workflow cancel --force {name}");
    }
}

pub(super) fn settings(output: Output, row: &WorkflowRow) {
    if output == Output::Json {
        return output::json(&describe::workflow_json(row));
    }
    let ms = describe::retention_ms(row);
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s")];
    let (size, unit) = units.into_iter().find(|(size, _)| ms.is_multiple_of(*size)).unwrap_or((1, "ms"));
    let rows = [
        ("workflow", row.name.clone()),
        ("max runs", if row.max_runs == 0 { "off".into() } else { row.max_runs.to_string() }),
        ("retention", format!("{}{unit}", ms / size)),
        ("under way", row.admitted.to_string()),
        ("queued", row.queued.to_string()),
    ];
    fields(output, rows);
}

pub(super) fn history(output: Output, entries: &[RunEntry]) {
    if output == Output::Json {
        return output::json_list(entries.iter().map(history::to_json));
    }
    let row = |entry: &RunEntry| {
        let result = match (&*entry.error, entry.kind()) {
            ("", Kind::Change | Kind::Command | Kind::Sleep | Kind::Cancel) => String::new(),
            ("", _) => String::from_utf8_lossy(&entry.value).into_owned(),
            (error, _) => format!("error: {error}"),
        };
        let tries = if entry.attempts > 1 { entry.attempts.to_string() } else { String::new() };
        let mut kind = history::to_json(entry)["kind"].as_str().unwrap_or_default().to_owned();
        if entry.is_unread && output == Output::Table {
            kind += ", unread";
        }
        let call = if entry.call > 0 { entry.call.to_string() } else { String::new() };
        // The columns of `-o simple` are promised.
        let call = (output == Output::Table).then_some(call);
        call.into_iter().chain([time(entry.at_ms), kind, entry.name.clone(), tries, result]).collect()
    };
    let head = &["CALL", "TIME", "WHAT", "NAME", "TRIES", "RESULT"][usize::from(output != Output::Table)..];
    output::table(output, head, &entries.iter().map(row).collect::<Vec<Vec<String>>>());
}

pub(super) fn list(output: Output, runs: &[Run]) {
    if output == Output::Json {
        return output::json_list(runs.iter().map(RunView::new));
    }
    let row = |run: &Run| {
        let what = if run.state() == RunState::Stuck { run.trouble.clone() } else { waits(run) };
        let name = format!("{}/{}", run.workflow, run.id);
        vec![name, state(output, run), run.version.to_string(), time(run.started_at_ms), what]
    };
    let rows: Vec<_> = runs.iter().map(row).collect();
    output::table(output, &["RUN", "STATE", "VERSION", "STARTED", "WAITS FOR"], &rows);
}
