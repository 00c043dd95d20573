//! Moving in from etcd: a snapshot that `make-etcd-snapshot` has saved, and what etcd's older and newer clients send.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;

use cairn::proto::etcdserverpb::kv_client::KvClient;
use cairn::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use cairn::proto::etcdserverpb::*;
use serde_json::Value;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use super::fails;
use super::running::{PATIENCE, Running, run, text, until};

const COMPRESSED: &[u8] = include_bytes!("etcd-3.4.snapshot.gz");

fn snapshot() -> Vec<u8> {
    let mut bytes = Vec::new();
    flate2::read::GzDecoder::new(COMPRESSED).read_to_end(&mut bytes).unwrap();
    bytes
}

#[test]
fn a_snapshot_keeps_its_history_leases_and_users() {
    let dir = tempfile::tempdir().unwrap();
    let [file, data] = ["snapshot", "n1"].map(|name| dir.path().join(name).display().to_string());
    fs::write(&file, snapshot()).unwrap();
    let status: Value = serde_json::from_slice(&run(&["snapshot", "status", &file, "-o", "json"]).stdout).unwrap();
    assert_eq!(["revision", "compacted", "leases", "users"].map(|key| status[key].clone()), [309, 4, 2, 3]);
    assert!(run(&["snapshot", "restore", &file, "--data-dir", &data]).status.success());
    let first = Running::member(dir.path(), "n1", "127.0.0.1:0", &[]);
    // This member gets all of it in a snapshot.
    let second = Running::member(dir.path(), "n2", "127.0.0.1:0", &["--join", &first.address]);
    let kv = |user: &str, line: &str| {
        let output = second.kv(&line.split(' ').chain(["--user", user]).collect::<Vec<_>>());
        text(&[output.stdout, output.stderr].concat()).trim().to_owned()
    };
    let root = |line: &str| kv("root:root-secret", line);
    assert_eq!(
        ["get web/page", "get web/page --revision 304", "get many/399 --revision 306"].map(root),
        ["two", "one", "399"]
    );
    assert!(root("get gone --revision 3").contains("compacted"));
    assert_eq!(root("get large").len(), 100_000);
    assert_eq!(root("list --prefix many/ -o simple").lines().count(), 290);

    assert_eq!(kv("ann:ann-secret", "get web/page"), "two");
    assert!(kv("ann:ann-secret", "get large").contains("may not"));
    for user in ["ann:root-secret", "device:ann-secret"] {
        assert!(kv(user, "get web/page").contains("password"), "{user}");
    }
    until("the short lease ends", || root("get leased/5") != "yes");
    assert_eq!(["get leased/3600", "put new value"].map(root), ["yes", "revision 311"]);
}

#[test]
fn a_damaged_snapshot_leaves_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let [file, data] = ["snapshot", "n1"].map(|name| dir.path().join(name).display().to_string());
    let restore = ["snapshot", "restore", &file, "--data-dir", &data];
    let whole = snapshot();
    let mut flipped = whole.clone();
    flipped[whole.len() / 2] ^= 1;
    let database = &whole[..whole.len() - 32];
    for (bytes, why) in [
        (&flipped[..], "sha256"),
        (&whole[..20_480], "it has 20480 bytes"),
        (database, "--skip-hash-check"),
        (COMPRESSED, "unpack it"),
    ] {
        fs::write(&file, bytes).unwrap();
        fails(1, &[why], &restore);
        assert!(!fs::exists(&data).unwrap());
    }
    fs::write(&file, database).unwrap();
    assert!(run(&[&restore[..], &["--skip-hash-check"]].concat()).status.success());
}

#[test]
fn etcds_data_directory_is_not_used() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir_all(dir.path().join("member/snap")).unwrap();
    fs::write(dir.path().join("member/snap/db"), "").unwrap();
    let start = ["start", "--bootstrap", "--listen", "127.0.0.1:0", "--data-dir", dir.path().to_str().unwrap()];
    fails(1, &["data directory of etcd", "cairn snapshot restore"], &start);
    fails(1, &["data directory of etcd"], &["init", "--data-dir", dir.path().join("member").to_str().unwrap()]);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[test]
fn an_interrupted_restore_does_not_become_an_empty_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let [file, data] = ["snapshot", "n1"].map(|name| dir.path().join(name).display().to_string());
    let start = ["start", "--listen", "127.0.0.1:0", "--data-dir", &data];
    // This leaves a log without a member, as a restore does until its last write.
    fails(1, &["holds no member"], &start);
    fs::write(dir.path().join("n1/state-1.redb"), "half").unwrap();
    fails(1, &["a restore that did not finish"], &[&start[..], &["--bootstrap"]].concat());
    fs::write(&file, snapshot()).unwrap();
    assert!(run(&["snapshot", "restore", &file, "--data-dir", &data]).status.success());
}

