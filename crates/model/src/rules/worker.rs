//! Validates workers' offers and renewals.

use super::scheduling;
use crate::error::Reject;
use crate::limits::{BATCHER_ITEMS_MAX, FEATURE_BYTES_MAX, FEATURES_MAX};
use crate::proto::v1;

/// Checks the names of features.
///
/// # Errors
/// There are too many features, or a name is invalid.
pub fn check_features(features: &[String]) -> Result<(), Reject> {
    let invalid = |why| Err(Reject::Invalid { field: "features".into(), why });
    if features.len() > FEATURES_MAX {
        return invalid(format!("{}; at most {FEATURES_MAX}", features.len()));
    }
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.=/".contains(&byte);
    match features.iter().find(|name| !(1..=FEATURE_BYTES_MAX).contains(&name.len()) || !name.bytes().all(plain)) {
        Some(name) => {
            invalid(format!("{name:?}; a feature has 1 to {FEATURE_BYTES_MAX} letters, digits, or any of - _ . = /"))
        }
        None => Ok(()),
    }
}

/// Validates the features and counted resources that a worker reports.
pub(super) fn check_offer(register: &v1::RegisterWorker) -> Result<(), Reject> {
    check_features(&register.features)?;
    scheduling::check_counted(&register.counted)
}

pub(super) fn check_renewals(request: &v1::RenewWorkers) -> Result<(), Reject> {
    match request.renewals.len() {
        0..=BATCHER_ITEMS_MAX => Ok(()),
        count => {
            Err(Reject::Invalid { field: "renewals".into(), why: format!("{count}; at most {BATCHER_ITEMS_MAX}") })
        }
    }
}
