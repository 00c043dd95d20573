//! Services through the CLI: they survive their node, move off a lost worker, and are updated under load.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use super::*;

/// An HTTP server that answers every GET with 200 and its second argument as the body.
const SERVER: &str = r#"
import http.server, sys
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        body = sys.argv[2].encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
    def log_message(self, *args):
        pass
http.server.ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
"#;

fn write_job(dir: &Path, count: u32, says: &str) -> String {
    let (server, file) = (dir.join("server.py"), dir.join("web.toml"));
    fs::write(&server, SERVER).unwrap();
    let text = format!(
        "name = 'web'\nrun = 'always'\ncount = {count}\ncommand = ['python3', '{}', '$PORT_HTTP', '{says}']\nports = ['http']\nhealth = \
         {{ http = '/' }}\nkill_grace = '1s'\n",
        server.display()
    );
    fs::write(&file, text).unwrap();
    file.to_str().unwrap().to_owned()
}

fn job(address: &str, args: &[&str]) -> Output {
    run(&[&["job", "--endpoints", address], args].concat())
}

/// The ports that are published.
fn published(address: &str) -> Vec<u16> {
    let listed = run(&["kv", "--endpoints", address, "list", "--prefix", "/services/web/", "-o", "json"]);
    let listed: Value = serde_json::from_slice(&listed.stdout).unwrap_or_default();
    let rows = listed.as_array().cloned().unwrap_or_default();
    let port = |row: &Value| serde_json::from_str::<Value>(row["value"].as_str()?).ok()?["port"].as_u64();
    rows.iter().filter_map(port).map(|port| port as u16).collect()
}

/// Sends a GET and returns the body, or an error unless the status is 200.
fn ask(port: u16) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let body = answer.split_once("\r\n\r\n").map(|(_, body)| body.to_owned());
    body.filter(|_| answer.starts_with("HTTP/1.0 200")).ok_or_else(|| std::io::Error::other(answer))
}

#[test]
fn updates_under_load_lose_no_request() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("dev");
    let node = Running::start(&["dev", "--listen", "127.0.0.1:0", "--data-dir", data.to_str().unwrap()]);
    let address = node.address.clone();
    let first = job(&address, &["run", &write_job(dir.path(), 2, "v0")]);
    assert_eq!(first.status.code(), Some(0), "{}", text(&first.stderr));
    let (goes_on, asked) = (Arc::new(AtomicBool::new(true)), Arc::new(AtomicUsize::new(0)));
    let client = std::thread::spawn({
        let (address, goes_on, asked) = (address.clone(), goes_on.clone(), asked.clone());
        move || {
            let mut failed = Vec::new();
            while goes_on.load(Ordering::Relaxed) {
                let ports = published(&address);
                // Keep using the discovered ports for a while, as real clients do.
                for port in ports.iter().cycle().take(200) {
                    failed.extend(ask(*port).err().map(|error| format!("port {port}: {error}")));
                    asked.fetch_add(1, Ordering::Relaxed);
                }
                failed.extend(ports.is_empty().then(|| "nothing is published".to_owned()));
            }
            failed
        }
    });
    for version in ["v1", "v2", "v3"] {
        let updated = job(&address, &["run", &write_job(dir.path(), 2, version), "-o", "json"]);
        assert_eq!(updated.status.code(), Some(0), "{}", text(&updated.stderr));
        let answers: Vec<String> = published(&address).into_iter().map(|port| ask(port).unwrap()).collect();
        assert_eq!(answers, [version, version]);
    }
    goes_on.store(false, Ordering::Relaxed);
    let failed = client.join().unwrap();
    assert!(asked.load(Ordering::Relaxed) > 1_000 && failed.is_empty(), "{failed:?}");
}

#[test]
fn a_service_outlives_its_node_and_a_bad_version_is_taken_back() {
    let dir = tempfile::tempdir().unwrap();
    let node = Running::member(dir.path(), "n1", "127.0.0.1:0", &["--bootstrap"]);
    let file = write_job(dir.path(), 1, "here");
    let first = job(&node.address, &["run", &file]);
    assert_eq!(first.status.code(), Some(0), "{}", text(&first.stderr));
    let port = published(&node.address)[0];
    let mut stopped = node;
    stopped.signal("-TERM");
    assert!(stopped.child.wait().unwrap().success());
    assert_eq!(ask(port).unwrap(), "here", "it ended with its node");
    let node = Running::member(dir.path(), "n1", "127.0.0.1:0", &[]);
    assert_eq!(published(&node.address), [port]);
    node.kill();
    assert_eq!(ask(port).unwrap(), "here", "it was killed with its node");
    let node = Running::member(dir.path(), "n1", "127.0.0.1:0", &[]);
    let status = || -> Value {
        serde_json::from_slice(&job(&node.address, &["status", "web", "-o", "json"]).stdout).unwrap_or_default()
    };
    until("its worker is back", || {
        text(&run(&["worker", "--endpoints", &node.address, "-o", "json", "list"]).stdout).contains("online")
    });
    assert_eq!((&status()["instances"][0]["health"], published(&node.address)), (&"healthy".into(), vec![port]));

    let bad = fs::read_to_string(&file).unwrap().replace("'python3'", "'false'");
    fs::write(&file, bad).unwrap();
    let updated = job(&node.address, &["run", &file]);
    assert_eq!(updated.status.code(), Some(1), "{}", text(&updated.stderr));
    assert!(text(&updated.stdout).contains("rolled back"), "{}", text(&updated.stdout));
    assert_eq!((ask(port).unwrap().as_str(), published(&node.address)), ("here", vec![port]));
    assert!(job(&node.address, &["stop", "web", "--remove"]).status.success());
    until("it has ended", || ask(port).is_err());
    assert!(published(&node.address).is_empty());
}

#[test]
fn what_makes_no_sense_is_refused_and_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("dev");
    let node = Running::start(&["dev", "--listen", "127.0.0.1:0", "--data-dir", data.to_str().unwrap()]);
    let file = dir.path().join("job.toml");
    for (text, word) in [
        ("count = 501", "from 0 to 500"),
        ("health = { http = '/' }", "no port to ask"),
        ("ports = ['a', 'b']\nhealth = { http = '/' }", "say which port"),
        ("ports = ['a']\npublish = ['consul']", "there are \"dns\" and \"traefik\""),
        ("ports = ['a']\npublish = ['traefik']", "belong together"),
        ("ports = ['Http']", "lower-case"),
    ] {
        fs::write(&file, format!("name = 'web'\nrun = 'always'\ncommand = ['true']\n{text}\n")).unwrap();
        fails(1, &[word], &["job", "--endpoints", &node.address, "run", file.to_str().unwrap()]);
    }
    assert_eq!(text(&job(&node.address, &["list", "-o", "simple"]).stdout), "");
}
