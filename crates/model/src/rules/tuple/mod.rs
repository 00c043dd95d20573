//! Validates commands on tuples.

pub mod pattern;

use std::time::Duration;

use super::actor::check_name;
use crate::error::Reject;
use crate::limits::TUPLE_TTL_MAX;
use crate::proto::v1::ChangeTuples;
use crate::proto::v1::change_tuples::Change;
use crate::proto::v1::settle_tuple::Verb;

/// A `Reject::Invalid` for the field `tuple space`.
pub fn invalid(why: String) -> Reject {
    Reject::Invalid { field: "tuple space".into(), why }
}

fn check_span(what: &str, millis: u64) -> Result<(), String> {
    match Duration::from_millis(millis) {
        span if span > TUPLE_TTL_MAX => Err(format!("the {what} is {span:?}; at most 365 days")),
        _ => Ok(()),
    }
}

/// Validates a change without reading the state.
pub fn check(request: &ChangeTuples) -> Result<(), Reject> {
    let change = match &request.change {
        Some(Change::Write(write)) => pattern::check_fields(&write.fields).and(check_span("ttl", write.ttl_ms)),
        Some(Change::Take(take)) => pattern::check_pattern(&take.pattern).and(check_span("hold", take.hold_ms)),
        Some(Change::Settle(settle)) => match Verb::try_from(settle.verb) {
            Ok(Verb::Extend) if settle.hold_ms == 0 => Err("the hold is 0; at least 1 ms".into()),
            Ok(_) => check_span("hold", settle.hold_ms),
            Err(_) => Err("the verb is from a newer version".into()),
        },
        None => Err("the change is missing, or from a newer version".into()),
    };
    check_name("name", &request.space).and(change).map_err(invalid)
}
