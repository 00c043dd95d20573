//! Makes choices from a string of bytes, and among the rows of a state.

use std::cell::Cell;
use std::ops::ControlFlow;

use cairn_model::proto::v1::Head;
use cairn_state::table::{self, ALL, Table, View};
use prost::Message;

/// The choices that are left. After their end, each choice is the first.
pub(crate) struct Draw<'a> {
    rest: Cell<&'a [u8]>,
    /// Half of all choices are among a few favourites, so that a case repeats sequences that would otherwise be rare.
    favourites: &'a [u8],
}

impl<'a> Draw<'a> {
    pub(crate) fn new(choices: &'a [u8]) -> Self {
        let (favourites, rest) = choices.split_at(choices.len().min(96));
        Self::with_favourites(rest, favourites)
    }

    pub(crate) fn with_favourites(choices: &'a [u8], favourites: &'a [u8]) -> Self {
        Self { rest: Cell::new(choices), favourites }
    }

    /// A number below `bound` and below 256.
    pub(crate) fn below(&self, bound: u64) -> u64 {
        let favourite = self.evenly(6);
        match self.favourites.get((bound % 32 * 3 + favourite) as usize).filter(|_| favourite < 3) {
            Some(byte) => u64::from(*byte) % bound.max(1),
            None => self.evenly(bound),
        }
    }

    /// Like [`Self::below`], without favourites.
    pub(crate) fn evenly(&self, bound: u64) -> u64 {
        let (byte, rest) = self.rest.get().split_first().unwrap_or((&0, &[]));
        self.rest.set(rest);
        u64::from(*byte) % bound.max(1)
    }

    pub(crate) fn one_in(&self, times: u64) -> bool {
        self.evenly(times) == times - 1
    }

    pub(crate) fn pick<T: Clone>(&self, among: &[T]) -> T {
        among[self.below(among.len() as u64) as usize].clone()
    }

    pub(crate) fn text(&self, among: &[&str]) -> String {
        self.pick(among).into()
    }

    /// The value once in so many times, and otherwise the default.
    pub(crate) fn rarely<T: Default>(&self, times: u64, value: impl FnOnce() -> T) -> T {
        if self.one_in(times) { value() } else { T::default() }
    }

    /// From one to `most` values.
    pub(crate) fn some<T>(&self, most: u64, value: impl FnMut() -> T) -> Vec<T> {
        std::iter::repeat_with(value).take(1 + self.below(most) as usize).collect()
    }
}

/// What a command is made from.
pub(crate) struct Source<'a, 'b> {
    pub(crate) draw: &'a Draw<'b>,
    pub(crate) head: &'a Head,
    pub(crate) rows: &'a View,
}

impl<'b> std::ops::Deref for Source<'_, 'b> {
    type Target = Draw<'b>;

    fn deref(&self) -> &Draw<'b> {
        self.draw
    }
}

impl Source<'_, '_> {
    /// One of the rows that suit, or an empty one.
    pub(crate) fn row<M: Message + Default + Clone>(&self, table: Table, suits: impl Fn(&M) -> bool) -> M {
        let mut all = Vec::new();
        let collect = |row| {
            all.extend(Some(row).filter(&suits));
            Ok(ControlFlow::Continue(()))
        };
        table::each(self.rows, table, ALL, collect).unwrap();
        if all.is_empty() { default() } else { self.pick(&all) }
    }
}

pub(crate) fn default<T: Default>() -> T {
    T::default()
}
