//! Prints the part of a task's output that the options of `logs` select.

use std::collections::VecDeque;
use std::io::Write as _;

use cairn_jobs::logs::Scope;
use cairn_model::limits::OUTPUT_BYTES_KEPT;
use cairn_model::lines::{Line, assemble};
use cairn_model::proto::v1::OutputRecord;
use clap::Args;
use jiff::Timestamp;

use crate::output;
use crate::units::whole;
use cairn_operate::task::follow::Follower;

/// The options of `logs`.
#[derive(Args, Clone, Copy, Default)]
pub struct Selection {
    /// Follow the output until it has ended
    #[arg(short, long)]
    pub(crate) follow: bool,
    /// Start with this many lines from the end of each attempt
    #[arg(long, value_name = "LINES", value_parser = whole::<usize>("number of lines", 0..=1_000_000))]
    pub(crate) tail: Option<usize>,
    /// Print what was written since then, also by earlier attempts: 2h, 2026-05-01 or 2026-05-01T12:00Z
    #[arg(long, value_name = "TIME", value_parser = since)]
    pub(crate) since: Option<u32>,
    /// Begin each line with its time, in UTC
    #[arg(short, long)]
    pub(crate) timestamps: bool,
    /// Print the attempt before the latest; of a service, each instance's latest that has ended
    #[arg(short, long, conflicts_with = "follow")]
    pub(crate) previous: bool,
    #[arg(skip)]
    pub(crate) hides_names: bool,
}

impl Selection {
    pub(crate) fn scope(self) -> Scope {
        Scope { since_s: self.since, is_previous: self.previous }
    }
}

pub(crate) fn since(text: &str) -> Result<u32, String> {
    Ok(u32::try_from(crate::units::past_time(text)? / 1_000).unwrap_or(u32::MAX))
}

/// Prints without backpressure.
pub(crate) struct Printer {
    pub(super) selection: Selection,
    /// Begins each line, where several instances print.
    name: Option<String>,
    unfinished: Vec<Line>,
    /// The last lines, until the output so far is read.
    tail: Option<VecDeque<Line>>,
}

impl Printer {
    pub(crate) fn new(selection: Selection, name: Option<&str>) -> Self {
        Self {
            selection,
            name: name.filter(|_| !selection.hides_names).map(String::from),
            unfinished: Vec::new(),
            tail: selection.tail.map(|_| VecDeque::new()),
        }
    }

    /// Whether bytes pass unchanged, so that a prompt shows without its newline.
    fn is_raw(&self) -> bool {
        self.name.is_none() && !self.selection.timestamps
    }

    fn print(&mut self, mut line: Line) {
        if let Some((tail, most)) = self.tail.as_mut().zip(self.selection.tail) {
            tail.push_back(line);
            return drop(tail.drain(..tail.len().saturating_sub(most)));
        }
        if !self.is_raw() {
            let time = Timestamp::from_second(line.at_s.into())
                .ok()
                .filter(|_| line.at_s > 0)
                .map_or("- ".into(), |time| format!("{time} "));
            let start: String = self
                .selection
                .timestamps
                .then_some(time)
                .into_iter()
                .chain(self.name.iter().map(|name| format!("{name} | ")))
                .collect();
            line.bytes = [start.as_bytes(), line.bytes.strip_suffix(b"\n").unwrap_or(&line.bytes), b"\n"].concat();
        }
        // A closed standard error must not stop the command.
        if line.is_error { drop(std::io::stderr().lock().write_all(&line.bytes)) } else { output::print(&line.bytes) }
    }

    /// Prints what is held back. A line with a prefix waits for its end, unless the attempt `is_over`.
    pub(super) fn flush(&mut self, is_over: bool) {
        if is_over || self.is_raw() {
            std::mem::take(&mut self.unfinished).into_iter().for_each(|line| self.print(line));
        }
        self.tail.take().into_iter().flatten().for_each(|line| self.print(line));
    }
}

impl Follower for Printer {
    fn begin(&mut self, _: u64) {
        self.flush(true);
    }

    fn write(&mut self, record: &OutputRecord) {
        let record = Line { is_error: record.stderr, at_s: record.at_s, bytes: record.data.to_vec() };
        match self.selection.scope().covers(record.at_s.into()) {
            false => {}
            true if self.is_raw() && self.tail.is_none() => self.print(record),
            true => assemble(&mut self.unfinished, &record, OUTPUT_BYTES_KEPT as usize)
                .into_iter()
                .for_each(|line| self.print(line)),
        }
    }

    fn miss(&mut self, what: String) {
        if self.tail.is_none() {
            tell!("{}{what}", self.name.as_ref().map(|name| format!("{name}: ")).unwrap_or_default());
        }
    }

    fn has_gone(&self) -> bool {
        output::unprinted().is_some()
    }

    fn holds(&self) -> bool {
        false
    }
}
