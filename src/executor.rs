//! Replicates a state machine of your own. Implement [`CommandExecutor`], register it on every member, and call it
//! through any of them. Cairn provides the log, the rows, exactly-once commands, membership, snapshots and backups.
//!
//! ```
//! use cairn::executor::{Abort, CommandExecutor, ExecutorError, Rows};
//!
//! struct Stock;
//!
//! impl CommandExecutor for Stock {
//!     const NAME: &'static str = "stock";
//!     const VERSION: u32 = 1;
//!     type Command = (String, i64);
//!     type Reply = u64;
//!     type Query = String;
//!     type Answer = u64;
//!     type Error = String;
//!
//!     fn apply(&self, rows: &mut Rows, (item, change): (String, i64)) -> Result<u64, Abort<String>> {
//!         let count: u64 = rows.get(&item)?.unwrap_or(0);
//!         let count = count.checked_add_signed(change).ok_or(Abort::Reject(format!("{count} in stock")))?;
//!         rows.put(&item, &count)?;
//!         Ok(count)
//!     }
//!
//!     fn query(&self, rows: &Rows, item: String) -> Result<u64, Abort<String>> {
//!         Ok(rows.get(&item)?.unwrap_or(0))
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let mut cluster = cairn::testing::MemoryCluster::start(3, |node| node.executor(Stock)).await?;
//! let stock = cluster.client().executor::<Stock>();
//! assert_eq!(stock.propose(("rope".into(), 5)).await?, 5);
//! cluster.stop_node(0).await;
//! assert_eq!(stock.propose(("rope".into(), -6)).await, Err(ExecutorError::Rejected("5 in stock".into())));
//! assert_eq!(stock.query("rope".into()).await?, 5);
//! # Ok(())
//! # }
//! ```
//!
//! `docs/reference/executors.md` covers upgrades, permissions, limits and tests under faults.

#[doc(inline)]
pub use cairn_sdk::executor::*;
