//! Kinds and singletons that cannot start on this node. They count as failing checks, so that a deploy notices them.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use cairn_model::proto::v1::CheckStatus;
use cairn_model::time::Monotonic;

use super::lock;
use super::scope::Scope;
use super::system::Core;

/// An unready node gets no further attempt, so a failure must expire.
const KEPT: Duration = Duration::from_secs(60);

/// By `kind/*` or the singleton's name.
#[derive(Default)]
pub(super) struct FailedStarts(Mutex<BTreeMap<String, Failure>>);

struct Failure {
    application: String,
    why: String,
    at: Monotonic,
}

impl Core {
    pub(super) fn note_failed_start(&self, name: &str, scope: Option<&Scope>, why: String) {
        let application = scope.map(|scope| scope.application.clone()).unwrap_or_default();
        lock(&self.failed_starts.0).insert(name.into(), Failure { application, why, at: self.io.clock.now() });
    }

    pub(super) fn forget_failed_start(&self, name: &str) {
        lock(&self.failed_starts.0).remove(name);
    }

    /// The recent failures, each with its application.
    pub(super) fn failed_starts(&self) -> Vec<(String, CheckStatus)> {
        let mut all = lock(&self.failed_starts.0);
        all.retain(|_, it| self.io.clock.now().since(it.at) < KEPT);
        all.iter()
            .map(|(name, it)| (it.application.clone(), CheckStatus { name: name.clone(), failure: it.why.clone() }))
            .collect()
    }
}
