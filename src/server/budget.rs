//! One budget for the bytes of all large answers of a member, from before they are read until their last piece is sent.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

use crate::io::Clock;
use crate::limits::{ANSWER_BUDGET_BYTES, ANSWER_PIECE_BYTES, QUERIES_WAITING_MAX, SMALL_BYTES_MAX};
use crate::time::Monotonic;

/// The budget. Readers get room in the order in which they asked, so that a large answer is not passed for ever.
pub(crate) struct Budget {
    bytes: u32,
    free: Arc<Semaphore>,
    waiting: Semaphore,
}

/// A part of the budget, returned when this is dropped.
#[derive(Default)]
pub(crate) struct Room(Option<OwnedSemaphorePermit>);

impl Room {
    pub(crate) fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, OwnedSemaphorePermit::num_permits)
    }

    fn add(&mut self, more: OwnedSemaphorePermit) {
        match &mut self.0 {
            Some(held) => held.merge(more),
            None => self.0 = Some(more),
        }
    }
}

impl Budget {
    pub(super) fn new(bytes: u64) -> Self {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        Self { bytes, free: Arc::new(Semaphore::new(bytes as usize)), waiting: Semaphore::new(QUERIES_WAITING_MAX) }
    }

    /// Answers up to so many bytes need no room.
    pub(crate) fn small_bytes(&self) -> usize {
        self.scaled(SMALL_BYTES_MAX)
    }

    /// The size of the pieces in which larger ones are sent.
    pub(crate) fn piece_bytes(&self) -> usize {
        self.scaled(ANSWER_PIECE_BYTES)
    }

    /// Sizes shrink with the budget: that way the simulator's short values make large answers.
    fn scaled(&self, size: usize) -> usize {
        (size as u64 * u64::from(self.bytes) / ANSWER_BUDGET_BYTES) as usize
    }

    /// Bytes that answers hold.
    pub(crate) fn used(&self) -> usize {
        self.bytes as usize - self.free.available_permits()
    }

    /// An answer above the budget takes all of it.
    fn share(&self, bytes: u64) -> u32 {
        bytes.min(self.bytes.into()) as u32
    }

    /// Grows a room to `bytes` if that needs no waiting.
    pub(super) fn try_grow(&self, room: &mut Room, bytes: u64) -> bool {
        let more = self.share(bytes).saturating_sub(room.bytes() as u32);
        more == 0 || self.free.clone().try_acquire_many_owned(more).map(|more| room.add(more)).is_ok()
    }

    /// Waits for room.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED` at the deadline, or if too many readers wait.
    pub(super) async fn wait(&self, clock: &dyn Clock, bytes: u64, deadline: Monotonic) -> Result<Room, Status> {
        let refused = || {
            Status::resource_exhausted(format!(
                "no room for an answer of {bytes} bytes: other answers hold this member's {} bytes; ask for less, or try again later",
                self.bytes
            ))
        };
        let _waiting = self.waiting.try_acquire().map_err(|_| refused())?;
        let room = clock.deadline(deadline, self.free.clone().acquire_many_owned(self.share(bytes))).await;
        room.ok().and_then(Result::ok).map(|room| Room(Some(room))).ok_or_else(refused)
    }

    /// Fits a room to an answer that exists already, and cannot be refused: it takes what is free.
    pub(crate) fn settle(&self, room: &mut Room, bytes: usize) {
        match room.bytes().checked_sub(bytes) {
            Some(spare) => drop(room.0.as_mut().and_then(|held| held.split(spare))),
            None => drop(self.try_grow(room, bytes.min(room.bytes() + self.free.available_permits()) as u64)),
        }
    }
}
