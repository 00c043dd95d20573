//! How a member delivers one message from outside: on a stream of its own.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cairn_model::backoff::Backoff;
use cairn_model::io::{Channel, ChannelError};
use cairn_model::proto::v1::actor_node_client::ActorNodeClient;
use cairn_model::proto::v1::caller_frame::letter::Mode;
use cairn_model::proto::v1::caller_frame::{Letter, Open};
use cairn_model::proto::v1::{ActorTicket, CallerFrame, CallerFrames, caller_frame, node_frame};
use cairn_model::rules::actor::{ActorAddress, NodeEntry};
use tokio::sync::mpsc;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;

use super::resolve;
use crate::actor::frames::BATCH_BYTES_MAX;
use crate::actor::{Error, options};

/// One message on its way, over any number of attempts.
pub struct Outsider {
    address: String,
    json: Bytes,
    mode: Mode,
    /// A node has the message, and has not given it back.
    is_sent: AtomicBool,
}

pub enum Attempt {
    /// With the reply, which is empty for a tell.
    Ended(Result<Bytes, Error>),
    /// The node has not delivered the message.
    Closed(Error),
    /// The same, because the connection has failed.
    Unreachable(Error),
}

impl Outsider {
    pub fn new(address: &ActorAddress, json: String, asks: bool) -> Result<Self, Error> {
        let checked = options::decode::<serde::de::IgnoredAny>(json.as_bytes());
        checked.map_err(|why| Error::invalid(format!("the message: {why}")).undelivered())?;
        let mode = match address {
            _ if asks => Mode::Ask,
            // Its mailbox ends with the activation, and only the sender can pass the message on. So the sender stays
            // until credit says that a handler has it.
            ActorAddress::Virtual { .. } => Mode::Tell,
            ActorAddress::Named { .. } | ActorAddress::Global(_) => Mode::Confirm,
        };
        Ok(Self { address: address.to_string(), json: json.into(), mode, is_sent: false.into() })
    }

    /// The pauses between attempts.
    pub const BACKOFF: Backoff = resolve::BACKOFF;

    /// The error when the time is up; `last` is that of the last attempt.
    pub fn too_late(&self, last: Option<Error>) -> Error {
        let (address, why) = (&self.address, last.map(|why| format!(": {why}")).unwrap_or_default());
        match self.is_sent.load(Ordering::Relaxed) {
            true => Error::unknown(format_args!(
                "{address} did not {} in time",
                if self.mode == Mode::Tell { "take the message" } else { "answer" }
            )),
            false => Error::unavailable(format!("{address} was not reached in time{why}")).undelivered(),
        }
    }

    /// Tries one node. The caller waits for the time that is `left`.
    pub async fn attempt(
        &self,
        node: &NodeEntry,
        channel: Channel,
        ticket: ActorTicket,
        may_decline: bool,
        left: Duration,
    ) -> Attempt {
        let broken = |why| format!("node {} at {}: {why}", node.name, node.record.address);
        match self.deliver(channel, ticket, may_decline, left).await.map_err(broken) {
            Ok(attempt) => attempt,
            Err(why) if self.is_sent.load(Ordering::Relaxed) => Attempt::Ended(Err(Error::unknown(why))),
            Err(why) => Attempt::Unreachable(Error::unavailable(why)),
        }
    }

    /// Fails with the reason why the stream has broken.
    async fn deliver(
        &self,
        channel: Channel,
        ticket: ActorTicket,
        may_decline: bool,
        left: Duration,
    ) -> Result<Attempt, String> {
        let (requests, queued) = mpsc::channel(2);
        let send = |ticket, frame| {
            drop(requests.try_send(CallerFrames { ticket, stream: 0, frames: vec![CallerFrame { kind: Some(frame) }] }))
        };
        send(Some(ticket), caller_frame::Kind::Open(Open { route: 1, address: self.address.clone(), may_decline }));
        let mut client = ActorNodeClient::new(channel).max_decoding_message_size(BATCH_BYTES_MAX);
        let answers = client.connect(ReceiverStream::new(queued)).await;
        let mut answers = answers.map_err(|status| ChannelError::explain(&status))?.into_inner();
        loop {
            let batch = answers.message().await.map_err(|status| ChannelError::explain(&status))?;
            let batch = batch.ok_or("the node has ended the stream")?;
            for frame in batch.frames.into_iter().filter_map(|frame| frame.kind) {
                match frame {
                    node_frame::Kind::Opened(_) => {
                        self.is_sent.store(true, Ordering::Relaxed);
                        let letter = Letter {
                            route: 1,
                            seq: 1,
                            mode: self.mode.into(),
                            json: self.json.clone(),
                            is_for_any: false,
                            timeout_ms: super::timeout_ms(left),
                        };
                        send(None, caller_frame::Kind::Letter(letter));
                    }
                    node_frame::Kind::Closed(closed) if closed.consumed == 0 => {
                        self.is_sent.store(false, Ordering::Relaxed);
                        let error =
                            closed.failure.map_or_else(|| Error::unavailable("the actor is stopping"), Error::from);
                        return Ok(Attempt::Closed(error));
                    }
                    node_frame::Kind::Outcome(it) => {
                        return Ok(Attempt::Ended(it.failure.map_or(Ok(it.json), |failure| Err(failure.into()))));
                    }
                    node_frame::Kind::Closed(_) | node_frame::Kind::Credit(_) if self.mode == Mode::Tell => {
                        return Ok(Attempt::Ended(Ok(Bytes::new())));
                    }
                    node_frame::Kind::Closed(_) | node_frame::Kind::Credit(_) | node_frame::Kind::Down(_) => {}
                }
            }
        }
    }
}
