//! No request takes more of a member's memory, disk or quota than its bound.

use std::collections::BTreeSet;
use std::fs;

use cairn_model::proto::descriptors;
use prost_reflect::MessageDescriptor;
use serde_json::{Value, json};
use tonic::client::GrpcService;

use crate::permissions::{Target, capped_server};
use crate::running::until;
use crate::secured::{CLUSTER_TOKEN, Secured};

/// The field numbers that lead to each list of messages within a message. `seen` has the types that were visited.
fn lists(message: &MessageDescriptor, seen: &mut BTreeSet<String>) -> Vec<Vec<u32>> {
    let mut paths = Vec::new();
    for field in message.fields() {
        let Some(inner) = field.kind().as_message().cloned() else { continue };
        paths.extend(field.is_list().then(|| vec![field.number()]));
        if seen.insert(inner.full_name().into()) {
            paths.extend(lists(&inner, seen).iter().map(|rest| [&[field.number()], &rest[..]].concat()));
        }
    }
    paths
}

/// A request of about `bytes` whose list at `path` has only empty items, with its gRPC prefix.
fn inflated(path: &[u32], bytes: usize) -> Vec<u8> {
    let wrap = |inner: Vec<u8>, number: &u32| {
        let mut field = Vec::new();
        prost::encoding::bytes::encode(*number, &inner, &mut field);
        field
    };
    let (list, outer) = path.split_last().unwrap();
    let message = outer.iter().rfold(wrap(Vec::new(), list).repeat(bytes / 2), wrap);
    [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat()
}

#[test]
fn no_list_in_any_request_exhausts_the_memory() {
    let cluster = capped_server();
    let server = Target::new(&cluster.server.address);
    let token = cluster.role("team", "default", "deploy,exec").token;
    let mut sent = 0;
    for method in descriptors().services().flat_map(|service| service.methods().collect::<Vec<_>>()) {
        for path in lists(&method.input(), &mut BTreeSet::new()) {
            let request = tonic::codegen::http::Request::post(format!(
                "/{}/{}",
                method.parent_service().full_name(),
                method.name()
            ))
            .header("content-type", "application/grpc")
            .header("authorization", format!("Bearer {token}"))
            .body(tonic::body::Body::new(http_body_util::Full::new(bytes::Bytes::from(inflated(&path, 4_000_000)))));
            let mut channel = server.channel.clone();
            let answer = server.runtime.block_on(async {
                std::future::poll_fn(|context| GrpcService::poll_ready(&mut channel, context)).await?;
                GrpcService::call(&mut channel, request.unwrap()).await
            });
            assert!(answer.is_ok(), "{} did not survive {path:?}", method.full_name());
            sent += 1;
        }
    }
    assert!(sent > 50, "{sent}");
    let answer = server.http("POST /v3/auth/authenticate", &format!(r#"{{"x":[{}{{}}]}}"#, "{},".repeat(91_200)), "");
    assert!(answer.contains("too many items"), "{answer}");
    let status = fs::read_to_string(format!("/proc/{}/status", cluster.server.child.id())).unwrap();
    let peak_kib: u64 = status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1).unwrap().parse().unwrap();
    assert!(peak_kib < 512 << 10, "{peak_kib} KiB");
}

#[test]
fn results_of_steps_and_uploads_stop_at_the_disk_floor() {
    let cluster = Secured::start(&["--role", "server", "--free-space-floor", "1000000Gi"]);
    let server = Target::new(&cluster.server.address);
    let record = |record: Value| {
        server.call(
            "/cairn.v1.Store/Execute",
            &json!({ "record_runs": { "records": [record] } }).to_string(),
            CLUSTER_TOKEN,
        )
    };
    until("a result is held back", || record(json!({ "step": { "value": "MQ==" } })).contains("the floor is"));
    assert!(record(json!({ "progress": { "operations": [{}] } })).contains("the floor is"));
    assert!(record(json!({ "release": {} })).contains("not_found"));
    fs::write(cluster.path("f"), "x").unwrap();
    cluster.root().is_refused(
        &format!("task submit --command-timeout 2 --artifact {} -- true", cluster.path("f")),
        "takes no blobs",
    );
}

#[test]
fn parallel_puts_do_not_pass_the_quota_together() {
    let cluster = Secured::start(&["--role", "server", "--keys-quota", "2Mi"]);
    let put = json!({ "key": "aw==", "value": "A".repeat(400_000) }).to_string();
    let address = &cluster.server.address;
    let is_taken = || Target::new(address).call("/etcdserverpb.KV/Put", &put, CLUSTER_TOKEN).contains("revision");
    let taken =
        std::thread::scope(|scope| [(); 32].map(|()| scope.spawn(is_taken)).map(|it| u32::from(it.join().unwrap())));
    assert_eq!(taken.iter().sum::<u32>(), (2 << 20) / 300_000);
}

#[test]
fn an_upload_beyond_the_quota_is_not_stored() {
    let cluster = Secured::start(&["--role", "server"]);
    cluster.root().does("namespace create a --blobs 1Mi");
    let team = cluster.role("a", "a", "deploy");
    let submit = |name: &str| {
        fs::write(cluster.path(name), name.repeat(600_000)).unwrap();
        format!("task submit -n a --artifact {} -- true", cluster.path(name))
    };
    team.does(&submit("x"));
    team.is_refused(&submit("y"), "cairn namespace update a --blobs");
    team.does(&submit("x"));
    assert_eq!(team.json("namespace list")[0]["usage"]["blob_bytes"], 600_000);
    cluster.root().does("namespace update a --blobs none");
    assert!(crate::running::text(&team.runs(&submit("y")).stderr).contains("sending"));
    assert_eq!(team.json("namespace list")[0]["quota"]["jobs"], 250);
}
