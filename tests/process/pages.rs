//! Which web pages a member answers, and where the dashboard's files come from. `tests/browser` runs the pages themselves.

use super::*;

/// The status of a request that a page of `origin` sends to `host`.
fn from_page(node: &Running, origin: &str, host: &str, path: &str, body: &str) -> String {
    let mut stream = TcpStream::connect(&node.address).unwrap();
    let head = format!("POST {path} HTTP/1.1\r\nHost: {host}\r\nOrigin: {origin}\r\nContent-Length: {}", body.len());
    stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).unwrap();
    let mut line = [0; 12];
    stream.read_exact(&mut line).unwrap();
    text(&line[9..])
}

#[test]
fn only_the_members_own_page_may_call_it() {
    let dir = tempfile::tempdir().unwrap();
    let node = Running::member(dir.path(), "n", "127.0.0.1:0", &["--bootstrap"]);
    let own = &*node.address;
    for (origin, host, status) in [
        (&*format!("http://{own}"), own, "200"),
        ("http://localhost:8000", "localhost:8000", "200"),
        ("http://127.0.0.1:1", own, "403"),
        ("null", own, "403"),
        ("http://rebound.example:7400", "rebound.example:7400", "403"),
    ] {
        assert_eq!(from_page(&node, origin, host, "/ui/api/overview", "{}"), status, "{origin}");
    }
    assert_eq!(from_page(&node, "http://other.example", own, "/etcdserverpb.KV/Put", "\0\0\0\0\x03\x0a\x01k"), "401");
    assert_eq!(node.kv(&["get", "k"]).status.code(), Some(1), "a page has put a key as gRPC");
    assert!(http_get(own, "/ui/", "").contains("content-security-policy: default-src 'none'"));
}

#[test]
fn dev_serves_pages_from_a_directory() {
    let dir = tempfile::tempdir().unwrap();
    let (pages, data) = (dir.path().join("ui"), dir.path().join("data"));
    let args =
        ["dev", "--listen", "127.0.0.1:0", "--data-dir", data.to_str().unwrap(), "--ui", pages.to_str().unwrap()];
    fails(2, &["index.html"], &args);
    fs::create_dir(&pages).unwrap();
    fs::write(pages.join("index.html"), "first").unwrap();
    fs::write(dir.path().join("outside.js"), "").unwrap();
    let node = Running::start(&args);
    fs::write(pages.join("index.html"), "second").unwrap();
    assert!(http_get(&node.address, "/ui/", "").ends_with("second"));
    for path in ["/ui/../outside.js", "/ui/..%2Foutside.js"] {
        assert!(http_get(&node.address, path, "").starts_with("HTTP/1.1 404"), "{path}");
    }
}
