//! A Cairn node inside your program. Three copies of the program are a cluster that loses nothing when one of them dies.
//!
//! ```
//! use std::time::Duration;
//!
//! use cairn_embed::node::EmbeddedNode;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! // For a cluster, add `.peers(all_three)`; for a state machine of your own, `.executor(Seats)`.
//! let node = EmbeddedNode::builder(dir.path(), "127.0.0.1:0".parse()?).start().await?;
//! let client = node.client(Duration::from_secs(5));
//! client.put("greeting", "hello", None).await?;
//! node.stop().await?;
//! # Ok(())
//! # }
//! ```
//!
//! The guide `docs/guides/embedding.md` leads from an empty crate to three web servers with a state machine.
//!
//! | to | use |
//! |---|---|
//! | run the node | [`node`] |
//! | replicate a state machine of your own | [`executor`] |
//! | use keys, watches, leases, locks and tuples | [`client`] |
//! | write durable workflows and actors | [`workflow`], [`actor`] |
//!
//! This crate has no command line, runs no tasks, and leaves the allocator to the program. The crate `cairn` exports the
//! same types under the same paths, and adds the test kits.

mod builder;
mod calls;
mod handle;
mod thread;

#[doc(inline)]
pub use cairn_sdk::{actor, client, error, executor, ids, io, limits, machine, os, proto, sometimes, time, workflow};

/// A node in your process; see [`EmbeddedNode`](node::EmbeddedNode).
pub mod node {
    #[doc(inline)]
    pub use cairn_node::{Flow, History, Identity, Leadership, Membership, NodeBuilder, Retention, SharedNode, Status};

    pub use crate::builder::EmbeddedBuilder;
    pub use crate::handle::EmbeddedNode;
}
