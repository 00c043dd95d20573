//! One budget for the bytes of all large answers of a member, from before they are read until their last piece is sent.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

use crate::io::Clock;
use crate::limits::{
    ANSWER_BUDGET_BYTES, ANSWER_PIECE_BYTES, EVENTS_BYTES_MAX, QUERIES_WAITING_MAX, RANGE_STREAM_PAGE_BYTES,
    SMALL_BYTES_MAX,
};
use crate::time::Monotonic;

/// The budget. Readers get room in the order in which they asked, so that a large answer is not passed for ever.
pub(crate) struct Budget {
    bytes: u32,
    /// An eighth, for answers up to a 128th: single values and pages do not wait behind whole ranges.
    modest: Part,
    /// The rest, for larger ones.
    large: Part,
    /// As much again, for answers that could not be weighed before they existed: those to writes.
    unweighed: Part,
    /// As much again, for the events of watches: stalled watchers must not keep readers waiting.
    events: Part,
    waiting: Semaphore,
}

struct Part {
    bytes: u32,
    free: Arc<Semaphore>,
}

impl Part {
    fn new(bytes: u32) -> Self {
        Self { bytes, free: Arc::new(Semaphore::new(bytes as usize)) }
    }

    /// An answer that is larger than the part takes all of it.
    fn share(&self, bytes: u64) -> u32 {
        bytes.min(self.bytes.into()) as u32
    }

    fn try_grow(&self, room: &mut Room, bytes: u64) -> bool {
        room.bytes() >= self.share(bytes) as usize || self.try_take(bytes).map(|taken| *room = taken).is_some()
    }

    fn try_take(&self, bytes: u64) -> Option<Room> {
        self.free.clone().try_acquire_many_owned(self.share(bytes)).ok().map(|held| Room(Some(held)))
    }
}

/// Bytes of the budget, returned when this is dropped.
#[derive(Default)]
pub(crate) struct Room(Option<OwnedSemaphorePermit>);

impl Room {
    pub(crate) fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, OwnedSemaphorePermit::num_permits)
    }

    /// Whether its part of the budget has nothing left, as when another answer waits.
    pub(crate) fn is_contended(&self) -> bool {
        self.0.as_ref().is_some_and(|held| held.semaphore().available_permits() == 0)
    }
}

impl Budget {
    pub(super) fn new(bytes: u64) -> Self {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let [modest, large, unweighed, events] = [bytes / 8, bytes - bytes / 8, bytes, bytes].map(Part::new);
        Self { bytes, modest, large, unweighed, events, waiting: Semaphore::new(QUERIES_WAITING_MAX) }
    }

    /// Answers up to so many bytes need no room.
    pub(crate) fn small_bytes(&self) -> usize {
        self.scaled(SMALL_BYTES_MAX)
    }

    /// The size of the pieces in which larger ones are sent.
    pub(crate) fn piece_bytes(&self) -> usize {
        self.scaled(ANSWER_PIECE_BYTES)
    }

    /// The size of the pages of a streamed range.
    pub(crate) fn page_bytes(&self) -> usize {
        self.scaled(RANGE_STREAM_PAGE_BYTES)
    }

    /// The size of the batches in which watches read changes.
    pub(crate) fn changes_bytes(&self) -> usize {
        self.scaled(EVENTS_BYTES_MAX)
    }

    /// Sizes shrink with the budget: that way the simulator's short values make large answers.
    fn scaled(&self, size: usize) -> usize {
        (size as u64 * u64::from(self.bytes) / ANSWER_BUDGET_BYTES) as usize
    }

    /// Bytes that answers hold.
    pub(crate) fn used(&self) -> usize {
        [&self.modest, &self.large, &self.unweighed, &self.events]
            .iter()
            .map(|part| part.bytes as usize - part.free.available_permits())
            .sum()
    }

    /// Whether an answer is no larger than a single value can be.
    pub(crate) fn is_modest(&self, bytes: u64) -> bool {
        bytes <= u64::from(self.bytes / 128)
    }

    fn part(&self, bytes: u64) -> &Part {
        if self.is_modest(bytes) { &self.modest } else { &self.large }
    }

    /// Sees that a room has `bytes`, if that needs no waiting.
    pub(super) fn try_grow(&self, room: &mut Room, bytes: u64) -> bool {
        self.part(bytes).try_grow(room, bytes)
    }

    /// Like [`Self::try_grow`], for the events of a watch. Small ones need no room.
    pub(crate) fn try_grow_events(&self, room: &mut Room, bytes: usize) -> bool {
        bytes <= self.small_bytes() || self.events.try_grow(room, bytes as u64)
    }

    /// Waits for room for events. A stream that stalls loses its room to this wait after `ANSWER_PATIENCE`.
    pub(crate) async fn wait_for_events(&self, bytes: usize) -> Room {
        Room(self.events.free.clone().acquire_many_owned(self.events.share(bytes as u64)).await.ok())
    }

    /// Waits for room.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED` at the deadline, or if too many readers wait.
    pub(super) async fn wait(&self, clock: &dyn Clock, bytes: u64, deadline: Monotonic) -> Result<Room, Status> {
        let refused = || {
            Status::resource_exhausted(format!(
                "no memory for a response of {bytes} bytes: other responses hold this member's budget \
                 of {} bytes; request less, or try again later",
                self.bytes
            ))
        };
        let _waiting = self.waiting.try_acquire().map_err(|_| refused())?;
        let part = self.part(bytes);
        let room = clock.deadline(deadline, part.free.clone().acquire_many_owned(part.share(bytes))).await;
        room.ok().and_then(Result::ok).map(|room| Room(Some(room))).ok_or_else(refused)
    }

    /// Fits a room to an answer that is encoded. One that was weighed grows by what is free.
    ///
    /// # Errors
    /// `ABORTED` if the answer was not weighed, and there is no room for it.
    pub(crate) fn settle(&self, room: &mut Room, bytes: usize) -> Result<(), Status> {
        let Some(held) = &mut room.0 else {
            let modest = self.is_modest(bytes as u64).then(|| self.modest.try_take(bytes as u64)).flatten();
            let dropped = || {
                Status::aborted(format!(
                    "the request was carried out, but there is no memory for its response of {bytes} bytes"
                ))
            };
            *room = modest.or_else(|| self.unweighed.try_take(bytes as u64)).ok_or_else(dropped)?;
            return Ok(());
        };
        drop(held.split(held.num_permits().saturating_sub(bytes)));
        let free = held.semaphore().clone();
        let more = (bytes - held.num_permits()).min(free.available_permits());
        if let Ok(more) = free.try_acquire_many_owned(more as u32) {
            held.merge(more);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_answer_has_its_bound() {
        let budget = Budget::new(1_024);
        let [mut huge, mut large, mut modest, mut written] = Default::default();
        assert!(budget.try_grow(&mut huge, 5_000), "it is admitted alone");
        assert!(!budget.try_grow(&mut large, 100) && budget.try_grow(&mut modest, 8));
        assert!(budget.settle(&mut written, 1_000).is_ok() && budget.settle(&mut large, 100).is_err());
        budget.settle(&mut huge, 500).unwrap();
        assert_eq!(budget.used(), 1_508);
        drop((huge, modest, written));
        assert_eq!(budget.used(), 0);
    }
}
