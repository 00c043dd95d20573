//! A process of examples/bank.rs.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{ChildStdout, Command, Stdio};

use super::running::{Process, run, voters};

pub struct Bank {
    child: Process,
    output: BufReader<ChildStdout>,
    pub address: String,
}

impl Bank {
    /// `others` is the list of peers, or for a released bank the member that it joins.
    pub fn start(mut command: Command, dir: &Path, listen: &str, others: Option<&str>) -> Self {
        command.arg(dir).arg(listen).args(others);
        let mut child = Process::start(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
        let mut bank = Self { output: BufReader::new(child.stdout.take().unwrap()), child, address: String::new() };
        bank.address = bank.line().strip_prefix("listening on ").unwrap().into();
        bank
    }

    fn line(&mut self) -> String {
        (&mut self.output).lines().next().unwrap().unwrap()
    }

    pub fn ask(&mut self, line: &str) -> String {
        writeln!(self.child.stdin.as_mut().unwrap(), "{line}").unwrap();
        self.line()
    }

    pub fn has_three_voters(&self) -> bool {
        let status = self.status();
        voters(&status) == 3 && status["joint"] == false
    }

    pub fn status(&self) -> serde_json::Value {
        serde_json::from_slice(&run(&["cluster", "status", "-o", "json", "--endpoints", &self.address]).stdout).unwrap()
    }
}
