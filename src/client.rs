//! The client of a cluster, from [`cairn_sdk::client`]. Here it uses a work queue on an embedded node:
//!
//! ```
//! # use std::time::Duration;
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! let node = cairn::open(dir.path()).await?;
//! let jobs = node.client(Duration::from_secs(5)).tuples("jobs");
//! jobs.write(("resize", 7)).await?;
//!
//! let (wait, hold) = (Duration::from_secs(30), Duration::from_secs(60));
//! let job = jobs.take_held(("resize", ()), wait, hold).await?.expect("it was written");
//! let (_, image): (String, u64) = job.decode()?;
//! assert_eq!(image, 7);
//! jobs.acknowledge(job.receipt()).await?; // without this, the tuple returns after a minute
//! # node.stop().await;
//! # Ok(())
//! # }
//! ```

#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub use cairn_node::worker::remote::Remote;
#[doc(inline)]
pub use cairn_sdk::client::*;
