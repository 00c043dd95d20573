//! Finds the reason for each change of leadership, as this member sees it, and logs one line.

use std::time::Duration;

use cairn_model::consensus::Status;
use cairn_model::error::NOTICE;
use cairn_model::ids::{NodeId, Term};
use cairn_model::limits::NO_LEADER_PATIENCE;
use cairn_model::proto::v1::LeaderChange;
use cairn_model::time::{Monotonic, WallTime};
use raft::eraftpb::{Message, MessageType};

/// The context of raft-rs's requests for votes in a leadership transfer.
const TRANSFER: &[u8] = b"CampaignTransfer";
/// A transfer that takes longer has failed, and is not reported as the reason for a later change.
const TRANSFER_MAX: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct Succession {
    /// The last leader that was known.
    known: Option<(NodeId, Term)>,
    /// When a transfer began, and its reason, which only the transferring leader knows.
    transfer: Option<(Monotonic, Option<&'static str>)>,
    /// Since when no leader is known, and whether that was logged.
    vacant: Option<(Monotonic, bool)>,
}

impl Succession {
    /// This member transfers its leadership.
    pub(crate) fn on_transfer(&mut self, why: &'static str, now: Monotonic) {
        self.transfer = Some((now, Some(why)));
    }

    pub(crate) fn on_message(&mut self, message: &Message, now: Monotonic) {
        let is_transfer = match message.get_msg_type() {
            MessageType::MsgRequestVote => message.get_context() == TRANSFER,
            kind => kind == MessageType::MsgTimeoutNow,
        };
        if is_transfer && self.transfer.is_none_or(|(at, _)| now.since(at) > TRANSFER_MAX) {
            self.transfer = Some((now, None));
        }
    }

    /// Logs and returns the change, if the status shows one.
    pub(crate) fn on_status(&mut self, status: &Status, now: Monotonic, wall: WallTime) -> Option<LeaderChange> {
        let (leader, term) = status.leader.zip(Some(status.term)).filter(|new| Some(*new) != self.known)?;
        let before = self.known.replace((leader, term)).map(|(id, _)| id);
        let transfer = self.transfer.take().filter(|(at, _)| now.since(*at) <= TRANSFER_MAX);
        let reason = match (before, transfer) {
            (None, _) => "the first leader since this member started".into(),
            (Some(before), Some((_, Some(why)))) => format!("member {before} transferred leadership: {why}"),
            (Some(before), Some((_, None))) => format!("member {before} transferred leadership"),
            (Some(before), None) => {
                format!("an election: a majority did not hear member {before} within the election timeout")
            }
        };
        if before.is_some() || self.vacant.is_some_and(|(_, logged)| logged) {
            tracing::info!(target: NOTICE, %term, reason, "member {leader} leads");
        }
        Some(LeaderChange {
            at_ms: wall.0,
            term: term.0,
            leader: leader.0,
            before: before.map_or(0, |id| id.0),
            reason,
        })
    }

    /// Warns once if there has been no leader for too long.
    pub(crate) fn on_tick(&mut self, status: &Status, now: Monotonic) {
        if status.leader.is_some() || status.voters.is_empty() {
            self.vacant = None;
            return;
        }
        let (since, logged) = self.vacant.get_or_insert((now, false));
        if now.since(*since) > NO_LEADER_PATIENCE && !std::mem::replace(logged, true) {
            let voters = status.voters.len();
            tracing::warn!("no leader: {} of {voters} voters are needed; see `cairn cluster status`", voters / 2 + 1);
        }
    }
}
