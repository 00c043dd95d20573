//! An embedded node as a guest of this process, with real files, sockets and threads.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::disallowed_types)] // tests use the operating system

use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cairn_embed::actor::System;
use cairn_embed::client::{Client, ClientError};
use cairn_embed::executor::{Abort, CommandExecutor, EventError, Rows};
use cairn_embed::ids::{Address, Incarnation, NodeId};
use cairn_embed::node::{EmbeddedBuilder, EmbeddedNode, NodeBuilder, Status};
use cairn_embed::proto::etcdserverpb::WatchCreateRequest;
use cairn_embed::workflow::Run;
use cairn_sys::disk::{DataDir, is_in_use};
use futures_util::FutureExt as _;
use futures_util::future::try_join_all;
use tokio::sync::Barrier;

const TIMEOUT: Duration = Duration::from_secs(30);

fn alone(dir: &Path) -> EmbeddedBuilder {
    EmbeddedNode::builder(dir, "127.0.0.1:0".parse().unwrap())
}

/// Nothing else takes a port meanwhile, because each test has a loopback address of its own.
fn addresses(test: u8) -> Vec<Address> {
    let host = if cfg!(target_os = "linux") { format!("127.0.132.{test}") } else { "127.0.0.1".into() };
    let listeners = [(); 3].map(|()| TcpListener::bind((&*host, 0)).unwrap());
    listeners.iter().map(|it| it.local_addr().unwrap().to_string().parse().unwrap()).collect()
}

fn peer(dir: &Path, peers: &[Address], at: usize) -> EmbeddedBuilder {
    EmbeddedNode::builder(dir.join(at.to_string()), peers[at].clone()).peers(peers.to_vec())
}

fn watch_of(key: &'static str) -> WatchCreateRequest {
    WatchCreateRequest { key: key.into(), ..WatchCreateRequest::default() }
}

#[tokio::test]
async fn stop_frees_the_directory_and_the_port_although_a_watch_is_held() {
    let dir = tempfile::tempdir().unwrap();
    let node = alone(dir.path()).start().await.unwrap();
    let (client, address) = (node.client(TIMEOUT), node.address().to_string());
    let mut watch = client.watch(watch_of("key"));
    watch.next().await.unwrap();
    client.put("key", "value", None).await.unwrap();
    assert_eq!(watch.next().await.unwrap().events.len(), 1);

    node.stop().await.unwrap();
    assert!(!is_in_use(dir.path()) && TcpStream::connect(address).is_err());
    assert_eq!(client.put("key", "late", None).await.unwrap_err(), ClientError::Invalid("the node has stopped".into()));
    assert!(client.workflow("any").run("1").result::<()>().await.is_err());
    let node = alone(dir.path()).start().await.unwrap();
    assert_eq!(node.client(TIMEOUT).get("key").await.unwrap().unwrap().value, "value");
    node.stop().await.unwrap();
}

#[tokio::test]
async fn stop_lets_a_step_finish_and_shuts_the_actors_down() {
    let dir = tempfile::tempdir().unwrap();
    let node = alone(dir.path()).start().await.unwrap();
    let actors = node.actors(System::builder("a")).await.unwrap();
    let (shared, meeting) = (node.shared(), Arc::new(Barrier::new(2)));
    let of_step = meeting.clone();
    let work = move |run: Run, (): ()| {
        let meeting = of_step.clone();
        async move {
            let step = async || {
                meeting.wait().await;
                meeting.wait().await;
                Ok::<_, String>(7)
            };
            run.step("work", |_| step()).await
        }
    };
    let serving = tokio::spawn(node.host().workflow("work", 1, work).serve());
    while node.client(TIMEOUT).workflow("work").start("1", &()).await.is_err() {}
    meeting.wait().await;

    let mut stopping = Box::pin(node.stop());
    assert!((&mut stopping).now_or_never().is_none());
    shared.client(TIMEOUT).put("key", "the node still serves", None).await.unwrap();
    assert!(shared.is_ready());
    meeting.wait().await;
    stopping.await.unwrap();
    assert!(serving.await.unwrap().is_ok() && actors.is_stopping() && !shared.is_ready());

    let node = alone(dir.path()).start().await.unwrap();
    let journal = node.client(TIMEOUT).get_run("work", "1", 0).await.unwrap().entries;
    assert!(journal.iter().any(|entry| entry.value == "7"), "{journal:?}");
    node.stop().await.unwrap();
}

#[tokio::test]
async fn the_node_of_a_plain_builder_frees_its_directory_too() {
    let dir = tempfile::tempdir().unwrap();
    let mut watches = Vec::new();
    for _ in 0..3 {
        let mut io = cairn_sys::client_io(None).unwrap();
        io.disk = Arc::new(DataDir::open(dir.path()).unwrap());
        let builder = NodeBuilder::new(io, "127.0.0.1:0".parse().unwrap()).origin(cairn_node::Origin::Bootstrap);
        let node = builder.start().await.unwrap();
        let mut watch = node.client(TIMEOUT).watch(watch_of("key"));
        watch.next().await.unwrap();
        watches.push(watch);
        node.stop().await;
        assert!(!is_in_use(dir.path()));
    }
}

