//! Access to the state for threads other than its owner.

use std::sync::{Arc, OnceLock};

use cairn_model::error::Fault;
use cairn_model::io::Wanted;
use cairn_model::proto::v1;

use super::digests::Digests;
use super::meter::Meter;
use super::{Current, head_digest};
use crate::rows::auth::Auth;
use crate::rows::executor::Registry;
use crate::rows::feed::Feed;
use crate::rows::view::View;
use crate::storage::full_digest;

/// Reads the state as of its last applied batch.
#[derive(Clone)]
pub struct StateReader {
    pub(crate) current: Current,
    pub(crate) feed: Arc<Feed>,
    pub(crate) executors: Arc<Registry>,
    pub(crate) digests: Arc<Digests>,
    pub(crate) meter: Arc<OnceLock<Arc<dyn Meter>>>,
}

// The released type has these, and a meter affects no state.
impl std::panic::UnwindSafe for StateReader {}

impl std::panic::RefUnwindSafe for StateReader {}

impl StateReader {
    /// Has all further commands measured. A state keeps its first meter.
    #[doc(hidden)]
    pub fn set_meter(&self, meter: Arc<dyn Meter>) {
        self.meter.get_or_init(|| meter);
    }

    /// The digests of the last applied entries.
    pub fn digests(&self) -> &Digests {
        &self.digests
    }

    /// The command executors that are registered on this member, enabled or not.
    pub fn executors(&self) -> &Arc<Registry> {
        &self.executors
    }

    /// The in-memory record of the tasks, workers and members that applied entries have changed.
    pub fn feed(&self) -> &Arc<Feed> {
        &self.feed
    }

    /// Opens a consistent, immutable view of the state. Hold it briefly: it keeps old pages alive.
    ///
    /// # Errors
    /// The database failed.
    pub fn view(&self) -> Result<(v1::Head, View), Fault> {
        self.view_while(Wanted::default())
    }

    /// Returns the current view without copying its head.
    pub fn shared_view(&self) -> Result<Arc<(v1::Head, View)>, Fault> {
        let latest = self.latest();
        latest.1.layers.db().check()?;
        Ok(latest)
    }

    /// Opens a view whose reads fail once the caller has cancelled.
    ///
    /// # Errors
    /// The database failed.
    pub fn view_while(&self, wanted: Wanted) -> Result<(v1::Head, View), Fault> {
        let (head, view) = &*self.shared_view()?;
        Ok((head.clone(), view.shown_while(wanted)))
    }

    pub(super) fn latest(&self) -> Arc<(v1::Head, View)> {
        self.current.lock().expect("no code panics while it holds the database").latest.clone()
    }

    /// The users and permissions.
    pub fn auth(&self) -> Arc<Auth> {
        self.latest().1.auth().clone()
    }

    /// The size of the keys and their history, in bytes.
    pub fn keys_bytes(&self) -> u64 {
        self.latest().1.index().read().expect("no code panics while it holds the index").bytes()
    }

    /// The part of [`Self::keys_bytes`] that is history.
    pub fn superseded(&self) -> cairn_model::history::Superseded {
        self.latest().1.index().read().expect("no code panics while it holds the index").superseded()
    }

    /// Recomputes the state's digest from every row. It equals [`State::digest`](crate::machine::State::digest) unless rows were changed outside
    /// apply.
    ///
    /// # Errors
    /// The database failed.
    pub fn full_digest(&self) -> Result<u64, Fault> {
        let (mut head, rows) = self.view()?;
        head.rows_digest = full_digest(&rows)?;
        Ok(head_digest(&head))
    }
}
