//! Output formats: tables, JSON documents and rows for scripts.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::sync::OnceLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
pub(crate) use cairn_jobs::progress::one_line;
use cairn_model::ids::{ClusterId, NodeId};
use cairn_model::proto::v1::MemberStatus;
use cairn_model::proto::v1::{Member, MemberRole, StatusReply};
use cairn_model::rules::format;
use cairn_model::rules::member::is_server;
use clap::ValueEnum;
use serde::Serialize;
use serde_json::{Value, json};

use crate::units::bytes_text;

/// The format of the output.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Output {
    /// Table with a heading
    Table,
    /// One JSON document, or one per line while a command goes on; bytes that are not UTF-8 are {"base64": …}
    Json,
    /// Rows without a heading, for `cut` and `while read`: columns are separated by tabs; within one, a tab is \t, a newline \n and a backslash \\
    Simple,
}

/// The first error from writing to standard output.
static UNPRINTED: OnceLock<std::io::Error> = OnceLock::new();

/// Writes bytes to standard output. A failure is recorded, and [`status`] reports it when the command ends. Commands
/// that only stream output check [`unprinted`] to stop early.
pub fn print(bytes: &[u8]) {
    let mut out = std::io::stdout().lock();
    if let Err(error) = out.write_all(bytes).and_then(|()| out.flush()) {
        // Keep the first error, which is the most informative.
        let _ = UNPRINTED.set(error);
    }
}

/// The first error from writing to standard output, if any.
pub fn unprinted() -> Option<&'static std::io::Error> {
    UNPRINTED.get()
}

/// The exit status of a successful command: 0 if all output was written, 141 after a broken pipe, and 1 after another
/// write error.
pub fn status() -> i32 {
    match unprinted() {
        None => 0,
        Some(error) if error.kind() == std::io::ErrorKind::BrokenPipe => 141,
        Some(error) => {
            tell!("error: the command succeeded, but its output could not be written: {error}");
            1
        }
    }
}

/// Prints one JSON document.
pub fn json(view: &impl Serialize) {
    say!("{}", json_text(view));
}

/// Prints one JSON document that is an array.
pub(crate) fn json_list(views: impl IntoIterator<Item: Serialize>) {
    json(&Vec::from_iter(views));
}

/// Prints a JSON document on one line, for commands that print several.
pub(crate) fn json_line(view: &impl Serialize) {
    say!("{}", sorted(view));
}

/// The text that [`json`] prints, without its last newline.
pub(crate) fn json_text(view: &impl Serialize) -> String {
    format!("{:#}", sorted(view))
}

/// Sorts the keys of each object, as all releases print them. The order of a view's fields thus has no effect.
fn sorted(view: &impl Serialize) -> Value {
    serde_json::to_value(view).expect("a view becomes JSON")
}

/// Prints a command's result in the chosen format: a JSON document, a row or a sentence.
pub fn told(output: Output, document: &impl Serialize, row: &[impl AsRef<[u8]>], words: std::fmt::Arguments<'_>) {
    match output {
        Output::Json => json(document),
        Output::Simple => simple(row),
        Output::Table => say!("{words}"),
    }
}

/// Prints rows as aligned columns under a heading, or tab-separated with `-o simple`.
pub fn table(output: Output, head: &[&str], rows: &[Vec<impl AsRef<[u8]>>]) {
    if output == Output::Simple {
        return rows.iter().for_each(|row| simple(row));
    }
    columns(head, rows).iter().for_each(|line| say!("{line}"));
}

/// A state or an event's kind as the cell of a row.
pub(crate) fn cell(output: Output, name: &str) -> String {
    if output == Output::Table { cairn_jobs::status::label(name) } else { name }.into()
}

/// Prints one row of a list: as its document, as that row, or with a line for each column.
pub(crate) fn one(output: Output, document: &impl Serialize, head: &[&str], row: &[String]) {
    let lines: Vec<_> =
        head.iter().zip(row).map(|(name, cell)| vec![name.to_lowercase() + ":", cell.clone()]).collect();
    told(output, document, row, format_args!("{}", columns(&["", ""], &lines)[1..].join("\n")));
}

