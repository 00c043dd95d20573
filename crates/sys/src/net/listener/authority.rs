//! Accepts the invalid `:authority` that some of etcd's Go clients send, and that Go's servers ignore.
//!
//! Client 3.5.0 sends `#initially=[…]`, and 3.4 sends the endpoint with its scheme. h2 resets such a stream before any service
//! sees it. So the value is overwritten in the header block (RFC 7541), by as many plain bytes as it took there. Go uses
//! Huffman's code only where that is shorter, so the server's table of headers keeps at least what the client's does.
//!
//! A connection whose first request needs no repair is not looked at again.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;
/// The default of `SETTINGS_MAX_FRAME_SIZE`. A longer header block is not repaired.
const BLOCK_BYTES_MAX: usize = 16_384;
const HEADERS: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
/// The index of `:authority` in HPACK's static table.
const AUTHORITY: usize = 1;
const HUFFMAN: u8 = 0x80;
/// How invalid values begin, as plain text and in Huffman's code.
const INVALID: [[&[u8]; 2]; 3] = [
    [b"#initially", b"\xff\xa3\x54\x64\x98\x74\x51\xea"],
    [b"http://", b"\x9d\x29\xae\xe3\x0c"],
    [b"https://", b"\x9d\x29\xad\x17\x18"],
];

/// A stream whose input is repaired.
pub(super) struct Repaired<S> {
    stream: S,
    /// Input that the reader has yet to get. With the frame's rest, at most a header block and one read.
    held: BytesMut,
    /// How many of the next bytes need no repair. They may not have arrived yet.
    clear: usize,
    phase: Phase,
}

#[derive(Clone, Copy, PartialEq)]
enum Phase {
    Preface,
    FirstRequest,
    Repairing,
    Transparent,
}

impl<S> Repaired<S> {
    pub(super) fn new(stream: S) -> Self {
        Self { stream, held: BytesMut::new(), clear: 0, phase: Phase::Preface }
    }

    /// Clears the preface or the frame with which `held` begins; `None` if that needs more input.
    fn examine(&mut self) -> Option<()> {
        if self.phase == Phase::Preface {
            if self.held.iter().zip(PREFACE).any(|(found, expected)| found != expected) {
                self.phase = Phase::Transparent;
            } else {
                self.clear = self.held.get(..PREFACE.len())?.len();
                self.phase = Phase::FirstRequest;
            }
            return Some(());
        }
        let [high, middle, low, kind, flags, ..]: [u8; FRAME_HEADER_BYTES] = *self.held.first_chunk()?;
        let len = u32::from_be_bytes([0, high, middle, low]) as usize;
        if kind == HEADERS {
            let is_plain = flags & !END_STREAM == END_HEADERS && len <= BLOCK_BYTES_MAX;
            if is_plain && repair(self.held[FRAME_HEADER_BYTES..].get_mut(..len)?).is_some() {
                self.phase = Phase::Repairing;
            } else if self.phase == Phase::FirstRequest {
                self.phase = Phase::Transparent;
            }
        }
        self.clear = FRAME_HEADER_BYTES + len;
        Some(())
    }
}

/// Overwrites an invalid authority in a header block; `None` if there is none.
fn repair(block: &mut [u8]) -> Option<()> {
    let mut at = 0;
    loop {
        let (bits, is_literal) = match block.get(at)?.leading_zeros() {
            0 => (7, false),
            1 => (6, true),
            2 => (5, false),
            _ => (4, true),
        };
        let name = integer(block, &mut at, bits)?;
        if !is_literal {
            continue;
        }
        if name == 0 {
            let len = integer(block, &mut at, 7)?;
            at += len;
        }
        let start = at;
        let len = integer(block, &mut at, 7)?;
        let is_coded = block[start] & HUFFMAN != 0;
        let value = block.get_mut(at..at + len)?;
        if name == AUTHORITY && INVALID.iter().any(|forms| value.starts_with(forms[usize::from(is_coded)])) {
            value.fill(b'x');
            block[start] &= !HUFFMAN;
            return Some(());
        }
        at += len;
    }
}

