//! Actors: in-memory processes with a mailbox, on one node or across a cluster.
//!
//! ```
//! use cairn::actor::{Actor, ActorError, Context};
//!
//! struct Counter(u64);
//!
//! impl Actor for Counter {
//!     type Message = u64;
//!     type Reply = u64;
//!
//!     async fn handle(&mut self, add: u64, _: &mut Context<Self>) -> Result<u64, ActorError> {
//!         self.0 += add;
//!         Ok(self.0)
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! let node = cairn::open(dir.path()).await?;
//! let (one, two) = (node.actors("node1").await?, node.actors("node2").await?);
//! one.spawn("counter", Counter(0))?.tell(1).await?;
//! assert_eq!(two.actor::<Counter>("counter@node1")?.ask(2).await?, 3);
//! node.stop().await;
//! # Ok(())
//! # }
//! ```
//!
//! [`cairn_sdk::actor`] has the overview. This crate adds [`Node::actors`](crate::node::Node::actors),
//! [`release`](crate::release), and `testing` with the feature `sim`.

#[doc(inline)]
pub use cairn_sdk::actor::*;
#[cfg(feature = "sim")]
#[doc(inline)]
pub use cairn_sim::kit as testing;
