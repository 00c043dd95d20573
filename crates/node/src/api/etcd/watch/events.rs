//! Selects one watch's events from a batch of changes.

use bytes::Bytes;
use cairn_model::error::Fault;
use cairn_model::limits::FRAGMENT_BYTES_MAX;
use cairn_model::proto::etcdserverpb::WatchResponse;
use cairn_model::proto::mvccpb::event::EventType;
use cairn_model::proto::mvccpb::{Event, KeyValue};
use cairn_model::time::Monotonic;
use cairn_model::wire::Wire as _;
use cairn_state::kv::{self, Change, Store};
use cairn_state::table::View;

use crate::api::Entered;

/// One watch.
pub(super) struct Watch {
    pub(super) key: Bytes,
    pub(super) range_end: Bytes,
    /// The first revision not yet delivered.
    pub(super) next: u64,
    pub(super) puts: bool,
    pub(super) deletes: bool,
    pub(super) prev_kv: bool,
    pub(super) fragment: bool,
    /// When the next progress notification is due, if the watch requested them.
    pub(super) progress_at: Option<Monotonic>,
    pub(super) _counted: Option<Entered>,
}

/// The changes of whole revisions.
pub(super) struct Batch<'a> {
    store: &'a Store<'a, View>,
    changes: &'a [Change],
    /// The value before each change, once a watch has asked for it.
    before: Vec<Option<Option<KeyValue>>>,
    upto: u64,
}

impl<'a> Batch<'a> {
    pub(super) fn new(store: &'a Store<'a, View>, changes: &'a [Change], upto: u64) -> Self {
        Self { store, changes, before: vec![None; changes.len()], upto }
    }

    /// A watch's events, and the revision up to which they are complete. They end with the revision that reaches `bytes_max`.
    pub(super) fn events(&mut self, watch: &Watch, bytes_max: usize) -> Result<(Vec<Event>, u64), Fault> {
        let mut events = Vec::new();
        let mut bytes = 0;
        let mut last = 0;
        for (change, before) in self.changes.iter().zip(&mut self.before).filter(|(change, _)| watch.wants(change)) {
            let revision = change.now.mod_revision.cast_unsigned();
            if bytes > bytes_max && revision > last {
                return Ok((events, last));
            }
            let prev_kv = match before {
                _ if !watch.prev_kv => None,
                Some(before) => Option::clone(before),
                None => before.insert(self.store.before(change)?).clone(),
            };
            let event = event(change, prev_kv);
            bytes += event.encoded_len();
            last = revision;
            events.push(event);
        }
        Ok((events, self.upto))
    }
}

impl Watch {
    /// Splits an answer into fragments, if this watch has asked for them.
    pub(super) fn answers(&self, mut answer: WatchResponse) -> Vec<WatchResponse> {
        let mut fragments = Vec::new();
        let mut bytes = 0;
        for event in if self.fragment { std::mem::take(&mut answer.events) } else { Vec::new() } {
            let length = event.encoded_len();
            if bytes + length > FRAGMENT_BYTES_MAX && !answer.events.is_empty() {
                let events = std::mem::take(&mut answer.events);
                fragments.push(WatchResponse { events, fragment: true, ..answer.clone() });
                bytes = 0;
            }
            bytes += length;
            answer.events.push(event);
        }
        fragments.push(answer);
        fragments
    }

    fn wants(&self, change: &Change) -> bool {
        let now = &change.now;
        let kind = if now.version == 0 { self.deletes } else { self.puts };
        kind && now.mod_revision.cast_unsigned() >= self.next && kv::is_within(&now.key, &self.key, &self.range_end)
    }
}

fn event(change: &Change, prev_kv: Option<KeyValue>) -> Event {
    let now = &change.now;
    let (kind, kv) = match now.version {
        0 => {
            let KeyValue { key, mod_revision, .. } = now.clone();
            (EventType::Delete, KeyValue { key, mod_revision, ..KeyValue::default() })
        }
        _ => (EventType::Put, now.clone()),
    };
    Event { r#type: kind.into(), kv: Some(kv), prev_kv }
}
