//! The journal of one attempt: commands are compared with the recorded ones while those last, and sent after that.
//!
//! A handler is sequential, so it waits for one command at a time. Notifications are taken in the order of the journal,
//! and only while the handler waits. So a replay meets a cancellation at the same point.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use prost::Message;
use wasmtime::{Error, Result, bail, ensure, format_err};

use super::frame::{Frame, kind};
use super::stream::Stream;
use super::wire::{self, notification};

pub(super) const CANCEL_SIGNAL: u32 = 1;
/// More than a member's journal holds. The port may accept anyone's requests.
const ENTRIES_MAX: u32 = 100_000;
const BYTES_MAX: usize = 128 << 20;

pub(super) type Answer = notification::Result;

pub(super) struct Journal {
    pub(super) stream: Stream,
    /// What is left of the replay.
    commands: VecDeque<Frame>,
    notifications: VecDeque<Frame>,
    command_count: u32,
    last_completion: u32,
    /// A cancellation has arrived that the handler has not been given.
    pub(super) is_cancelled: bool,
}

impl Journal {
    pub(super) fn new(stream: Stream) -> Self {
        let (commands, notifications) = Default::default();
        Self { stream, commands, notifications, command_count: 0, last_completion: 0, is_cancelled: false }
    }

    /// Reads the replay, and returns its first frame and the call's input.
    pub(super) async fn load(&mut self) -> Result<(wire::Start, Bytes)> {
        let first = self.stream.read().await?;
        ensure!(first.kind == kind::START, "the request begins with a frame of type {:#06x}", first.kind);
        let start = wire::Start::decode(first.body)?;
        ensure!(start.known_entries <= ENTRIES_MAX, "{} journal entries; at most {ENTRIES_MAX}", start.known_entries);
        // A value that was read many times is sent as often, and kept once.
        let mut bodies = BTreeSet::<Bytes>::new();
        let mut bytes = 0;
        for _ in 0..start.known_entries {
            let frame = self.stream.read().await?;
            let body = bodies.get(&frame.body).cloned().unwrap_or_else(|| Bytes::copy_from_slice(&frame.body));
            bytes += if bodies.insert(body.clone()) { body.len() } else { 0 };
            ensure!(bytes <= BYTES_MAX, "the journal has more than {BYTES_MAX} bytes");
            let is_command = frame.kind < kind::answer_to(kind::INPUT);
            if is_command { &mut self.commands } else { &mut self.notifications }.push_back(Frame { body, ..frame });
        }
        let input = self.commands.pop_front().filter(|frame| frame.kind == kind::INPUT);
        let input = wire::Input::decode(input.ok_or_else(|| format_err!("the journal has no input"))?.body)?;
        Ok((start, input.value.unwrap_or_default().content))
    }

    /// A new id for the answer to a command.
    pub(super) fn completion(&mut self) -> u32 {
        self.last_completion += 1;
        self.last_completion
    }

    pub(super) fn is_replaying(&self) -> bool {
        !self.commands.is_empty()
    }

    /// Whether [`Self::receive`] would return at once. That differs between attempts.
    pub(super) fn has_notification(&mut self) -> Result<bool> {
        if self.notifications.is_empty() {
            self.notifications.extend(self.stream.try_read()?);
        }
        Ok(!self.notifications.is_empty())
    }

    /// The next recorded command, if it is of this type. A replay takes from it what it cannot compute, such as a time.
    pub(super) fn recorded<M: Message + Default>(&self, kind: u16) -> Result<Option<M>> {
        let frame = self.commands.front().filter(|frame| frame.kind == kind);
        Ok(frame.map(|frame| M::decode(frame.body.clone())).transpose()?)
    }

    pub(super) async fn command<M: Message + Default + PartialEq>(&mut self, kind: u16, message: M) -> Result<()> {
        self.command_count += 1;
        match self.commands.pop_front() {
            None => self.stream.write(kind, &message).await,
            Some(recorded) if recorded.kind != kind => {
                Err(self.mismatch(format!("is {}, and was {}", verb(kind), verb(recorded.kind))))
            }
            Some(recorded) if M::decode(recorded.body.clone())? != message => {
                Err(self.mismatch(format!("is {} with other arguments than before", verb(kind))))
            }
            Some(_) => Ok(()),
        }
    }

    fn mismatch(&self, how: String) -> Error {
        let number = self.command_count;
        format_err!("the handler differs from its journal: operation {number} {how}; use a step for what may change")
    }

    /// Takes the next notification, and returns it if it answers a command.
    pub(super) async fn receive(&mut self) -> Result<Option<(u32, Answer)>> {
        let frame = match self.notifications.pop_front() {
            Some(frame) => frame,
            None if self.is_replaying() => bail!(self.mismatch("has no recorded answer".into())),
            None => self.stream.read().await?,
        };
        let wire::Notification { id, result } = Message::decode(frame.body)?;
        self.is_cancelled |= id == Some(notification::Id::Signal(CANCEL_SIGNAL));
        Ok(if let Some(notification::Id::Completion(id)) = id { result.map(|answer| (id, answer)) } else { None })
    }

    /// Waits for an answer. A cancellation does not end the wait.
    pub(super) async fn answer(&mut self, completion: u32) -> Result<Answer> {
        loop {
            if let Some((_, answer)) = self.receive().await?.filter(|(id, _)| *id == completion) {
                return Ok(answer);
            }
        }
    }
}

/// A command in the terms of `object.wit`.
fn verb(kind: u16) -> &'static str {
    match kind {
        kind::READ_STATE | kind::SAW_STATE => "a get",
        kind::SET_STATE => "a set",
        kind::CLEAR_STATE => "a clear",
        kind::CALL => "a call",
        kind::SEND => "a send",
        kind::SLEEP => "a sleep",
        kind::STEP => "a step",
        kind::SEND_SIGNAL => "the cancellation of a call",
        kind::OUTPUT => "its return",
        _ => "a command of another SDK",
    }
}
