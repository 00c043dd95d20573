//! The example of an executor as real processes, beside the command line.

use super::bank_member::Bank;
use super::running::{run, text, until};
use super::{example, fails};

#[test]
fn a_bank_survives_its_leader_and_is_restored_from_a_backup() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name| dir.path().join(name).display().to_string();
    let start = |name, member: Option<&Bank>| Bank::start(example("bank"), path(name).as_ref(), "127.0.0.1:0", member);
    let first = start("n1", None);
    let [mut second, mut third] = ["n2", "n3"].map(|name| start(name, Some(&first)));
    until("all vote", || second.has_three_voters() && third.has_three_voters());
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
    assert_eq!(start("new", None).ask("balances"), r#"{"rent": 30, "savings": 70}"#);
}
