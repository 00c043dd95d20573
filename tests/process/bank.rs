//! The example of an executor as real processes, beside the command line.

use super::bank_member::Bank;
use super::running::{free_port, run, text, until};
use super::{example, fails};

#[test]
fn a_bank_survives_the_loss_of_its_founder_and_is_restored_from_a_backup() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name| dir.path().join(name).display().to_string();
    let addresses = [(); 3].map(|()| format!("127.0.0.1:{}", free_port()));
    let peers = addresses.join(",");
    let start = |name, at: usize| Bank::start(example("bank"), path(name).as_ref(), &addresses[at], Some(&peers));
    // None of them listens before all have started.
    let [first, mut second, mut third] = std::thread::scope(|scope| {
        [("n1", 0), ("n2", 1), ("n3", 2)]
            .map(|(name, at)| scope.spawn(move || start(name, at)))
            .map(|it| it.join().unwrap())
    });
    until("all vote", || second.has_three_voters() && third.has_three_voters());
    assert_eq!(second.ask("deposit savings 100"), "100");
    drop(first);
    assert_eq!(third.ask("transfer savings rent 30"), "70");
    assert!(third.ask("transfer savings car 71").starts_with("error: the balance of savings is 70"));
    assert_eq!(third.status()["executors"][0]["rows"], 2);

    let mut wiped = start("n1-empty", 0);
    until("it votes in place of its old self", || wiped.has_three_voters() && second.has_three_voters());
    assert_eq!(wiped.ask("balances"), r#"{"rent": 30, "savings": 70}"#);

    let succeeds = |args: &[&str]| {
        let output = run(args);
        assert!(output.status.success(), "{}", text(&output.stderr));
    };
    succeeds(&["snapshot", "save", &path("backup"), "--endpoints", &third.address]);
    succeeds(&["snapshot", "restore", &path("backup"), "--data-dir", &path("new"), "--advertise", &third.address]);
    drop((wiped, second, third));
    fails(1, &["executor bank in version 1"], &["start", "--data-dir", &path("new"), "--listen", "127.0.0.1:0"]);
    assert_eq!(start("new", 2).ask("balances"), r#"{"rent": 30, "savings": 70}"#);
}
