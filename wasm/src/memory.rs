//! Bounds the memory of each instance, and of all together.
//!
//! Exceeding a bound traps. A failed `memory.grow` would end most programs with "unreachable", which names no cause.

use std::sync::atomic::{AtomicUsize, Ordering};

use wasmtime::{ResourceLimiter, Result, bail};

/// All instances together may grow by this many times the limit of one.
const TOTAL_FACTOR: usize = 4;

/// By how much the live instances have grown. What they begin with is mostly shared.
static GROWN_BYTES: AtomicUsize = AtomicUsize::new(0);

pub struct Memory {
    limit_bytes: usize,
    used_bytes: usize,
    /// Its part of [`GROWN_BYTES`].
    grown_bytes: usize,
}

impl Memory {
    pub fn new(limit_bytes: usize) -> Self {
        Self { limit_bytes, used_bytes: 0, grown_bytes: 0 }
    }

    fn take(&mut self, bytes: usize, is_growth: bool) -> Result<bool> {
        let mebibytes = self.limit_bytes as f64 / f64::from(1 << 20);
        self.used_bytes = self.used_bytes.saturating_add(bytes);
        if self.used_bytes > self.limit_bytes {
            bail!("out of memory: an instance may use {mebibytes} MiB (wasm.memory)");
        }
        let growth = if is_growth { bytes } else { 0 };
        self.grown_bytes += growth;
        if GROWN_BYTES.fetch_add(growth, Ordering::Relaxed) + growth > self.limit_bytes * TOTAL_FACTOR && is_growth {
            bail!("out of memory: all requests together may use {TOTAL_FACTOR} times {mebibytes} MiB (wasm.memory)");
        }
        Ok(true)
    }
}

impl ResourceLimiter for Memory {
    fn memory_growing(&mut self, current: usize, desired: usize, _: Option<usize>) -> Result<bool> {
        self.take(desired - current, current > 0)
    }

    fn table_growing(&mut self, current: usize, desired: usize, _: Option<usize>) -> Result<bool> {
        self.take((desired - current).saturating_mul(size_of::<usize>()), current > 0)
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        GROWN_BYTES.fetch_sub(self.grown_bytes, Ordering::Relaxed);
    }
}
