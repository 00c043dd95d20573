//! The replicated state: what every member computes from the log, the same everywhere.
//!
//! [`machine::State`] owns the database and [`machine::State::apply`] is the one way to change it: a pure function of
//! the state and the entry. No clock, no randomness, no float, no hash order. One file per kind holds its commands,
//! its rules and its tables; [`table`] is the only way to a row.

mod access;
pub(crate) mod actor;
pub mod alarm;
mod assign;
pub(crate) mod audit;
pub mod auth;
pub mod backup;
mod budget;
pub mod calendar;
pub mod command;
pub(crate) mod credential;
pub mod defragment;
pub mod etcd;
pub mod event;
pub(crate) mod executor;
pub(crate) mod feed;
pub mod format;
pub mod job;
pub mod kind;
pub mod kv;
pub mod lease;
pub mod machine;
pub mod member;
pub(crate) mod namespace;
pub(crate) mod network;
pub(crate) mod package;
pub(crate) mod publish;
pub(crate) mod room;
pub mod schedule;
pub(crate) mod scheduling;
pub mod secret;
pub mod service;
pub mod session;
mod shared_view;
pub mod snapshot;
pub mod table;
pub mod task;
pub(crate) mod template;
pub(crate) mod tuple;
pub mod vm;
pub(crate) mod volume;
pub mod worker;
pub mod workflow;

#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub use crate::released::in_state::*;
