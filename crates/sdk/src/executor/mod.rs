//! Executors: the trait that a state machine implements, its [client](crate::client::Client::executor), and a
//! [`Bench`] that tests it without a node.

mod bench;

#[doc(inline)]
pub use cairn_model::executor::{Abort, CommandExecutor, RowError, Rows};

pub use self::bench::Bench;
pub use crate::client::executor_events::{Event, EventError, Events};
pub use crate::client::executors::{ExecutorClient, ExecutorError};
