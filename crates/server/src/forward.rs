//! Forwards commands from a follower to the leader in batches. An error's metadata says whether the command may have
//! taken effect.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use cairn_model::batcher::{Batcher, Unanswered};
use cairn_model::headers::{CLUSTER, OUTCOME, TO};
pub use cairn_model::headers::{LEADER_HINT, is_not_done, name};
use cairn_model::ids::{Address, ClusterId, Index, NodeId};
use cairn_model::io::{Channel, Clock, Io};
use cairn_model::limits::ANSWER_BYTES_MAX;
use cairn_model::proto::v1::store_client::StoreClient;
use cairn_model::proto::v1::{Outcome, PassOnRequest, Passed, Refusal, outcome};
use cairn_model::time::Monotonic;
use cairn_raft::log::Identity;
use futures_util::future::BoxFuture;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Request, Status};

use crate::admission::{LANES, Lane};

/// A refusal of a command that has not taken effect and never will.
pub fn not_done(code: Code, text: String) -> Status {
    let mut status = Status::new(code, text);
    status.metadata_mut().insert(OUTCOME, MetadataValue::from_static("not-done"));
    status
}

/// A refusal of a command that may have taken effect, or may yet.
pub fn unknown_outcome() -> Status {
    let text = "the outcome is unknown: it may take effect yet; a retry is safe only under a session";
    let mut status = Status::aborted(text);
    status.metadata_mut().insert(OUTCOME, MetadataValue::from_static("unknown"));
    status
}

/// The error for a forwarded command that committed, but that this follower had not applied by the deadline. A retry
/// may get the cached reply.
pub fn not_here_yet() -> Status {
    let mut status =
        Status::aborted("the command was committed, but the member that forwarded it did not apply it in time");
    status.metadata_mut().insert(OUTCOME, MetadataValue::from_static("unknown"));
    status
}

/// The refusal of a member that does not lead, with the leader's address if it is known.
pub fn not_leader(leader: Option<&Address>) -> Status {
    let mut status = not_done(Code::Unavailable, "not done: this member is not the leader".into());
    if let Some(value) = leader.and_then(|address| address.as_str().parse().ok()) {
        status.metadata_mut().insert(LEADER_HINT, value);
    }
    status
}

/// Refuses a call that names another member or another cluster. A call that names none is accepted.
///
/// # Errors
/// The call is addressed to another member or cluster.
pub fn check_name(me: Identity, metadata: &MetadataMap) -> Result<(), Status> {
    let is =
        |name, own: u64| metadata.get(name).is_none_or(|value| value.to_str().is_ok_and(|id| id.parse() == Ok(own)));
    if is(CLUSTER, me.cluster.0) && is(TO, me.id.0) {
        return Ok(());
    }
    Err(not_done(Code::Unavailable, "not done: the request was addressed to another member".into()))
}

/// The result of a command: its encoded reply, and the index of its log entry. A state that has this index shows the
/// command's effect.
pub type Done = (Bytes, Index);

/// The connection to one leader.
struct Way {
    leader: NodeId,
    channel: Channel,
    /// One for each lane, because a call's reply waits for all of its commands.
    batchers: [Batcher<Bytes, Result<Done, Status>>; LANES],
    /// A call has failed: the next command looks the leader's address up again.
    failed: Arc<AtomicBool>,
}

/// Forwards commands to the current leader.
pub struct Forwarder {
    io: Io,
    cluster: ClusterId,
    /// The connection to the last leader.
    way: Mutex<Option<Arc<Way>>>,
}

impl Forwarder {
    /// A forwarder without a connection.
    pub fn new(io: Io, cluster: ClusterId) -> Self {
        Self { io, cluster, way: Mutex::default() }
    }

