//! The replicated state: what every member computes from the log, the same everywhere.
//!
//! [`machine::State`] owns the database and [`machine::State::apply`] is the one way to change it: a pure function of
//! the state and the entry. No clock, no randomness, no float, no hash order. One file per kind holds its commands
//! and reads, and [`cairn_model::rules`] has its stateless rules. [`table`] is the only way to a row.
//!
//! This crate is internal to Cairn, and its interface may change in any release. Programs use `cairn` or `cairn-sdk`.
#[macro_use(sometimes)]
extern crate cairn_model;

pub use cairn_model::rules::{kind, schedule};

mod access;
pub mod actor;
pub mod alarm;
mod assign;
pub mod audit;
pub mod auth;
pub mod backup;
mod budget;
pub mod calendar;
pub mod check;
pub mod command;
pub mod credential;
pub mod damage;
mod database;
pub mod defragment;
pub mod digests;
mod disconnect;
pub mod etcd;
pub mod event;
pub mod executor;
pub mod feed;
pub mod format;
pub mod job;
pub mod kv;
pub mod lease;
pub mod machine;
pub mod member;
pub mod meter;
pub mod namespace;
pub mod network;
pub mod progress;
pub mod publish;
mod reader;
pub mod room;
mod scan;
pub mod scheduling;
pub mod schema;
pub mod secret;
pub mod service;
pub mod session;

pub mod snapshot;
pub mod table;
pub mod task;
pub mod template;
pub mod tuple;
pub mod vm;
pub mod volume;
pub mod worker;
pub mod workflow;
