//! Validates commands on tuples.

pub mod pattern;

use std::time::Duration;

use super::actor::check_name;
use crate::error::Reject;
use crate::limits::TUPLE_TTL_MAX;
use crate::proto::v1::change_tuples::Change;
use crate::proto::v1::settle_tuple::Verb;
use crate::proto::v1::{ChangeTuples, TakeTuple, WriteTuple};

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

fn check_write(write: &WriteTuple) -> Result<(), String> {
    pattern::check_fields(&write.fields).and(check_span("ttl", write.ttl_ms))
}

fn check_take(take: &TakeTuple) -> Result<(), String> {
    pattern::check_pattern(&take.pattern).and(check_span("hold", take.hold_ms))
}

/// The first format that has a change.
pub fn format(request: &ChangeTuples) -> u32 {
    match request.change {
        Some(Change::TakeWithLimit(_) | Change::Delay(_) | Change::Forward(_)) => super::format::TUPLE_QUEUES,
        Some(Change::Write(_) | Change::Take(_) | Change::Settle(_)) | None => super::format::ACTORS,
    }
}

/// Validates a change without reading the state.
pub fn check(request: &ChangeTuples) -> Result<(), Reject> {
    let change = match &request.change {
        Some(Change::Write(write)) => check_write(write),
        Some(Change::Take(take)) => check_take(take),
        Some(Change::TakeWithLimit(limited)) => match &limited.take {
            None => Err("the take is missing".into()),
            _ if limited.deliveries_max == 0 => Err("the limit of deliveries is 0; at least 1".into()),
            _ if limited.dead_letter_space == request.space => {
                Err("a space cannot be its own dead-letter space".into())
            }
            Some(take) => check_take(take).and(check_name("name of the dead-letter space", &limited.dead_letter_space)),
        },
        Some(Change::Delay(delay)) => check_span("delay", delay.delay_ms),
        Some(Change::Forward(forward)) => match &forward.write {
            None => Err("the tuple to write is missing".into()),
            Some(write) => check_write(write).and(check_name("name", &forward.space)),
        },
        Some(Change::Settle(settle)) => match Verb::try_from(settle.verb) {
            Ok(Verb::Extend) if settle.hold_ms == 0 => Err("the hold is 0; at least 1 ms".into()),
            Ok(_) => check_span("hold", settle.hold_ms),
            Err(_) => Err("the verb is from a newer version".into()),
        },
        None => Err("the change is missing, or from a newer version".into()),
    };
    check_name("name", &request.space).and(change).map_err(invalid)
}
