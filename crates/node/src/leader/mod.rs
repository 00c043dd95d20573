//! The loops that act only while this member leads. Each reads the state, and proposes what a pure function in
//! `cairn-control` decides.

pub(crate) mod acme;
pub(crate) mod controllers;
pub(crate) mod deploys;
pub(crate) mod problems;
mod trials;
pub(crate) mod webhook;
