//! What a member serves over plain HTTP: the API below `/v1`, the dashboard, metrics and probes.

pub mod dashboard;
pub(crate) mod metrics;
pub(crate) mod probe;
pub(crate) mod rest;