/// Reads an integer whose first byte has so many bits for it (RFC 7541, section 5.1).
fn integer(block: &[u8], at: &mut usize, bits: u32) -> Option<usize> {
    let mut next = || block.get(*at).inspect(|_| *at += 1).map(|byte| usize::from(*byte));
    let mask = (1 << bits) - 1;
    let mut value = next()? & mask;
    if value < mask {
        return Some(value);
    }
    for shift in [0, 7, 14] {
        let byte = next()?;
        value += (byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

impl<S: AsyncRead + Unpin> AsyncRead for Repaired<S> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        loop {
            let is_transparent = this.phase == Phase::Transparent;
            if is_transparent && this.held.is_empty() {
                return Pin::new(&mut this.stream).poll_read(context, into);
            }
            let clear = if is_transparent { this.held.len() } else { this.clear.min(this.held.len()) };
            if clear > 0 || into.remaining() == 0 {
                let len = clear.min(into.remaining());
                into.put_slice(&this.held[..len]);
                this.held.advance(len);
                this.clear = this.clear.saturating_sub(len);
                if is_transparent && this.held.is_empty() {
                    this.held = BytesMut::new();
                }
                return Poll::Ready(Ok(()));
            }
            if this.clear == 0 && this.examine().is_some() {
                continue;
            }
            let mut piece = [0; 4_096];
            let mut piece = ReadBuf::new(&mut piece);
            ready!(Pin::new(&mut this.stream).poll_read(context, &mut piece))?;
            match piece.filled() {
                [] => this.phase = Phase::Transparent,
                bytes => this.held.extend_from_slice(bytes),
            }
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Repaired<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use tokio::io::AsyncReadExt as _;

    use super::*;

    /// What the reader gets of an input that arrives in two pieces.
    fn read(input: &[u8], cut: usize) -> Vec<u8> {
        let (first, second) = input.split_at(cut.min(input.len()));
        let mut output = Vec::new();
        Repaired::new(tokio::io::AsyncReadExt::chain(first, second))
            .read_to_end(&mut output)
            .now_or_never()
            .unwrap()
            .unwrap();
        output
    }

    fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
        [&(payload.len() as u32).to_be_bytes()[1..], &[kind, END_HEADERS, 0, 0, 0, 1], payload].concat()
    }

    /// A request with an indexed method, a header with a literal name, and this authority with its length.
    fn request(authority: &[u8]) -> Vec<u8> {
        frame(HEADERS, &[b"\x83\x40\x01a\x07http://\x41", authority, b"\x86"].concat())
    }

    #[test]
    fn only_a_connection_that_begins_with_an_invalid_authority_is_repaired() {
        let coded = request(b"\x87\x9d\x29\xae\xe3\x0c\x0f\xff");
        let [plain, valid, repaired] = [b"\x07http://", b"\x07n1:7400", b"\x07xxxxxxx"].map(|it| request(it));
        let [settings, data] = [frame(4, &[]), frame(0, &coded)];
        let connection = |frames: &[&[u8]]| [PREFACE, &settings, &frames.concat()].concat();
        for cut in 0..150 {
            let found = read(&connection(&[&coded, &data, &valid, &plain]), cut);
            assert_eq!(found, connection(&[&repaired, &data, &valid, &repaired]));
            assert_eq!(read(&connection(&[&valid, &plain]), cut), connection(&[&valid, &plain]));
            assert_eq!(read(b"PUT / HTTP/1.1\r\n", cut), b"PUT / HTTP/1.1\r\n");
        }
    }

    proptest! {
        #[test]
        fn other_input_is_unchanged(block in vec(any::<u8>(), 0..40), rest in vec(any::<u8>(), 0..40), cut in 0..120_usize) {
            let input = [PREFACE, &frame(HEADERS, &block), &rest].concat();
            prop_assert_eq!(read(&input, cut), input);
        }
    }
}
