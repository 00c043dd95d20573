//! Cairn is a replicated key-value store with etcd's API, a scheduler for tasks, services and VMs, an engine for
//! durable workflows, and an actor runtime. This crate is its library.
//!
//! | to | use |
//! |---|---|
//! | call a cluster: keys, watches, leases, locks, tuples, tasks, jobs | [`client`] |
//! | run a node in your process | [`node`], or [`open`] for a single one |
//! | replicate a state machine of your own | [`executor`], and [`testing`] for a cluster in a test |
//! | write and serve durable workflows and objects | [`workflow`] |
//! | run your whole program in the simulator | [`machine`], and `testing::Test` with the feature `sim` |
//! | run actors, supervision trees and applications | [`actor`], and [`release`] to configure them from a file |
//!
//! The other modules have the types that these take and return. Two smaller crates build faster: `cairn-sdk` has the
//! same client, workflows and actors, and `cairn-embed` adds the embedded node. `ARCHITECTURE.md` maps the internal crates.
//!
//! # Embedding a node
//!
//! [`node::EmbeddedNode`] runs a node on threads of its own, and its client calls it without a socket. The guide
//! `docs/guides/embedding.md` leads from an empty crate to three web servers with a state machine.
//!
//! ```
//! use std::time::Duration;
//!
//! use cairn::node::EmbeddedNode;
//! use futures_util::StreamExt;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! # let dir = dir.path();
//! // For a cluster, give each node the addresses of all: `.peers(all_three)`.
//! let node = EmbeddedNode::builder(dir, "127.0.0.1:0".parse()?).start().await?;
//! node.wait_ready().await?;
//!
//! let client = node.client(Duration::from_secs(5));
//! let revision = client.put(b"greeting", b"hello", None).await?;
//! let found = client.get("greeting").await?.expect("it was put");
//! assert_eq!((&found.value[..], found.mod_revision), (&b"hello"[..], revision.0 as i64));
//!
//! let mut leaders = node.leader_changes();
//! assert_eq!(leaders.next().await, Some(Some(node.identity().id)));
//! let mut members = node.membership_changes();
//! assert_eq!(members.next().await.expect("it runs").voters, [node.identity().id]);
//!
//! node.stop().await?;
//! # Ok(())
//! # }
//! ```
//!
//! A single node can grow into a cluster while it serves. Other nodes join it from this process, from another, or with
//! `cairn start --join`. They catch up as learners, and then become voters. This example runs its nodes on the caller's
//! runtime, with [`node::NodeBuilder`]. It also uses a watch and a lock:
//!
//! ```
//! # use std::time::Duration;
//! # use cairn::node::{NodeBuilder, Origin};
//! # use futures_util::StreamExt;
//! use cairn::client::with_prefix;
//! use cairn::proto::etcdserverpb::WatchCreateRequest;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! # let dir = dir.path();
//! let node = |name: &str, origin| -> Result<_, Box<dyn std::error::Error>> {
//!     Ok(NodeBuilder::new(cairn::os::io(&dir.join(name), None)?, "127.0.0.1:0".parse()?).origin(origin))
//! };
//! let first = node("n1", Origin::Bootstrap)?.start().await?;
//! first.wait_ready().await;
//! let second = node("n2", Origin::Join(vec![first.advertised().clone()]))?.start().await?;
//! let third = node("n3", Origin::Join(vec![first.advertised().clone()]))?.start().await?;
//! let mut members = first.membership_changes();
//! while members.next().await.expect("it runs").voters.len() < 3 {}
//!
//! // Everything with a prefix, from now on, whichever member dies.
//! let client = first.client(Duration::from_secs(5));
//! let (key, range_end) = with_prefix(b"job/");
//! let mut watch = client.watch(WatchCreateRequest { key, range_end, ..Default::default() });
//! watch.next().await?;
//!
//! // One at a time, in the whole cluster.
//! let work = async |token| client.put("job/1", format!("done under token {token}"), None).await;
//! client.locked("jobs", Duration::from_secs(10), work).await??;
//! assert_eq!(watch.next().await?.events.len(), 1);
//! assert_eq!((client.list("job/").await?.len(), client.delete_prefix("job/").await?), (1, 1));
//!
//! for node in [third, second, first] {
//!     node.stop().await;
//! }
//! # Ok(())
//! # }
//! ```
//!
//! A node runs tasks only on the I/O from [`os::io_with_tasks`], whatever its role. If a node of a `NodeBuilder` cannot
//! continue safely, it exits the process: see [`NodeBuilder::start`](node::NodeBuilder::start).

pub mod actor;
pub mod cli;
pub mod client;
mod compat;
pub mod executor;
pub mod node;
pub mod os;
pub mod release;
pub mod testing;
pub mod workflow;

#[doc(inline)]
pub use cairn_model::{error, ids, io, limits, proto, time};
#[doc(inline)]
pub use cairn_sdk::{machine, sometimes};

#[cfg(feature = "sim")]
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub use self::compat::sim;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub use self::compat::{
    control::{controller, scheduler},
    metrics,
    model::{batcher, entry, lane, mark},
    node::api,
    raft,
    sdk::host,
    server::{forward, invoker, pool, questions, server, shared, threads},
    state, worker,
};
pub use self::os::open;
