//! The rules that need no state: validation of commands, names, formats, and predicates on rows.
//!
//! Clients, workers and `apply` share them. A module here is the stateless part of the module with the same name in
//! `cairn-state`. A change of a rule that `apply` uses needs a new [format](mod@format).

mod access;
pub mod actor;
pub mod alarm;
pub mod auth;
pub mod backup;
pub mod command;
pub mod credential;
pub mod damage;
pub mod deploy;
pub mod format;
pub mod host_path;
pub mod job;
pub mod kind;
pub mod kv;
pub mod lease;
pub mod member;
pub mod namespace;
pub mod network;
pub mod package;
mod project;
pub mod publish;
pub mod repository;
pub mod restore;
pub mod route;
pub mod schedule;
pub mod scheduling;
pub mod secret;
pub mod service;
pub mod task;
pub mod template;
pub mod tuple;
pub mod vm;
pub mod volume;
pub mod webhook;
pub mod worker;
pub mod workflow;

use crate::error::Reject;

/// Refuses a command for the value of one of its fields.
pub fn invalid<T>(field: &str, why: String) -> Result<T, Reject> {
    Err(Reject::Invalid { field: field.into(), why })
}
