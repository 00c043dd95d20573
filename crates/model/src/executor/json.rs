//! The JSON of an executor's rows, events and results, which must be the same bytes on every member.

use std::fmt;

use serde::Serialize;
use serde::ser::{self, Serializer};
use serde_json::Value;

/// The nesting of arrays and objects that serde_json reads back.
const DEPTH_MAX: usize = 127;

/// Where serde's description of an error goes.
#[derive(Clone, Copy)]
pub enum Causes {
    /// To the member's log. A refusal is stored, and this text may differ between the members' builds.
    Logged,
    /// Into the refusal, for tests without a cluster.
    Shown,
}

impl Causes {
    /// The text of a refusal.
    pub fn explain(self, executor: &str, what: &str, error: &serde_json::Error) -> String {
        match self {
            Self::Logged => {
                tracing::warn!(executor, %error, "{}", what.escape_debug());
                format!("{what}; the members log the cause")
            }
            Self::Shown => format!("{what}: {error}"),
        }
    }
}

/// Encodes a value with the keys of its maps in order, so that a `HashMap` has the same bytes on every member.
pub fn to_json(value: &(impl Serialize + ?Sized)) -> serde_json::Result<Vec<u8>> {
    let mut value = serde_json::to_value(value)?;
    if is_deeper(&value, DEPTH_MAX) {
        return Err(serde::ser::Error::custom(format!("it is nested more than {DEPTH_MAX} deep")));
    }
    value.sort_all_objects();
    serde_json::to_vec(&value)
}

fn is_deeper(value: &Value, depth: usize) -> bool {
    match value {
        Value::Array(items) => depth == 0 || items.iter().any(|item| is_deeper(item, depth - 1)),
        Value::Object(fields) => depth == 0 || fields.values().any(|field| is_deeper(field, depth - 1)),
        _ => false,
    }
}

/// Whether a value that [`to_json`] accepts has neither a NaN nor an infinity. serde_json writes those as `null`.
pub fn is_finite(value: &(impl Serialize + ?Sized)) -> bool {
    value.serialize(Finite).is_ok()
}

/// A serializer that writes nothing, and fails at a float that is not finite.
struct Finite;

type Checked<T = ()> = Result<T, fmt::Error>;

/// Methods of [`Serializer`] that accept whatever they get.
macro_rules! accept {
    ($result:ty = $value:expr; $($method:ident($($argument:ty),*)),*) => {
        $(fn $method(self $(, _: $argument)*) -> Checked<$result> {
            Ok($value)
        })*
    };
}

/// The traits for the parts of a compound value. Each checks every part.
macro_rules! check_parts {
    ($($name:ident { $($method:ident($($key:ty)?)),* }),*) => {
        $(impl ser::$name for Finite {
            type Ok = ();
            type Error = fmt::Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $(_: $key,)? part: &T) -> Checked {
                part.serialize(Self)
            })*

            fn end(self) -> Checked {
                Ok(())
            }
        })*
    };
}

impl Serializer for Finite {
    type Ok = ();
    type Error = fmt::Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    fn serialize_f32(self, number: f32) -> Checked {
        self.serialize_f64(number.into())
    }

    fn serialize_f64(self, number: f64) -> Checked {
        if number.is_finite() { Ok(()) } else { Err(fmt::Error) }
    }

    fn serialize_some<T: Serialize + ?Sized>(self, inner: &T) -> Checked {
        inner.serialize(self)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, inner: &T) -> Checked {
        inner.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(self, _: &str, _: u32, _: &str, inner: &T) -> Checked {
        inner.serialize(self)
    }

    accept! {
        () = ();
        serialize_i8(i8), serialize_i16(i16), serialize_i32(i32), serialize_i64(i64), serialize_i128(i128),
        serialize_u8(u8), serialize_u16(u16), serialize_u32(u32), serialize_u64(u64), serialize_u128(u128),
        serialize_bool(bool), serialize_char(char), serialize_str(&str), serialize_bytes(&[u8]),
        serialize_none(), serialize_unit(), serialize_unit_struct(&str), serialize_unit_variant(&str, u32, &str)
    }

    accept! {
        Self = Self;
        serialize_seq(Option<usize>), serialize_map(Option<usize>), serialize_tuple(usize),
        serialize_tuple_struct(&str, usize), serialize_tuple_variant(&str, u32, &str, usize),
        serialize_struct(&str, usize), serialize_struct_variant(&str, u32, &str, usize)
    }
}

check_parts! {
    SerializeSeq { serialize_element() },
    SerializeTuple { serialize_element() },
    SerializeTupleStruct { serialize_field() },
    SerializeTupleVariant { serialize_field() },
    SerializeMap { serialize_key(), serialize_value() },
    SerializeStruct { serialize_field(&str) },
    SerializeStructVariant { serialize_field(&str) }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn what_is_encoded_can_be_decoded() {
        let nested = |depth| (0..depth).fold(Value::Null, |inner, _| Value::Array(vec![inner]));
        assert!(serde_json::from_slice::<Value>(&to_json(&nested(DEPTH_MAX)).unwrap()).is_ok());
        assert!(to_json(&nested(DEPTH_MAX + 1)).is_err());
    }

    #[test]
    fn a_float_is_checked_in_every_position() {
        #[derive(Serialize)]
        struct Newtype(f32);
        #[derive(Serialize)]
        struct Pair((), Newtype);
        #[derive(Serialize)]
        struct Named {
            field: Option<(i128, Pair)>,
        }
        #[derive(Serialize)]
        enum Variant {
            Newtype(BTreeMap<char, Named>),
            Tuple(bool, Box<Self>),
            Struct { field: Vec<Self> },
        }
        let nested = |number| {
            let map = BTreeMap::from([('k', Named { field: Some((1, Pair((), Newtype(number)))) })]);
            Variant::Struct { field: vec![Variant::Tuple(true, Box::new(Variant::Newtype(map)))] }
        };
        let numbers = [f32::MAX, f32::NAN, f32::INFINITY, f32::NEG_INFINITY];
        assert_eq!(numbers.map(|number| is_finite(&nested(number))), [true, false, false, false]);
    }
}