#[tokio::test]
async fn a_failure_ends_the_node_and_not_the_program() {
    struct Panics;
    impl cairn_raft::manager::Observer for Panics {
        fn on_status(&self, _: (NodeId, Incarnation), _: &Status) {
            panic!("a planted failure");
        }
    }

    let dir = tempfile::tempdir().unwrap();
    let builder = alone(dir.path()).configure(|node| node.observer(Arc::new(Panics)));
    let fault = match builder.start().await {
        Ok(node) => {
            let fault = node.failed().await;
            assert!(TcpStream::connect(node.address().to_string()).is_err());
            assert!(node.client(Duration::from_millis(100)).get("key").await.is_err());
            assert!(!node.is_ready() && node.stop().await.is_err());
            fault
        }
        Err(fault) => fault,
    };
    assert!(fault.to_string().contains("panicked"), "{fault}");
    assert!(!is_in_use(dir.path()));
}

#[tokio::test]
async fn a_node_serves_while_the_programs_runtime_is_blocked() {
    let dir = tempfile::tempdir().unwrap();
    let node = alone(dir.path()).start().await.unwrap();
    let address = node.address().clone();
    let remote = std::thread::spawn(move || {
        cairn_sys::runtime().unwrap().block_on(async {
            let client = Client::new(cairn_sys::client_io(None).unwrap(), &[address], TIMEOUT);
            client.put("key", "value", None).await
        })
    });
    // This blocks the only thread of the test's runtime.
    remote.join().unwrap().unwrap();
    node.stop().await.unwrap();
}

#[tokio::test]
async fn a_wiped_founder_replaces_itself_and_a_removed_node_is_told() {
    let (dir, peers) = (tempfile::tempdir().unwrap(), addresses(1));
    let mut nodes = try_join_all((0..3).map(|at| peer(dir.path(), &peers, at).start())).await.unwrap();
    nodes[0].client(TIMEOUT).put("key", "value", None).await.unwrap();
    let at = nodes.iter().position(|node| node.identity().id == NodeId(1)).unwrap();
    let founder = nodes.remove(at);
    let cluster = founder.identity().cluster;
    founder.stop().await.unwrap();
    std::fs::remove_dir_all(dir.path().join(at.to_string())).unwrap();

    let wiped = peer(dir.path(), &peers, at).start().await.unwrap();
    assert_eq!((wiped.identity().cluster, wiped.identity().id), (cluster, NodeId(4)));
    assert_eq!(wiped.client(TIMEOUT).get("key").await.unwrap().unwrap().value, "value");

    nodes[0].client(TIMEOUT).remove_member(NodeId(4)).await.unwrap();
    assert!(wiped.failed().await.to_string().contains("member 4 was removed"));
    try_join_all(nodes.into_iter().map(EmbeddedNode::stop)).await.unwrap();
}

#[tokio::test]
async fn a_follower_of_events_does_not_continue_in_another_cluster() {
    struct Emits;
    impl CommandExecutor for Emits {
        const NAME: &'static str = "emits";
        const VERSION: u32 = 1;
        type Command = u32;
        type Reply = ();
        type Query = ();
        type Answer = ();
        type Error = ();

        fn apply(&self, rows: &mut Rows, count: u32) -> Result<(), Abort<()>> {
            (0..count).try_for_each(|_| rows.emit(&()).map(drop))?;
            Ok(())
        }

        fn query(&self, _: &Rows, (): ()) -> Result<(), Abort<()>> {
            Ok(())
        }
    }

    let (dir, address) = (tempfile::tempdir().unwrap(), &addresses(3)[..1]);
    let start = async |name, events| {
        let node = EmbeddedNode::builder(dir.path().join(name), address[0].clone()).executor(Emits);
        let node = node.start().await.unwrap();
        node.client(TIMEOUT).executor::<Emits>().propose(events).await.unwrap();
        node
    };
    let mut events =
        Client::new(cairn_sys::client_io(None).unwrap(), address, TIMEOUT).executor::<Emits>().events::<()>(1);
    let first = start("first", 1).await;
    assert_eq!(events.next().await.unwrap().cluster, first.identity().cluster);
    first.stop().await.unwrap();
    let second = start("second", 3).await;
    assert_eq!([events.next().await, events.next().await], [Err(EventError::Restored), Err(EventError::Restored)]);
    second.stop().await.unwrap();
}

#[tokio::test]
async fn mistakes_are_refused_at_the_start() {
    let (dir, peers) = (tempfile::tempdir().unwrap(), addresses(2));
    let node = |peers: &[Address]| alone(dir.path()).peers(peers.to_vec());
    for (builder, why) in [
        (node(&peers), "lacks this server's address"),
        (node(&[peers[0].clone(), peers[0].clone()]), "is listed twice"),
        (node(&["0.0.0.0:1".parse().unwrap()]), "cannot reach a server at 0.0.0.0:1"),
        (node(&peers).configure(|node| node.voters_max(1)), "3 addresses; at most 1"),
        (alone(dir.path()).token("short"), "5 characters"),
        (EmbeddedNode::builder(dir.path(), "0.0.0.0:0".parse().unwrap()), "set both `tls` and `token`"),
    ] {
        let fault = builder.start().await.err().unwrap().to_string();
        assert!(fault.contains(why), "{fault}");
    }
}