    /// Forwards a command to the leader and returns the result; `None` if the leader changed (`moved`) before the
    /// command was sent. `channel` resolves the leader's address, and is called for a new leader and after a failed
    /// call.
    ///
    /// # Errors
    /// The leader's refusal; `ABORTED` if the outcome is unknown.
    pub async fn pass_on(
        &self,
        leader: NodeId,
        channel: impl FnOnce() -> Result<Option<Channel>, Status>,
        (command, is_brief): (Bytes, bool),
        deadline: Monotonic,
        moved: impl Future<Output = ()> + Send,
    ) -> Result<Option<Done>, Status> {
        self.pass_in_lane(leader, channel, (command, is_brief.then_some(Lane::Cheap)), deadline, moved).await
    }

    /// Like [`Self::pass_on`]. The commands of a lane share calls, and one without a lane gets its own.
    pub(crate) async fn pass_in_lane(
        &self,
        leader: NodeId,
        channel: impl FnOnce() -> Result<Option<Channel>, Status>,
        (command, lane): (Bytes, Option<Lane>),
        deadline: Monotonic,
        moved: impl Future<Output = ()> + Send,
    ) -> Result<Option<Done>, Status> {
        let Some(way) = self.way(leader, channel)? else { return Err(not_leader(None)) };
        let clock = &self.io.clock;
        let Some(lane) = lane else {
            let to = (self.cluster, leader);
            let answers =
                Box::pin(call(clock.clone(), to, way.channel.clone(), way.failed.clone(), vec![(command, deadline)]))
                    .await;
            return answers.into_iter().next().unwrap_or_else(|| Err(unknown_outcome())).map(Some);
        };
        let not_sent = |code, why: &str| Err(not_done(code, format!("not done: {why}")));
        match way.batchers[lane as usize].pass(&**clock, command, deadline, moved).await {
            Ok(answer) => answer.map(Some),
            Err(Unanswered::Moved) => {
                sometimes!("a command that waited for a leader went to the next");
                Ok(None)
            }
            Err(Unanswered::Full) => {
                not_sent(Code::ResourceExhausted, "too many commands wait for the leader; try again later")
            }
            Err(Unanswered::Late) => {
                not_sent(Code::Unavailable, "the leader did not accept earlier forwarded commands in time")
            }
            Err(Unanswered::Ended) => not_sent(Code::Unavailable, "this member is stopping"),
            Err(Unanswered::Lost) => Err(unknown_outcome()),
        }
    }

