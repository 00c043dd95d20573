//! The lines of `cairn top`.

use std::collections::BTreeMap;

use cairn_model::ids::ClusterId;
use cairn_model::proto::v1::{Member, Traffic, Worker, WorkerStatus};
use cairn_model::rules::member::is_server;
use cairn_model::rules::scheduling::title;

use super::Sort;
use super::frame::{Frame, Used};
use crate::admin::problems;
use crate::admin::worker::shown_status;
use crate::output::columns;
use crate::units::bytes_text;

/// The parameters of an SGR escape sequence, and the text.
type Line = (&'static str, String);

const NORMAL: &str = "0";
const BOLD: &str = "1";
pub(super) const RED: &str = "1;31";
const GREEN: &str = "1;32";
pub(super) const REVERSED: &str = "7";

/// The lines that do not scroll. The last of them is the verdict.
pub(super) const FIXED_LINES: usize = 2;

/// All lines, the worst first: problems, then members and workers, then tasks. Problems are wrapped at `width`.
pub(super) fn lines(frame: &Frame, sort: Sort, width: usize) -> Vec<Line> {
    let Frame { overview, status, .. } = frame;
    let cluster = ClusterId(status.cluster_id).hex();
    let mut lines = vec![
        (NORMAL, format!("cluster {cluster}  term {}  seen by member {}", status.term, status.id)),
        (if overview.problems.is_empty() { GREEN } else { RED }, problems::verdict(overview)),
    ];
    for problem in &overview.problems {
        for (at, line) in problems::lines(problem).iter().enumerate() {
            lines.extend(wrap(line, width).into_iter().map(|part| (if at == 0 { BOLD } else { NORMAL }, part)));
        }
    }
    let counts: Vec<_> = overview.tallies.iter().map(|it| format!("{}s {}", it.subject, it.count)).collect();
    lines.extend([(NORMAL, String::new()), (NORMAL, counts.join("  "))]);
    let members = status.members.iter().flat_map(|row| &row.member).filter(|member| is_server(member));
    let members = members.map(|member| member_row(frame, member)).collect();
    lines.extend(table(&["MEMBER", "ADDRESS", "ROLE", "WRITES/S", "READS/S", "DISK FREE"], members));
    let callers = overview.callers.iter().filter(|it| it.load >= 0.01 || it.waiting > 0);
    let callers = callers.map(|it| vec![it.name.clone(), format!("{:.0}%", it.load * 100.0), it.waiting.to_string()]);
    lines.extend(table(&["CALLER", "WRITE LOAD", "WAITING"], callers.collect()));
    let mut workers = Vec::from_iter(&frame.workers);
    workers.sort_by_key(|worker| worker.status() == WorkerStatus::Online && !worker.is_disk_full);
    let workers = workers.into_iter().map(|worker| worker_row(frame, worker)).collect();
    lines.extend(table(&["WORKER", "STATUS", "CPU RESERVED", "USED", "MEMORY RESERVED", "USED"], workers));
    let titles = BTreeMap::from_iter(frame.workers.iter().map(|worker| (worker.id, title(worker))));
    lines.extend(table(&["TASK", "WORKER", "CPU", "MEMORY", "NAME"], task_rows(frame, sort, &titles)));
    lines.into_iter().map(|(style, text)| (style, plain(&text))).collect()
}

/// A text that cannot control the terminal.
pub(super) fn plain(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Breaks a text between words. Its further lines are indented more than its first.
fn wrap(text: &str, width: usize) -> Vec<String> {
    let indent = " ".repeat((text.len() - text.trim_start().len() + 4).min(width / 2));
    let mut lines = Vec::new();
    let mut rest = text.to_owned();
    while let Some((end, _)) = rest.char_indices().nth(width) {
        let end = rest[..end].rfind(' ').filter(|space| *space > indent.len()).unwrap_or(end);
        lines.push(rest[..end].to_owned());
        rest = format!("{indent}{}", rest[end..].trim_start());
    }
    lines.push(rest);
    lines
}

fn table(head: &[&str], rows: Vec<Vec<String>>) -> Vec<Line> {
    let styles = [NORMAL, BOLD].into_iter().chain(std::iter::repeat(NORMAL));
    styles.zip([String::new()].into_iter().chain(columns(head, &rows))).filter(|_| !rows.is_empty()).collect()
}

fn member_row(frame: &Frame, member: &Member) -> Vec<String> {
    let report = frame.overview.reports.iter().find(|it| it.status.as_ref().is_some_and(|own| own.id == member.id));
    let sample = report.and_then(|report| report.samples.last().copied()).unwrap_or_default();
    let rate = |traffic: Option<Traffic>| traffic.map_or("-".into(), |it| format!("{:.0}", it.per_second));
    vec![
        member.id.to_string(),
        member.address.clone(),
        report.and_then(|report| report.status.as_ref()).map_or("no answer".into(), |own| own.role.clone()),
        rate(sample.writes),
        rate(sample.reads),
        report.map_or("-".into(), |report| bytes_text(report.disk_free_bytes)),
    ]
}

fn worker_row(frame: &Frame, worker: &Worker) -> Vec<String> {
    let (has, reserved) = (worker.capacity.unwrap_or_default(), worker.used.unwrap_or_default());
    let [cpu, memory] = used_cells(frame.used_by(worker.id));
    vec![
        title(worker),
        shown_status(worker).into(),
        format!("{}m of {}m", reserved.cpu_milli, has.cpu_milli),
        cpu,
        format!("{} of {}", bytes_text(reserved.memory_bytes), bytes_text(has.memory_bytes)),
        memory,
    ]
}

/// A worker without a title is shown by its id.
pub(super) fn task_rows(frame: &Frame, sort: Sort, titles: &BTreeMap<u64, String>) -> Vec<Vec<String>> {
    let rows = frame.tasks(sort).into_iter().map(|task| {
        let [cpu, memory] = used_cells(task.used);
        let worker = titles.get(&task.worker).cloned().unwrap_or_else(|| task.worker.to_string());
        vec![task.id.to_string(), worker, cpu, memory, task.name.into()]
    });
    rows.collect()
}

fn used_cells(used: Used) -> [String; 2] {
    [used.cpu_milli.map(|milli| format!("{milli}m")), used.memory_bytes.map(bytes_text)]
        .map(|cell| cell.unwrap_or_else(|| "-".into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrapped_text_fits_and_loses_no_letter() {
        let text = format!("  remedy: bring it back: {} é é", "é".repeat(100));
        for width in [1, 2, 7, 20, 80] {
            let lines = wrap(&text, width);
            assert!(lines.iter().all(|line| line.chars().count() <= width), "{lines:?}");
            assert_eq!(lines.concat().replace(' ', ""), text.replace(' ', ""));
        }
    }
}
