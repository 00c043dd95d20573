//! The simulator's entry point.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // files, processes and sockets: this is the edge

mod cli;
mod real;

/// Allocation is one of the largest costs of a run, so use a fast allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() {
    cairn::os::exit(cli::run())
}
