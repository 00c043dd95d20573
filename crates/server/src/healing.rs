//! What a member's services and loops do while its state is corrupt. `core/healing.rs` in `cairn-raft` replaces the state.

use cairn_model::error::Fault;
use cairn_model::error_text::STATE_DAMAGED;
use cairn_model::limits::TICK;
use cairn_model::problems::RECOVERY;
use tonic::{Code, Status};

use crate::Server;
use crate::forward::not_done;

impl Server {
    /// Refuses a new call while the state is corrupt, so that its client asks another member.
    ///
    /// # Errors
    /// `UNAVAILABLE`. The text names no path, because the caller is not authenticated yet.
    pub fn check_state(&self) -> Result<(), Status> {
        if self.reader.check().is_ok() {
            return Ok(());
        }
        sometimes!("a member with a damaged state refused a call");
        Err(not_done(
            Code::Unavailable,
            format!("not done: {STATE_DAMAGED}, because its own is damaged; see {RECOVERY}#a-damaged-disk"),
        ))
    }

    /// Handles the fault that has ended a background loop. After a corruption it waits for the new state, and returns
    /// true: the loop should start again. Any other fault stops the member.
    pub async fn survives(&self, fault: Fault) -> bool {
        if !fault.is_corruption() {
            self.io.spawn.fail_stop(fault);
            return false;
        }
        while self.reader.check().is_err() {
            self.io.clock.sleep(TICK).await;
        }
        true
    }
}
