//! Messages that were accepted and then dropped.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;

use super::system::Core;
use super::{ActorError, Error, System, lock};

/// A message that was accepted, and that no handler is known to have finished.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct DeadLetter {
    /// Where it was sent.
    pub address: String,
    /// The message. `None` if it has no serde, or if a handler had taken it.
    pub json: Option<String>,
    /// Why it was dropped. Sending it again can duplicate it only if [`Error::may_have_run`].
    pub error: Error,
}

type Hook = dyn Fn(DeadLetter) + Send + Sync;

#[derive(Default)]
pub(super) struct DeadLetters {
    count: AtomicU64,
    hook: Mutex<Option<Arc<Hook>>>,
}

impl DeadLetters {
    pub(super) fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    pub(super) fn set_hook(&self, hook: Option<Arc<Hook>>) {
        let before = std::mem::replace(&mut *lock(&self.hook), hook);
        drop(before);
    }
}

impl System {
    /// How many [dead letters](DeadLetter) this node has had.
    pub fn dead_letters(&self) -> u64 {
        self.0.dead_letters.count()
    }

    /// Calls `hook` for each dead letter of this node, in place of an earlier hook. It must not block.
    pub fn on_dead_letter(&self, hook: impl Fn(DeadLetter) + Send + Sync + 'static) {
        self.0.dead_letters.set_hook(Some(Arc::new(hook)));
    }
}

impl Core {
    /// Counts and reports dropped messages. It runs the user's hook, so the caller must hold no lock.
    pub(super) fn drop_letters(&self, address: &str, error: &Error, letters: impl IntoIterator<Item = Option<Bytes>>) {
        let mut count = 0;
        for json in letters {
            count += 1;
            self.dead_letters.count.fetch_add(1, Ordering::Relaxed);
            let Some(hook) = lock(&self.dead_letters.hook).clone() else { continue };
            let json = json.map(|json| String::from_utf8_lossy(&json).into());
            let letter = DeadLetter { address: address.into(), json, error: error.clone() };
            if let Err(panic) = catch_unwind(AssertUnwindSafe(|| hook(letter))) {
                self.warn(&format!("the hook for dead letters {}", ActorError::of_panic(&*panic)));
            }
        }
        if count > 0 {
            self.warn(&format!("dead letters: {count} to {address}; {error}"));
        }
    }
}
