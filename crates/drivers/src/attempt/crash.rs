//! The files by which a shim and its node settle whether a crashed program [starts again](cairn_worker::supervisor::restart).
//!
//! The shim creates `crashed`. The node removes it to confirm the crash, and the shim removes it to restart. Only one of
//! them can succeed.

use std::path::Path;
use std::{fs, io};

use cairn_model::time::Monotonic;

use super::{decode_number, encode_number};

/// The time of the exit, on the machine's monotonic clock.
const CRASHED: &str = "crashed";
/// The restarts that count for the backoff.
const RESTARTS: &str = "restarts";

pub(crate) fn announce(dir: &Path, at: Monotonic) -> io::Result<()> {
    fs::write(dir.join(CRASHED), encode_number(at.as_nanos()))
}

/// When the program has exited, if that is not settled yet.
pub(crate) fn read(dir: &Path) -> Option<Monotonic> {
    decode_number(&fs::read_to_string(dir.join(CRASHED)).ok()?).map(Monotonic::from_nanos)
}

/// Whether the node has confirmed the crash that was announced.
pub(crate) fn is_confirmed(dir: &Path) -> bool {
    dir.join(CRASHED).try_exists().is_ok_and(|exists| !exists)
}

/// Fails if the other side has come first.
pub(crate) fn settle(dir: &Path) -> io::Result<()> {
    fs::remove_file(dir.join(CRASHED))
}

pub(crate) fn write_restarts(dir: &Path, restarts: u32) -> io::Result<()> {
    fs::write(dir.join(RESTARTS), restarts.to_string())
}

/// 0 until the first restart.
pub(crate) fn restarts(dir: &Path) -> u32 {
    fs::read_to_string(dir.join(RESTARTS)).ok().and_then(|text| text.parse().ok()).unwrap_or(0)
}
