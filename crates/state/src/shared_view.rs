//! One view for all brief reads between two commits: opening a view costs more than reading a key.

use std::sync::{Arc, Mutex, MutexGuard};

use cairn_model::error::Fault;
use cairn_model::proto::v1::Head;

use crate::table::View;

/// The view that readers share.
#[derive(Clone, Default)]
pub(crate) struct SharedView(Arc<Mutex<Slot>>);

#[derive(Default)]
enum Slot {
    #[default]
    Empty,
    Open(Arc<(Head, View)>),
    /// A commit is under way. Nothing is shared: a reader that has seen the commit must not be shown an older view.
    Changing,
}

/// No view is shared until this is dropped.
pub(crate) struct Changing(SharedView);

impl SharedView {
    /// Returns the shared view, or opens one. `open` runs under the lock, so that no commit begins meanwhile.
    pub fn get(&self, open: impl FnOnce() -> Result<(Head, View), Fault>) -> Result<Arc<(Head, View)>, Fault> {
        let mut slot = self.lock();
        if let Slot::Open(view) = &*slot {
            return Ok(view.clone());
        }
        let view = Arc::new(open()?);
        if matches!(*slot, Slot::Empty) {
            *slot = Slot::Open(view.clone());
        }
        Ok(view)
    }

    /// Closes the shared view for the time of a commit.
    pub(crate) fn changing(&self) -> Changing {
        *self.lock() = Slot::Changing;
        Changing(self.clone())
    }

    fn lock(&self) -> MutexGuard<'_, Slot> {
        // A damaged database may panic while a view is opened; the slot is unchanged then.
        self.0.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}

impl Drop for Changing {
    fn drop(&mut self) {
        *self.0.lock() = Slot::Empty;
    }
}
