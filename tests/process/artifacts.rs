//! Artifacts: files and archives that reach workers through the servers.

use std::net::TcpListener;

use super::secured::{CLUSTER_TOKEN, Secured};
use super::*;

/// Answers one request with a redirect and one with `body`, and then closes. Returns the URL's start.
fn serve_once(body: Vec<u8>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for (head, body) in [("302 Found\r\nLocation: /moved", &[][..]), ("200 OK", &body)] {
            let mut stream = listener.accept().unwrap().0;
            std::io::BufRead::lines(std::io::BufReader::new(&stream)).find(|line| line.as_ref().unwrap().is_empty());
            write!(stream, "HTTP/1.1 {head}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n", body.len()).unwrap();
            stream.write_all(body).unwrap();
        }
    });
    url
}

#[test]
fn files_directories_and_archives_reach_a_worker_of_their_own() {
    let cluster = Secured::start(&["--role", "server"]);
    let root = cluster.root();
    let _worker = cluster.worker("w", Some(&root.does("token create --worker")));
    cluster.shell(
        "mkdir -p 'my dir/sub'; echo a > 'my dir/sub/a'; ln -s sub/a 'my dir/link'; : > empty
         tar -czf packed.tar.gz -C 'my dir' .; python3 -m zipfile -c zipped.zip 'my dir/sub'
         echo '#!/bin/sh\ncat my*/link packed/link zipped/sub/a empty; ls; echo changed > packed/sub/a' > show; chmod +x show",
    );
    let list = "['show', 'my dir', 'empty', 'packed.tar.gz', 'zipped.zip', { path = 'zipped.zip', name = 'raw', unpack = false }]";
    fs::write(cluster.path("task.toml"), format!("command = ['./show']\nartifacts = {list}")).unwrap();
    root.does("namespace create shop");
    // The second attempt does not see what the first has changed, and may be another user.
    for namespace in ["default", "shop"] {
        let shown = root.does(&format!("run -n {namespace} --file {}", cluster.path("task.toml")));
        assert_eq!(shown, "a\na\na\nempty\nmy dir\npacked\nraw\nshow\nzipped\n");
    }
    // A damaged blob is not run, and is uploaded again.
    cluster.shell("rm w/files/*; sed -i s/cat/dog/ n1/files/$(sha256sum show | cut -c-64)");
    root.is_refused(&format!("run --file {}", cluster.path("task.toml")), "no server has show");
    root.does(&format!("run --file {}", cluster.path("task.toml")));
    cluster
        .role("viewer", "shop", "view")
        .is_refused(&format!("run -n shop --artifact {} true", cluster.path("show")), "may not");
}

#[test]
fn a_bad_version_stops_nothing_and_a_rollback_downloads_nothing() {
    let cluster = Secured::start(&["--role", "server"]);
    let root = cluster.root();
    let _worker = cluster.worker("w", Some(CLUSTER_TOKEN));
    let version = |url: &str, hash: &str| {
        cluster.service(&format!(
            "exclusive = true\nhealth.http = '/'\ncommand = ['busybox', 'httpd', '-f', '-p', '$PORT_HTTP', '-h', 'site']
             artifacts = [{{ url = '{url}/site.tar.gz', sha256 = '{hash}' }}]"
        ))
    };
    let archive = |text: &str, options: &str| {
        let hash = cluster
            .shell(&format!("echo {text} > index.html; tar -czPf site.tgz {options} index.html; sha256sum site.tgz"));
        (serve_once(fs::read(cluster.path("site.tgz")).unwrap()), hash[..64].to_owned())
    };
    let (first, hash) = archive("one", "");
    root.does(&version(&first, &hash));
    assert!(root.does(&version(&first, &hash)).contains("unchanged"), "its server has gone");
    let port = root.ports("web");

    root.is_refused(&version(&archive("two", "").0, &"0".repeat(64)), &format!("not {}", "0".repeat(64)));
    let (url, escaping) = archive("two", "--transform s,^,../,");
    root.is_refused(&version(&url, &escaping), "\"../index.html\": it leads out");
    root.is_refused(&version(&first, &escaping), "refused");
    // Only the worker finds this one out: the command line does not read a blob that the cluster has.
    root.does(&format!("run --artifact {} true", cluster.path("index.html")));
    let plain = cluster.shell("sha256sum index.html");
    let failed = root.runs(&version(&first, &plain[..64]));
    assert!(
        text(&failed.stdout)
            .contains("rolled back: worker 2 cannot prepare it: unpacking site.tar.gz: it is not a tar"),
        "{failed:?}"
    );
    assert_eq!((root.ports("web"), root.web("/")), (port, "200 one".into()));

    let (second, hash) = archive("two", "");
    root.does(&version(&second, &hash));
    assert_eq!(root.web("/"), "200 two");
    root.does("job revert web");
    assert_eq!(root.web("/"), "200 one");
    root.does("job stop web --remove");
    until("it is removed", || root.json("job list") == serde_json::json!([]));
}

#[test]
fn a_program_that_cannot_start_says_why() {
    let cluster = Secured::start(&[]);
    cluster.shell(r"printf '#!/bin/sh\r\n' > crlf; chmod +x crlf; echo true > plain");
    let run = format!("run --artifact {} --artifact {}", cluster.path("crlf"), cluster.path("plain"));
    for (program, why) in [("./crlf", "ends with CRLF"), ("./plain", "no execute bit"), ("crlf", "write ./crlf")] {
        cluster.root().is_refused(&format!("{run} {program}"), why);
    }
}

#[tokio::test]
async fn a_file_that_changes_during_its_upload_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let node = Running::member(dir.path(), "n1", "127.0.0.1:0", &["--bootstrap"]);
    let io = cairn::os::client_io(None).unwrap();
    let client = cairn::client::Client::new(io, &[node.address.parse().unwrap()], running::PATIENCE);
    let file = cairn::proto::v1::File { hash: "0".repeat(64), bytes: 100, name: "app".into() };
    let sent = client.send_file(&file, || std::iter::once(Ok("rebuilt".into())));
    let error = tokio::time::timeout(running::PATIENCE, sent).await.unwrap().unwrap_err();
    assert!(error.to_string().contains("has it changed"), "{error}");
}
