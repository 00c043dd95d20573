//! The encoding of keys, which is a stored format.
//!
//! A key is its fields, one after the other. Numbers are big-endian, so keys sort by their fields. A text is followed by
//! a zero byte unless it is the last field, so only the last field may contain a zero byte.
//!
//! ```text
//!   JobKey { job: "web", number: 3 }   ──►   w e b 00 00 00 00 00 00 00 00 03
//! ```

use cairn_model::ids::{LeaseId, NodeId, Seq, SessionId, TaskId};
use smallvec::SmallVec;

/// An encoded key. Most keys fit without an allocation.
pub type KeyBytes = SmallVec<u8, 64>;

/// A key, or a field of one, that can be written.
pub trait Encode {
    /// Appends the field. `is_last` says that no other field follows it.
    fn encode(&self, bytes: &mut KeyBytes, is_last: bool);

    /// Whether a text in it has a zero byte. No key begins with such a field, although a key's bytes may.
    fn has_terminator(&self) -> bool {
        false
    }
}

/// A key, or a field of one, that can be read. It may borrow from the stored bytes.
pub trait Decode<'a>: Sized {
    /// Takes the field from the start of `bytes`. Returns `None` if they do not start with one.
    fn decode(bytes: &mut &'a [u8], is_last: bool) -> Option<Self>;
}

/// The key type of a table.
pub trait Key {
    /// This type with another lifetime. A table is a constant, so its declaration can only name `'static`.
    type Of<'a>: Encode;
}

/// A key with several fields, whose rows can be selected by the first.
pub trait Compound: Key {
    /// The type of the first field.
    type First<'a>: Encode;
}

/// Declares a key as a struct, whose fields are stored in their order. Its lifetime, if it has one, must be `'a`.
macro_rules! key {
    ($(#[$doc:meta])* struct $name:ident $(<$life:lifetime>)? { $($(#[$field_doc:meta])* $field:ident: $type:ty),+ $(,)? }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) struct $name $(<$life>)? {
            $($(#[$field_doc])* pub(crate) $field: $type),+
        }

        const _: () = {
            use $crate::storage::{Compound, Decode, Encode, Key, KeyBytes};

            type Borrowing<'a> = $name $(<$life>)?;
            const FIELDS: usize = [$(stringify!($field)),+].len();

            impl Key for Borrowing<'static> {
                type Of<'a> = Borrowing<'a>;
            }

            impl Compound for Borrowing<'static> {
                type First<'a> = key!(first of $($type),+);
            }

            impl Encode for Borrowing<'_> {
                fn encode(&self, bytes: &mut KeyBytes, is_last: bool) {
                    let mut left = FIELDS;
                    $(
                        left -= 1;
                        Encode::encode(&self.$field, bytes, is_last && left == 0);
                    )+
                }

                fn has_terminator(&self) -> bool {
                    $(self.$field.has_terminator())||+
                }
            }

            impl<'a> Decode<'a> for Borrowing<'a> {
                fn decode(bytes: &mut &'a [u8], is_last: bool) -> Option<Self> {
                    let mut left = FIELDS;
                    $(
                        left -= 1;
                        let $field = Decode::decode(bytes, is_last && left == 0)?;
                    )+
                    Some(Self { $($field),+ })
                }
            }
        };
    };
    (first of $first:ty $(, $other:ty)*) => {
        $first
    };
}
pub(crate) use key;

/// Decodes a key that takes up all of `bytes`.
pub(super) fn decode_whole<'a, K: Decode<'a>>(mut bytes: &'a [u8]) -> Option<K> {
    let key = K::decode(&mut bytes, true)?;
    if bytes.is_empty() { Some(key) } else { None }
}

/// Implements the traits for types of a fixed size, given the conversions to and from an array of bytes.
macro_rules! fixed_size {
    ($($type:ty: |$value:ident| $to_bytes:expr, |$array:ident| $from_bytes:expr;)*) => {$(
        impl Key for $type {
            type Of<'a> = Self;
        }

        impl Encode for $type {
            fn encode(&self, bytes: &mut KeyBytes, _: bool) {
                let $value = *self;
                bytes.extend_from_slice_copy(&$to_bytes);
            }
        }

        impl Decode<'_> for $type {
            fn decode(bytes: &mut &[u8], _: bool) -> Option<Self> {
                let (&$array, rest) = bytes.split_first_chunk()?;
                *bytes = rest;
                Some($from_bytes)
            }
        }
    )*};
}

fixed_size! {
    bool: |flag| [u8::from(flag)], |array| u8::from_be_bytes(array) == 1;
    u8: |number| [number], |array| u8::from_be_bytes(array);
    i32: |number| number.to_be_bytes(), |array| i32::from_be_bytes(array);
    u32: |number| number.to_be_bytes(), |array| u32::from_be_bytes(array);
    u64: |number| number.to_be_bytes(), |array| u64::from_be_bytes(array);
    [u8; 16]: |hash| hash, |array| array;
    LeaseId: |id| id.0.to_be_bytes(), |array| LeaseId(i64::from_be_bytes(array));
    NodeId: |id| id.0.to_be_bytes(), |array| NodeId(u64::from_be_bytes(array));
    Seq: |seq| seq.0.to_be_bytes(), |array| Seq(u64::from_be_bytes(array));
    SessionId: |id| id.0.to_be_bytes(), |array| SessionId(u64::from_be_bytes(array));
    TaskId: |id| id.0.to_be_bytes(), |array| TaskId(u64::from_be_bytes(array));
}

impl Key for &'static [u8] {
    type Of<'a> = &'a [u8];
}

impl Encode for &[u8] {
    fn encode(&self, bytes: &mut KeyBytes, is_last: bool) {
        bytes.extend_from_slice_copy(self);
        if !is_last {
            bytes.push(0);
        }
    }

    fn has_terminator(&self) -> bool {
        self.contains(&0)
    }
}

impl<'a> Decode<'a> for &'a [u8] {
    fn decode(bytes: &mut &'a [u8], is_last: bool) -> Option<Self> {
        if is_last {
            return Some(std::mem::take(bytes));
        }
        let end = bytes.iter().position(|byte| *byte == 0)?;
        let field = &bytes[..end];
        *bytes = &bytes[end + 1..];
        Some(field)
    }
}

impl Key for &'static str {
    type Of<'a> = &'a str;
}

impl Encode for &str {
    fn encode(&self, bytes: &mut KeyBytes, is_last: bool) {
        self.as_bytes().encode(bytes, is_last);
    }

    fn has_terminator(&self) -> bool {
        self.as_bytes().has_terminator()
    }
}

impl<'a> Decode<'a> for &'a str {
    fn decode(bytes: &mut &'a [u8], is_last: bool) -> Option<Self> {
        str::from_utf8(Decode::decode(bytes, is_last)?).ok()
    }
}

/// `None` takes no bytes, so only the last field can be optional.
impl<T: Encode> Encode for Option<T> {
    fn encode(&self, bytes: &mut KeyBytes, is_last: bool) {
        if let Some(field) = self {
            field.encode(bytes, is_last);
        }
    }
}

impl<'a, T: Decode<'a>> Decode<'a> for Option<T> {
    fn decode(bytes: &mut &'a [u8], is_last: bool) -> Option<Self> {
        if bytes.is_empty() { Some(None) } else { T::decode(bytes, is_last).map(Some) }
    }
}
