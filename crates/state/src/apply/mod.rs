//! The commands of each domain, which are the only code that changes rows while a member runs.
//!
//! A command is a function of [`Apply`] and its request. It reads no clock, draws no random number, and checks again what
//! its proposer has assumed. It returns a reply or an [`ApplyError`](crate::error::ApplyError). Its queries are in the
//! module of the same name in [`crate::rows`].

pub(crate) mod access;
pub(crate) mod actor;
pub(crate) mod alarm;
pub(crate) mod assign;
pub(crate) mod audit;
pub(crate) mod auth;
pub(crate) mod budget;
pub(crate) mod calendar;
pub(crate) mod credential;
pub(crate) mod damage;
pub(crate) mod deploy;
pub(crate) mod disconnect;
pub(crate) mod event;
pub(crate) mod executor;
pub(crate) mod found;
pub(crate) mod host_path;
pub(crate) mod job;
pub(crate) mod kv;
pub(crate) mod lease;
pub(crate) mod member;
pub(crate) mod namespace;
pub(crate) mod network;
pub(crate) mod older;
pub(crate) mod problem;
pub(crate) mod project;
mod publish;
pub(crate) mod receipt;
pub(crate) mod repair;
pub(crate) mod restore;
mod room;
pub(crate) mod route;
mod save;
pub(crate) mod secret;
pub(crate) mod service;
pub(crate) mod session;
pub(crate) mod suspicion;
pub(crate) mod task;
pub(crate) mod tuple;
pub(crate) mod volume;
pub(crate) mod worker;
pub(crate) mod workflow;

use std::collections::VecDeque;
use std::sync::{Arc, RwLock};

use cairn_model::error::Fault;
use cairn_model::proto::v1;

use self::budget::Budget;
use self::found::Found;
use crate::rows::auth::Auth;
use crate::rows::executor::Registry;
use crate::rows::feed::Change;
use crate::rows::kv::KeyIndex;
use crate::storage::Rows;

/// The context in which one batch of entries is applied.
pub(crate) struct Apply<'txn> {
    pub(crate) rows: Rows<'txn>,
    pub(crate) head: v1::Head,
    /// The key index. Readers see its changes before the rows are committed, but ignore versions after their revision.
    pub(crate) index: Arc<RwLock<KeyIndex>>,
    /// Users and permissions, as of these rows.
    pub(crate) auth: Arc<Auth>,
    /// The newest format that this member supports.
    pub(crate) newest: u32,
    pub(crate) executors: &'txn Registry,
    /// The current entry's read budget.
    pub(crate) budget: Budget,
    /// What the batch has changed, for the [`Feed`](crate::rows::feed::Feed).
    pub(crate) changes: Vec<Change>,
    /// The current entry's events, for [`event::write_new`].
    pub(crate) new_events: VecDeque<v1::Event>,
    pub(crate) found: Found,
    /// Whether the batch has met a broken invariant that was not marked before.
    pub(crate) has_met_damage: bool,
    /// Applies a command that a workflow's record carries. It is the function that applies a client's command, so both
    /// pass the same checks.
    pub(crate) dispatch: Dispatch,
}

/// Checks and applies one command of a user.
type Dispatch = fn(&mut Apply<'_>, &str, &v1::command::Kind) -> Result<v1::Reply, Fault>;

impl Apply<'_> {
    /// Whether the state is in `format` or a later one.
    pub(crate) fn has(&self, format: u32) -> bool {
        self.head.format >= format
    }
}
