//! The whole product through the library, in memory and on simulated machines.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::disallowed_types)] // tests use the operating system

#[cfg(feature = "sim")]
mod actors;
#[cfg(feature = "sim")]
mod cluster;
mod exports;
#[cfg(feature = "sim")]
mod seeds;
mod tidy;
mod workflows;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
