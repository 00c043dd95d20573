//! Encodes and decodes the messages of `proto/` through functions that are compiled once, in this crate.
//!
//! The methods of [`prost::Message`] are generic over their buffer. Each crate that calls one compiles it again for
//! each type of buffer, together with the code of every nested message. The product therefore imports [`Wire`] instead,
//! and the generated clients and servers use [`Codec`]. The bytes are the same.

use std::marker::PhantomData;

use bytes::{Buf, BufMut as _, Bytes};
use prost::DecodeError;
use tonic::Status;
use tonic::codec::{DecodeBuf, Decoder, EncodeBuf, Encoder};

/// A message of `proto/`. `build.rs` lists the types that implement this.
pub trait Wire: Default + Send + Sync {
    /// The length of the encoding, in bytes.
    fn encoded_len(&self) -> usize;

    /// Appends the encoding to `out`.
    fn append_to(&self, out: &mut Vec<u8>);

    /// The part of [`Self::decode`] that is not generic.
    fn decode_input(input: Input<'_>) -> Result<Self, DecodeError>;

    /// Returns the encoding.
    fn encode_to_vec(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.encoded_len());
        self.append_to(&mut out);
        out
    }

    /// Decodes a message. Its `bytes` fields share the memory of a [`Bytes`], and are copied from a slice.
    fn decode(encoded: impl Encoded) -> Result<Self, DecodeError> {
        Self::decode_input(encoded.input())
    }
}

/// Implements [`Wire`] with the code that prost has derived.
macro_rules! implement {
    ($($message:ty,)*) => {$(
        impl $crate::wire::Wire for $message {
            #[inline(never)]
            fn encoded_len(&self) -> usize {
                prost::Message::encoded_len(self)
            }

            #[inline(never)]
            fn append_to(&self, out: &mut Vec<u8>) {
                prost::Message::encode_raw(self, out);
            }

            #[inline(never)]
            fn decode_input(input: $crate::wire::Input<'_>) -> Result<Self, prost::DecodeError> {
                prost::Message::decode(input)
            }
        }
    )*};
}
pub(crate) use implement;

/// What a message can be decoded from.
pub trait Encoded {
    /// All of its bytes.
    fn input(&self) -> Input<'_>;
}

impl Encoded for Bytes {
    fn input(&self) -> Input<'_> {
        Input { rest: self, owner: Some(self) }
    }
}

impl Encoded for &[u8] {
    fn input(&self) -> Input<'_> {
        Input { rest: self, owner: None }
    }
}

/// The one type of buffer that messages are decoded from.
pub struct Input<'a> {
    rest: &'a [u8],
    /// The shared buffer that `rest` is a part of, if there is one.
    owner: Option<&'a Bytes>,
}

impl Buf for Input<'_> {
    fn remaining(&self) -> usize {
        self.rest.len()
    }

    fn chunk(&self) -> &[u8] {
        self.rest
    }

    fn advance(&mut self, count: usize) {
        self.rest = &self.rest[count..];
    }

    fn copy_to_bytes(&mut self, len: usize) -> Bytes {
        let (field, rest) = self.rest.split_at(len);
        self.rest = rest;
        match self.owner {
            Some(owner) => owner.slice_ref(field),
            None => Bytes::copy_from_slice(field),
        }
    }
}

/// The gRPC codec of a call that sends `S` and receives `R`.
pub struct Codec<S, R>(PhantomData<(S, R)>);

impl<S, R> Default for Codec<S, R> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<S: Wire + 'static, R: Wire + 'static> tonic::codec::Codec for Codec<S, R> {
    type Encode = S;
    type Decode = R;
    type Encoder = Coder<S>;
    type Decoder = Coder<R>;

    fn encoder(&mut self) -> Coder<S> {
        Coder::default()
    }

    fn decoder(&mut self) -> Coder<R> {
        Coder::default()
    }
}

/// Encodes or decodes the messages of one direction of a call.
#[derive(Default)]
pub struct Coder<M>(PhantomData<M>);

impl<M: Wire> Encoder for Coder<M> {
    type Item = M;
    type Error = Status;

    fn encode(&mut self, message: M, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put_slice(&message.encode_to_vec());
        Ok(())
    }
}

impl<M: Wire> Decoder for Coder<M> {
    type Item = M;
    type Error = Status;

    fn decode(&mut self, encoded: &mut DecodeBuf<'_>) -> Result<Option<M>, Status> {
        // gRPC's table of status codes has INTERNAL for a message that cannot be parsed.
        match M::decode(encoded.copy_to_bytes(encoded.remaining())) {
            Ok(message) => Ok(Some(message)),
            Err(error) => Err(Status::internal(error.to_string())),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::proto::etcdserverpb::PutRequest;
    use crate::proto::v1::Command;
    use crate::proto::v1::command::Kind;

    fn put(key: Vec<u8>, value: Vec<u8>) -> Command {
        let put = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
        Command { user: "ann".into(), kind: Some(Kind::Put(put)), ..Command::default() }
    }

    #[test]
    fn fields_share_the_memory_of_bytes_but_not_of_a_slice() {
        let encoded = Bytes::from(put(b"key".into(), b"value".into()).encode_to_vec());
        let is_shared = |command: Command| {
            let Some(Kind::Put(put)) = command.kind else { panic!("it is a put") };
            encoded.as_ptr_range().contains(&put.value.as_ptr())
        };
        assert!(is_shared(Command::decode(encoded.clone()).unwrap()));
        assert!(!is_shared(Command::decode(&encoded[..]).unwrap()));
    }

    proptest! {
        #[test]
        fn the_results_are_those_of_prost(key: Vec<u8>, value: Vec<u8>, at: prop::sample::Index, byte: u8) {
            let command = put(key, value);
            let whole = command.encode_to_vec();
            prop_assert_eq!(&whole, &prost::Message::encode_to_vec(&command));
            let at = at.index(whole.len());
            let mut damaged = whole.clone();
            damaged[at] = byte;
            for encoded in [&whole[..], &whole[..at], &damaged[..]] {
                let expected = <Command as prost::Message>::decode(encoded);
                prop_assert_eq!(&Command::decode(encoded), &expected);
                prop_assert_eq!(&Command::decode(Bytes::copy_from_slice(encoded)), &expected);
            }
        }
    }
}
