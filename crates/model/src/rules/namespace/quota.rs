//! The dimensions of a namespace's quota.

use crate::proto::v1::Namespace;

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