/// The lines of a table.
pub(crate) fn columns(head: &[&str], rows: &[Vec<impl AsRef<[u8]>>]) -> Vec<String> {
    let text = |cell: &dyn AsRef<[u8]>| one_line(&printable(cell.as_ref()));
    let rows: Vec<Vec<String>> = rows.iter().map(|row| row.iter().map(|cell| text(cell)).collect()).collect();
    let width = |column: usize| {
        let cells = rows.iter().map(|row| row[column].chars().count());
        cells.chain([head[column].len()]).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..head.len()).map(width).collect();
    let line = |cells: &mut dyn Iterator<Item = &str>| {
        // Pad by hand: a format width is limited to `u16`, and a value may be longer.
        let pad = |(cell, width): (&str, &usize)| cell.to_string() + &" ".repeat(width - cell.chars().count());
        let padded: Vec<String> = cells.zip(&widths).map(pad).collect();
        padded.join("  ").trim_end().to_owned()
    };
    let body = rows.iter().map(|row| line(&mut row.iter().map(String::as_str)));
    [line(&mut head.iter().copied())].into_iter().chain(body).collect()
}

/// Prints a tab-separated row. Tabs, newlines, backslashes and invalid UTF-8 are escaped with a backslash.
pub fn simple(row: &[impl AsRef<[u8]>]) {
    let cell = |cell: &dyn AsRef<[u8]>| match std::str::from_utf8(cell.as_ref()) {
        Ok(text) => text.replace('\\', r"\\").replace('\t', r"\t").replace('\n', r"\n"),
        Err(_) => cell.as_ref().escape_ascii().to_string(),
    };
    say!("{}", row.iter().map(|one| cell(one)).collect::<Vec<_>>().join("\t"));
}

fn role_name(role: MemberRole) -> &'static str {
    match role {
        MemberRole::Voter => "voter",
        MemberRole::Learner => "learner",
        MemberRole::Removed => "removed",
        MemberRole::Worker => "worker",
        MemberRole::Expected => "expected",
        MemberRole::Unspecified => "unknown",
    }
}

/// For each member: whether it is serving, and its own status; `None` if it did not answer.
pub type Each = BTreeMap<NodeId, Option<(bool, StatusReply)>>;

fn health_name(member: &Member, is_revoked: bool, answer: Option<&(bool, StatusReply)>) -> &'static str {
    match answer {
        _ if matches!(member.role(), MemberRole::Removed | MemberRole::Expected) => "-",
        _ if is_revoked => "revoked",
        Some((true, _)) => "serving",
        Some((false, _)) => "not serving",
        None => "no answer",
    }
}

/// The status of a cluster as one document.
pub fn status_json(status: &StatusReply, each: &Each, troubles: &[String]) -> Value {
    let members = status.members.iter().filter_map(|row| {
        let member = row.member.as_ref()?;
        let answer = each.get(&NodeId(member.id)).and_then(Option::as_ref);
        let own = answer.map(|(_, own)| own);
        Some(json!({
            "id": member.id,
            "address": member.address,
            "role": role_name(member.role()),
            "standby": member.standby,
            "leader": member.id == status.leader,
            "matched_index": row.matched_index,
            "newest_format": own.and_then(newest_format),
            "health": health_name(member, row.is_revoked, answer),
            "short_of_space": own.and_then(|own| own.short_of_space),
            "applied_index": own.filter(|_| is_server(member)).map(|own| own.applied_index),
            "version": own.map(|own| &own.version),
        }))
    });
    let executors = status.executors.iter();
    let executors =
        executors.map(|it| json!({ "name": it.name, "version": it.version, "rows": it.rows, "bytes": it.bytes }));
    json!({
        "cluster_id": ClusterId(status.cluster_id).hex(),
        "answered_by": status.id,
        "role": status.role,
        "leader": (status.leader != 0).then_some(status.leader),
        "term": status.term,
        "commit_index": status.commit_index,
        "applied_index": status.applied_index,
        "joint": status.joint,
        "executors": executors.collect::<Vec<_>>(),
        "keys_bytes": status.keys_bytes,
        "keys_quota": quota_json(status),
        "first_index": status.first_index,
        "last_index": status.last_index,
        "cluster_time_ms": status.cluster_time_ms,
        "digest": format!("{:016x}", status.digest),
        "version": status.version,
        "format": status.format.max(format::FIRST),
        "newest_format": newest_format(status),
        "alarms": status.alarms_no_space + status.alarms_corrupt,
        "troubles": troubles,
        "members": members.collect::<Vec<_>>(),
    })
}

