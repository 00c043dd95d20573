//! Fields and patterns: their bounds, and what matches what.

use crate::limits::{TUPLE_BYTES_MAX, TUPLE_FIELDS_MAX};
use crate::proto::v1::pattern_field::{Test, Type};
use crate::proto::v1::tuple_field::Value;
use crate::proto::v1::{PatternField, TupleField};
use crate::wire::Wire as _;

/// The bytes that fields count as.
pub fn bytes(fields: &[TupleField]) -> u64 {
    fields.iter().map(|field| field.encoded_len() as u64).sum()
}

fn check_all<'a>(what: &str, count: usize, values: impl Iterator<Item = &'a TupleField>) -> Result<(), String> {
    if !(1..=TUPLE_FIELDS_MAX).contains(&count) {
        return Err(format!("the {what} has {count} fields; from 1 to {TUPLE_FIELDS_MAX}"));
    }
    let mut bytes = 0;
    for field in values {
        bytes += field.encoded_len();
        if matches!(field.value, Some(Value::Float(float)) if !float.is_finite()) {
            return Err(format!("the {what} has a number that is not finite"));
        }
    }
    match bytes <= TUPLE_BYTES_MAX {
        true => Ok(()),
        false => Err(format!("the {what} has {bytes} bytes; at most {TUPLE_BYTES_MAX}")),
    }
}

pub(super) fn check_fields(fields: &[TupleField]) -> Result<(), String> {
    check_all("tuple", fields.len(), fields.iter())
}

/// Checks a pattern's field count and size, and that its types are known and its numbers finite.
pub fn check_pattern(pattern: &[PatternField]) -> Result<(), String> {
    let is_unknown =
        |field: &PatternField| matches!(field.test, Some(Test::Type(it)) if it == 0 || Type::try_from(it).is_err());
    if pattern.iter().any(is_unknown) {
        return Err("the pattern has a type that is missing, or from a newer version".into());
    }
    check_all("pattern", pattern.len(), pattern.iter().filter_map(value))
}

/// The value that a field of a pattern demands.
pub fn value(field: &PatternField) -> Option<&TupleField> {
    match &field.test {
        Some(Test::Equals(value)) => Some(value),
        Some(Test::Type(_)) | None => None,
    }
}

/// Whether a tuple has the pattern's length and passes each field's test; floats compare by their bits.
pub fn matches(pattern: &[PatternField], fields: &[TupleField]) -> bool {
    let fits = |(test, field): (&PatternField, &TupleField)| match (&test.test, &field.value) {
        (None, _) => true,
        // By their bits, as in the index.
        (Some(Test::Equals(TupleField { value: Some(Value::Float(wanted)) })), Some(Value::Float(found))) => {
            wanted.to_bits() == found.to_bits()
        }
        (Some(Test::Equals(wanted)), _) => wanted == field,
        (Some(Test::Type(wanted)), found) => matches!(
            (Type::try_from(*wanted), found),
            (Ok(Type::String), Some(Value::String(_)))
                | (Ok(Type::Integer | Type::Number), Some(Value::Integer(_)))
                | (Ok(Type::Number), Some(Value::Float(_)))
                | (Ok(Type::Boolean), Some(Value::Boolean(_)))
                | (Ok(Type::Null), None)
        ),
    };
    pattern.len() == fields.len() && pattern.iter().zip(fields).all(fits)
}
