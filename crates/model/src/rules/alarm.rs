//! Validates alarm requests.

use crate::error::Reject;
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::{AlarmRequest, AlarmType};

/// Validates an alarm request without reading the state.
///
/// # Errors
/// The action or type is unknown to this version, or an activation names no type.
pub fn check(request: &AlarmRequest) -> Result<(), Reject> {
    let invalid = |field: &str, why: &str| Err(Reject::Invalid { field: field.into(), why: why.into() });
    match (AlarmAction::try_from(request.action), AlarmType::try_from(request.alarm)) {
        (Err(_), _) => invalid("action", "none that this version knows"),
        (_, Err(_)) => invalid("alarm", "none that this version knows"),
        (Ok(AlarmAction::Activate), Ok(AlarmType::None)) => invalid("alarm", "missing; it says what to raise"),
        _ => Ok(()),
    }
}
