//! The dimensions of a namespace's quota.

use crate::error::Reject;
use crate::limits::{FILE_BYTES_MAX, FILES_BYTES_KEPT, JOBS_MAX, RUNS_BYTES_MAX, RUNS_LIVE_MAX};
use crate::proto::v1::{Namespace, ReserveBlob, StoreQuota};
use crate::rules::invalid;

/// A resource that a namespace's quota can limit.
pub struct Dimension {
    /// One of `cpu`, `memory`, `disk`, `instances` and `vms`.
    pub name: &'static str,
    /// Formats an amount with its unit, such as `500m` or `64Mi`; bytes round up to whole MiB.
    pub text: fn(u64) -> String,
}

const DIMENSIONS: [Dimension; 5] = [
    Dimension { name: "cpu", text: |milli| format!("{milli}m") },
    Dimension { name: "memory", text: mebibytes },
    Dimension { name: "disk", text: mebibytes },
    Dimension { name: "instances", text: |count| count.to_string() },
    Dimension { name: "vms", text: |count| count.to_string() },
];

fn mebibytes(bytes: u64) -> String {
    format!("{}Mi", bytes.div_ceil(1 << 20))
}

/// Each dimension with its limit.
pub fn limits(namespace: &Namespace) -> Vec<(Dimension, Option<u64>)> {
    let it = namespace.quota.unwrap_or_default();
    DIMENSIONS.into_iter().zip([it.cpu_milli, it.memory_bytes, it.disk_bytes, it.instances, it.vms]).collect()
}

/// What a new namespace gets. It cannot use up any limit of the cluster.
pub const STORE_DEFAULT: StoreQuota = StoreQuota {
    jobs: Some(JOBS_MAX / 4),
    runs: Some(RUNS_LIVE_MAX / 4),
    stored_bytes: Some(RUNS_BYTES_MAX / 2),
    blob_bytes: Some(FILES_BYTES_KEPT),
    share_percent: Some(25),
};

/// The bounds on the servers' storage that are set, under the names of their options.
pub(super) fn store_limits(namespace: &Namespace) -> impl Iterator<Item = String> {
    let StoreQuota { jobs, runs, stored_bytes, blob_bytes, share_percent } = namespace.store_quota.unwrap_or_default();
    [("jobs", jobs), ("runs", runs), ("stored", stored_bytes), ("blobs", blob_bytes), ("share", share_percent)]
        .into_iter()
        .filter_map(|(name, max)| Some(format!("{name} {}", max?)))
}

pub(crate) fn check_blob(ReserveBlob { hash, bytes }: &ReserveBlob) -> Result<(), Reject> {
    if hash.len() != 64 || !hash.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return invalid("hash", format!("\"{hash:.80}\"; a SHA-256 has 64 hexadecimal digits"));
    }
    if *bytes > FILE_BYTES_MAX { invalid("bytes", format!("{bytes}; at most {FILE_BYTES_MAX}")) } else { Ok(()) }
}
