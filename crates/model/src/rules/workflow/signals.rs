//! The signals that a handler has not taken, as hosts and members count them.

use crate::limits::{UNREAD_NAMES_MAX, UNREAD_PLACES_MAX};
use crate::proto::v1::{RunEntry, UnreadSignals, run_entry};

/// The value of the sleep that has closed a run for signals. Other sleeps have none.
pub const CLOSED: &[u8] = b"true";

/// Whether the run refuses signals after this entry.
pub fn closes(entry: &RunEntry) -> bool {
    entry.kind() == run_entry::Kind::Sleep && entry.value == CLOSED
}

/// Counts the signal at a position of the journal, within the bounds of the list.
pub fn add_unread(list: &mut Vec<UnreadSignals>, name: &str, place: u64) {
    if list.len() < UNREAD_NAMES_MAX && list.iter().all(|unread| unread.name != name) {
        list.push(UnreadSignals { name: name.into(), ..UnreadSignals::default() });
    }
    if let Some(unread) = list.iter_mut().find(|unread| unread.name == name) {
        unread.count = unread.count.saturating_add(1);
        if unread.places.len() < UNREAD_PLACES_MAX {
            unread.places.push(place);
        }
    }
}
