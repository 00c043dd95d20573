//! The watch behind `kv watch` and `elect --listen`: it reports when no member answers.

use std::time::Duration;

use cairn_model::proto::mvccpb::Event;
use cairn_sdk::client::{ClientError, KeyWatch};

use crate::{Connection, Failure};

/// A watch of keys for a terminal. It fails if no member answers at the start. If the connection is lost later, it
/// retries and warns on standard error, because the last line printed may be stale.
pub struct Watch {
    watch: KeyWatch,
    begun: bool,
    disconnected: bool,
}

impl Watch {
    /// Waits for an answer as long as `--command-timeout` says, and at least a second.
    pub fn new(watch: KeyWatch, connection: &Connection) -> Self {
        // A healthy member may be silent for as long as a keep-alive takes.
        let patience = connection.command_timeout.max(Duration::from_secs(1));
        Self { watch: watch.patience(patience), begun: false, disconnected: false }
    }

    /// The next events; none when a member confirms the watch for the first time.
    pub async fn next(&mut self) -> Result<Vec<Event>, Failure> {
        loop {
            match self.watch.next().await {
                Ok(changes) => {
                    if std::mem::take(&mut self.disconnected) {
                        tell!("a member answers again");
                    }
                    self.begun = true;
                    return Ok(changes.events);
                }
                Err(ClientError::Unavailable(why)) if self.begun => {
                    if !std::mem::replace(&mut self.disconnected, true) {
                        tell!("no member answers, so there may be changes that are not shown; retrying: {why}");
                    }
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
}
