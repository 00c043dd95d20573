//! An immutable view of the state, for readers on any thread.

use std::sync::{Arc, RwLock};

use cairn_model::error::Fault;
use cairn_model::io::Wanted;
use cairn_model::table::{EachRow, KeyRange, Read, Table};

use crate::rows::auth::Auth;
use crate::rows::feed::Feed;
use crate::rows::kv::KeyIndex;
use crate::storage::Layers;

/// The rows as of one applied batch, and the index of keys that belongs to them.
pub struct View {
    pub(crate) layers: Layers,
    pub(crate) index: Arc<RwLock<KeyIndex>>,
    auth: Arc<Auth>,
    feed: Arc<Feed>,
    wanted: Wanted,
}

impl View {
    pub(crate) fn new(layers: Layers, index: Arc<RwLock<KeyIndex>>, auth: Arc<Auth>, feed: Arc<Feed>) -> Self {
        Self { layers, index, auth, feed, wanted: Wanted::default() }
    }

    /// The view that follows this one.
    pub(crate) fn next(&self, layers: Layers, auth: Arc<Auth>) -> Self {
        Self::new(layers, self.index.clone(), auth, self.feed.clone())
    }

    /// A copy whose reads fail once the caller has cancelled.
    pub(crate) fn shown_while(&self, wanted: Wanted) -> Self {
        Self { wanted, ..self.next(self.layers.clone(), self.auth.clone()) }
    }

    /// The changes that have led to this view. It may know newer ones, too.
    pub(crate) fn feed(&self) -> &Feed {
        &self.feed
    }

    /// The users and permissions as of this view.
    pub fn auth(&self) -> &Arc<Auth> {
        &self.auth
    }

    /// The key index. It may contain versions newer than this view.
    pub(crate) fn index(&self) -> &RwLock<KeyIndex> {
        &self.index
    }
}

impl Read for View {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, Fault> {
        self.check_wanted()?;
        self.layers.get(table, key)
    }

    fn scan(&self, table: Table, range: KeyRange, each: EachRow<'_>) -> Result<(), Fault> {
        self.layers.scan(table, range, &mut |key, row| {
            self.check_wanted()?;
            each(key, row)
        })
    }

    fn check_wanted(&self) -> Result<(), Fault> {
        if self.wanted.is_wanted() { Ok(()) } else { Err(Fault::new("nobody waits for what was asked any more")) }
    }
}