#[test]
fn a_request_with_the_authority_of_client_3_5_0_is_answered() {
    let dir = tempfile::tempdir().unwrap();
    let node = Running::member(dir.path(), "n1", "127.0.0.1:0", &["--bootstrap"]);
    let frame = |kind: u8, flags: u8, stream: u8, payload: &[u8]| {
        [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream], payload].concat()
    };
    // GET /health at #initially=[http://127.0.0.1:7400], and the same again from the table of headers.
    let authority = b"\x41\x9b\xff\xa3Td\x98tQ\xea\x0f\xfd\xce\x94\xd7q\x86\x02'W\x02\xe0\\7\x1dh\0\xff\xe7";
    let first = frame(1, 5, 1, &[&b"\x82\x86\x44\x07/health"[..], authority].concat());
    let mut socket = TcpStream::connect(&node.address).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    socket
        .write_all(
            &[
                &b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..],
                &frame(4, 0, 0, &[]),
                &first,
                &frame(1, 5, 3, b"\x82\x86\xbf\xbe"),
            ]
            .concat(),
        )
        .unwrap();
    let mut answers = 0;
    while answers < 2 {
        let mut header = [0; 9];
        socket.read_exact(&mut header).unwrap();
        socket.read_exact(&mut vec![0; u16::from_be_bytes([header[1], header[2]]).into()]).unwrap();
        assert!(![3, 7].contains(&header[3]), "a stream or the connection was reset");
        answers += usize::from(header[3] == 1);
    }
}

async fn pages(at: &Channel, range: RangeRequest) -> Result<Vec<RangeResponse>, Status> {
    let mut grpc = tonic::client::Grpc::new(at.clone());
    grpc.ready().await.unwrap();
    let path = "/etcdserverpb.KV/RangeStream".parse().unwrap();
    let codec = tonic_prost::ProstCodec::<RangeRequest, RangeStreamResponse>::default();
    let mut stream = grpc.server_streaming(tonic::Request::new(range), path, codec).await?.into_inner();
    let mut pages = Vec::new();
    while let Some(page) = stream.message().await? {
        pages.extend(page.range_response);
    }
    Ok(pages)
}

fn connect(node: &Running) -> Channel {
    Endpoint::from_shared(format!("http://{}", node.address)).unwrap().connect_lazy()
}

#[tokio::test]
async fn a_streamed_range_is_the_range_in_pages() {
    let dir = tempfile::tempdir().unwrap();
    let node = Running::member(dir.path(), "n1", "127.0.0.1:0", &["--bootstrap"]);
    let channel = connect(&node);
    let mut kv = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
    for number in 0..20 {
        let value = vec![number; if number == 7 { 1_400_000 } else { 300_000 }].into();
        kv.put(PutRequest { key: vec![b'a' + number].into(), value, ..PutRequest::default() }).await.unwrap();
    }
    let all = || RangeRequest { key: "a".into(), range_end: "z".into(), ..RangeRequest::default() };
    for (range, pages_min) in [
        (all(), 7),
        (RangeRequest { limit: 9, ..all() }, 3),
        (RangeRequest { revision: 12, sort_order: 1, ..all() }, 4),
        (RangeRequest { keys_only: true, ..all() }, 1),
        (RangeRequest { count_only: true, ..all() }, 1),
        (RangeRequest { range_end: "".into(), ..all() }, 1),
        (RangeRequest { key: "y".into(), ..all() }, 1),
    ] {
        let mut pages = pages(&channel, range.clone()).await.unwrap();
        assert!(pages.len() >= pages_min, "{range:?}");
        let kvs = pages.iter_mut().flat_map(|page| std::mem::take(&mut page.kvs)).collect();
        let merged = RangeResponse { kvs, ..pages.pop().unwrap() };
        assert!(merged == kv.range(range.clone()).await.unwrap().into_inner(), "{range:?}");
        assert!(pages.iter().all(|page| *page == RangeResponse::default()), "{range:?}");
    }
    for (range, code) in [
        (RangeRequest { revision: 99, ..all() }, Code::OutOfRange),
        (RangeRequest { sort_order: 2, ..all() }, Code::Unimplemented),
        (RangeRequest { min_mod_revision: 2, ..all() }, Code::Unimplemented),
    ] {
        assert_eq!(pages(&channel, range).await.unwrap_err().code(), code);
    }
}

#[tokio::test]
async fn the_hash_survives_a_restart_and_a_snapshot_names_its_version() {
    let dir = tempfile::tempdir().unwrap();
    let hash = async |node: &Running| {
        MaintenanceClient::new(connect(node)).hash(HashRequest {}).await.unwrap().into_inner().hash
    };
    let node = Running::member(dir.path(), "n1", "127.0.0.1:0", &["--bootstrap"]);
    let empty = hash(&node).await;
    assert!(node.kv(&["put", "key", "value"]).status.success());
    let before = hash(&node).await;
    node.kill();
    let node = Running::member(dir.path(), "n1", "127.0.0.1:0", &[]);
    assert!(hash(&node).await == before && before != empty);
    let mut stream = MaintenanceClient::new(connect(&node)).snapshot(SnapshotRequest {}).await.unwrap().into_inner();
    assert_eq!(stream.message().await.unwrap().unwrap().version, "3.6.0");
}
