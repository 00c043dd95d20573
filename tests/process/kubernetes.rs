//! Features that kubeadm and kube-apiserver need: client certificates, progress notifications, and restores that cancel
//! existing watches.

use std::io::{BufRead as _, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use serde_json::{Value, json};
use tokio_rustls::rustls;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::running::{PATIENCE, Running, run, text};
use super::users::told;
use super::{fails, http};

/// Returns the status of a JSON call over TLS, or `None` if the client certificate is rejected. `shown` has the paths
/// of that certificate and its key, if any.
fn call(ca: &str, address: &str, shown: Option<[&str; 2]>, path: &str) -> Option<u16> {
    let mut trusted = rustls::RootCertStore::empty();
    trusted.add(CertificateDer::from_pem_file(ca).unwrap()).unwrap();
    let config = rustls::ClientConfig::builder_with_provider(cairn_sys::crypto_provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(trusted);
    let config = match shown {
        None => config.with_no_client_auth(),
        Some([certificate, key]) => {
            let chain = CertificateDer::pem_file_iter(certificate).unwrap().map(Result::unwrap).collect();
            config.with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(key).unwrap()).unwrap()
        }
    };
    let tls = rustls::ClientConnection::new(Arc::new(config), "localhost".try_into().unwrap()).unwrap();
    let mut stream = rustls::StreamOwned::new(tls, TcpStream::connect(address).unwrap());
    let body = r#"{"key":"aw=="}"#;
    write!(stream, "POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n{body}", body.len()).ok()?;
    let mut status = [0; 12];
    stream.read_exact(&mut status).ok()?;
    Some(text(&status[9..]).parse().unwrap())
}

#[test]
fn a_client_with_a_certificate_needs_no_token() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    for (made, host) in [("members", "localhost"), ("clients", "alice"), ("others", "alice")] {
        assert!(run(&["credentials", "--dir", &path(made), host]).status.success());
    }
    let [ca, token] = ["members/ca.pem", "members/token"].map(path);
    let [certificate, key, clients] = ["members/localhost.pem", "members/localhost.key", "clients/ca.pem"].map(path);
    let tls = ["--tls-ca", &ca, "--tls-cert", &certificate, "--tls-key", &key];
    let (admitted, client_ca) = (["--token-file", &token[..]], ["--client-ca", &clients[..]]);
    let start = |words: &[&str], more: &[&[&str]]| {
        fails(2, words, &[&["start", "--data-dir", &path("n"), "--bootstrap"], &more.concat()[..]].concat());
    };
    start(&["tls_cert", "client_ca"], &[&admitted, &client_ca]);
    start(&["client_ca", "token_file"], &[&tls, &client_ca]);
    let options = [&tls[..], &admitted, &client_ca, &["--bootstrap"]].concat();
    let node = Running::member(dir.path(), "n1", "127.0.0.1:0", &options);
    let read = |shown: Option<&str>| {
        let files = shown.map(|made| ["pem", "key"].map(|end| path(&format!("{made}/alice.{end}"))));
        let files = files.as_ref().map(|[certificate, key]| [&certificate[..], &key[..]]);
        call(&ca, &node.address, files, "/v3/kv/range")
    };
    assert_eq!((read(None), read(Some("clients")), read(Some("others"))), (Some(401), Some(200), None));
    let [pem, key] = ["clients/alice.pem", "clients/alice.key"].map(path);
    assert_eq!(call(&ca, &node.address, Some([&pem, &key]), "/metrics"), Some(401));
    // With authentication enabled, the certificate's common name is the user.
    let operator = |args: &[&str]| {
        let at =
            ["--endpoints", &node.address.replace("127.0.0.1", "localhost"), "--tls-ca", &ca, "--token-file", &token];
        let output = told(&[args, &at].concat(), "secret");
        assert!(output.status.success(), "{args:?}: {}", text(&output.stderr));
    };
    for args in [
        &["auth", "user", "add", "root"][..],
        &["auth", "user", "grant", "root", "root"],
        &["auth", "user", "add", "alice", "--no-password"],
        &["auth", "role", "add", "reader"],
        &["auth", "role", "grant", "reader", "read", "k"],
        &["auth", "enable"],
    ] {
        operator(args);
    }
    assert_eq!(read(Some("clients")), Some(403));
    operator(&["auth", "user", "grant", "alice", "reader"]);
    assert_eq!(read(Some("clients")), Some(200));
}

/// Watches the key `k` and returns the responses, one per line.
fn watch(address: &str, mut create: Value) -> impl Iterator<Item = Value> {
    create["key"] = "aw==".into();
    let body = json!({ "create_request": create }).to_string();
    let mut socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    write!(socket, "POST /v3/watch HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
    let lines = BufReader::new(socket).lines().map(Result::unwrap).skip_while(|line| !line.is_empty()).skip(1);
    lines.map(|line| serde_json::from_str::<Value>(&line).unwrap()["result"].clone())
}

#[test]
fn an_idle_watch_is_told_how_far_it_is() {
    let dir = tempfile::tempdir().unwrap();
    let interval = |text: &'static str| ["--bootstrap", "--watch-progress-notify-interval", text];
    let data = dir.path().join("n0");
    let refused = [&["start", "--data-dir", data.to_str().unwrap(), "--listen", "127.0.0.1:0"][..], &interval("50ms")];
    fails(1, &["50ms", "from 100ms"], &refused.concat());
    let node = Running::member(dir.path(), "n1", "127.0.0.1:0", &interval("100ms"));
    assert!(node.kv(&["put", "other", "v"]).status.success());
    let told: Vec<Value> = watch(&node.address, json!({ "progress_notify": true })).take(3).collect();
    assert_eq!(told[0]["created"], true);
    assert!(told[1..].iter().all(|told| told["header"]["revision"] == "2" && told["events"].is_null()), "{told:?}");
}

/// A client has seen revisions that the backup lacks.
#[test]
fn watches_of_the_cluster_before_a_restore_end_as_compacted() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let node = Running::member(dir.path(), "n1", "127.0.0.1:0", &["--bootstrap"]);
    assert!(node.kv(&["put", "k", "v"]).status.success());
    assert!(run(&["snapshot", "save", &path("backup"), "--endpoints", &node.address]).status.success());
    let restore = |more: &[&str]| {
        let output = run(&[&["snapshot", "restore", &path("backup"), "--data-dir", &path("n2")], more].concat());
        (output.status.code(), text(&output.stdout) + &text(&output.stderr))
    };
    for alone in [&["--bump-revision", "1000"][..], &["--mark-compacted"]] {
        assert_eq!(restore(alone).0, Some(2));
    }
    let (code, said) = restore(&["--bump-revision", "1000", "--mark-compacted"]);
    assert!(code == Some(0) && said.contains("revision 1002"), "{said}");
    let new = Running::member(dir.path(), "n2", "127.0.0.1:0", &[]);
    let ended = watch(&new.address, json!({ "start_revision": 500 })).find(|told| told["canceled"] == true).unwrap();
    assert_eq!(ended["compact_revision"], "1002");
    assert_eq!(text(&new.kv(&["get", "k"]).stdout), "v\n");
    let put = http(&new.address, "POST /v3/kv/put", "", r#"{"key":"aw=="}"#);
    assert!(put.contains(r#""revision":"1003""#), "{put}");
}
