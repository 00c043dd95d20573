//! The trait that an embedding program implements.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{RowError, Rows};

/// A state machine that every member runs: typed commands, applied in the order of the log to rows that Cairn stores.
///
/// [`apply`](Self::apply) must be **deterministic**: its reply and its writes may depend only on the command and on
/// [`Rows`]. It must not use a clock, random numbers, I/O, mutable fields of `self`, or the order of a `HashMap` or
/// `HashSet`. A restarted member applies recent commands again. All other commands wait while it runs.
pub trait CommandExecutor: Send + Sync + 'static {
    /// Identifies the executor and its rows, in all its versions: ASCII letters, digits and `- _ . :`.
    const NAME: &'static str;
    /// At least 1. Any change of what `apply` does needs a higher version. The cluster switches to the highest version
    /// that all members have registered with `NodeBuilder::executor`.
    const VERSION: u32;
    /// The oldest version whose callers this one serves: it decodes their requests, and they decode its replies.
    const OLDEST_CALLER: u32 = Self::VERSION;

    /// A request that may change rows.
    type Command: Serialize + DeserializeOwned;
    /// The result of a command.
    type Reply: Serialize + DeserializeOwned;
    /// A request that only reads.
    type Query: Serialize + DeserializeOwned;
    /// The result of a query.
    type Answer: Serialize + DeserializeOwned;
    /// Why the executor rejects a request.
    type Error: Serialize + DeserializeOwned;

    /// Applies a command as one transaction.
    ///
    /// # Errors
    /// An error or a panic discards the command's writes, its events and the runs that it starts.
    fn apply(&self, rows: &mut Rows<'_>, command: Self::Command) -> Result<Self::Reply, Abort<Self::Error>>;

    /// Answers a query from one consistent view. It runs on one member, beside `apply`.
    ///
    /// # Errors
    /// The caller receives them.
    fn query(&self, rows: &Rows<'_>, query: Self::Query) -> Result<Self::Answer, Abort<Self::Error>>;
}

/// Why a command or a query ends without a result.
#[derive(Debug)]
#[non_exhaustive]
pub enum Abort<E> {
    /// The executor rejects the request. The caller receives this value.
    Reject(E),
    /// An access to a row has failed.
    Rows(RowError),
}

impl<E> From<RowError> for Abort<E> {
    fn from(error: RowError) -> Self {
        Self::Rows(error)
    }
}
