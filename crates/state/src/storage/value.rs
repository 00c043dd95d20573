//! The encodings of rows' values, which are a stored format.

use std::borrow::Cow;
use std::marker::PhantomData;

use cairn_model::wire::Wire;

use super::key::{Decode, Encode, KeyBytes, decode_whole};

/// Why stored bytes are no value of their type.
pub type Malformed = Box<dyn std::error::Error + Send + Sync>;

/// How the values of a table are stored.
pub trait Codec {
    /// What a read returns.
    type Value;
    /// What a write borrows.
    type Borrowed: ?Sized;

    /// The stored bytes of a value.
    fn encode(value: &Self::Borrowed) -> Cow<'_, [u8]>;

    /// Reads a value from bytes that a scan lends.
    fn decode(bytes: &[u8]) -> Result<Self::Value, Malformed>;

    /// Reads a value from bytes that it may keep, which saves a copy.
    fn decode_owned(bytes: Vec<u8>) -> Result<Self::Value, Malformed> {
        Self::decode(&bytes)
    }
}

/// A protobuf message.
pub struct Proto<M>(PhantomData<M>);

impl<M: Wire> Codec for Proto<M> {
    type Value = M;
    type Borrowed = M;

    fn encode(value: &M) -> Cow<'_, [u8]> {
        value.encode_to_vec().into()
    }

    fn decode(bytes: &[u8]) -> Result<M, Malformed> {
        M::decode(bytes).map_err(Malformed::from)
    }
}

/// A number, an id or a hash, stored as it would be in a key.
pub(crate) struct Plain<T>(PhantomData<T>);

impl<T: Encode + for<'a> Decode<'a>> Codec for Plain<T> {
    type Value = T;
    type Borrowed = T;

    fn encode(value: &T) -> Cow<'_, [u8]> {
        let mut bytes = KeyBytes::new();
        value.encode(&mut bytes, true);
        bytes.to_vec().into()
    }

    fn decode(bytes: &[u8]) -> Result<T, Malformed> {
        decode_whole(bytes).ok_or_else(|| format!("its value has the wrong length, {} bytes", bytes.len()).into())
    }
}

/// Bytes that the state does not interpret.
impl Codec for Vec<u8> {
    type Value = Self;
    type Borrowed = [u8];

    fn encode(value: &[u8]) -> Cow<'_, [u8]> {
        value.into()
    }

    fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        Ok(bytes.into())
    }

    fn decode_owned(bytes: Vec<u8>) -> Result<Self, Malformed> {
        Ok(bytes)
    }
}

impl Codec for String {
    type Value = Self;
    type Borrowed = str;

    fn encode(value: &str) -> Cow<'_, [u8]> {
        value.as_bytes().into()
    }

    fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        Ok(str::from_utf8(bytes)?.into())
    }
}

/// No value: the table is a set of keys.
impl Codec for () {
    type Value = ();
    type Borrowed = ();

    fn encode((): &()) -> Cow<'_, [u8]> {
        Cow::Borrowed(&[])
    }

    fn decode(_: &[u8]) -> Result<(), Malformed> {
        Ok(())
    }
}
