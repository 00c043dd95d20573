//! What a leader decides by itself: placements ([`scheduler`]), expiry and rollouts ([`controller`]), and the list of
//! [`problems`].
//!
//! All are pure functions of the state. They do no I/O: the node proposes their commands, and `apply` checks them again.
//!
//! This crate is internal to Cairn, and its interface may change in any release. Programs use `cairn` or `cairn-sdk`.

#[macro_use(limit, sometimes)]
extern crate cairn_model;

pub mod certificates;
pub mod controller;
pub mod problems;
pub mod restore;
pub mod routes;
pub mod scheduler;
