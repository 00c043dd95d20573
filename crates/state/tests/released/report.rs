//! Describes the step at which a replay differs from its recording.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use cairn_model::proto::v1::{Command, MemberChange, Reply};
use cairn_model::table::TABLES;
use prost::Message;

use crate::log::{self, Input, Log};

/// The most commands, replies or rows in one list.
const ITEMS_MAX: usize = 8;

/// Replays the log again, so that the rows before and after the step at `at` can be compared.
pub fn describe(log: &Log, at: usize) -> String {
    let mut state = log.open(Arc::default());
    for step in &log.steps[..at] {
        step.input.as_ref().unwrap().apply(&mut state).unwrap();
    }
    let step = &log.steps[at];
    let input = step.input.as_ref().unwrap();
    let (head, _) = state.reader().view().unwrap();
    let rows_before: Vec<_> = (0..TABLES.len()).map(|table| log::rows(&state, table)).collect();
    let mut expected = log::checksums(&state);
    for change in step.tables.chunks(2) {
        expected[usize::from(change[0])] = change[1];
    }

    let mut lines = vec![format!("log {}, entry {}, in format {}:", log.name, head.applied_index + 1, head.format)];
    lines.extend(describe_input(input));
    let replies = match catch_unwind(AssertUnwindSafe(|| input.apply(&mut state))) {
        Ok(Ok(replies)) => replies,
        Ok(Err(fault)) => return format!("{}\n  apply failed: {fault}", join(&lines)),
        Err(_) => return format!("{}\n  apply panicked", join(&lines)),
    };
    let differing = (0..replies.len()).filter(|number| replies[*number] != step.replies[*number]);
    for number in differing.take(ITEMS_MAX) {
        if number >= ITEMS_MAX
            && let Input::Commands(entry) = input
        {
            lines.push(format!("command {number}: {}", decoded::<Command>(&entry.commands[number])));
        }
        lines.push(format!("expected reply {number}: {}", decoded::<Reply>(&step.replies[number])));
        lines.push(format!("  actual reply {number}: {}", decoded::<Reply>(&replies[number])));
    }
    if state.digest() == step.digest {
        if replies == step.replies {
            lines.push("the difference appears only if the state restarts in the middle of the log".into());
        }
        return join(&lines);
    }

    lines.push(format!("expected digest {:016x}, actual digest {:016x}", step.digest, state.digest()));
    let actual = log::checksums(&state);
    if actual == expected {
        lines.push("the tables' checksums agree, so the head probably differs".into());
        lines.push(format!("before: {head:?}"));
        lines.push(format!(" after: {:?}", state.reader().view().unwrap().0));
    }
    for (table, before) in rows_before.iter().enumerate() {
        if actual[table] == expected[table] {
            continue;
        }
        lines.push(format!("table {:?} differs; this build made these changes to it:", TABLES[table]));
        let after = log::rows(&state, table);
        for key in before.keys().filter(|key| !after.contains_key(*key)).take(ITEMS_MAX) {
            lines.push(format!("  removed {}", key.escape_ascii()));
        }
        for (key, value) in after.iter().filter(|(key, value)| before.get(*key) != Some(value)).take(ITEMS_MAX) {
            lines.push(format!("  wrote {} = {}", key.escape_ascii(), value.escape_ascii()));
        }
    }
    join(&lines)
}

fn describe_input(input: &Input) -> Vec<String> {
    match input {
        Input::Commands(entry) => {
            let commands = entry.commands.iter().take(ITEMS_MAX).enumerate();
            commands.map(|(number, command)| format!("command {number}: {}", decoded::<Command>(command))).collect()
        }
        Input::Members(entry) => vec![decoded::<MemberChange>(&entry.change)],
        Input::Term(_) | Input::LostRow(_) | Input::Head(_) => vec![format!("{input:?}")],
    }
}

fn decoded<M: Message + Default + std::fmt::Debug>(encoded: &[u8]) -> String {
    match M::decode(encoded) {
        Ok(message) => format!("{message:?}"),
        Err(error) => format!("{error}: {}", encoded.escape_ascii()),
    }
}

/// Some commands have megabytes, so each line is cut.
fn join(lines: &[String]) -> String {
    let cut: Vec<_> = lines.iter().map(|line| format!("{line:.3000}")).collect();
    cut.join("\n  ")
}
