//! Compares the JSON API with etcd's grpc-gateway: bodies and HTTP statuses must match.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use cairn::proto::descriptors;
use prost::Message;
use prost_reflect::{DynamicMessage, SerializeOptions};
use serde_json::{Value, json};

use super::*;

/// Sends a POST and returns a reader for the response, after which the connection closes.
fn post(address: &str, path: &str, headers: &str, body: &str) -> BufReader<TcpStream> {
    let mut socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    let len = body.len();
    // In one piece: a server that refuses the head may close before a later piece, which resets the connection.
    socket
        .write_all(format!("POST {path} HTTP/1.0\r\n{headers}Content-Length: {len}\r\n\r\n{body}").as_bytes())
        .unwrap();
    BufReader::new(socket)
}

/// Consumes the response headers and returns the status.
fn status(answer: &mut impl BufRead) -> u16 {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        assert!(answer.read_line(&mut head).unwrap() > 0, "{head:?}");
    }
    head.split(' ').nth(1).unwrap().parse().unwrap()
}

/// Sends a POST and returns the status and the normalised body, which is null if it is not JSON.
fn posted(address: &str, path: &str, headers: &str, body: &str) -> (u16, Value) {
    let mut answer = post(address, path, headers, body);
    let status = status(&mut answer);
    let mut body = String::new();
    answer.read_to_string(&mut body).unwrap();
    (status, anonymous(serde_json::from_str(&body).unwrap_or_default(), true))
}

/// Normalises a reply by removing the server's identity and time-dependent fields.
fn anonymous(value: Value, outer: bool) -> Value {
    match value {
        Value::Object(fields) => {
            let fields = fields.into_iter().filter_map(|(name, value)| match &*name {
                "header" => outer.then(|| (name, json!({ "revision": value.get("revision") }))),
                // This field is for etcd 3.4 clients; later versions of etcd omit it.
                "error" if value.is_string() => None,
                "details" => None,
                "TTL" if value.as_str().is_some_and(|ttl| ttl.parse::<i64>().unwrap() > 0) => None,
                "keys" | "leases" => {
                    let mut all: Vec<String> = value.as_array().unwrap().iter().map(Value::to_string).collect();
                    all.sort();
                    Some((name, json!(all)))
                }
                "result" => Some((name, anonymous(value, outer))),
                _ => Some((name, anonymous(value, false))),
            });
            Value::Object(fields.collect())
        }
        Value::Array(values) => values.into_iter().map(|value| anonymous(value, false)).collect(),
        value => value,
    }
}

/// A message as JSON.
fn written(name: &str, message: &impl Message) -> String {
    let descriptor = descriptors().get_message_by_name(&format!("etcdserverpb.{name}")).unwrap();
    let message = DynamicMessage::decode(descriptor, &*message.encode_to_vec()).unwrap();
    let mut text = serde_json::Serializer::new(Vec::new());
    message.serialize_with_options(&mut text, &SerializeOptions::new().use_proto_field_name(true)).unwrap();
    String::from_utf8(text.into_inner()).unwrap()
}

fn request(asked: &Asked) -> (&'static str, String) {
    match asked {
        Asked::Alone(Request::RequestRange(range)) => ("/v3/kv/range", written("RangeRequest", range)),
        Asked::Alone(Request::RequestPut(put)) => ("/v3/kv/put", written("PutRequest", put)),
        Asked::Alone(Request::RequestDeleteRange(delete)) => {
            ("/v3/kv/deleterange", written("DeleteRangeRequest", delete))
        }
        Asked::Alone(Request::RequestTxn(txn)) => ("/v3/kv/txn", written("TxnRequest", txn)),
        Asked::Compact(compact) => ("/v3/kv/compaction", written("CompactionRequest", compact)),
        Asked::Grant(grant) => ("/v3/lease/grant", written("LeaseGrantRequest", grant)),
        Asked::Revoke(revoke) => ("/v3/lease/revoke", written("LeaseRevokeRequest", revoke)),
        Asked::KeepAlive(keep) => ("/v3/lease/keepalive", written("LeaseKeepAliveRequest", keep)),
        Asked::TimeToLive(asked) => ("/v3/lease/timetolive", written("LeaseTimeToLiveRequest", asked)),
        Asked::Leases => ("/v3/lease/leases", String::new()),
    }
}

