//! A node in your process.
//!
//! Most programs want an [`EmbeddedNode`], which has threads of its own and reports its failure. A [`NodeBuilder`] runs a node
//! on the caller's runtime and on any [`Io`](crate::io::Io), and exits the process if the node fails.
//!
//! [`NodeBuilder::start`] returns once the node listens. [`Node::wait_ready`] waits until a quorum has confirmed a read.
//!
//! ```
//! # use cairn::node::{NodeBuilder, Origin};
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! let builder = || -> Result<_, Box<dyn std::error::Error>> {
//!     Ok(NodeBuilder::new(cairn::os::io(dir.path(), None)?, "127.0.0.1:0".parse()?).origin(Origin::Bootstrap))
//! };
//! // A setting that is out of range is reported before the node starts.
//! let refused = builder()?.voters_max(0).start().await.err().expect("a voter is needed");
//! assert_eq!(refused.to_string(), "number of voters 0: must be from 1 to 32");
//! let flow = cairn::node::Flow { uncommitted_bytes: 1, ..Default::default() };
//! let refused = builder()?.log_flow(flow).start().await.err().expect("less than in one message");
//! assert_eq!(refused.to_string(), "uncommitted bytes 1: must be from 1048576 to 67108864");
//!
//! let node = builder()?.voters_max(3).keys_quota(1 << 30).start().await?;
//! node.wait_ready().await;
//! node.stop().await;
//! # Ok(())
//! # }
//! ```

#[doc(inline)]
pub use cairn_embed::node::{EmbeddedBuilder, EmbeddedNode};
#[doc(inline)]
pub use cairn_node::{
    Flow, History, Identity, Leadership, Membership, Node, NodeBuilder, Offer, Origin, Retention, Role, SharedNode,
    Status, WorkerConfig, restore,
};

#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub use crate::compat::node::machine;
