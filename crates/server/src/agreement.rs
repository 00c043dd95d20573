//! Refuses the commands that build on a state which differs from those of the other voters.
//!
//! If a majority has one state, the members with another stop. Without a majority nothing tells which state is right, so
//! the leader refuses the same commands as under the alarm CORRUPT. It does so before it proposes them, because apply must
//! not depend on what one member has found out.

use std::sync::atomic::Ordering;

use cairn_model::proto::v1::command::Kind;
use cairn_model::rules::kind::{Corrupt, traits};
use tonic::{Code, Status};

use crate::Server;
use crate::forward::not_done;

impl Server {
    /// Refuses a command on keys, leases or an executor's rows while no majority is known to share this member's state.
    pub(crate) fn check_agreement(&self, kind: &Kind) -> Result<(), Status> {
        if !self.is_state_disputed.load(Ordering::Relaxed) || !builds_on_rows(kind) {
            return Ok(());
        }
        let others = self.differs_from.lock().expect("no code panics while it holds the members");
        let others = Vec::from_iter(others.iter().map(ToString::to_string)).join(" and ");
        let text = format!(
            "not done: the state of member {} differs from that of member {others}, and no majority agrees on one. Fix \
             the cause, run `cairn snapshot save FILE --serializable --with-blobs --endpoints ADDRESS` for the member whose \
             answers are right, and restore that backup",
            self.identity.id
        );
        Err(not_done(Code::FailedPrecondition, text))
    }
}

fn builds_on_rows(kind: &Kind) -> bool {
    match kind {
        Kind::Batch(batch) => batch.commands.iter().filter_map(|command| command.kind.as_ref()).any(builds_on_rows),
        kind => traits(kind).corrupt == Corrupt::Refused,
    }
}