/// Over a thousand random requests of all kinds, valid and invalid.
#[test]
fn json_is_answered_as_etcd_answers_it() {
    let dir = tempfile::tempdir().unwrap();
    let (etcd, node) = both(dir.path());
    let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &[9; 32]);
    let mut runner = TestRunner::new_with_rng(Config::default(), rng);
    let mut kinds = [0usize; 2];
    for number in 0..1_200 {
        let asked = asked().new_tree(&mut runner).unwrap().current();
        if is_deadly(&asked) {
            continue;
        }
        let (path, body) = request(&asked);
        let expected = posted(&etcd.address, path, "", &body);
        assert_eq!(posted(&node.address, path, "", &body), expected, "request {number}: {path} {body}");
        kinds[usize::from(expected.0 == 200)] += 1;
    }
    assert!(kinds.iter().all(|count| *count > 100), "refused and answered: {kinds:?}");
}

/// A reply may exceed the default message size limit of gRPC clients.
#[test]
fn answers_are_as_large_as_what_there_is() {
    let dir = tempfile::tempdir().unwrap();
    let (etcd, node) = both(dir.path());
    let story = |address: &str| {
        let value = "AAAA".repeat(340_000);
        for key in ["YQ==", "YWE=", "YWFh", "YWFhYQ==", "YWFhYWE="] {
            let put = json!({ "key": key, "value": value }).to_string();
            assert_eq!(posted(address, "/v3/kv/put", "", &put).0, 200);
        }
        let (status, all) = posted(address, "/v3/kv/range", "", r#"{"key":"YQ==","range_end":"Yg=="}"#);
        (status, all.to_string().len(), all["count"].clone())
    };
    let (ours, theirs) = (story(&node.address), story(&etcd.address));
    assert!(theirs.1 > 5 * 1_360_000);
    assert_eq!(ours, theirs);
}

/// Malformed requests get the same status as from etcd. The messages may differ.
#[test]
fn what_is_no_json_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (etcd, node) = both(dir.path());
    for (path, body) in [
        ("/v3/kv/range", "garbage"),
        ("/v3/kv/range", r#"{"key":"#),
        ("/v3/kv/range", r#"{"key":5}"#),
        ("/v3/kv/range", r#"{"key":"*"}"#),
        ("/v3/kv/range", r#"{"key":"YQ==","limit":"x"}"#),
        ("/v3/kv/range", r#"{"key":"YQ==","nothing":[1]}"#),
        ("/v3/kv/range", r#"{"key":"YQ==","keysOnly":true,"limit":null}"#),
        ("/v3/kv/put", ""),
        ("/v3/kv/nothing", "{}"),
    ] {
        let expected = posted(&etcd.address, path, "", body).0;
        assert_eq!(posted(&node.address, path, "", body).0, expected, "{path} {body}");
    }
    // Cross-origin requests are refused, since a web page would act with its visitor's access.
    let of_a_page = posted(&node.address, "/v3/kv/put", "Origin: http://elsewhere\r\n", r#"{"key":"YQ=="}"#);
    assert_eq!(of_a_page.0, 403);
    // etcd ignores an unknown sort order.
    assert_eq!(posted(&node.address, "/v3/kv/range", "", r#"{"key":"YQ==","sort_order":"UP"}"#).0, 400);
}

/// Watches stream one JSON line per response while the client keeps writing.
#[test]
fn streams_are_lines() {
    let dir = tempfile::tempdir().unwrap();
    let (etcd, node) = both(dir.path());
    let story = |address: &str| {
        let put =
            |value: &str| posted(address, "/v3/kv/put", "", &json!({ "key": "YQ==", "value": value }).to_string());
        put("Zmlyc3Q=");
        let create = json!({ "create_request": { "key": "YQ==", "start_revision": "1", "prev_kv": true } });
        let later = json!({ "create_request": { "key": "YQ==", "start_revision": 3 } });
        let mut told = post(address, "/v3/watch", "", &format!("{create}\n{later}"));
        assert_eq!(status(&mut told), 200);
        let mut events: BTreeMap<String, Vec<Value>> = BTreeMap::new();
        for value in ["c2Vjb25k", "dGhpcmQ="] {
            put(value);
            let told_of = |events: &BTreeMap<String, Vec<Value>>| {
                let last = |all: &Vec<Value>| all.last().is_some_and(|event| event["kv"]["value"] == value);
                events.len() == 2 && events.values().all(last)
            };
            while !told_of(&events) {
                let mut line = String::new();
                told.read_line(&mut line).unwrap();
                let line: Value = serde_json::from_str(&line).unwrap();
                let result = &line["result"];
                let watch = events.entry(result["watch_id"].to_string()).or_default();
                watch.extend(result["events"].as_array().into_iter().flatten().cloned());
            }
        }
        let alive = posted(address, "/v3/lease/grant", "", r#"{"ID":"7","TTL":"60"}"#);
        let mut kept = post(address, "/v3/lease/keepalive", "", r#"{"ID":"7"} {"ID":8}"#);
        assert_eq!(status(&mut kept), 200);
        let mut nothing = post(address, "/v3/lease/keepalive", "", "");
        assert_eq!(status(&mut nothing), 200);
        assert_eq!(nothing.lines().count(), 0);
        let lines = kept.lines().map(|line| anonymous(serde_json::from_str(&line.unwrap()).unwrap(), true));
        (events, alive, lines.collect::<Vec<_>>())
    };
    assert_eq!(story(&node.address), story(&etcd.address));
}

/// A request that exceeds its `Grpc-Timeout` gets an error, not a success.
#[test]
fn what_takes_too_long_is_said_to() {
    let dir = tempfile::tempdir().unwrap();
    let (etcd, node) = both(dir.path());
    let story = |address: &str| {
        let lock = |lease: u64, headers: &str| {
            assert_eq!(posted(address, "/v3/lease/grant", "", &format!(r#"{{"ID":"{lease}","TTL":"60"}}"#)).0, 200);
            posted(address, "/v3/lock/lock", headers, &format!(r#"{{"name":"bG9jaw==","lease":"{lease}"}}"#))
        };
        (lock(7, "").0, lock(8, "Grpc-Timeout: 1S\r\n"))
    };
    // In etcd the gateway's timer races with the server's, which gives one of two messages.
    let mut expected = story(&etcd.address);
    expected.1.1["message"] = json!("context deadline exceeded");
    assert_eq!(story(&node.address), expected);
}

/// A malformed request in a stream is reported after the replies to earlier requests.
#[test]
fn a_stream_that_is_spoilt_gives_what_came_before() {
    let dir = tempfile::tempdir().unwrap();
    let node = Running::member(dir.path(), "n1", "127.0.0.1:0", &["--bootstrap"]);
    let mut kept = post(&node.address, "/v3/lease/keepalive", "", r#"{"ID":"7"} nonsense"#);
    assert_eq!(status(&mut kept), 200);
    let lines: Vec<Value> = kept.lines().map(|line| serde_json::from_str(&line.unwrap()).unwrap()).collect();
    assert_eq!(lines.len(), 2, "{lines:?}");
    assert_eq!((&lines[0]["result"]["ID"], &lines[1]["error"]["grpc_code"]), (&json!("7"), &json!(3)));
}

/// Users get a token and send it in the `Authorization` header.
#[test]
fn users_come_by_json() {
    let dir = tempfile::tempdir().unwrap();
    let (etcd, node) = both(dir.path());
    let story = |address: &str| {
        let mut answers = Vec::new();
        let mut token = String::new();
        for (path, body) in [
            ("/v3/auth/user/add", r#"{"name":"root","password":"secret"}"#),
            ("/v3/auth/role/add", r#"{"name":"root"}"#),
            ("/v3/auth/user/grant", r#"{"user":"root","role":"root"}"#),
            ("/v3/auth/enable", ""),
            ("/v3/kv/put", r#"{"key":"YQ=="}"#),
            ("/v3/auth/authenticate", r#"{"name":"root","password":"wrong"}"#),
            ("/v3/auth/authenticate", r#"{"name":"root","password":"secret"}"#),
            ("/v3/kv/put", r#"{"key":"YQ=="}"#),
            ("/v3/auth/user/list", ""),
            ("/v3/auth/disable", ""),
        ] {
            let headers = if token.is_empty() { String::new() } else { format!("Authorization: {token}\r\n") };
            if path == "/v3/auth/authenticate" {
                // Even the member list requires authentication.
                answers.push((path, posted(address, "/v3/cluster/member/list", "", "").0, Value::Null));
            }
            if path == "/v3/auth/disable" {
                answers.push((path, posted(address, path, "Authorization: bad\r\n", body).0, Value::Null));
            }
            let (status, mut answer) = posted(address, path, &headers, body);
            if let Some(given) = answer.as_object_mut().and_then(|fields| fields.remove("token")) {
                token = given.as_str().unwrap().to_owned();
            }
            answers.push((path, status, answer));
        }
        assert!(!token.is_empty());
        answers
    };
    assert_eq!(story(&node.address), story(&etcd.address));
}
