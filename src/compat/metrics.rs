//! The released items of `cairn-metrics`.

pub use cairn_metrics::{Count, Level, Metrics, Times};
