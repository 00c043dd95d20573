//! One client's requests do not keep another from being answered.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;

use cairn::limits::{JSON_READING_MAX, SMALL_BYTES_MAX};

use super::running::{PATIENCE, Running, text, until};
use super::users::told;
use super::{http, http_get};

const RANGE: &str = "POST /v3/kv/range";
const LOG_IN: &str = "POST /v3/auth/authenticate";

/// Sends a request whose body is `missing` bytes shorter than its `Content-Length`.
fn send(node: &Running, what: &str, body: &str, missing: usize) -> TcpStream {
    let mut stream = TcpStream::connect(&node.address).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let request = format!("{what} HTTP/1.1\r\nHost: n\r\nContent-Length: {}\r\n\r\n{body}", body.len() + missing);
    stream.write_all(request.as_bytes()).unwrap();
    stream
}

fn status(mut stream: &TcpStream) -> String {
    let mut line = [0; 12];
    stream.read_exact(&mut line).unwrap();
    text(&line[9..])
}

fn alone() -> (Running, tempfile::TempDir) {
    let dir = tempfile::tempdir().unwrap();
    (Running::member(dir.path(), "n", "127.0.0.1:0", &["--bootstrap", "--connection-threads", "4"]), dir)
}

#[test]
fn half_sent_requests_hold_up_no_other() {
    let (node, _dir) = alone();
    let _short: Vec<_> = (0..300).map(|_| send(&node, RANGE, "{", 10)).collect();
    let begun = format!("{{{}", " ".repeat(SMALL_BYTES_MAX));
    let large: Vec<_> = (0..=JSON_READING_MAX).map(|_| send(&node, LOG_IN, &begun, 10)).collect();
    large.iter().for_each(|stream| stream.set_nonblocking(true).unwrap());
    let answered = || large.iter().find(|stream| stream.peek(&mut [0]).is_ok());
    until("one large request too many is refused", || answered().is_some());
    assert_eq!(status(answered().unwrap()), "429");
    assert_eq!(status(&send(&node, RANGE, r#"{"key":"YQ=="}"#, 0)), "200");
    assert!(http(&node.address, LOG_IN, "", "{}").contains("authentication is not enabled"));
}

#[test]
fn readers_that_stall_hold_the_budget_until_they_are_given_up() {
    let (node, _dir) = alone();
    let put = format!(r#"{{"key":"YQ==","value":"{}"}}"#, "A".repeat(1_400_000));
    assert_eq!(status(&send(&node, "POST /v3/kv/put", &put, 0)), "200");
    // 80 times a value of 1 MiB: two such answers fill the budget.
    let large = format!(r#"{{"success":[{}]}}"#, [r#"{"request_range":{"key":"YQ=="}}"#; 80].join(","));
    let stalled = [(); 2].map(|()| send(&node, "POST /v3/kv/txn", &large, 0));
    assert_eq!(stalled.each_ref().map(status), ["200"; 2]);
    assert_eq!(status(&send(&node, "POST /v3/kv/txn", &large, 0)), "429");
    assert_eq!(status(&send(&node, RANGE, r#"{"key":"YQ=="}"#, 0)), "200", "a single value does not wait");
    until("a stalled answer is given up", || status(&send(&node, "POST /v3/kv/txn", &large, 0)) == "200");
}

#[test]
fn idle_connections_yield_their_descriptors() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new("sh");
    command.args(["-c", r#"ulimit -n 256 && exec "$@""#, "sh", env!("CARGO_BIN_EXE_node")]);
    command.args(["dev", "--listen", "127.0.0.1:0", "--data-dir"]).arg(dir.path());
    let node = Running::spawn(command);
    let mut watch = send(&node, "POST /v3/watch", r#"{"create_request":{"key":"YQ=="}}"#, 0);
    assert_eq!(status(&watch), "200");
    let _idle: Vec<_> = (0..400).map(|_| TcpStream::connect(&node.address).unwrap()).collect();
    assert!(http_get(&node.address, "/health", "").starts_with("HTTP/1.1 200"));
    assert_eq!(text(&super::run(&["run", "--endpoints", &node.address, "--", "echo", "it runs"]).stdout), "it runs\n");
    assert!(node.kv(&["put", "a", "b"]).status.success());
    let mut seen = String::new();
    while !seen.contains("events") {
        let mut bytes = [0; 512];
        let read = watch.read(&mut bytes).unwrap();
        assert_ne!(read, 0, "the oldest connection was closed, though it had a call");
        seen += &text(&bytes[..read]);
    }
}

#[test]
fn logins_that_come_at_once_all_get_their_own_answer() {
    let (node, _dir) = alone();
    for args in [&["user", "add", "root"][..], &["user", "grant", "root", "root"], &["enable"]] {
        assert!(told(&[&["auth", "--endpoints", &node.address], args].concat(), "secret").status.success());
    }
    let cases = [("secret", "200"), ("wrong", "400")].repeat(200);
    let log_in = |password| send(&node, LOG_IN, &format!(r#"{{"name":"root","password":"{password}"}}"#), 0);
    let sent: Vec<_> = cases.iter().map(|(password, _)| log_in(password)).collect();
    for (stream, (_, expected)) in sent.iter().zip(&cases) {
        assert_eq!(status(stream), *expected);
    }
}
