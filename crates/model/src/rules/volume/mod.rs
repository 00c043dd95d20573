//! Validates names and manifests of volumes.

pub mod copies;
pub mod manifest;
pub mod orders;
pub mod sharing;
pub mod tree;

pub(crate) use self::copies::check_report;
pub use self::copies::inventory_hash;
pub(crate) use self::orders::check_order;
use super::task;
use crate::error::Reject;
use crate::limits::{MANIFEST_BYTES_MAX, VOLUME_NAME_BYTES_MAX};
use crate::proto::v1::Manifest;
use crate::rules::invalid;
use crate::wire::Wire as _;

/// Checks that a name is safe as a file name.
pub fn check_name(name: &str) -> Result<(), Reject> {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    if is_plain && (1..=VOLUME_NAME_BYTES_MAX).contains(&name.len()) {
        return Ok(());
    }
    let name = task::cut(name, VOLUME_NAME_BYTES_MAX);
    invalid("volume", format!("{name:?}; its name has 1 to {VOLUME_NAME_BYTES_MAX} letters, digits, - or _"))
}

/// How the names of the volumes of a service's place begin. A number follows.
#[doc(hidden)]
pub fn name_prefix(job: &str, place: u32) -> String {
    format!("{}-{place}-", super::namespace::flat(job))
}

/// How the names of the volumes of a service's place, or without one of a VM, begin.
#[doc(hidden)]
pub fn owner_prefix(job: &str, place: Option<u32>) -> String {
    match place {
        Some(place) => name_prefix(job, place),
        None => format!("{}-", super::namespace::flat(job)),
    }
}

/// Checks only the encoded size, against `MANIFEST_BYTES_MAX`.
pub fn check_manifest(manifest: &Manifest) -> Result<(), Reject> {
    match manifest.encoded_len() {
        0..=MANIFEST_BYTES_MAX => Ok(()),
        bytes => invalid("manifest", format!("{bytes} bytes; at most {MANIFEST_BYTES_MAX}")),
    }
}