    fn way(
        &self,
        leader: NodeId,
        channel: impl FnOnce() -> Result<Option<Channel>, Status>,
    ) -> Result<Option<Arc<Way>>, Status> {
        let is_good = |way: &&Arc<Way>| way.leader == leader && !way.failed.load(Ordering::Relaxed);
        if let Some(way) = self.lock().as_ref().filter(is_good) {
            return Ok(Some(way.clone()));
        }
        let Some(channel) = channel()? else { return Ok(None) };
        let failed: Arc<AtomicBool> = Arc::default();
        let carry = {
            let (clock, to) = (self.io.clock.clone(), (self.cluster, leader));
            let (channel, failed) = (channel.clone(), failed.clone());
            move |commands| Box::pin(call(clock.clone(), to, channel.clone(), failed.clone(), commands)) as BoxFuture<_>
        };
        let batchers = std::array::from_fn(|_| Batcher::new(&*self.io.spawn, "pass on", Bytes::len, carry.clone()));
        let way = Arc::new(Way { leader, channel, batchers, failed });
        *self.lock() = Some(way.clone());
        Ok(Some(way))
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Option<Arc<Way>>> {
        self.way.lock().expect("no code panics while it holds the way")
    }
}

/// Makes one call and returns the result of each command.
async fn call(
    clock: Arc<dyn Clock>,
    (cluster, to): (ClusterId, NodeId),
    channel: Channel,
    failed: Arc<AtomicBool>,
    commands: Vec<(Bytes, Monotonic)>,
) -> Vec<Result<Done, Status>> {
    sometimes!(commands.len() > 1, "commands were passed on together");
    let (now, count) = (clock.now(), commands.len());
    let Some(deadline) = commands.iter().map(|(_, deadline)| *deadline).max() else { return Vec::new() };
    let passed = |(command, deadline): (Bytes, Monotonic)| Passed {
        command,
        timeout_ms: u64::try_from(deadline.since(now).as_millis()).unwrap_or(u64::MAX),
    };
    let mut request = Request::new(PassOnRequest { commands: commands.into_iter().map(passed).collect() });
    name(cluster, Some(to), request.metadata_mut());
    request.set_timeout(deadline.since(now));
    let mut client = StoreClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX);
    let status = match clock.deadline(deadline, client.pass_on(request)).await {
        Ok(Ok(reply)) => {
            let results: Vec<_> = reply.into_inner().outcomes.into_iter().map(result).collect();
            // The receiver may not lead any more.
            let is_lost =
                |result: &Result<Done, Status>| result.as_ref().is_err_and(|status| status.code() == Code::Unavailable);
            failed.fetch_or(results.iter().any(is_lost), Ordering::Relaxed);
            return results;
        }
        Ok(Err(status)) if is_not_done(&status) => {
            sometimes!("the leader was gone when a command was passed on to it");
            not_leader(None)
        }
        Ok(Err(status)) if matches!(status.code(), Code::Unauthenticated | Code::Unimplemented) => {
            let text = format!("not done: the leader refused the forwarded commands: {}", status.message());
            not_done(Code::Unavailable, text)
        }
        Ok(Err(_)) | Err(_) => {
            sometimes!("a connection broke while a command was passed on");
            unknown_outcome()
        }
    };
    failed.store(true, Ordering::Relaxed);
    vec![Err(status); count]
}

/// Encodes a command's result for the leader's reply to a follower.
pub fn outcome(result: Result<Done, Status>) -> Outcome {
    let text = |status: &Status, name| {
        let value = status.metadata().get(name).and_then(|value| value.to_str().ok());
        value.unwrap_or_default().to_owned()
    };
    let (kind, index) = match result {
        Ok((reply, index)) => (outcome::Kind::Reply(reply), index.0),
        Err(status) => {
            let refusal = Refusal {
                code: status.code() as i32,
                message: status.message().into(),
                outcome: text(&status, OUTCOME),
                leader: text(&status, LEADER_HINT),
            };
            (outcome::Kind::Refusal(refusal), 0)
        }
    };
    Outcome { kind: Some(kind), index }
}

fn result(outcome: Outcome) -> Result<Done, Status> {
    let refusal = match outcome.kind {
        Some(outcome::Kind::Reply(reply)) => return Ok((reply, Index(outcome.index))),
        Some(outcome::Kind::Refusal(refusal)) => refusal,
        None => return Err(unknown_outcome()),
    };
    if refusal.outcome.is_empty() {
        return Err(unknown_outcome());
    }
    let mut status = Status::new(Code::from_i32(refusal.code), refusal.message);
    for (name, value) in [(OUTCOME, refusal.outcome), (LEADER_HINT, refusal.leader)] {
        if let Some(value) = value.parse().ok().filter(|_| !value.is_empty()) {
            status.metadata_mut().insert(name, value);
        }
    }
    Err(status)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_passed_on_is_for_one_member_of_one_cluster() {
        let me = Identity { cluster: ClusterId(7), id: NodeId(1) };
        assert!(check_name(me, &MetadataMap::new()).is_ok(), "from before there were names");
        for (cluster, id, is_mine) in [(7, 1, true), (7, 2, false), (8, 1, false)] {
            let mut metadata = MetadataMap::new();
            name(ClusterId(cluster), Some(NodeId(id)), &mut metadata);
            match check_name(me, &metadata) {
                Ok(()) => assert!(is_mine, "member {id} of {cluster}"),
                Err(status) => assert!(!is_mine && is_not_done(&status), "member {id} of {cluster}"),
            }
        }
    }
}
