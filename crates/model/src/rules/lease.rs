//! Validates requests for leases.

use crate::error::KvReject;
use crate::limits::LEASE_TTL_MAX;
use crate::proto::etcdserverpb::LeaseGrantRequest;

/// Validates a grant without reading the state.
///
/// # Errors
/// The TTL exceeds the limit.
pub fn check_grant(grant: &LeaseGrantRequest) -> Result<(), KvReject> {
    match u64::try_from(grant.ttl) {
        Ok(ttl) if ttl > LEASE_TTL_MAX.as_secs() => Err(KvReject::TtlTooLarge(grant.ttl)),
        _ => Ok(()),
    }
}
