//! The queries of each domain, and the rules that need only rows. Nothing here changes a row.
//!
//! Commands, controllers and the API share these functions, so a leader plans by the rules that apply checks. The commands
//! of each domain, with the diagram of its states, are in the module of the same name in `apply`.

pub mod actor;
pub mod alarm;
pub mod audit;
pub mod auth;
pub mod calendar;
pub mod credential;
pub mod damage;
pub mod deploy;
pub mod event;
pub mod executor;
pub mod feed;
pub mod job;
pub mod kv;
pub mod lease;
pub mod member;
pub mod namespace;
pub mod network;
pub mod problem;
pub mod publish;
pub mod restore;
pub mod room;
pub mod route;
pub mod scheduling;
pub mod secret;
pub mod service;
pub mod session;
pub mod task;
pub mod template;
pub mod tuple;
pub(crate) mod view;
pub mod vm;
pub mod volume;
pub mod worker;
pub mod workflow;
