//! A node embedded in a program.

use cairn::node::{NodeBuilder, Origin};
use cairn::os::Tls;
use cairn::proto::etcdserverpb::watch_client::WatchClient;
use cairn::proto::etcdserverpb::watch_request::RequestUnion;
use cairn::proto::etcdserverpb::{WatchCreateRequest, WatchRequest};
use cairn::proto::health::HealthCheckRequest;
use cairn::proto::health::health_client::HealthClient;
use tokio_stream::StreamExt as _;

use super::running::{PATIENCE, run, text};

#[test]
fn a_program_written_against_the_last_release_passes_and_stops_without_a_panic() {
    let dir = tempfile::tempdir().unwrap();
    let is_free = |port| std::net::TcpListener::bind(("127.0.0.1", port)).is_ok();
    // Below the ports that tasks and the kernel allocate.
    let port = (17_400..18_000_u16).find(|port| (*port..port + 4).all(is_free)).unwrap();
    let output = super::example("released-library").arg(dir.path()).arg(port.to_string()).output().unwrap();
    assert_eq!(text(&output.stderr), "");
    assert_eq!(text(&output.stdout), "library: passed\n");
}

#[tokio::test]
async fn one_call_opens_a_store_that_keeps_what_it_was_given() {
    let dir = tempfile::tempdir().unwrap();
    for written in [0, 1] {
        let node = cairn::open(dir.path()).await.unwrap();
        let client = node.client(PATIENCE);
        assert_eq!(client.list("k").await.unwrap().len(), written);
        let lock = client.locked("lock", PATIENCE, async |token| client.put("k", token.to_string(), None).await);
        let revision = lock.await.unwrap().unwrap();
        assert!(client.get("k").await.unwrap().is_some_and(|found| found.mod_revision as u64 == revision.0));
        drop(client);
        node.stop().await;
    }
}

#[tokio::test]
async fn a_watch_ends_with_its_node_and_another_may_start_in_its_place() {
    let dir = tempfile::tempdir().unwrap();
    let builder = || {
        let io = cairn::os::io(dir.path(), None)?;
        Ok::<_, cairn::error::Fault>(NodeBuilder::new(io, "127.0.0.1:0".parse().unwrap()))
    };
    let node = builder().unwrap().origin(Origin::Bootstrap).start().await.unwrap();
    node.wait_ready().await;
    let client = cairn::os::client_io(None).unwrap();
    let create = WatchCreateRequest { key: "k".into(), ..WatchCreateRequest::default() };
    let asks = tokio_stream::iter([WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }]);
    // The client never closes its stream.
    let asks = asks.chain(tokio_stream::pending());
    let mut told = WatchClient::new(client.network.connect(node.address())).watch(asks).await.unwrap().into_inner();
    assert!(told.message().await.unwrap().unwrap().created);
    node.stop().await;
    let ended = tokio::time::timeout(PATIENCE, told.message()).await.expect("a watch outlives its node");
    assert_eq!(ended.unwrap_err().message(), "etcdserver: server stopped");
    // The watch's connection closes too, which releases the last hold on the data directory.
    let again = async {
        loop {
            match builder() {
                Ok(builder) => break builder.start().await.unwrap(),
                Err(_) => tokio::task::yield_now().await,
            }
        }
    };
    let again = tokio::time::timeout(PATIENCE, again).await.expect("the directory stays in use");
    again.wait_ready().await;
    again.stop().await;
}

#[tokio::test]
async fn who_accepts_and_never_answers_in_tls_is_given_up() {
    let dir = tempfile::tempdir().unwrap();
    assert!(run(&["credentials", "--dir", dir.path().to_str().unwrap(), "localhost"]).status.success());
    let authorities = std::fs::read_to_string(dir.path().join("ca.pem")).unwrap();
    // The kernel accepts connections on this socket, but nothing reads from them.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("localhost:{}", silent.local_addr().unwrap().port()).parse().unwrap();
    let client = cairn::os::client_io(Some(Tls::trusting(&authorities).unwrap())).unwrap();
    let mut health = HealthClient::new(client.network.connect(&address));
    let asked = health.check(HealthCheckRequest::default());
    let answer = tokio::time::timeout(PATIENCE, asked).await.expect("it waits for ever");
    assert_eq!(answer.unwrap_err().code(), tonic::Code::Unavailable);
}

#[tokio::test]
async fn a_shared_handle_serves_other_tasks_and_does_not_keep_the_directory() {
    let dir = tempfile::tempdir().unwrap();
    let node = cairn::open(dir.path()).await.unwrap();
    let shared = node.shared();
    let clone = shared.clone();
    tokio::spawn(async move { clone.client(PATIENCE).put("k", "v", None).await }).await.unwrap().unwrap();
    let mut changes = shared.leadership_changes();
    let first = changes.next().await.unwrap();
    assert_eq!(first.leader, Some(shared.identity().id));
    let client = shared.client(std::time::Duration::from_millis(200));
    node.stop().await;

    let node = cairn::open(dir.path()).await.unwrap();
    assert!(shared.status().is_none() && client.get("k").await.is_err());
    while changes.next().await.is_some() {}
    let second = node.leadership_changes().next().await.unwrap();
    assert!(second.leader == first.leader && second.term > first.term);
    node.stop().await;
}