/// The newest format that a member supports. Worker-only nodes, and versions that know only the first format, report
/// none.
fn newest_format(status: &StatusReply) -> Option<u32> {
    Some(status.newest_format).filter(|format| *format > 0)
}

/// Prints the cluster's status as text; with `-o simple`, only the members' rows.
pub fn status_table(output: Output, status: &StatusReply, each: &Each, troubles: &[String]) {
    if output == Output::Table {
        print_cluster(status);
        for it in &status.executors {
            say!("executor {}: version {}, {} rows, {} bytes\n", it.name, it.version, it.rows, it.bytes);
        }
        for trouble in troubles {
            say!("{trouble}\n");
        }
    }
    let row = |row: &MemberStatus| {
        let member = row.member.as_ref()?;
        let answer = each.get(&NodeId(member.id)).and_then(Option::as_ref);
        let own = |what: fn(&StatusReply) -> String| answer.map_or("-".into(), |(_, own)| what(own));
        // A worker that keeps no state has no log.
        let log = |what: fn(&StatusReply) -> String| if is_server(member) { own(what) } else { "-".into() };
        Some(vec![
            member.id.to_string(),
            member.address.clone(),
            if member.standby && member.role() != MemberRole::Removed {
                format!("{}, stands by", role_name(member.role()))
            } else {
                role_name(member.role()).into()
            },
            if member.id == status.leader { "yes".into() } else { String::new() },
            match answer {
                Some((true, own)) if own.short_of_space.is_some() && output == Output::Table => "short of space".into(),
                answer => health_name(member, row.is_revoked, answer).to_owned(),
            },
            log(|own| own.last_index.to_string()),
            log(|own| own.applied_index.to_string()),
            own(|own| own.version.clone()),
        ])
    };
    // The table hides removed members. Other formats keep them, because scripts may rely on them.
    let is_shown = |row: &&MemberStatus| {
        output != Output::Table || row.member.as_ref().is_none_or(|member| member.role() != MemberRole::Removed)
    };
    let rows: Vec<_> = status.members.iter().filter(is_shown).filter_map(row).collect();
    table(output, &["ID", "ADDRESS", "ROLE", "LEADER", "HEALTH", "LOG", "APPLIED", "VERSION"], &rows);
}

fn print_cluster(status: &StatusReply) {
    let leader = if status.leader == 0 { "none known".into() } else { format!("member {}", status.leader) };
    // A version that knows only the first format reports 0.
    let (term, format) = (status.term, status.format.max(format::FIRST));
    say!("cluster {}  leader {leader}  term {term}  format {format}", ClusterId(status.cluster_id).hex());
    say!(
        "answered by member {} ({})  committed {}  applied {}  log {}..={}",
        status.id,
        status.role,
        status.commit_index,
        status.applied_index,
        status.first_index,
        status.last_index
    );
    say!("{}\n", keys(status));
    if status.joint {
        say!("a change of members is under way: majorities of the members before and after it are needed");
    }
}

/// The quota for keys in bytes, or null if there is no limit.
pub fn quota_json(status: &StatusReply) -> Value {
    json!((status.keys_quota < u64::MAX).then_some(status.keys_quota))
}

/// Describes the size of the keys and their quota.
pub fn keys(status: &StatusReply) -> String {
    let most = match status.keys_quota {
        u64::MAX => "no bound".into(),
        quota => format!("at most {}", bytes_text(quota)),
    };
    let unit = if status.keys_bytes < 1_024 { " bytes" } else { "" };
    format!("keys and their history take {}{unit} ({most})", bytes_text(status.keys_bytes))
}

/// Encodes bytes as JSON: a string if they are UTF-8, otherwise `{"base64": …}`.
pub fn bytes_json(bytes: &[u8]) -> Value {
    match std::str::from_utf8(bytes) {
        Ok(text) => json!(text),
        Err(_) => json!({ "base64": STANDARD.encode(bytes) }),
    }
}

/// Returns the bytes as text, escaped if they are not UTF-8.
pub fn printable(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.to_owned(),
        Err(_) => bytes.escape_ascii().to_string(),
    }
}
