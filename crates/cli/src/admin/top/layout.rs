//! The lines of `cairn top`.

use cairn_model::ids::ClusterId;
use cairn_model::proto::v1::{Member, Traffic, Worker};
use cairn_model::rules::member::is_server;
use cairn_model::rules::scheduling::title;

use super::Sort;
use super::frame::{Frame, Used};
use crate::admin::status;
use crate::admin::worker::shown_status;
use crate::output::columns;
use crate::units::bytes_text;

/// The parameters of an SGR escape sequence, and the text.
type Line = (&'static str, String);

const NORMAL: &str = "0";
const BOLD: &str = "1";
pub(super) const RED: &str = "1;31";
const GREEN: &str = "1;32";

/// The second line is the verdict. With a `screen` of rows and columns, the sections share its height.
pub(super) fn lines(frame: &Frame, sort: Sort, screen: Option<(usize, usize)>) -> Vec<Line> {
    let Frame { overview, status, .. } = frame;
    let (height, width) = screen.unwrap_or((usize::MAX, usize::MAX));
    let keys = if screen.is_some() { "  (c, m: sort; q: quit)" } else { "" };
    let cluster = ClusterId(status.cluster_id).hex();
    let mut lines = vec![
        (NORMAL, format!("cluster {cluster}  term {}  seen by member {}{keys}", status.term, status.id)),
        (if overview.problems.is_empty() { GREEN } else { RED }, status::verdict(overview)),
    ];
    let problems =
        overview.problems.iter().flat_map(|it| wrap(&format!("{}: {}", status::severity(it), it.text), width));
    lines.extend(cut(problems.collect(), height / 3));
    let counts: Vec<_> = overview.tallies.iter().map(|it| format!("{}s {}", it.subject, it.count)).collect();
    lines.extend([(NORMAL, String::new()), (NORMAL, counts.join("  "))]);
    let members = status.members.iter().flat_map(|row| &row.member).filter(|member| is_server(member));
    let members = members.map(|member| member_row(frame, member)).collect();
    lines.extend(table(&["MEMBER", "ADDRESS", "ROLE", "WRITES/S", "READS/S", "DISK FREE"], members));
    let callers = overview.callers.iter().filter(|it| it.load >= 0.01 || it.waiting > 0);
    let callers = callers.map(|it| vec![it.name.clone(), format!("{:.0}%", it.load * 100.0), it.waiting.to_string()]);
    lines.extend(table(&["CALLER", "WRITE LOAD", "WAITING"], callers.collect()));
    let workers = frame.workers.iter().map(|worker| worker_row(frame, worker)).collect();
    let workers = table(&["WORKER", "STATUS", "CPU RESERVED", "USED", "MEMORY RESERVED", "USED"], workers);
    lines.extend(cut(workers, height.saturating_sub(lines.len()) / 2));
    let tasks = table(&["TASK", "WORKER", "CPU", "MEMORY", "NAME"], task_rows(frame, sort));
    lines.extend(cut(tasks, height.saturating_sub(lines.len())));
    lines.into_iter().map(|(style, text)| (style, plain(&text))).collect()
}

/// A text that cannot control the terminal.
pub(super) fn plain(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Breaks a text between words into at most two lines, and marks a cut.
fn wrap(text: &str, width: usize) -> Vec<Line> {
    let Some((end, _)) = text.char_indices().nth(width) else { return vec![(NORMAL, text.into())] };
    let (first, rest) = text.split_at(text[..end].rfind(' ').unwrap_or(end));
    let shown: String = rest.chars().take(width.saturating_sub(2)).collect();
    let mark = if shown.len() < rest.len() { "…" } else { "" };
    vec![(NORMAL, first.into()), (NORMAL, format!(" {shown}{mark}"))]
}

fn cut(mut lines: Vec<Line>, most: usize) -> Vec<Line> {
    let most = most.max(4);
    if lines.len() > most {
        let hidden = lines.drain(most - 1..).count();
        lines.push((NORMAL, format!("({hidden} more lines)")));
    }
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

pub(super) fn task_rows(frame: &Frame, sort: Sort) -> Vec<Vec<String>> {
    let rows = frame.tasks(sort).into_iter().map(|task| {
        let [cpu, memory] = used_cells(task.used);
        vec![task.id.to_string(), task.worker.to_string(), cpu, memory, task.name.into()]
    });
    rows.collect()
}

fn used_cells(used: Used) -> [String; 2] {
    [used.cpu_milli.map(|milli| format!("{milli}m")), used.memory_bytes.map(bytes_text)]
        .map(|cell| cell.unwrap_or_else(|| "-".into()))
}
