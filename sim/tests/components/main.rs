//! Single components on simulated hosts and disks.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::disallowed_types)] // tests use the operating system

mod pool;
mod search;
mod shipper;
mod storage;
mod worker;
