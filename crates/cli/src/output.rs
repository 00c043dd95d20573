//! Output formats: tables, JSON documents and rows for scripts.

use std::io::{IsTerminal as _, Write as _};
use std::sync::OnceLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
pub(crate) use cairn_jobs::progress::one_line;
use clap::ValueEnum;
use serde::Serialize;
use serde_json::Value;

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

/// Prints a value that a script may read, and a newline. Only a terminal gets it escaped.
pub(crate) fn value(bytes: &[u8]) {
    if std::io::stdout().is_terminal() {
        say!("{}", printable(bytes));
    } else {
        print(&[bytes, b"\n"].concat());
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
    value(row.iter().map(|one| cell(one)).collect::<Vec<_>>().join("\t").as_bytes());
}

/// The result of a command that has nothing more to report.
#[derive(Serialize)]
pub(crate) struct Done {
    done: bool,
}

pub(crate) const DONE: Done = Done { done: true };

/// `None` for an empty text, which a view prints as `null`.
pub(crate) fn non_empty(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}

/// Bytes as JSON: a string if they are UTF-8, otherwise `{"base64": …}`.
#[derive(Serialize)]
#[serde(untagged)]
pub(crate) enum BytesView<'a> {
    Text(&'a str),
    Binary { base64: String },
}

impl<'a> BytesView<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        match std::str::from_utf8(bytes) {
            Ok(text) => Self::Text(text),
            Err(_) => Self::Binary { base64: STANDARD.encode(bytes) },
        }
    }
}

/// Returns the bytes as text, escaped if they are not UTF-8.
pub fn printable(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.to_owned(),
        Err(_) => bytes.escape_ascii().to_string(),
    }
}
