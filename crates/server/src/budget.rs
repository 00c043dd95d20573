//! A member's memory budget for large answers. A reservation lasts from before the read until the last chunk is sent.

use std::sync::Arc;

use cairn_model::io::Clock;
use cairn_model::limits::{
    ANSWER_BUDGET_BYTES, ANSWER_PIECE_BYTES, EVENTS_BYTES_MAX, QUERIES_WAITING_MAX, RANGE_STREAM_PAGE_BYTES,
    SMALL_BYTES_MAX,
};
use cairn_model::time::Monotonic;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

/// The budget. Reservations are granted in FIFO order, so that a large answer cannot starve.
pub struct Budget {
    bytes: u32,
    /// An eighth of the budget, for answers up to 1/128 of it, so that single values and pages do not queue behind
    /// whole ranges.
    modest: Part,
    /// The rest, for larger ones.
    large: Part,
    /// A second full budget for responses to writes, whose size cannot be known in advance.
    unweighed: Part,
    /// A third full budget for watch events, so that stalled watchers do not block readers.
    events: Part,
    /// Another eighth for events up to the size of one value, so that they do not queue behind whole ranges.
    modest_events: Part,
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

/// A reservation in the budget, released on drop.
#[derive(Default)]
pub struct Room(Option<OwnedSemaphorePermit>);

impl Room {
    /// The size of the reservation; 0 if nothing is reserved.
    pub fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, OwnedSemaphorePermit::num_permits)
    }

    /// Whether its part of the budget has nothing left, as when another answer waits.
    pub fn is_contended(&self) -> bool {
        self.0.as_ref().is_some_and(|held| held.semaphore().available_permits() == 0)
    }
}

impl Budget {
    pub(crate) fn new(bytes: u64) -> Self {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let [modest, large, unweighed, events, modest_events] =
            [bytes / 8, bytes - bytes / 8, bytes, bytes, bytes / 8].map(Part::new);
        Self { bytes, modest, large, unweighed, events, modest_events, waiting: Semaphore::new(QUERIES_WAITING_MAX) }
    }

    /// The largest answer that needs no reservation, in bytes.
    pub fn small_bytes(&self) -> usize {
        self.scaled(SMALL_BYTES_MAX)
    }

    /// The chunk size for sending larger answers.
    pub fn piece_bytes(&self) -> usize {
        self.scaled(ANSWER_PIECE_BYTES)
    }

    /// The size of the pages of a streamed range.
    pub fn page_bytes(&self) -> usize {
        self.scaled(RANGE_STREAM_PAGE_BYTES)
    }

    /// The size of the batches in which watches read changes.
    pub fn changes_bytes(&self) -> usize {
        self.scaled(EVENTS_BYTES_MAX)
    }

    /// Scales a size with the budget, so that the simulator's short values count as large answers.
    fn scaled(&self, size: usize) -> usize {
        (size as u64 * u64::from(self.bytes) / ANSWER_BUDGET_BYTES) as usize
    }

    /// The bytes currently reserved.
    pub fn used(&self) -> usize {
        [&self.modest, &self.large, &self.unweighed, &self.events, &self.modest_events]
            .iter()
            .map(|part| part.bytes as usize - part.free.available_permits())
            .sum()
    }

    /// Whether an answer is no larger than a single value can be.
    pub fn is_modest(&self, bytes: u64) -> bool {
        bytes <= u64::from(self.bytes / 128)
    }

    fn part(&self, bytes: u64) -> &Part {
        if self.is_modest(bytes) { &self.modest } else { &self.large }
    }

    fn events_part(&self, bytes: usize) -> &Part {
        if self.is_modest(bytes as u64) { &self.modest_events } else { &self.events }
    }

    /// Grows a reservation to `bytes` without waiting, and returns whether it succeeded.
    pub(crate) fn try_grow(&self, room: &mut Room, bytes: u64) -> bool {
        self.part(bytes).try_grow(room, bytes)
    }

    /// Like `Self::try_grow`, for watch events. Small batches need no reservation.
    pub fn try_grow_events(&self, room: &mut Room, bytes: usize) -> bool {
        bytes <= self.small_bytes() || self.events_part(bytes).try_grow(room, bytes as u64)
    }

    /// Waits for a reservation for events. A stalled stream loses its reservation to this wait after `EVENTS_PATIENCE`.
    pub async fn wait_for_events(&self, bytes: usize) -> Room {
        let part = self.events_part(bytes);
        Room(part.free.clone().acquire_many_owned(part.share(bytes as u64)).await.ok())
    }

    /// Waits for a reservation of `bytes`.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED` at the deadline, or if too many readers wait.
    pub(crate) async fn wait(&self, clock: &dyn Clock, bytes: u64, deadline: Monotonic) -> Result<Room, Status> {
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

    /// Resizes a reservation to the encoded answer. An existing reservation grows only as far as the budget has free
    /// bytes.
    ///
    /// # Errors
    /// `ABORTED` if the answer has no reservation and none is available.
    pub fn settle(&self, room: &mut Room, bytes: usize) -> Result<(), Status> {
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
