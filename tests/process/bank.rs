//! The example of an executor as real processes, beside the command line.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdout, Stdio};

use super::running::{run, text, until, voters};
use super::{example, fails};

struct Bank {
    child: Child,
    output: BufReader<ChildStdout>,
    address: String,
}

impl Bank {
    fn start(dir: &Path, member: Option<&Self>) -> Self {
        let mut command = example("bank");
        command.arg(dir).arg("127.0.0.1:0").args(member.map(|it| &it.address));
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut bank = Self { output: BufReader::new(child.stdout.take().unwrap()), child, address: String::new() };
        bank.address = bank.line().strip_prefix("listening on ").unwrap().into();
        bank
    }

    fn line(&mut self) -> String {
        (&mut self.output).lines().next().unwrap().unwrap()
    }

    fn ask(&mut self, line: &str) -> String {
        writeln!(self.child.stdin.as_mut().unwrap(), "{line}").unwrap();
        self.line()
    }

    fn status(&self) -> serde_json::Value {
        serde_json::from_slice(&run(&["cluster", "status", "-o", "json", "--endpoints", &self.address]).stdout).unwrap()
    }
}

impl Drop for Bank {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn a_bank_survives_its_leader_and_is_restored_from_a_backup() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name| dir.path().join(name).display().to_string();
    let first = Bank::start(path("n1").as_ref(), None);
    let [mut second, mut third] = ["n2", "n3"].map(|name| Bank::start(path(name).as_ref(), Some(&first)));
    let has_formed = |bank: &Bank| Some(bank.status()).is_some_and(|it| voters(&it) == 3 && it["joint"] == false);
    until("all vote", || has_formed(&second) && has_formed(&third));
    assert_eq!(second.ask("deposit savings 100"), "100");
    drop(first);
    assert_eq!(third.ask("transfer savings rent 30"), "70");
    assert!(third.ask("transfer savings car 71").starts_with("error: the balance of savings is 70"));
    assert_eq!(third.status()["executors"][0]["rows"], 2);

    let succeeds = |args: &[&str]| {
        let output = run(args);
        assert!(output.status.success(), "{}", text(&output.stderr));
    };
    succeeds(&["snapshot", "save", &path("backup"), "--endpoints", &third.address]);
    succeeds(&["snapshot", "restore", &path("backup"), "--data-dir", &path("new"), "--advertise", &third.address]);
    drop((second, third));
    fails(1, &["executor bank in version 1"], &["start", "--data-dir", &path("new"), "--listen", "127.0.0.1:0"]);
    assert_eq!(Bank::start(path("new").as_ref(), None).ask("balances"), r#"{"rent": 30, "savings": 70}"#);
}
