//! Collects the broken invariants that one command meets, which [`super::damage`] marks at its end.

use std::collections::BTreeMap;

use cairn_model::proto::v1::Head;
use cairn_model::rules::damage::Subject;
use cairn_model::rules::format;

use crate::wording::frozen;

/// The broken invariants that the current command has met.
#[derive(Default)]
pub(crate) struct Found {
    pub(super) subjects: BTreeMap<Subject, String>,
    /// Whether counters wrap around, as they do before format 8.
    wraps: bool,
}

impl Found {
    pub(crate) fn new(head: &Head) -> Self {
        Self { subjects: BTreeMap::new(), wraps: head.format < format::CONTAINMENT }
    }

    /// Charges a broken invariant to a subject. The text becomes a row, so it belongs to the format.
    pub(crate) fn report(&mut self, subject: impl Into<Subject>, why: impl Into<String>) {
        self.subjects.entry(subject.into()).or_insert_with(|| why.into());
    }

    /// Takes a subject's part out of a counter, and reports it if the counter lacks that part.
    pub(crate) fn subtract(&mut self, counter: &mut u64, part: u64, subject: impl Into<Subject>) {
        if *counter < part {
            self.report(subject, frozen::damage::counter_too_low(part, &counter));
        }
        *counter = if self.wraps { counter.wrapping_sub(part) } else { counter.saturating_sub(part) };
    }
}
