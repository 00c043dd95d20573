//! `cairn job plan`.

use std::collections::{BTreeMap, BTreeSet};

use cairn_jobs::change::{as_stored, effect, with_remedy};
use cairn_jobs::status::newest;
use cairn_model::proto::v1::{JobSpec, PlanJobReply, PlannedTask};
use cairn_model::rules::service::check_change;
use cairn_model::rules::task::is_ended;
use cairn_operate::job::check::{placement, unplaceable_lines, warn};
use cairn_operate::job::difference::flat;
use serde::Serialize;

use super::change::client_for;
use crate::progress::Stderr;
use crate::task::why::{self, ChoiceView};
use crate::worker_names::{Titles, titles};
use crate::{Connection, Failure, Output, output};

#[derive(Serialize)]
struct PlanView<'a> {
    name: &'a str,
    changes: Vec<ChangeView<'a>>,
    effect: &'a str,
    tasks: Vec<PlannedView<'a>>,
    unplaceable: Vec<UnplaceableView<'a>>,
}

#[derive(Serialize)]
struct ChangeView<'a> {
    key: &'a str,
    from: Option<&'a String>,
    to: Option<&'a String>,
}

#[derive(Serialize)]
struct PlannedView<'a> {
    name: &'a str,
    choice: Option<ChoiceView<'a>>,
    why: &'a str,
}

#[derive(Serialize)]
struct UnplaceableView<'a> {
    place: u32,
    why: &'a str,
}

/// Prints what would change if this specification were put.
pub(super) async fn plan(connection: &Connection, mut spec: JobSpec) -> Result<(), Failure> {
    let client = client_for(connection, &mut spec)?;
    let spec = &spec;
    let mut reply = client.get_job(&spec.name).await?;
    cairn_jobs::change::assume_password(&mut reply, spec);
    let spec = &as_stored(spec.clone(), &reply);
    let before = reply.job.is_some().then(|| newest(&reply));
    let (mut old, mut new) = (before.as_ref().map(flat).unwrap_or_default(), flat(spec));
    let paths: BTreeSet<String> = old.keys().chain(new.keys()).cloned().collect();
    let changes: Vec<_> = paths.iter().filter(|path| old.get(*path) != new.get(*path)).collect();
    for shown in [&mut old, &mut new].into_iter().filter_map(|side| side.get_mut("backup.repository")) {
        *shown = cairn_model::rules::repository::address::redacted(shown);
    }
    if let Some(before) = &before {
        let is_live = reply.instances.iter().any(|task| !is_ended(task));
        check_change(before, spec, is_live).map_err(|reject| Failure::Refused(reject.to_string()))?;
    }
    warn(&client, &Stderr, spec, &reply).await?;
    let placed = placement(&client, spec).await?;
    if let Some(placed) = placed.as_ref().filter(|placed| !placed.refusal.is_empty()) {
        return Err(Failure::Refused(with_remedy(placed.refusal.clone())));
    }
    let effect = effect(before.as_ref(), spec, &reply, placed.as_ref());
    let PlanJobReply { unplaceable, tasks, .. } = placed.unwrap_or_default();
    match connection.output {
        Output::Json => {
            let changes = changes.iter().map(|&key| ChangeView { key, from: old.get(key), to: new.get(key) });
            let tasks = tasks.iter().map(|it| PlannedView {
                name: &it.name,
                choice: it.choice.as_ref().map(ChoiceView::new),
                why: &it.why,
            });
            output::json(&PlanView {
                name: &spec.name,
                changes: changes.collect(),
                effect: &effect,
                tasks: tasks.collect(),
                unplaceable: unplaceable.iter().map(|it| UnplaceableView { place: it.place, why: &it.why }).collect(),
            });
        }
        output => {
            let text = |side: &BTreeMap<String, String>, path: &String| {
                side.get(path).map_or("-".into(), |text| shortened(text, output))
            };
            let row = |path: &&String| vec![(*path).clone(), text(&old, path), text(&new, path)];
            let rows: Vec<_> = changes.iter().map(row).collect();
            if !rows.is_empty() {
                output::table(output, &["KEY", "NOW", "THEN"], &rows);
            }
            if output == Output::Table {
                say!("{effect}");
                print_tasks(&tasks, &titles(&client, output).await);
            }
            let steps =
                tasks.iter().filter(|it| !it.why.is_empty()).map(|it| format!("{} would wait: {}", it.name, it.why));
            for line in unplaceable_lines(&spec.name, &unplaceable).into_iter().chain(steps) {
                if output == Output::Table { say!("{line}") } else { tell!("{line}") }
            }
        }
    }
    Ok(())
}

/// Prints where the first tasks would go, each with its runners-up, and all victims.
fn print_tasks(tasks: &[PlannedTask], title: Titles<'_>) {
    const SHOWN: usize = 10;
    const RUNNERS_UP: usize = 2;
    let placed: Vec<_> = tasks.iter().filter_map(|task| Some((&task.name, task.choice.as_ref()?))).collect();
    let mut rows = Vec::new();
    for (name, choice) in placed.iter().take(SHOWN) {
        for (at, candidate) in choice.candidates.iter().take(1 + RUNNERS_UP).enumerate() {
            let start = [if at == 0 { name } else { "  runner-up" }.to_owned(), title(candidate.worker)];
            rows.push(start.into_iter().chain(why::scores(candidate)).collect::<Vec<_>>());
        }
    }
    if !rows.is_empty() {
        output::table(Output::Table, &["TASK", "WORKER"].into_iter().chain(why::SCORES).collect::<Vec<_>>(), &rows);
    }
    if placed.len() > SHOWN {
        say!("and {} more; -o json shows all", placed.len() - SHOWN);
    }
    for (name, choice) in placed.iter().filter(|(_, choice)| choice.claimed_on > 0) {
        match &choice.victims[..] {
            [] => say!(
                "{name} would go to worker {}, when the tasks that are stopping there have ended",
                title(choice.claimed_on)
            ),
            victims => {
                say!(
                    "{name} would go to worker {}, and preempt {}",
                    title(choice.claimed_on),
                    why::victims_text(victims)
                )
            }
        }
    }
}

/// Shortens long values, such as templates, to fit a table.
fn shortened(text: &str, output: Output) -> String {
    const CHARS: usize = 160;
    match text.char_indices().nth(CHARS).filter(|_| output == Output::Table) {
        Some((at, _)) => format!("{}… ({} bytes)", &text[..at], text.len()),
        None => text.into(),
    }
}
